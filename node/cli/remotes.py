"""Read the remotes of `lxc`, and decide which of them a command uses. The configuration is never written."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import click
import yaml

from lxdnode.drivers.suggestions import quote_word, shell_command
from lxdnode.node.cli.client import ApiError, Remote

LOCAL = "local"
_NAMED = "lxdnode.named_remote"
_SUGGESTED_COMMAND = re.compile(r'(^|"|: )(lxc|lxd-node) (?!remote )[a-z]')


@dataclass(frozen=True)
class Configuration:
    """The configuration of `lxc` in `directory`. `remotes` has each remote's fields and `certificate` file.

    `aliases` has the first word of each command alias.
    """

    directory: Path
    default: str
    remotes: Mapping[str, Mapping[str, str]]
    aliases: frozenset[str] = frozenset()


def read_configuration() -> Configuration:
    """Return the user's configuration of `lxc`, with the remotes that the host defines for all users.

    Raises:
        ApiError: A file exists but cannot be read. A guess could change the wrong cluster or project.
    """
    own = os.environ.get("LXD_CONF") or f"{os.environ.get('HOME') or Path.home()}/.config/lxc"
    directory = Path(os.path.expandvars(own))
    shared = _read(Path(os.environ.get("LXD_GLOBAL_CONF") or "/etc/lxd"))
    personal = _read(directory)
    default = os.environ.get("LXC_REMOTE") or personal.default
    return Configuration(directory, default, {LOCAL: {}, **shared.remotes, **personal.remotes}, personal.aliases)


def _read(directory: Path) -> Configuration:
    path = directory / "config.yml"
    try:
        # BaseLoader reads a project named 2024 or `no` as a string, as lxc does.
        document = yaml.load(path.read_bytes(), yaml.BaseLoader) or {}
        remotes = {
            name: {key: str(value) for key, value in (fields or {}).items()}
            | {"certificate": f"{directory}/servercerts/{name}.crt"}
            for name, fields in (document.get("remotes") or {}).items()
        }
        aliases = frozenset(alias.partition(" ")[0] for alias in document.get("aliases") or ())
    except (FileNotFoundError, NotADirectoryError):
        return Configuration(directory, LOCAL, {})
    except (OSError, yaml.YAMLError, AttributeError) as error:
        raise ApiError(
            f"Cannot read the current remote and project from {path}: {error}. "
            "Correct the file, or use --dir and --project"
        ) from error
    return Configuration(directory, str(document.get("default-remote") or LOCAL), remotes, aliases)


def default_name(configuration: Configuration, lxd_dir: str) -> str:
    """Return the remote for a command line that names no server. `lxd_dir` is the value of $LXD_DIR, or "".

    Raises:
        ApiError: $LXD_DIR and the default remote name different servers. `lxc` would use the remote, whereas `lxd`
            would use the directory, so either guess could change the wrong cluster.
    """
    name = configuration.default
    if lxd_dir and name != LOCAL and find(configuration, name).socket != Path(lxd_dir, "unix.socket"):
        raise ApiError(
            f'LXD_DIR is {lxd_dir}, but the default remote is "{name}". '
            f"Choose one with --remote {LOCAL} or --remote {quote_word(name)}, or unset LXD_DIR"
        )
    return name


def find(configuration: Configuration, name: str) -> Remote:
    """Return a remote other than `local`, or raise ApiError if this command cannot use it."""
    fields = configuration.remotes.get(name)
    if fields is None:
        raise ApiError(
            f'The remote "{name}" doesn\'t exist in {configuration.directory}. '
            'See "lxd-node remote list", and set LXD_CONF if lxc keeps its configuration elsewhere'
        )
    if fields.get("public") == "true" or fields.get("protocol", "") not in ("", "lxd", "incus"):
        raise ApiError(f'The remote "{name}" is an image server. Name a cluster from "lxd-node remote list"')
    if fields.get("auth_type", "") not in ("", "tls"):
        raise ApiError(
            f'The remote "{name}" logs in with {fields["auth_type"]}, but lxd-node needs a client certificate. '
            'Add a remote with a token from "lxd-node auth identity create", or use the web UI'
        )
    address = fields.get("addr", "")
    if not address.startswith(("https://", "unix:")):
        raise ApiError(f'The remote "{name}" has the invalid address "{address}". Use "lxd-node remote set-url"')
    return Remote(name, address, Path(fields["certificate"]), configuration.directory)


def name_remote(context: click.Context, name: str) -> None:
    """Remember the remote server that the command line names. Raise UsageError if it also names a different one."""
    earlier = context.meta.setdefault(_NAMED, name)
    if earlier != name:
        raise click.UsageError(f'A command can use only one remote, but this command names "{earlier}" and "{name}"')


def chosen_name(context: click.Context, *, follows_default: bool = True) -> str:
    """Return the name of the remote that a command talks to.

    That is the remote on the command line, else `local` if --dir is given, else the user's default remote.
    """
    named: str | None = context.meta.get(_NAMED)
    if given_directory(context) is not None:
        if named not in (None, LOCAL):
            raise click.UsageError(f'--dir names a daemon of this host, so it cannot be used with the remote "{named}"')
        return LOCAL
    if named is not None:
        return named
    if not follows_default:
        return LOCAL
    lxd_dir = os.environ.get("LXD_DIR", "")
    try:
        configuration = read_configuration()
    except ApiError as error:
        if lxd_dir and isinstance(error.__cause__, PermissionError):  # This user has inherited another's HOME.
            return LOCAL
        raise
    return default_name(configuration, lxd_dir)


def chosen_remote(context: click.Context, *, follows_default: bool = True) -> Remote | None:
    """Return the remote of `chosen_name`, or None for the daemon of this host."""
    name = chosen_name(context, follows_default=follows_default)
    return None if name == LOCAL else find(read_configuration(), name)


def switch_hint(context: click.Context, message: str) -> str:
    """Return a warning if the commands that `message` suggests would go to another server than this command, or "".

    Many suggested commands come from the daemon, which does not know the names of remotes.
    """
    named = context.meta.get(_NAMED)
    if named is None or f'remote "{named}"' in message or not _SUGGESTED_COMMAND.search(message):
        return ""
    try:
        if named == read_configuration().default:
            return ""
    except ApiError:  # `local` works without the configuration.
        return ""
    command = shell_command("lxd-node remote switch", named)
    return f'The remote "{named}" is not the default. Before you use a suggested command, run: {command}'


def given_directory(context: click.Context | None) -> str | None:
    """Return the value of --dir, which `history` and `ui` also take before their subcommands."""
    while context and not isinstance(context.params.get("directory"), str):
        context = context.parent
    return context.params["directory"] if context else None


def split_prefix(text: str) -> tuple[str | None, str]:
    """Split [REMOTE:]NAME. As in `lxc`, a colon after a slash belongs to the name."""
    remote, colon, name = text.partition(":")
    return (remote, name) if colon and "/" not in remote else (None, text)
