"""Options and arguments that several commands share."""

import click

project_option = click.option("--project", default="default", help="The project to use.")


def parse_settings(settings: tuple[str, ...]) -> dict[str, str]:
    """Parse arguments of the form KEY=VALUE."""
    for setting in settings:
        if "=" not in setting:
            raise click.UsageError(f'Write "{setting}" as KEY=VALUE')
    return dict(setting.split("=", 1) for setting in settings)
