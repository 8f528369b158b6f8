"""Select the root directory and ID map through which a running or stopped container's files are accessed.

Path resolution inside that root is confined by the runtime driver.
"""

from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.idmap import decode
from lxdnode.drivers.linux.procfs import idmap_of, root_of
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.records import CONTAINERS, Expanded, expand
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.state import Node


def open_root(node: Node, runner: Runner, id: str) -> Root:
    """Open the root directory of a local container. This call blocks, and the caller must close the result.

    A running container is accessed through its init process, so its mounts are visible. A stopped one is accessed
    through its rootfs with the on-disk ID map.
    """
    live = runner.live(id)
    if live is not None and live.running.alive:
        return root_of(live.running.init, idmap_of(live.running.init))
    instance = expand(node.store.view(), id)
    disk_map = decode(instance.status.volatile.get("volatile.last_state.idmap", ""))
    return Root(runner.rootfs(instance), disk_map)


def check_write_persists(node: Node, runner: Runner, instance: Expanded) -> None:
    """Check that a file written to a container cannot be lost to a concurrent move or deletion.

    Writes to a container that keeps running during a move are safe, because the differences are sent later. Call this
    after the write, and also before it, because a write can make a move fail.

    Args:
        instance: The container as it was when the write began.

    Raises:
        NodeError: The container has been deleted, has moved or is moving.
    """
    old, new, live = instance.container, node.store.view().get(CONTAINERS, instance.id), runner.live(instance.id)
    if new is None or new.phase == "deleting":
        raise NodeError(f"Cannot write to container {instance.name}: it has been deleted")
    has_stayed = (new.member, new.pool) == (old.member, old.pool)
    if not has_stayed or (new.phase == "moving" and (live is None or live.is_frozen)):
        raise NodeError(
            f"Cannot write to container {instance.name}: it is being moved. Retry after the move has finished"
        )
