"""Options and arguments that several commands share."""

import os
from pathlib import Path

import click
import yaml

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.output import escape_unprintable


def current_project() -> str:
    """Return the project that `lxc project switch` has chosen for the remote `local`, which is the Unix socket.

    Raises:
        ApiError: The configuration of `lxc` exists but cannot be read. A guess could change the wrong project.
    """
    directory = os.environ.get("LXD_CONF") or f"{os.environ.get('HOME') or Path.home()}/.config/lxc"
    path = Path(os.path.expandvars(directory), "config.yml")
    try:
        # BaseLoader reads a project named 2024 or `no` as a string, as lxc does.
        value = yaml.load(path.read_bytes(), yaml.BaseLoader)
        for key in ("remotes", "local", "project"):
            value = value.get(key) if value else None
    except (FileNotFoundError, NotADirectoryError):
        return "default"
    except (OSError, yaml.YAMLError, AttributeError) as error:
        raise ApiError(f"Cannot read the current project from {path}: {error}. Correct it, or use --project") from None
    return str(value or "default")


project_option = click.option(
    "--project", default=current_project, help="The project to use, instead of the current one of lxc."
)


def report_change(change: str, project: str) -> None:
    """Print what a command has done, such as `Launched web`, with the project, which the user may not have named."""
    click.echo(escape_unprintable(f"{change} in project {project}"))


def parse_settings(settings: tuple[str, ...]) -> dict[str, str]:
    """Parse arguments of the form KEY=VALUE."""
    for setting in settings:
        if "=" not in setting:
            raise click.UsageError(f'Write "{setting}" as KEY=VALUE')
    return dict(setting.split("=", 1) for setting in settings)
