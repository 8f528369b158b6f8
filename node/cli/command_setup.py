"""Add support for remotes and shell completion to the commands, except for those that must run on this host.

A remote is a server that the user has added to the configuration of `lxc`. Every command with `directory_option` is
set up here. The `Client` of such a command then talks to the chosen remote.
"""

from collections.abc import Callable
from functools import wraps
from importlib.util import find_spec
from typing import Any

import click

from lxdnode.node.cli import completion, lxc, remotes
from lxdnode.node.cli.client import CHOSEN_REMOTE, ApiError

HOST_COMMANDS = frozenset(
    {
        "activateifneeded",
        "adopt",
        "backup recover",
        "certificate",
        "cluster join",
        "cluster leave",
        "cluster recover",
        "cluster restore",
        "cluster set-addresses",
        "daemon",
        "failover drain",
        "forget",
        "init",
        "shutdown",
        "store",
        "waitready",
    }
)
"""The commands and command groups that act on the host on which they run, and so never use a remote server."""
_IGNORE_DEFAULT_REMOTE = ("doctor",)
"""The commands that are about this host unless their command line names a remote."""
_PREFIXED = ("name", "names", "id", "ids", "instance", "entry", "entries", "network", "services", "who")
"""The first argument of a command that has one of these names takes the prefix REMOTE:."""

INSTALL_DAEMON = (
    "On a server, install the Debian package lxd-node. To build the daemon from source instead, install a compiler, "
    "liblxc and Node.js, and run: LXD_NODE_BUILD_DAEMON=1 pip install '.[daemon]'"
)


def has_daemon() -> bool:
    """Return whether the package is installed with its extra `daemon`, and not only as a client."""
    return find_spec("pysyncobj") is not None


def load(path: str, define: Callable[[], click.Command]) -> click.Command:
    """Return the command or group at `path`, such as `trash list`, ready to run.

    Args:
        define: Returns the command as its module defines it. It is not called if the command needs the daemon and only
            the client is installed.
    """
    if path in HOST_COMMANDS:
        return define() if has_daemon() else _placeholder(path)
    command = define()
    if isinstance(command, click.Group):
        for name, child in command.commands.items():
            command.commands[name] = load(f"{path} {name}", lambda: child)  # noqa: B023  # It is called at once.
    if path in lxc.SUBCOMMANDS:
        command.epilog = f"More commands, which lxc carries out: {', '.join(lxc.SUBCOMMANDS[path])}."
    names = {parameter.name for parameter in command.params}
    if "directory" in names and "remote" not in names:
        follows_default = path not in _IGNORE_DEFAULT_REMOTE
        _add_remotes(command, follows_default)
        completion.add_names(path, command, _prefixed_argument(command), follows_default=follows_default)
    return command


def _placeholder(path: str) -> click.Command:
    @click.command(
        path.split()[-1],
        help=f"Not installed: runs only on a server.\n\n{INSTALL_DAEMON}",
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )
    def refuse() -> None:
        raise ApiError(
            f'"lxd-node {path}" works only on a server, and this computer has only the client. {INSTALL_DAEMON}'
        )

    return refuse


def _add_remotes(command: click.Command, follows_default: bool) -> None:
    instead = "the default remote" if follows_default else "this host"
    option = click.Option(
        ["--remote"],
        metavar="REMOTE",
        help=f"The remote to use, instead of {instead}.",
        expose_value=False,
        callback=_take_option,
    )
    command.params.insert([parameter.name for parameter in command.params].index("directory"), option)
    if not isinstance(command, click.Group) and not any(isinstance(item, click.Argument) for item in command.params):
        command.params.append(click.Argument(["prefix"], required=False, expose_value=False, metavar="[REMOTE:]"))
    argument = _prefixed_argument(command)
    if argument:
        assert argument.callback is None, "the prefix must be removed before the name is checked"
        argument.callback = _take_prefix
        argument.metavar = _metavar(argument)
    if isinstance(command, click.Group):
        _accept_bare_prefix(command)
    run = command.callback
    assert run is not None

    @wraps(run)
    def run_on_remote(**parameters: Any) -> Any:
        context = click.get_current_context()
        if not context.invoked_subcommand:  # Its options have not been parsed yet.
            context.meta[CHOSEN_REMOTE] = remotes.chosen_remote(context, follows_default=follows_default)
        try:
            return run(**parameters)
        except ApiError as error:
            hint = remotes.switch_hint(context, str(error))
            if not hint:
                raise
            raise ApiError(f"{error}\n{hint}", error.code) from error

    command.callback = run_on_remote


def _accept_bare_prefix(group: click.Group) -> None:
    """Accept `history REMOTE:`. An optional argument would take the name of a subcommand."""
    parse = group.parse_args

    def parse_args(ctx: click.Context, args: list[str]) -> list[str]:
        is_prefix = bool(args) and args[0].endswith(":") and not args[0].startswith("-")
        return parse(ctx, ["--remote", *args] if is_prefix else args)

    group.parse_args = parse_args  # type: ignore[method-assign]  # click has no hook for this.


def _prefixed_argument(command: click.Command) -> click.Argument | None:
    arguments = (parameter for parameter in command.params if isinstance(parameter, click.Argument))
    return next((argument for argument in arguments if argument.name in (*_PREFIXED, "prefix")), None)


def _metavar(argument: click.Argument) -> str:
    if argument.name == "prefix":
        return "[REMOTE:]"
    name = str(argument.name).upper()
    plain = (name if argument.required else f"[{name}]") + ("..." if argument.nargs == -1 else "")
    return f"[REMOTE:]{argument.metavar or plain}"


def _take_option(context: click.Context, _option: click.Parameter, value: str | None) -> None:
    if value is not None:
        remotes.name_remote(context, value.removesuffix(":"))


def _take_prefix(context: click.Context, argument: click.Parameter, value: str | tuple[str, ...] | None) -> Any:
    """Record the remote that an argument names, and return the argument without it."""
    if not value:
        return value
    texts = [value] if isinstance(value, str) else value
    parts = [remotes.split_prefix(text) for text in texts]
    if len({remote is None for remote, _name in parts}) > 1 and parts[0][1]:
        # lxc would look for the names without a prefix on the default remote.
        raise click.UsageError("A command can use only one remote. Put REMOTE: before every name, or use --remote")
    for remote, _name in parts:
        if remote is not None:
            remotes.name_remote(context, remote)
    # Only the first can be a bare prefix. Elsewhere, an empty name is an unset variable and must not mean "all".
    named_parts = parts[1:] if parts[0][0] and not parts[0][1] else parts
    names = tuple(name for _remote, name in named_parts)
    if names and argument.name == "prefix":
        raise click.UsageError(f"Got unexpected extra argument ({value}). A remote is written with a colon: REMOTE:")
    if not names and argument.required:
        raise click.MissingParameter(ctx=context, param=argument)
    return "".join(names) if isinstance(value, str) else names
