"""What may be written about containers (spec/containers.md 1 to 3, spec/config-keys.md 3).

Owns what is written with a container: its name, references and claims. Leaves to `configuration.py` which names and
configurations are valid, and refuses to touch the host. Errors are LXD's words: NodeError for what the spec marks (op),
which an operation shows as its `err`."""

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
    """The host that a container is on: the number of its member, that daemon's incarnation, and the range of ids.
    `pools`: the directory in which its storage pools are mounted."""

    member: int
    incarnation: int
    range: Range | None
    pools: Path | None = None


@dataclass(frozen=True)
class Wanted:
    """A container as a client asks for it. `profiles`: names, None for the default one. `volume`: the keys of its
    volume, as far as its pool has them. `trigger`: the template trigger of its first start, "" for none. `created_at`:
    Unix time, None for now. `was`: what of it a container had before: maybe one of a newer server, whose keys are
    kept."""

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
    """Where a container is read."""
    return f"/1.0/containers/{name}"


def find(view: View, name: str) -> str:
    """The id of a container. NotFound."""
    return view.named(CONTAINERS, name)[0]


def owner(view: View, name: str) -> int:
    """The number of the member that holds a container. NotFound."""
    return view.named(CONTAINERS, name)[1].member


def reserve(draft: Draft, id: str, wanted: Wanted, host: Host, operation: str) -> Container:
    """Writes a pending container: from here on its name, addresses and ids are taken."""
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
    """Makes a pending container a created one, with the snapshots and `volatile.*` keys that came along. NotFound when
    another member gave it up meanwhile."""
    container = _get(draft, id)
    if container.phase != "pending":
        raise NotFound(f"Container '{container.name}' was given up while it was made")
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
    """Puts another configuration into a container; `fields` are description, ephemeral and architecture. `is_restored`:
    it had that one before."""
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
    """Writes what a container is now, and what it refers to."""
    draft.put(CONTAINERS, id, new)
    _refer(draft, id, _targets(draft, old), _targets(draft, new))


def check_with_profiles(view: View, id: str, host: Host) -> None:
    """NodeError with LXD's words when a container is not valid with its profiles, of which one may have changed."""
    found = expand(view, id)
    profiles = [profile for _, profile in configuration.find_profiles(view, found.profiles)]
    own, devices = found.container.config, found.container.devices
    configuration.validated(view, own, devices, profiles, (own, devices), host.pools)


def check_volatile(old: Expanded, config: Mapping[str, str]) -> None:
    """NodeError for a volatile key that there is not. Those that came along from a newer server may stay."""
    _, kept = volatile.split(config)
    try:
        CONTAINER_KEYS.validate({key: value for key, value in kept.items() if key not in old.status.volatile})
    except ValueError as error:
        raise NodeError(str(error)) from None


def restore(draft: Draft, old: Expanded, new: Expanded, host: Host) -> None:
    """Takes back an update from `old` to `new` that the host refused. What others write without waiting for an update
    stays: reports, the keys of the root volume, the new name of a custom one. So does all of a container that another
    member has taken over."""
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
    """A container without the profiles that were deleted while it did not use them. It keeps a root disk."""
    left = {id: profile for id in container.profiles if (profile := view.get(PROFILES, id)) is not None}
    expanded = overlay(list(left.values()), {}, container.devices)[1]
    devices = snapshot_rules.on_pool(container.devices, expanded, container.pool)
    return msgspec.structs.replace(container, profiles=list(left), devices=devices)


def _undone(old: Mapping[str, Any], new: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """`now`, with the keys that differ between `old` and `new` as they were."""
    sources = {key: now if old.get(key) == new.get(key) else old for key in {**old, **now}}
    return {key: source[key] for key, source in sources.items() if key in source}


def restore_snapshot(draft: Draft, id: str, snapshot: str, host: Host, *, stateful: bool = False) -> None:
    """Makes a container what one of its snapshots (its id) is, whose files are put in place as well; `stateful`: with
    the state of its processes."""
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
    # The map of what is on the disk now, which no update changes, came with the files.
    disk_map = found.status.volatile.get("volatile.last_state.idmap", "[]")
    note_map(draft, id, disk_map)
    transition(draft, id, STOPPED, stateful=stateful)
    name = _get(draft, id).name
    if not stateful:
        draft.event("container-snapshot-restored", url(name), snapshot_name=name)


def note_map(draft: Draft, id: str, disk_map: str) -> None:
    """Writes which map a container's files are shifted by."""
    _note(draft, id, {"volatile.last_state.idmap": disk_map})


def _note(draft: Draft, id: str, volatile: Mapping[str, str]) -> None:
    """Lays `volatile.*` keys over those that there are."""
    status = draft.get(STATUS, id) or Status()
    draft.put(STATUS, id, msgspec.structs.replace(status, volatile={**status.volatile, **volatile}))


def rename(draft: Draft, id: str, new: str) -> None:
    """Gives a stopped container another name. Its next start renders the templates for that, unless it renders those of
    a new container."""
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
    """Marks a container for deletion: its data go next, whatever happens to the daemon. NodeError when protected."""
    found = expand(draft, id)
    if is_true(found.config.get("security.protection.delete")):
        raise NodeError("Container is protected")
    draft.put(CONTAINERS, id, msgspec.structs.replace(found.container, phase="deleting"))


def forget(draft: Draft, id: str) -> None:
    """Deletes all documents of a container whose data have gone; nothing when there are none."""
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
    """Writes how a container is now: its state, volatile keys (`last_state__power`, None removes one) and the event.
    `stateful`: whether the state of its processes is kept while it is stopped; None: as it was."""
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
    """Gives a container what it got since its creation by a profile: names and addresses of nics, another id map."""
    found = expand(draft, id)
    kept = volatile.fill(draft, id, found.status.volatile, found.devices)
    if not volatile.is_map_current(host.range, found.config, kept):
        volatile.set_map(draft, id, host.member, host.range, found.config, kept)
    if kept != found.status.volatile:
        draft.put(STATUS, id, msgspec.structs.replace(found.status, volatile=kept))


def is_running(view: View, id: str) -> bool:
    """Whether a container has processes; a frozen one has."""
    status = view.get(STATUS, id)
    return status is not None and status.state in (RUNNING, FROZEN)


def _get(draft: Draft, id: str) -> Container:
    container = draft.get(CONTAINERS, id)
    if container is None:
        raise NotFound
    return container


def _targets(view: View, container: Container) -> set[str]:
    """What a container refers to: its profiles, the pool of its root disk, and the networks of its own nics."""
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
    """Invalid with LXD's words when a container runs."""
    if found.status.state != STOPPED:
        raise Invalid("container is running")
