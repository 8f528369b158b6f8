"""The `lxd-node compose` commands, which run a Compose file as ordinary instances, volumes and networks.

The commands are clients of the public API. `files` reads the Compose file, and `translation` turns it into a `Stack`.
`plan` compares the stack with the objects that exist in the project, and `executor` makes the changes. The commands
themselves are in `deployment`, `services` and `shell`.

Throughout this package, a parameter named `site` holds the existing objects of the project (`ProjectObjects`).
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
