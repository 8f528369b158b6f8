"""The `lxd-node` command, which runs and configures the daemon and administers its cluster."""

import sys

import click

from lxdnode.node.cli import recovery
from lxdnode.node.cli.activation import activateifneeded
from lxdnode.node.cli.certificates import certificate, cluster_certificate
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.cluster import cluster
from lxdnode.node.cli.completion import completion
from lxdnode.node.cli.daemon import daemon, shutdown, version, waitready
from lxdnode.node.cli.database import store
from lxdnode.node.cli.doctor import doctor
from lxdnode.node.cli.failover import failover
from lxdnode.node.cli.history import history
from lxdnode.node.cli.init import init
from lxdnode.node.cli.orphans import adopt, forget
from lxdnode.node.cli.ui import ui

_EXIT_FAILED, _EXIT_BEHIND, _EXIT_INTERRUPTED = 1, 2, 130
_PRECONDITION = 412


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def lxd_node() -> None:
    """Run lxd-node, a container manager with LXD's API, and administer its cluster.

    Every command uses one state directory: --dir, else $LXD_DIR, else /var/lib/lxd-node.

    To set up a server or a cluster member, run `lxd-node init`. The Debian package starts the daemon; without it, start
    `lxd-node daemon` first.

    Manage containers, images, networks and storage pools with the `lxc` client. Without the package, or beside LXD,
    set LXD_DIR to the state directory.
    """


for command in (
    *(daemon, init, waitready, shutdown, activateifneeded, version, certificate, ui),
    *(cluster, failover, history, store, doctor, adopt, forget, completion),
):
    lxd_node.add_command(command)
for command in (recovery.recover, recovery.backup, recovery.restore, cluster_certificate):
    cluster.add_command(command)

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
        click.echo(f"Error: {error}", err=True)
        sys.exit(_EXIT_BEHIND if error.code == _PRECONDITION else _EXIT_FAILED)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except (click.Abort, KeyboardInterrupt) as error:
        has_asked = isinstance(error, click.Abort) and not sys.stdin.isatty()
        click.echo(_NO_TERMINAL if has_asked else "Interrupted", err=True)
        sys.exit(_EXIT_INTERRUPTED)
