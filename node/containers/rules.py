"""Queries and transaction functions for container records, including their names, references and claims.

Nothing here touches the host. Error messages match LXD's, and an operation reports a NodeError in its `err` field.
"""

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec

from lxdnode.drivers.config import filled, is_true
from lxdnode.drivers.devices.nic import wired
from lxdnode.drivers.host.idmap import Range
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.storage.keys import known_volume_keys
from lxdnode.node.containers import allocations, cloud_init, configuration, names, unsupported, volatile
from lxdnode.node.containers.backups import rules as backup_rules
from lxdnode.node.containers.records import (
    CONTAINERS,
    FROZEN,
    KIND,
    RUNNING,
    STATUS,
    STOPPED,
    Container,
    Expanded,
    Snapshot,
    Status,
    check_created,
    expand,
    overlay,
)
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.networks import rules as network_rules
from lxdnode.node.networks.records import NETWORKS
from lxdnode.node.profiles.keys import CONTAINER_KEYS
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.storage.records import POOLS
from lxdnode.node.store.documents import Draft, View

DEFAULT_PROFILES = ("default",)
_NOTHING: Mapping[str, str] = MappingProxyType({})
NO_RENAME = "Renaming of running container not allowed"


@dataclass(frozen=True)
class Host:
    """Properties of a container's host that transaction functions need.

    Attributes:
        member: ID of the cluster member.
        incarnation: Incarnation number of its daemon.
        range: Subordinate UID/GID range available to containers.
        pools: Directory in which the storage pools are mounted.
    """

    member: int
    incarnation: int
    range: Range | None
    pools: Path | None = None


@dataclass(frozen=True)
class Wanted:
    """Specification of a container to create.

    Attributes:
        profiles: Profile names, or None for the default profile.
        volume: Root volume configuration. Keys that the pool's driver does not support are dropped.
        trigger: Template trigger for the first start, or "" for none.
        created_at: Unix timestamp, or None for now.
        was: Configuration and devices of the source container. Unsupported keys in it, such as those of a newer server,
            are preserved.
    """

    name: str
    architecture: str = ""
    description: str = ""
    ephemeral: bool = False
    config: Mapping[str, str] = field(default_factory=dict)
    devices: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    profiles: list[str] | None = None
    volume: Mapping[str, str] = field(default_factory=dict)
    trigger: str = "create"
    created_at: float | None = None
    was: configuration.Local = configuration.NOTHING


def url(name: str) -> str:
    """Return the API URL of a container."""
    return f"/1.0/containers/{name}"


def find(view: View, name: str) -> str:
    """Return the ID of the container with this name.

    Raises:
        NotFound: There is no such container.
    """
    return view.named(CONTAINERS, name)[0]


def owner(view: View, name: str) -> int:
    """Return the ID of the cluster member that holds the named container.

    Raises:
        NotFound: There is no such container.
    """
    return view.named(CONTAINERS, name)[1].member


def reserve(draft: Draft, id: str, wanted: Wanted, host: Host, operation: str) -> Container:
    """Insert a container in the `pending` phase, reserving its name, MAC addresses and UID/GID range."""
    configuration.check_name(wanted.name)
    if draft.find(KIND, wanted.name) is not None:
        raise NodeError(f"Container '{wanted.name}' already exists")
    names.check_free(draft, wanted.name)
    asked = DEFAULT_PROFILES if wanted.profiles is None else wanted.profiles
    profiles = configuration.find_requested(draft, list(asked))
    architecture = wanted.architecture or host_architectures()[0]
    if architecture not in host_architectures():
        raise NodeError("Requested architecture isn't supported by this host")
    own, kept = volatile.split(filled(wanted.config))
    local = {name: filled(entry) for name, entry in wanted.devices.items()}
    config, devices = configuration.validated(
        draft, own, local, [profile for _, profile in profiles], wanted.was, host.pools
    )
    kept |= {"volatile.apply_template": wanted.trigger} if wanted.trigger else {}
    kept = volatile.fill(draft, id, cloud_init.new_id() | kept, devices)
    volatile.set_map(draft, id, host.member, host.range, config, kept)
    pool = configuration.pool_of(devices)
    container = Container(
        name=wanted.name,
        member=host.member,
        phase="pending",
        operation=operation,
        incarnation=host.incarnation,
        architecture=architecture,
        description=wanted.description,
        ephemeral=wanted.ephemeral,
        config=own,
        devices=local,
        profiles=[profile_id for profile_id, _ in profiles],
        pool=pool,
        volume=known_volume_keys(draft.named(POOLS, pool)[1].driver, wanted.volume) if wanted.volume else {},
        created_at=time.time() if wanted.created_at is None else wanted.created_at,
    )
    draft.name(KIND, wanted.name, id)
    draft.put(CONTAINERS, id, container)
    draft.put(STATUS, id, Status(volatile=kept))
    _refer(draft, id, set(), _targets(draft, container))
    return container


def confirm(draft: Draft, id: str, snapshots: Iterable[Snapshot] = (), volatile: Mapping[str, str] = _NOTHING) -> None:
    """Mark a pending container as created, and add the snapshots and `volatile.*` keys from its source.

    Raises:
        NotFound: Another member has aborted the creation.
    """
    container = _get(draft, id)
    if container.phase != "pending":
        raise NotFound(f"Creation of container '{container.name}' was aborted")
    draft.put(CONTAINERS, id, msgspec.structs.replace(container, phase="created", operation="", incarnation=0))
    if volatile:
        _note(draft, id, volatile)
    draft.event("container-created", url(container.name))
    for snapshot in snapshots:
        snapshot_rules.add(draft, id, snapshot)


def update(
    draft: Draft,
    id: str,
    host: Host,
    *,
    config: Mapping[str, str],
    devices: Mapping[str, Mapping[str, str]],
    profiles: list[str],
    is_restored: bool = False,
    **fields: Any,
) -> None:
    """Validate and store a new configuration for a container.

    Args:
        is_restored: The container had this configuration before, so the checks on new settings are skipped.
        **fields: New values for `description`, `ephemeral` and `architecture`.
    """
    old = expand(draft, id)
    check_created(old.container)
    found = configuration.find_profiles(draft, profiles)
    configuration.check_reliance(old.container.devices, devices, [profile for _, profile in found])
    own, kept = volatile.split(filled(config))
    local = {name: filled(entry) for name, entry in devices.items()}
    was = (own, local) if is_restored else (old.container.config, old.container.devices)
    expanded, plugged = configuration.validated(draft, own, local, [profile for _, profile in found], was, host.pools)
    configuration.check_root_disk(old.container, plugged, local)
    if not is_restored:
        unsupported.check_none_added(old, expanded, plugged)
        configuration.check_addresses(draft, old.container.member, plugged, old.devices)
    kept = volatile.fill(draft, id, volatile.replace(old.status.volatile, kept), plugged)
    if cloud_init.differs(old, expanded, plugged):
        kept |= cloud_init.new_id()
    if any(old.config.get(key) != expanded.get(key) for key in volatile.MAP_KEYS):
        volatile.set_map(draft, id, old.container.member, host.range, expanded, kept)
    changed = msgspec.structs.replace(
        old.container,
        config=own,
        devices=local,
        profiles=[profile_id for profile_id, _ in found],
        **fields,
    )
    if changed == old.container and kept == old.status.volatile:
        return
    put(draft, id, old.container, changed)
    if kept != old.status.volatile:
        draft.put(STATUS, id, msgspec.structs.replace(old.status, volatile=kept))
    draft.event("container-updated", url(old.name))


def put(draft: Draft, id: str, old: Container, new: Container) -> None:
    """Store a container record and update its references to profiles, pools and networks."""
    draft.put(CONTAINERS, id, new)
    _refer(draft, id, _targets(draft, old), _targets(draft, new))


def check_with_profiles(view: View, id: str, host: Host) -> None:
    """Raise NodeError if a container is invalid together with the current version of its profiles."""
    found = expand(view, id)
    profiles = [profile for _, profile in configuration.find_profiles(view, found.profiles)]
    own, devices = found.container.config, found.container.devices
    configuration.validated(view, own, devices, profiles, (own, devices), host.pools)


def check_volatile(old: Expanded, config: Mapping[str, str]) -> None:
    """Raise NodeError if an update adds an invalid `volatile.*` key. Existing keys from a newer server may stay."""
    _, kept = volatile.split(config)
    try:
        CONTAINER_KEYS.validate({key: value for key, value in kept.items() if key not in old.status.volatile})
    except ValueError as error:
        raise NodeError(str(error)) from None


def restore(draft: Draft, old: Expanded, new: Expanded, host: Host) -> None:
    """Roll back an update from `old` to `new` that could not be applied on the host.

    Concurrent changes are kept: status reports, root volume keys and custom volume renames. A container that another
    member has taken over is left unchanged.
    """
    now = expand(draft, old.id)
    if now.container.member != host.member:
        return
    kept = _undone(old.status.volatile, new.status.volatile, now.status.volatile)
    volatile.put_back(draft, old.id, host.member, host.range, old.config, kept, now.status.volatile)
    fields = _undone(*(msgspec.structs.asdict(one.container) for one in (old, new, now)))
    fields["devices"] = _undone(*(one.container.devices for one in (old, new, now)))
    put(draft, old.id, now.container, _mended(draft, Container(**fields)))
    draft.put(STATUS, old.id, msgspec.structs.replace(now.status, volatile=kept))


def _mended(view: View, container: Container) -> Container:
    """Return a container without references to profiles that have been deleted, making sure it keeps a root disk."""
    left = {id: profile for id in container.profiles if (profile := view.get(PROFILES, id)) is not None}
    expanded = overlay(list(left.values()), {}, container.devices)[1]
    devices = snapshot_rules.on_pool(container.devices, expanded, container.pool)
    return msgspec.structs.replace(container, profiles=list(left), devices=devices)


def _undone(old: Mapping[str, Any], new: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Return `now` with the keys that differ between `old` and `new` reset to their `old` values."""
    sources = {key: now if old.get(key) == new.get(key) else old for key in {**old, **now}}
    return {key: source[key] for key, source in sources.items() if key in source}


def restore_snapshot(draft: Draft, id: str, snapshot: str, host: Host, *, stateful: bool = False) -> None:
    """Reset a container's records to a snapshot, given by ID. The caller restores the volume.

    Args:
        stateful: The snapshot's checkpoint is restored too.
    """
    was = snapshot_rules.get(draft, id, snapshot)
    found = snapshot_rules.as_container(draft, id, was)
    update(
        draft,
        id,
        host,
        config=found.local,
        devices=was.devices,
        profiles=found.profiles,
        is_restored=True,
        description=was.description,
        ephemeral=was.ephemeral,
        architecture=was.architecture,
    )
    kept = {"volume": found.container.volume, "volume_description": found.container.volume_description}
    draft.put(CONTAINERS, id, msgspec.structs.replace(_get(draft, id), **kept))
    # The on-disk ID map comes with the snapshot's files, and `update` never changes it.
    disk_map = found.status.volatile.get("volatile.last_state.idmap", "[]")
    note_map(draft, id, disk_map)
    transition(draft, id, STOPPED, stateful=stateful)
    name = _get(draft, id).name
    if not stateful:
        draft.event("container-snapshot-restored", url(name), snapshot_name=name)


def note_map(draft: Draft, id: str, disk_map: str) -> None:
    """Record the ID map by which a container's files are shifted on disk."""
    _note(draft, id, {"volatile.last_state.idmap": disk_map})


def _note(draft: Draft, id: str, volatile: Mapping[str, str]) -> None:
    """Merge `volatile.*` keys into a container's status."""
    status = draft.get(STATUS, id) or Status()
    draft.put(STATUS, id, msgspec.structs.replace(status, volatile={**status.volatile, **volatile}))


def rename(draft: Draft, id: str, new: str) -> None:
    """Rename the records of a stopped container.

    The next start applies the `rename` template trigger, unless another trigger is already pending.
    """
    configuration.check_name(new, "Invalid container name")
    container = _get(draft, id)
    names.check_free(draft, new, id)
    if is_running(draft, id):
        raise NodeError(NO_RENAME)
    draft.unname(KIND, container.name)
    names.release(draft, id)
    draft.name(KIND, new, id)
    draft.put(CONTAINERS, id, msgspec.structs.replace(container, name=new))
    snapshot_rules.follow(draft, id, container.name, new)
    if "volatile.apply_template" not in (draft.get(STATUS, id) or Status()).volatile:
        _note(draft, id, {"volatile.apply_template": "rename"})
    cloud_init.renew(draft, [id])
    draft.event("container-renamed", url(container.name), new_name=new)


def condemn(draft: Draft, id: str) -> None:
    """Mark a container as being deleted, so that its data is removed even if the daemon crashes.

    Raises:
        NodeError: `security.protection.delete` is set.
    """
    found = expand(draft, id)
    if is_true(found.config.get("security.protection.delete")):
        raise NodeError("Container is protected")
    draft.put(CONTAINERS, id, msgspec.structs.replace(found.container, phase="deleting"))


def forget(draft: Draft, id: str) -> None:
    """Delete all records of a container, if there are any, after its data was removed."""
    container = draft.get(CONTAINERS, id)
    if container is None:
        return
    snapshot_rules.forget_all(draft, id)
    backup_rules.forget_all(draft, id)
    status = draft.get(STATUS, id) or Status()
    volatile.release(draft, id, status.volatile, container.member)
    allocations.release(draft, id, status)
    _refer(draft, id, _targets(draft, container), set())
    draft.unname(KIND, container.name)
    names.release(draft, id)
    draft.delete(CONTAINERS, id)
    draft.delete(STATUS, id)
    if container.phase == "deleting":
        draft.event("container-deleted", url(container.name))


def transition(
    draft: Draft,
    id: str,
    state: str,
    event: str = "",
    *,
    used_at: float | None = None,
    stateful: bool | None = None,
    **changed: str | None,
) -> None:
    """Record a container's state and emit the lifecycle event, if one is given.

    Args:
        stateful: Whether the stopped container has a checkpoint. None leaves this unchanged.
        **changed: Volatile keys to set, with `__` in place of dots, as in `last_state__power`. None removes a key.
    """
    container, status = _get(draft, id), draft.get(STATUS, id) or Status()
    keys = {f"volatile.{name.replace('__', '.')}": value for name, value in changed.items()}
    kept = {key: value for key, value in (status.volatile | keys).items() if value is not None}
    last_used_at = status.last_used_at if used_at is None else used_at
    has_state = state == STOPPED and (status.stateful if stateful is None else stateful)
    new = msgspec.structs.replace(status, state=state, volatile=kept, last_used_at=last_used_at, stateful=has_state)
    if new != status:
        draft.put(STATUS, id, new)
    if event:
        draft.event(event, url(container.name))


def complete(draft: Draft, id: str, host: Host) -> None:
    """Allocate the NIC names, MAC addresses and ID map that a container needs after its profiles have changed."""
    found = expand(draft, id)
    kept = volatile.fill(draft, id, found.status.volatile, found.devices)
    if not volatile.is_map_current(host.range, found.config, kept):
        volatile.set_map(draft, id, host.member, host.range, found.config, kept)
    if kept != found.status.volatile:
        draft.put(STATUS, id, msgspec.structs.replace(found.status, volatile=kept))


def is_running(view: View, id: str) -> bool:
    """Return whether a container is recorded as running or frozen."""
    status = view.get(STATUS, id)
    return status is not None and status.state in (RUNNING, FROZEN)


def _get(draft: Draft, id: str) -> Container:
    container = draft.get(CONTAINERS, id)
    if container is None:
        raise NotFound
    return container


def _targets(view: View, container: Container) -> set[str]:
    """Return references to a container's profiles, its root disk's pool and the networks of its local NICs."""
    targets = {PROFILES.reference(id) for id in container.profiles}
    if container.pool:
        targets.add(POOLS.reference(view.named(POOLS, container.pool)[0]))
    for device in container.devices.values():
        if device.get("type") == "nic" and (network := network_rules.find_id(view, wired(device).get("parent", ""))):
            targets.add(NETWORKS.reference(network))
    return targets


def _refer(draft: Draft, id: str, old: set[str], new: set[str]) -> None:
    for target in sorted(new - old):
        draft.refer(target, CONTAINERS.reference(id))
    for target in sorted(old - new):
        draft.unrefer(target, CONTAINERS.reference(id))


def check_stopped(found: Expanded) -> None:
    """Raise Invalid if a container is not stopped."""
    if found.status.state != STOPPED:
        raise Invalid("container is running")
