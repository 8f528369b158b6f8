"""The `lxd-node` command, which runs and configures the daemon and administers its cluster."""

import sys
from collections import UserDict
from importlib import import_module
from typing import Any

import click

from lxdnode.node.cli import command_setup
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.output import escape_lines, with_whole_summaries

_EXIT_FAILED, _EXIT_BEHIND, _EXIT_INTERRUPTED = 1, 2, 130
_PRECONDITION = 412
_MODULES = {
    "activateifneeded": "activation",
    "address": "addresses",
    "adopt": "orphans",
    "auth": "auth",
    "backup": "backups",
    "certificate": "certificates",
    "cluster": "cluster",
    "completion": "completion",
    "compose": "compose",
    "daemon": "daemon",
    "doctor": "doctor",
    "failover": "failover",
    "forget": "orphans",
    "health": "instance_health",
    "history": "history",
    "init": "init",
    "launch": "launch",
    "load-balancer": "load_balancers",
    "logs": "logs",
    "move": "moves",
    "notification": "notifications",
    "placement-group": "placement_groups",
    "project": "projects",
    "protect": "protect",
    "pull": "oci_images",
    "registry": "oci_images",
    "shutdown": "daemon",
    "status": "status",
    "store": "database",
    "trash": "trash",
    "ui": "ui",
    "unprotect": "protect",
    "update": "updates",
    "usage": "disk_usage",
    "version": "daemon",
    "waitready": "daemon",
}
"""The module of this package that defines each command, as a function of the same name."""


class _LazyCommands(UserDict[str, Any]):
    """Imports a command's module when the command is looked up. Importing all of them takes a third of a second."""

    def __getitem__(self, name: str) -> Any:
        module = f"{__name__}.{self.data[name]}"
        return with_whole_summaries(
            command_setup.load(name, lambda: getattr(import_module(module), name.replace("-", "_")))
        )


def _print_version(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if is_given and not context.resilient_parsing:
        context.invoke(lxd_node.commands["version"])
        context.exit()


@click.group(commands=_LazyCommands(_MODULES), context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_print_version, help="Print the version."
)
def lxd_node() -> None:
    """Run lxd-node, a container manager with LXD's API, and administer its cluster.

    A command uses the default remote of `lxc`, or the one in --remote or before a name, as in `lxd-node logs prod:web`.
    The remote `local` is the daemon whose state directory is --dir, else $LXD_DIR, else /var/lib/lxd-node. Commands
    about this host, such as `init` and `shutdown`, always use that one.

    To set up a server or a cluster member, run `lxd-node init`. The Debian package starts the daemon; without it, start
    `lxd-node daemon` first.

    `lxd-node status` says what is down or at risk, and what to do.

    Manage instances, images, networks and storage pools with the `lxc` client. Without the package, or beside LXD,
    set LXD_DIR to the state directory.
    """


_NO_TERMINAL = (
    "\nError: cannot prompt for input because there is no terminal: pass the value as an option (see "
    "--help), or run this command in a terminal"
)


def main() -> None:
    """Run the `lxd-node` command line.

    The exit code is 0 on success, 1 on failure, 2 for a usage error or when recovery should run on a more up-to-date
    member, and 130 when interrupted.
    """
    try:
        sys.exit(lxd_node.main(prog_name="lxd-node", standalone_mode=False) or 0)
    except ApiError as error:
        click.echo(escape_lines(f"Error: {error}"), err=True)  # It may quote a file or an image.
        sys.exit(_EXIT_BEHIND if error.code == _PRECONDITION else _EXIT_FAILED)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except (click.Abort, KeyboardInterrupt) as error:
        # click turns SIGINT into Abort too.
        is_signal = isinstance(error, KeyboardInterrupt) or isinstance(error.__context__, KeyboardInterrupt)
        has_asked = not is_signal and not sys.stdin.isatty()
        click.echo(_NO_TERMINAL if has_asked else "Interrupted", err=True)
        sys.exit(_EXIT_INTERRUPTED)
