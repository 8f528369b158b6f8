"""The `lxd-node update` command."""

from urllib.parse import quote

import click

from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, progress, yes_option


@click.command()
@directory_option
@project_option
@click.option(
    "--rollback-volumes", is_flag=True, help="If the update fails, also roll back the data in the container's volumes."
)
@click.option("--discard-data", is_flag=True, help="Update even if that discards files below the image's VOLUME paths.")
@click.argument("name")
@click.argument("reference", default="")
@yes_option
def update(directory: str | None, project: str, name: str, yes: bool, **options: str | bool) -> None:
    """Update the application container NAME to the current image of its tag, or to REFERENCE.

    If the new version exits or fails its health check, the container returns to the old version.
    """
    client = Client(state_directory(directory))
    path = f"/1.0/instances/{quote(name, safe='')}/update?project={quote(project, safe='')}"
    if options["discard_data"]:
        effect = f"{name} of project {project} will lose the files below its image's VOLUME paths that are on no volume"
        confirm(client, f"Update {name}?", yes, effect=effect, is_routine=True)
    operation = client.start("POST", path, options)
    with progress(f"Updating {name}") as show:
        result = client.wait(operation, lambda metadata: show(metadata.get("update_progress", "")))
    if result["updated"]:
        report_change(f"Updated {name}", project)
        echo(f"The old version is in the snapshot {result['snapshot']}")
    else:
        echo(f"{name} is up to date")
