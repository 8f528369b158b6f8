"""The options that say which stack a command is about. They can come before the command, as in Docker, or after it."""

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

import click

from lxdnode.node.cli.arguments import project_option
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.compose import plan
from lxdnode.node.cli.compose.files import Files
from lxdnode.node.cli.compose.model import SERVICE, Json, Owner, ProjectObjects
from lxdnode.node.cli.compose.project import Project
from lxdnode.node.cli.daemon import directory_option

Command = Callable[..., None]


@dataclass(frozen=True)
class Target:
    """The stack that a `compose` command acts on. The Compose files are searched for only when they are needed."""

    project: Project
    files: Callable[[], Files]

    def instances(self, site: ProjectObjects, services: Sequence[str] = ()) -> list[Json]:
        """Return the instances of `services`, or all sorted by name. Raises ApiError if a service has none."""
        found = plan.owned_instances(self.project.owner, site).values()
        owned = {instance["config"].get(SERVICE, instance["name"]): instance for instance in found}
        for name in services:
            if name not in owned:
                raise ApiError(f'The stack has no instance of the service "{name}". See "lxd-node compose ps"')
        return [owned[name] for name in services or sorted(owned)]


def _file_options(command: Command, without: Collection[str] = ()) -> Command:
    file_flags = [flag for flag in ("-f", "--file") if flag not in without]
    name_flags = [flag for flag in ("-p", "--name", "--project-name") if flag not in without]
    options = (
        click.option(
            *file_flags, "paths", multiple=True, help="A Compose file. If repeated, later files override earlier files."
        ),
        click.option(
            *name_flags,
            "name",
            default="",
            help="The stack's name (default: the name in the Compose file, or that of its directory).",
        ),
        click.option("--env-file", "env_files", multiple=True, help="A file with variables, instead of .env."),
        click.option("--profile", "profiles", multiple=True, help="Also use the services of this Compose profile."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def group_options(group: Command) -> Command:
    """Add the options that name a stack, such as --file, to `compose` itself, so they can precede a subcommand."""
    return _file_options(wraps(group)(lambda **_options: group()))


def with_target(command: Command, without: Collection[str] = ()) -> Any:
    """Give a command the options that name a stack, and pass it that stack as a `Target`.

    Args:
        without: The flags to which Docker gives another meaning after this command.
    """

    @wraps(command)
    def named(directory: str | None, project: str, name: str, **others: Any) -> None:
        parent = click.get_current_context().parent
        before = parent.params if parent else {}
        lists = [(*before.get(key, ()), *others.pop(key)) for key in ("paths", "env_files", "profiles")]
        files = partial(Files.find, *lists)
        name = name or before.get("name") or files().stack_name()
        if not re.fullmatch("[a-z][a-z0-9_-]*", name):
            raise ApiError(
                f'Invalid stack name "{name}". Use --name with a name that begins with a letter and has only a-z, '
                '0-9, "_" and "-"'
            )
        command(Target(Project(Client(state_directory(directory)), Owner(name, project)), files), **others)

    return directory_option(project_option(_file_options(named, without)))
