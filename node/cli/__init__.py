"""The `lxd-node` command, which runs and configures the daemon and administers its cluster."""

import sys
from collections import UserDict
from importlib import import_module
from typing import Any

import click
from click.shell_completion import CompletionItem

from lxdnode.node.cli import command_setup, lxc, mistakes, overview
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.output import echo, escape_lines, show_error, with_whole_summaries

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


class _Root(click.Group):
    """Runs our own commands and those of `lxc`, and lists them all without importing any."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            if args[:1] == ["help"]:
                topic = args[1 : args.index("--")] if "--" in args else args[1:]  # Or `exec` would run its command.
                args = [*topic, "--help"] if topic[:1] != ["help"] else ["--help"]
            line = lxc.parse(args)
            if lxc.is_alias(line):
                lxc.run(args)
            mistakes.check(line)
            if words := lxc.words_for_lxc(line):
                lxc.run(words)
            if line.names and (option := args[0].partition("=")[0]) in lxc.SERVER_OPTIONS:
                raise click.UsageError(f"Put {option} after the command")
        return super().parse_args(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in lxc.COMMANDS:  # Only completion gets here.
            return command_setup.load(cmd_name, lambda: _for_completion(cmd_name))
        command = super().get_command(ctx, cmd_name)
        if ctx.resilient_parsing and isinstance(command, click.Group) and cmd_name in lxc.SUBCOMMANDS:
            added = {name: click.Command(name) for name in lxc.SUBCOMMANDS[cmd_name]}
            return click.Group(cmd_name, commands={**added, **command.commands})
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        names = sorted(name for name in overview.SUMMARIES if name.startswith(incomplete))
        commands = [CompletionItem(name, help=overview.SUMMARIES[name]) for name in names]
        return commands + click.Command.shell_complete(self, ctx, incomplete)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, overview.SUMMARIES))
        for title, summaries in overview.SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in summaries.items()])
        click.Command.format_options(self, ctx, formatter)


def _for_completion(name: str) -> click.Command:
    """Return a stand-in for a command of `lxc`, with the parameters whose values we can complete."""
    parameters: list[click.Parameter] = [click.Option(["--dir", "directory"]), click.Option(["--project"])]
    if name in lxc.INSTANCE_COMMANDS:
        parameters.append(click.Argument(["names"], nargs=-1))
    else:
        parameters.append(click.Argument(["words"], nargs=-1, type=click.Path()))
    return click.Command(name, params=parameters, callback=lambda: None)


@click.group(
    cls=_Root,
    commands=_LazyCommands(_MODULES),
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""Run "lxd-node help COMMAND" for the options of a command.

    Some commands, such as list and exec, are carried out by the program lxc, so their help and messages say "lxc".

    A command uses the daemon whose state directory is --dir, else $LXD_DIR, else /var/lib/lxd-node. To use another
    cluster, add it with "lxd-node remote add", and name it with --remote or choose it with "lxd-node remote switch".
    """,
)
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_print_version, help="Print the version."
)
def lxd_node() -> None:
    """Run containers and virtual machines on one server or on a cluster.

    \b
    For example, set up a server and run a web server on port 8080:
      lxd-node init
      lxd-node launch nginx web --publish 8080:80
      lxd-node list
      lxd-node exec web -- sh
    """


_NO_TERMINAL = (
    "\nError: cannot prompt for input because there is no terminal. Pass the value as an option (see "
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
        echo(escape_lines(f"Error: {error}"), err=True)  # It may quote a file or an image.
        sys.exit(_EXIT_BEHIND if error.code == _PRECONDITION else _EXIT_FAILED)
    except click.ClickException as error:
        show_error(error)
        if isinstance(error, click.NoSuchCommand) and error.ctx:
            echo(mistakes.list_subcommands(error.ctx), err=True)
        sys.exit(error.exit_code)
    except (click.Abort, KeyboardInterrupt) as error:
        # click turns SIGINT into Abort too.
        is_signal = isinstance(error, KeyboardInterrupt) or isinstance(error.__context__, KeyboardInterrupt)
        has_asked = not is_signal and not sys.stdin.isatty()
        echo(_NO_TERMINAL if has_asked else "Interrupted", err=True)
        sys.exit(_EXIT_INTERRUPTED)
