"""What may be written about a container that moves to another member (spec/clustering.md 8), or another pool.

Owns the fence: a container that is `moving` becomes either the new member's or its old one's again, and both write
the same document, so that they can never both be right. Refuses to copy data."""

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
"""Why a container that runs does not move: LXD's words, and what to do."""
_RENAMED = 'Copying stateful containers requires that source "{}" and target "{}" name be identical'
_OTHER_IDS = (
    "The processes of container {} cannot move: their user ids on the host ({}) would be others there ({}). "
    "Stop it first, or give both members the same /etc/subuid and /etc/subgid"
)


def begin(draft: Draft, id: str, name: str, operation: str, *, live: bool = False, is_abandoned: bool = False) -> None:
    """Lets an operation move a container, to another member perhaps under another `name`. `live`: its processes come
    along, which need the name that they know. `is_abandoned`: its member is away, and with it what ran there."""
    container = _get(draft, id)
    # Who was moving it may be the one that is away, or have gone as well: what that writes later is refused.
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
    """Makes a container its old member's again; False when the other one was faster, or it has gone."""
    container = draft.get(CONTAINERS, id)
    if container is None or container.member != member:
        return False
    if container.phase == "moving":
        container = msgspec.structs.replace(container, phase="created", operation="")
        names.release(draft, id)
    # Also when it does not move: a `begin` whose outcome is unknown may still come, and nobody would end that move.
    draft.put(CONTAINERS, id, container)
    return True


def complete(draft: Draft, id: str, name: str, operation: str, host: rules.Host, *, live: bool = False) -> None:
    """Makes a container the member's at `host`, whose data it has. NodeError when the move was given up meanwhile, and
    when its processes come along (`live`) and would need other ids there.

    Backups do not come along, as with LXD, whose move is a copy."""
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
    """Puts a container and its snapshots on the pool where their data are now. Those of one that has moved alone end.
    NodeError when the move was given up."""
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
        raise NodeError(f"The move of container '{container.name}' was given up")


def _get(draft: Draft, id: str) -> Container:
    container = draft.get(CONTAINERS, id)
    if container is None:
        raise NotFound
    return container
