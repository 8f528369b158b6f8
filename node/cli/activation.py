"""The `activateifneeded` command, which starts a socket-activated daemon at boot only if it has work to do."""

import socket
from pathlib import Path

import click

from lxdnode.node.cli.client import ApiError, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo
from lxdnode.node.records.schema_version import check_stored_version
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery


@click.command()
@directory_option
def activateifneeded(directory: str | None) -> None:
    """Start the daemon through its socket, unless it would only wait for local clients.

    The daemon is needed if it listens on the network, is a cluster member, has instances to start, or has snapshot
    schedules. lxd-node-containers.service runs this command at boot.
    """
    path = state_directory(directory)
    if not (reason := _reason_to_start(path)):
        echo("Daemon is not needed until a client connects")
        return
    echo(f"Daemon {reason}, activating...")
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connection.connect(str(path / "unix.socket"))
        except OSError as error:
            raise ApiError(f"Cannot activate the daemon: {error}. Is lxd-node.socket active?") from None


def _reason_to_start(directory: Path) -> str:
    """Return why the daemon must run, as a predicate such as `is a cluster member`, or ""."""
    if not (directory / "raft").exists():
        return ""
    try:
        check_stored_version(directory / "raft")
        contents = recovery.read(directory / "raft")
        return _pending_work(View(contents.state), contents.identity.member)
    except Exception as error:  # The daemon repairs or reports the problem.
        return f"has a database that cannot be read ({error})"


def _pending_work(view: View, member: int) -> str:
    # Slow to import, and no other command needs them.
    from lxdnode.node.instances.lifecycle.autostart import should_autostart
    from lxdnode.node.members.db import is_clustered
    from lxdnode.node.records.instances import INSTANCES, expand
    from lxdnode.node.records.storage import POOLS, VOLUMES
    from lxdnode.node.settings.keys import ADDRESS, METRICS_ADDRESS
    from lxdnode.node.settings.settings import value_of

    if is_clustered(view):
        return "is a cluster member"
    for key in (ADDRESS, METRICS_ADDRESS):
        if value_of(view, member, key):
            return f"has {key} set"
    instances = [expand(view, id) for id, _instance in view.all(INSTANCES)]
    if any(map(should_autostart, instances)):
        return "has auto-started instances"
    if any(instance.config.get("snapshots.schedule") for instance in instances):
        return "has scheduled instance snapshots"
    volumes = (volume for pool_id, _pool in view.all(POOLS) for _id, volume in view.all(VOLUMES, pool_id))
    if any(volume.config.get("snapshots.schedule") for volume in volumes):
        return "has scheduled volume snapshots"
    return ""
