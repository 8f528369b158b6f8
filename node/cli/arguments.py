"""Options and arguments that several commands share."""

import click

from lxdnode.node.cli import remotes
from lxdnode.node.cli.output import echo, escape_unprintable


def current_project() -> str:
    """Return the project that `lxd-node project switch` has chosen for the running command's remote.

    Raises:
        ApiError: The configuration of `lxc` exists but cannot be read, or the remote is ambiguous.
    """
    name = remotes.chosen_name(click.get_current_context())
    return remotes.read_configuration().remotes.get(name, {}).get("project") or "default"


project_option = click.option(
    "--project", default=current_project, help="The project to use, instead of the current project."
)


def report_change(change: str, project: str) -> None:
    """Print what a command has done, such as `Launched web`, with the project, which the user may not have named."""
    echo(escape_unprintable(f"{change} in project {project}"))


def parse_settings(settings: tuple[str, ...]) -> dict[str, str]:
    """Parse arguments of the form KEY=VALUE."""
    for setting in settings:
        if "=" not in setting:
            raise click.UsageError(f'Write "{setting}" as KEY=VALUE')
    return dict(setting.split("=", 1) for setting in settings)
