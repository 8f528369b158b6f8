"""Shell completion: the `lxd-node completion` command, which prints the scripts, and the names of objects."""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote

import click
from click.shell_completion import BashComplete, CompletionItem, add_completion_class, get_completion_class

from lxdnode.node.cli import remotes
from lxdnode.node.cli.arguments import current_project
from lxdnode.node.cli.client import CHOSEN_REMOTE, ApiError, Client, state_directory
from lxdnode.node.cli.output import echo

_TIMEOUT = 2.0
_SAFE_NAME = re.compile(r"[\w.@/:+-]+")
"""Other users choose names, and the shell inserts them into the command line without quotes."""

Source = tuple[str, str]
"""Where to look up names for completion: an API collection, and the field of its objects that has the name.

The path of the collection is relative to /1.0, and may contain the command's parameters in braces.
"""

_INSTANCES = ("instances", "name")
_MEMBERS = ("cluster/members", "server_name")
_PROJECTS = ("projects", "name")
_POOLS = ("storage-pools", "name")
_TARGETS = ("backup-targets", "name")
_BACKUPS = ("offsite-backups", "id")
_GROUPS = ("auth/groups", "name")
_TRASH = ("trash", "name")
_SOURCES: dict[str, dict[str, Source | None]] = {
    "": {
        "name": _INSTANCES,
        "names": _INSTANCES,
        "instance": _INSTANCES,
        "project": _PROJECTS,
        "target_project": _PROJECTS,
        "target": _MEMBERS,
        "member": _MEMBERS,
        "pool": _POOLS,
        "storage": _POOLS,
        "network": ("networks", "name"),
        "profiles": ("profiles", "name"),
    },
    "address": {"listen_address": ("cluster/addresses", "address")},
    "auth": {"name": _GROUPS, "groups": _GROUPS, "who": ("auth/identities", "name"), "role": ("auth/roles", "name")},
    "auth group create": {"name": None},
    "auth identity create": {"name": None},
    "backup": {"id": _BACKUPS, "source": _TARGETS},
    "backup list": {"name": ("offsite-backups", "name")},
    "backup restore": {"name": ("offsite-backups", "name")},
    "backup run": {"destination": _TARGETS},
    "backup target": {"name": _TARGETS},
    "backup target add": {"name": None},
    "cluster": {"name": _MEMBERS},
    "compose": {"name": None},
    "failover diverged": {"name": ("diverged-data", "name")},
    "launch": {"name": None},
    "load-balancer": {"name": None, "address": ("networks/{network}/load-balancers", "listen_address")},
    "load-balancer create": {"address": None},
    "notification": {"name": ("notification-channels", "name")},
    "notification add": {"name": None},
    "placement-group": {"name": ("placement-groups", "name")},
    "placement-group create": {"name": None},
    "project create": {"name": None},
    "registry": {"host": ("registries", "name")},
    "trash": {"entry": _TRASH, "entries": _TRASH, "name": None},
    "ui": {"ids": ("logins", "id")},
}
"""What completes each parameter, by command or group. The longest path counts. None is for a new name."""


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for a shell. Usage: eval "$(lxd-node completion bash)"."""
    kind = get_completion_class(shell)
    assert kind is not None
    echo(kind(context.find_root().command, {}, "lxd-node", "_LXD_NODE_COMPLETE").source())


def add_names(path: str, command: click.Command, prefixed: click.Argument | None, *, follows_default: bool) -> None:
    """Add the completion of remote and object names to the parameters of the command at `path`.

    Args:
        prefixed: The argument that accepts the prefix `REMOTE:`, if there is such an argument.
    """
    sources: dict[str, Source | None] = {}
    for group in sorted(_SOURCES):
        if f" {path} ".startswith(f" {group} ") or not group:
            sources |= _SOURCES[group]
    for parameter in command.params:
        source = sources.get(str(parameter.name))
        if parameter.name == "remote":
            _complete_with(parameter, lambda _context, _text: _remote_names())
        elif source or parameter is prefixed:
            _complete_with(parameter, partial(_candidates, source, parameter is prefixed, follows_default))


def _complete_with(parameter: click.Parameter, find: Callable[[click.Context, str], list[str]]) -> None:
    def complete(ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        try:
            with ctx.scope(cleanup=False):
                names = set(find(ctx, incomplete))
        except (ApiError, click.UsageError):  # A message would land in the middle of the command line.
            return []
        safe = filter(_SAFE_NAME.fullmatch, sorted(names))
        return [CompletionItem(name) for name in safe if name.startswith(incomplete)]

    parameter.shell_complete = complete  # type: ignore[method-assign]  # click takes it only in the constructor.


def _remote_names() -> list[str]:
    configuration = remotes.read_configuration()
    names = [remotes.LOCAL]
    for name in configuration.remotes:
        with suppress(ApiError):
            names.append(remotes.find(configuration, name).name)
    return names


def _candidates(
    source: Source | None, takes_prefix: bool, follows_default: bool, context: click.Context, text: str
) -> list[str]:
    for word in context.args:  # click has not parsed the arguments if an option lacks its value.
        earlier = remotes.split_prefix(word)[0]
        if earlier and earlier in _remote_names():
            remotes.name_remote(context, earlier)
    remote = remotes.split_prefix(text)[0] if takes_prefix else None
    if remote is not None:
        remotes.name_remote(context, remote)
        return [f"{remote}:{name}" for name in _object_names(context, source, follows_default)]
    names = _object_names(context, source, follows_default)
    # Remotes beside the objects would keep the shell from completing the only object.
    if takes_prefix and not any(name.startswith(text) for name in names) and (text or not source):
        return [f"{name}:" for name in _remote_names()]
    return names


def _object_names(context: click.Context, source: Source | None, follows_default: bool) -> list[str]:
    if source is None:
        return []
    path, field = source
    values = {name: quote(str(value), safe="") for name, value in context.params.items()}
    try:
        context.meta[CHOSEN_REMOTE] = remotes.chosen_remote(context, follows_default=follows_default)
        is_given = context.get_parameter_source("project") is click.core.ParameterSource.COMMANDLINE
        project = context.params["project"] if is_given else current_project()
        client = Client(state_directory(remotes.given_directory(context)), _TIMEOUT)
        rows = client.request("GET", f"/1.0/{path.format_map(values)}?recursion=1&project={quote(project, safe='')}")
    except ApiError:
        return []
    return [row[field] for row in rows]


class _Bash(BashComplete):
    """Completes REMOTE:NAME, which bash treats as three words."""

    def get_completion_args(self) -> tuple[list[str], str]:
        arguments, incomplete = super().get_completion_args()
        words: list[str] = []
        for word in (*arguments, incomplete):
            if words and word and (not word.strip(":") or words[-1].endswith(":")):
                words[-1] += word
            else:
                words.append(word)
        self._typed = words[-1].rfind(":") + 1
        return words[:-1], words[-1]

    def format_completion(self, item: Any) -> str:
        return super().format_completion(CompletionItem(item.value[self._typed :], item.type))


add_completion_class(_Bash)
