"""Which tree and which owners the files of a container have now, running or stopped.

Owns that choice; refuses to open anything itself (`drivers/runtime/files.py` does, confined)."""

from lxdnode.drivers.host.idmap import decode
from lxdnode.drivers.runtime.files import Root
from lxdnode.drivers.runtime.inside import idmap_of, root_of
from lxdnode.node.containers.records import CONTAINERS, Expanded, expand
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node


def open_root(node: Node, runner: Runner, id: str) -> Root:
    """The files of a container of this member: through its init, so that what it has mounted is seen, or its root file
    system with the map that is on disk. Blocks; close it."""
    live = runner.live(id)
    if live is not None and live.running.alive:
        return root_of(live.running.init, idmap_of(live.running.init))
    found = expand(node.store.view(), id)
    disk_map = decode(found.status.volatile.get("volatile.last_state.idmap", ""))
    return Root(runner.rootfs(found), disk_map)


def check_kept(node: Node, runner: Runner, found: Expanded) -> None:
    """NodeError when what is written into the files of a container, as it was `found`, may not come along where it
    moves to. Of one that runs on, all that differs is sent later. Ask afterwards, and before: a change fails a move."""
    old, new, live = found.container, node.store.view().get(CONTAINERS, found.id), runner.live(found.id)
    if new is None or new.phase == "deleting":
        raise NodeError(f"Cannot write to container {found.name}: it has been deleted")
    has_stayed = (new.member, new.pool) == (old.member, old.pool)
    if not has_stayed or (new.phase == "moving" and (live is None or live.is_frozen)):
        raise NodeError(f"Container {found.name} is on its way to another place: write this again once it is there")
