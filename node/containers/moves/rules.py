"""Transaction functions for moving a container to another member or storage pool.

The `moving` phase acts as a fence. The target's commit and the source's rollback write the same record, so only one of
them can succeed.
"""

import msgspec

from lxdnode.drivers.storage.keys import known_volume_keys
from lxdnode.node.containers import cloud_init, configuration, names, rules, volatile
from lxdnode.node.containers.backups import rules as backup_rules
from lxdnode.node.containers.records import CONTAINERS, KIND, STATUS, STOPPED, Container, Status, check_created, expand
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.storage.records import POOLS
from lxdnode.node.store.documents import Draft

RUNNING = "Container is running. Stop it first"
"""Error for an attempt to move a running container: LXD's message, followed by the remedy."""
_RENAMED = 'Copying stateful containers requires that source "{}" and target "{}" name be identical'
_OTHER_IDS = (
    "Cannot live-migrate container {}: its ID map on the source member ({}) differs from the one on the "
    "target ({}). Stop it first, or give both members the same /etc/subuid and /etc/subgid"
)


def begin(draft: Draft, id: str, name: str, operation: str, *, live: bool = False, is_abandoned: bool = False) -> None:
    """Put a container into the `moving` phase for an operation, and reserve `name` if it is a new name.

    Args:
        live: This is a live move, which cannot change the container's name.
        is_abandoned: The container's member is offline, so the container is not treated as running.
    """
    container = _get(draft, id)
    # The member that was moving it may be offline too. Anything that member writes later is rejected.
    if not (is_abandoned and container.phase == "moving"):
        check_created(container)
    if rules.is_running(draft, id) and not live and not is_abandoned:
        raise NodeError(RUNNING)
    if live and name != container.name:
        raise NodeError(_RENAMED.format(container.name, name))
    if name != container.name:
        configuration.check_name(name, "Invalid container name")
        names.promise(draft, id, name)
    draft.put(CONTAINERS, id, msgspec.structs.replace(container, phase="moving", operation=operation))


def take_back(draft: Draft, id: str, member: int) -> bool:
    """Roll a move back to the source member. Return False if the target committed first or the container is gone."""
    container = draft.get(CONTAINERS, id)
    if container is None or container.member != member:
        return False
    if container.phase == "moving":
        container = msgspec.structs.replace(container, phase="created", operation="")
        names.release(draft, id)
    # Write even if it is not moving, to fence off a `begin` with unknown outcome that nobody would finalize.
    draft.put(CONTAINERS, id, container)
    return True


def complete(draft: Draft, id: str, name: str, operation: str, host: rules.Host, *, live: bool = False) -> None:
    """Commit a move by assigning the container to the member at `host`, which has received its data.

    Backups are not moved, as in LXD, where a move is a copy.

    Raises:
        NodeError: The move was aborted, or it is live and the container would get a different ID map.
    """
    found = expand(draft, id)
    container = found.container
    _check_moving(container, operation)
    kept = dict(found.status.volatile)
    volatile.change_member(draft, id, container.member, host.member, host.range, found.config, kept)
    before, after = (one.get("volatile.idmap.next", "[]") for one in (found.status.volatile, kept))
    if live and before != after:
        raise NodeError(_OTHER_IDS.format(container.name, before, after))
    names.release(draft, id)
    if name != container.name:
        draft.unname(KIND, container.name)
        draft.name(KIND, name, id, f"Name '{name}' already in use")
        snapshot_rules.follow(draft, id, container.name, name)
        kept |= cloud_init.new_id()
        draft.event("container-renamed", rules.url(container.name), new_name=name)
    backup_rules.forget_all(draft, id)
    moved = msgspec.structs.replace(container, name=name, member=host.member, phase="created", operation="")
    draft.put(CONTAINERS, id, moved)
    status = draft.get(STATUS, id) or Status()
    draft.put(STATUS, id, msgspec.structs.replace(status, volatile=kept, state=status.state if live else STOPPED))
    draft.event("container-updated", rules.url(name))


def change_pool(draft: Draft, id: str, pool: str, operation: str, container_only: bool) -> None:
    """Commit a move between pools by assigning a container and its snapshots to the new pool.

    With `container_only`, the snapshot records are deleted instead.

    Raises:
        NodeError: The move was aborted.
    """
    found = expand(draft, id)
    container = found.container
    _check_moving(container, operation)
    driver = draft.named(POOLS, pool)[1].driver
    moved = msgspec.structs.replace(
        container,
        pool=pool,
        devices=snapshot_rules.on_pool(container.devices, found.devices, pool),
        volume=known_volume_keys(driver, container.volume),
        phase="created",
        operation="",
    )
    rules.put(draft, id, container, moved)
    if container_only:
        snapshot_rules.forget_all(draft, id)
    else:
        snapshot_rules.change_pool(draft, id, pool)
    draft.event("container-updated", rules.url(container.name))


def _check_moving(container: Container, operation: str) -> None:
    if container.phase != "moving" or container.operation != operation:
        raise NodeError(f"The move of container '{container.name}' was aborted")


def _get(draft: Draft, id: str) -> Container:
    container = draft.get(CONTAINERS, id)
    if container is None:
        raise NotFound
    return container
