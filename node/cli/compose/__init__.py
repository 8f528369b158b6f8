"""The `lxd-node compose` commands, which run a Compose file as ordinary instances, volumes and networks.

They are clients of the public API. `files` reads the file, `translation` turns it into a `Stack`, `plan` compares that
with the project, and `executor` carries out the difference. The commands are in `deployment`, `services` and `shell`.
"""

import click

from lxdnode.node.cli.compose import deployment, services, shell, target


@click.group(
    commands=[
        deployment.up,
        deployment.down,
        deployment.pull,
        deployment.config,
        services.start,
        services.stop,
        services.restart,
        services.ps,
        services.ls,
        services.logs,
        shell.exec_command,
        shell.run,
    ]
)
@target.group_options
def compose() -> None:
    """Run a Compose file as instances, volumes and networks. Use it in place of "docker compose"."""
