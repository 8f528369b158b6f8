"""Queries and transaction functions for instance records, including their names, references and claims.

Nothing here touches the host. Error messages match LXD's, and an operation reports a NodeError in its `err` field.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import msgspec

from lxdnode.drivers.config import InvalidKey, is_true, without_empty
from lxdnode.drivers.devices.disk import initial_volume_config
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.instance_type import CONTAINER, lxd_message
from lxdnode.drivers.linux.idmap import Range
from lxdnode.drivers.storage.keys import check_volume, default_size, known_volume_keys
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.auth import attachments
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound, error_context, instance_busy
from lxdnode.node.instances import failover_policy, name_reservations, snapshot_db
from lxdnode.node.instances.addresses import dns_names, ip_allocations, ports
from lxdnode.node.instances.config import (
    applicability,
    cloud_init,
    identity,
    image_requirements,
    protection,
    unsupported_keys,
    validation,
    volatile,
)
from lxdnode.node.members import db as member_db
from lxdnode.node.networks import bindings, nic_acls, nic_aliases
from lxdnode.node.profiles import bounds
from lxdnode.node.projects import limits, trash
from lxdnode.node.records import lifecycle_events, stacks
from lxdnode.node.records.deletions import RecordedReason
from lxdnode.node.records.failover import FAILOVERS, HANDOVERS, discard_copies
from lxdnode.node.records.instance_keys import INSTANCE_KEYS, STACK
from lxdnode.node.records.instances import (
    FAILURES,
    FROZEN,
    HEALTH,
    INSTANCES,
    KIND,
    READY_KEY,
    RUNNING,
    SNAPSHOTS,
    STATUS,
    STOPPED,
    UPDATES,
    Config,
    Devices,
    Expanded,
    Failure,
    Instance,
    Snapshot,
    Status,
    apply_profiles,
    check_created,
    expand,
)
from lxdnode.node.records.networks import NETWORKS, find_network_id, ports_of
from lxdnode.node.records.offsite_backups import keep_last_name
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import (
    HELD_ALLOCATIONS,
    HeldAllocation,
    explicit_project,
    get_project,
    project_id,
    qualify,
    with_project,
)
from lxdnode.node.records.storage import POOLS
from lxdnode.node.records.trash import Contents
from lxdnode.node.storage import backup_db, disks
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

Reconfigure = Callable[[Tx], None]
"""Callback that calls `update` for an instance that has just moved to another project with its old profiles."""
DEFAULT_PROFILES = ("default",)
_NOTHING: Mapping[str, str] = MappingProxyType({})
_CREATING = "Failed creating instance record"
RENAME_RUNNING_ERROR = "Renaming of running container not allowed"


@dataclass(frozen=True)
class Host:
    """Properties of an instance's host that transaction functions need.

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
class InstanceSpec:
    """Specification of an instance to create.

    Attributes:
        profiles: Profile names, or None for the default profile.
        volume: Root volume configuration. Keys that the pool's driver does not support are dropped.
        trigger: Template trigger for the first start, or "" for none.
        created_at: Unix timestamp, or None for now.
        source_config: Configuration and devices of the source instance. Unsupported keys in it, such as those of a
            newer server, are preserved.
        is_new: The instance is not made from another instance. It therefore gets the settings that its image needs, and
            is refused if it asks for a failover that cannot work.
        is_adopted: The instance's volume is already here, so its configuration may exceed the bounds.
        is_restored: The instance comes from a backup or an orphaned volume, so it may break its placement group.
        overlay_addresses: The IP addresses that its NICs on overlays get if they are free, by device.
        is_copy: The instance is a copy that exists alongside its source. Only `as_copy` sets this.
        refreshed_from: See `Status`.
        is_returning: The instance returns to its project from the trash or an off-site backup, so no client has chosen
            its UUID.
        alias_sharers: The UUIDs of the instances with which it has shared DNS aliases, and may share them again.
    """

    name: str
    architecture: str = ""
    description: str = ""
    ephemeral: bool = False
    config: Mapping[str, str] = field(default_factory=dict)
    devices: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    profiles: list[str] | None = None
    volume: Mapping[str, str] = field(default_factory=dict)
    volume_description: str = ""
    trigger: str = "create"
    created_at: float | None = None
    source_config: validation.LocalConfig = validation.EMPTY_LOCAL_CONFIG
    project: str = DEFAULT_PROJECT
    is_adopted: bool = False
    type: str = CONTAINER
    is_restored: bool = False
    overlay_addresses: Mapping[str, list[str]] = field(default_factory=dict)
    is_temporary: bool = False
    is_new: bool = True
    is_copy: bool = False
    refreshed_from: str = ""
    is_returning: bool = False
    alias_sharers: Collection[str] = ()


def as_copy(
    wanted: InstanceSpec,
    original: validation.LocalConfig | None = None,
    bridged: Collection[str] = (),
    *,
    own_disks: Collection[str] = (),
) -> InstanceSpec:
    """Return the specification for a copy of an instance, without the settings that identify the original.

    The copy of a stack's instance gets the custom volumes of the original read-only. A caller may add settings
    afterwards, such as the name of a new stack.

    Args:
        original: The original's configuration and devices. This and `bridged` are passed to `identity.remove`.
        own_disks: The devices that the client has chosen, or that attach other volumes than those of the original.
    """
    config, devices = identity.remove(wanted.config, wanted.devices, original, bridged)
    old_config, old_devices = original or (wanted.config, wanted.devices)
    if old_config.get(STACK):
        chosen = (name for name, device in wanted.devices.items() if device != old_devices.get(name))
        devices = identity.with_read_only_volumes(devices, {*own_disks, *chosen})
    return replace(wanted, config=config, devices=devices, overlay_addresses={}, is_copy=True)


def _with_rightful_identity(tx: Tx, wanted: InstanceSpec) -> InstanceSpec:
    """Return a specification without the parts of its source's identity that the new instance cannot have.

    A restored, imported or migrated instance becomes a copy if its original still exists in the project, perhaps
    renamed. In another project, it cannot join the stack of the original, and it may have networks of its own. So there
    it keeps the names and addresses that are free.

    Raises:
        Forbidden: A restricted client has chosen the UUID of a new instance.
    """
    uuid = wanted.config.get(volatile.UUID, "")
    if not uuid:
        return wanted
    if wanted.is_new:
        attachments.check_chosen_uuid(tx)
        return wanted
    if identity.holder_in(tx.peek, wanted.project, uuid):
        return as_copy(wanted)
    if wanted.is_returning:
        return wanted
    config = identity.without_generated(wanted.config) if identity.holders(tx.peek, uuid) else dict(wanted.config)
    config[volatile.UUID] = uuid if _may_bring_uuid(tx, wanted.project, uuid) else ""
    return replace(wanted, config=config)


def _may_bring_uuid(tx: Tx, project: str, uuid: str) -> bool:
    return attachments.may_bring_uuid(tx, project, bindings.awaiting_projects(tx.peek, project, uuid))


def outside_moved_stack(view: View, wanted: InstanceSpec, member: int) -> tuple[InstanceSpec, list[str]]:
    """Take an instance whose data is on `member` out of its stack, if the stack is now on another member.

    Returns:
        The specification, and a warning that says how to rejoin the stack if the instance has been taken out.
    """
    stack = wanted.config.get(STACK, "")
    home = stacks.member_of(view, wanted.project, stack) if stack else None
    is_copy = identity.holder_in(view, wanted.project, wanted.config.get(volatile.UUID, "")) is not None
    if home is None or home == member or is_copy:
        return wanted, []
    target = member_db.name_of(view, home)
    project = explicit_project(wanted.project)
    move = shell_command("lxd-node move", wanted.name, target=target, project=project)
    rejoin = shell_command("lxd-node config set", wanted.name, f"{STACK}={stack}", project=project)
    warning = (
        f'The instance is restored outside the stack "{stack}", which is now on {target}. To add the instance to the '
        f'stack again, run "{move}" and "{rejoin}"'
    )
    return replace(wanted, config={key: value for key, value in wanted.config.items() if key != STACK}), [warning]


def url(project: str, name: str) -> str:
    """Return the API URL of an instance, for an operation's resources. The slash in `CT/SNAP` is not escaped."""
    return with_project(f"/1.0/containers/{quote(name)}", project)


def find(view: View, project: str, name: str) -> str:
    """Return the ID of the instance with this name.

    Raises:
        NotFound: There is no such instance.
    """
    if (id := view.find(INSTANCES.kind, name, project)) is None or view.get(INSTANCES, id) is None:
        raise NotFound("Instance not found")  # Ansible's connection plugins compare this text.
    return id


def owner(view: View, project: str, name: str) -> int:
    """Return the ID of the cluster member that holds the named instance.

    Raises:
        NotFound: There is no such instance.
    """
    return _get(view, find(view, project, name)).member


def reserve(tx: Tx, id: str, wanted: InstanceSpec, host: Host, operation: str) -> Instance:
    """Insert an instance in the `pending` phase, reserving its name, MAC addresses and UID/GID range."""
    project = get_project(tx, wanted.project).name  # Conflicts with a concurrent deletion of the project.
    validation.check_name(wanted.name)
    member_db.check_not_witness(tx, host.member)
    member_db.check_not_evacuated(tx, host.member)
    if (other := tx.find(KIND, wanted.name, project)) is not None:
        with error_context(_CREATING):
            if _get(tx, other).phase == "pending":  # Clients that lose a race wait and retry on this text.
                raise instance_busy("create")
            raise AlreadyExists('Add instance info to the database: This "instances" entry already exists')
    name_reservations.check_free(tx, qualify(project, wanted.name))
    requested = DEFAULT_PROFILES if wanted.profiles is None else wanted.profiles
    profiles = validation.find_profiles_for_create(tx, project, list(requested))
    architecture = wanted.architecture or host_architectures()[0]
    if architecture not in host_architectures():
        raise NodeError("Requested architecture isn't supported by this host")
    wanted = _with_rightful_identity(tx, wanted)
    own, volatile_keys = volatile.split(without_empty(wanted.config))
    local = {name: without_empty(entry) for name, entry in wanted.devices.items()}
    if wanted.is_new:
        own, local = _suit_image(wanted.type, own, local, [profile for _, profile in profiles])
    size = bounds.measure(own | volatile_keys, local, (profile for _, profile in profiles))
    bounds.check(f'Instance "{wanted.name}" with its profiles', size, size if wanted.is_adopted else None)
    with error_context(_CREATING):
        config, devices = validation.validate_and_expand(
            tx, project, own, local, [profile for _, profile in profiles], wanted.source_config, host.pools, is_new=True
        )
        with error_context("Failed initialising instance"):
            applicability.check_local(wanted.type, own, local)
            applicability.check_expanded(wanted.type, config, devices)
        nic_acls.check_changed(tx, project, devices, wanted.source_config[1])
        nic_aliases.check(tx, project, devices, wanted.source_config[1])
    volatile_keys |= {"volatile.apply_template": wanted.trigger} if wanted.trigger else {}
    if wanted.is_copy:
        volatile_keys = identity.with_inactive_aliases(volatile_keys, local, devices, {})
    volatile_keys = volatile.without_foreign_macs(tx.peek, project, volatile_keys)
    volatile_keys = volatile.fill(tx, id, cloud_init.new_id() | volatile_keys, devices)
    if wanted.type == CONTAINER:
        volatile_keys = volatile.with_kind(volatile_keys, own)
        volatile.set_idmap(tx, id, host.member, host.range, config, volatile_keys)
    else:
        volatile_keys |= volatile.new_generation()
    pool = validation.root_disk_pool(devices)
    instance = Instance(
        name=wanted.name,
        type=wanted.type,
        project=project,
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
        volume=_volume_config(tx.peek, pool, wanted, root_disk(devices)[1]),
        volume_description=wanted.volume_description,
        created_at=time.time() if wanted.created_at is None else wanted.created_at,
        is_temporary=wanted.is_temporary,
    )
    tx.register_name(KIND, wanted.name, id, project=project)
    tx.put(INSTANCES, id, instance)
    tx.put(STATUS, id, Status(volatile=volatile_keys, refreshed_from=wanted.refreshed_from))
    _update_references(tx, id, set(), _references(tx, instance))
    if wanted.is_restored:
        tx.restored.add(id)
    if wanted.is_restored or not (wanted.is_new or wanted.is_copy):
        tx.recalled[id] = wanted.alias_sharers
    if wanted.overlay_addresses:
        ports.prefer(tx, id, wanted.overlay_addresses)
    if wanted.is_new:  # A backup or a replica must be restorable anywhere.
        failover_policy.check(tx, id)
    return instance


def _suit_image(
    instance_type: str, config: Config, devices: Devices, profiles: list[Profile]
) -> tuple[Config, Devices]:
    """Return an instance's own configuration and devices, with the settings that its image needs."""
    keys, drives = image_requirements.missing_settings(instance_type, *apply_profiles(profiles, config, devices))
    return config | keys, devices | drives


def mark_created(
    tx: Tx,
    id: str,
    snapshots: Iterable[Snapshot] = (),
    volatile: Mapping[str, str] = _NOTHING,
    volume: Mapping[str, str] = _NOTHING,
) -> None:
    """Mark a pending instance as created, and add the snapshots, `volatile.*` keys and volume keys from its source.

    Raises:
        NotFound: Another member has aborted the creation.
    """
    instance = _get(tx, id)
    if instance.phase != "pending":
        raise NotFound(f"Creation of instance '{instance.name}' was aborted")
    tx.put(
        INSTANCES,
        id,
        msgspec.structs.replace(
            instance, phase="created", operation="", incarnation=0, volume={**instance.volume, **volume}
        ),
    )
    if volatile:
        _update_volatile(tx, id, volatile)
    snapshot_db.add_all(tx, id, snapshots)


def update(
    tx: Tx,
    id: str,
    host: Host,
    *,
    config: Mapping[str, str],
    devices: Mapping[str, Mapping[str, str]],
    profiles: list[str],
    is_restored: bool = False,
    **fields: Any,
) -> None:
    """Validate and store a new configuration for an instance.

    If the configuration comes from a restore, the instance keeps its current failover and backup settings. If it comes
    from the instance that this one was copied from, the instance also keeps its UUID and other identifying settings.

    Args:
        is_restored: The instance had this configuration before, so the checks on new settings are skipped.
        **fields: New values for `description`, `ephemeral` and `architecture`.
    """
    old = expand(tx, id)
    check_created(old.record)
    profile_records = validation.find_profiles_for_update(tx, old.project, profiles)
    is_foreign = identity.is_foreign(tx.peek, old, config, is_restored=is_restored)
    chosen = identity.chosen_for_copy(tx.peek, config) if is_foreign and not is_restored else {}
    if is_foreign and not is_restored and identity.comes_from_stack(old, config):
        devices = identity.keep_present_volumes(old, devices)
    if is_foreign:
        bridged = [] if is_restored else identity.bridged_nics(tx, old.project, devices)
        config, devices = identity.keep_present(old, config, devices, bridged)
    if is_foreign or is_restored:
        config, devices = protection.keep_present(tx, old, config, devices, [profile for _, profile in profile_records])
        config |= chosen
    validation.check_inherited_root_disk(old.record.devices, devices, [profile for _, profile in profile_records])
    own, volatile_keys = volatile.split(without_empty(config))
    if volatile_keys.get(volatile.UUID) not in (None, old.local.get(volatile.UUID)):
        attachments.check_chosen_uuid(tx)
    local = {name: without_empty(entry) for name, entry in devices.items()}
    # What a snapshot has stored must stay restorable, so only its profiles count then.
    added = validation.EMPTY_LOCAL_CONFIG if is_restored else (own | volatile_keys, local)
    bounds.check(
        f'Instance "{old.name}" with its profiles',
        bounds.measure(*added, (profile for _, profile in profile_records)),
        bounds.measure(
            old.local, old.record.devices, (tx.get(PROFILES, profile_id) for profile_id in old.record.profiles)
        ),
    )
    validation.check_root_disk(old.record, local)  # Before the error that the other pool does not exist.
    previous = (own, local) if is_restored else (old.record.config, old.record.devices)
    expanded, expanded_devices = validation.validate_and_expand(
        tx, old.project, own, local, [profile for _, profile in profile_records], previous, host.pools
    )
    applicability.check_local(old.type, own, local)
    applicability.check_expanded(old.type, expanded, expanded_devices)
    validation.check_root_disk(old.record, expanded_devices)
    if is_foreign:
        volatile_keys = identity.with_inactive_aliases(volatile_keys, local, expanded_devices, old.devices)
    if is_restored:
        tx.recalled[id] = ()
        volatile_keys = volatile.with_own_macs(tx.peek, old.project, old.status.volatile, volatile_keys)
    else:
        validation.check_volatile(volatile_keys, old.status.volatile)
        unsupported_keys.check_none_added(old, expanded, expanded_devices)
        validation.check_addresses(tx, old.record, expanded_devices, old.devices)
        nic_acls.check_changed(tx, old.project, expanded_devices, old.devices)
        nic_aliases.check(tx, old.project, expanded_devices, old.devices)
        ports.check_new_macs(tx, id, volatile_keys)
    volatile_keys = volatile.fill(tx, id, volatile.merge_update(old.status.volatile, volatile_keys), expanded_devices)
    if old.type == CONTAINER:
        volatile_keys = volatile.with_kind(volatile_keys, own)
    elif is_restored:
        volatile_keys |= volatile.new_generation()
    if cloud_init.differs(old, expanded, expanded_devices):
        volatile_keys |= cloud_init.new_id()
    if old.type == CONTAINER and any(old.config.get(key) != expanded.get(key) for key in volatile.IDMAP_KEYS):
        volatile.set_idmap(tx, id, old.record.member, host.range, expanded, volatile_keys)
    changed = msgspec.structs.replace(
        old.record,
        config=own,
        devices=local,
        profiles=[profile_id for profile_id, _ in profile_records],
        **fields,
    )
    if changed == old.record and volatile_keys == old.status.volatile:
        return
    put(tx, id, old.record, changed)
    if volatile_keys != old.status.volatile:
        tx.put(STATUS, id, msgspec.structs.replace(old.status, volatile=volatile_keys))


def put(tx: Tx, id: str, old: Instance, new: Instance) -> None:
    """Store an instance record and update its references to profiles, pools and networks."""
    tx.put(INSTANCES, id, new)
    _update_references(tx, id, _references(tx, old), _references(tx, new))


def _volume_config(view: View, pool_name: str, wanted: InstanceSpec, root: Mapping[str, str]) -> dict[str, str]:
    """Return the configuration of a new instance's volume: its source's, or else its root disk's `initial.*` keys."""
    pool = view.get(POOLS, view.find(POOLS.kind, pool_name) or "")
    if pool is None:
        return {}
    is_fresh = wanted.trigger == "create" and not wanted.is_restored
    initial = initial_volume_config(root) if is_fresh else {}
    try:
        check_volume(pool.driver, initial, wanted.name)
    except InvalidKey as error:
        raise Invalid(f"Invalid initial.* keys of the root disk: {error}") from None
    return default_size(pool.driver, pool.config) | known_volume_keys(pool.driver, wanted.volume) | initial


def record_rebuild(tx: Tx, id: str, image_keys: Mapping[str, str], architecture: str) -> None:
    """Record that an instance's files were replaced by an image, so that its next start is like a first one.

    Args:
        image_keys: The image's `image.*` keys and `volatile.base_image`.
        architecture: The image's architecture, or "" to keep the instance's.
    """
    old = _get(tx, id)
    config = {key: value for key, value in old.config.items() if not key.startswith("image.")}
    config |= without_empty(volatile.split(image_keys)[0])
    tx.is_mandatory = True
    profiles = [profile for key in old.profiles if (profile := tx.get(PROFILES, key))]
    config, devices = _suit_image(old.type, config, old.devices, profiles)
    architecture = architecture or old.architecture
    put(tx, id, old, msgspec.structs.replace(old, config=config, devices=devices, architecture=architecture))
    transition(tx, id, STOPPED, apply_template="create", base_image=image_keys.get("volatile.base_image"))
    status = tx.get(STATUS, id) or Status()
    volatile_keys = volatile.with_kind(status.volatile, config) | cloud_init.new_id()
    tx.put(STATUS, id, msgspec.structs.replace(status, volatile=volatile_keys))


def record_refresh(tx: Tx, id: str, source: str) -> None:
    """Record the `volatile.uuid` of the instance from which a copy was refreshed.

    `update` uses that UUID to recognize a configuration that comes from the source instance.
    """
    status = expand(tx, id).status
    if status.refreshed_from != source:
        tx.put(STATUS, id, msgspec.structs.replace(status, refreshed_from=source))


def check_with_profiles(view: View, id: str, host: Host) -> None:
    """Raise NodeError if an instance is invalid together with the current version of its profiles."""
    instance = expand(view, id)
    profiles = [
        profile for _, profile in validation.find_profiles_for_update(view, instance.project, instance.profiles)
    ]
    own, devices = instance.record.config, instance.record.devices
    validation.validate_and_expand(view, instance.project, own, devices, profiles, (own, devices), host.pools)


def check_volatile(old: Expanded, config: Mapping[str, str]) -> None:
    """Raise Invalid if an update adds an invalid `volatile.*` key. Existing keys from a newer server may stay."""
    _, volatile_keys = volatile.split(config)
    try:
        INSTANCE_KEYS.validate({key: value for key, value in volatile_keys.items() if key not in old.status.volatile})
    except ValueError as error:
        raise Invalid(f"Invalid config: {error}") from None


def roll_back_update(tx: Tx, old: Expanded, new: Expanded, host: Host) -> None:
    """Roll back an update from `old` to `new` that could not be applied on the host.

    Concurrent changes are kept: status reports, root volume keys and custom volume renames. An instance that another
    member has taken over is left unchanged.
    """
    now = expand(tx, old.id)
    if now.record.member != host.member:
        return
    volatile_keys = _revert_changed_keys(old.status.volatile, new.status.volatile, now.status.volatile)
    volatile.restore_claims(tx, old.id, host.member, host.range, old.config, volatile_keys, now.status.volatile)
    fields = _revert_changed_keys(*(msgspec.structs.asdict(instance.record) for instance in (old, new, now)))
    fields["devices"] = _revert_changed_keys(*(instance.record.devices for instance in (old, new, now)))
    put(tx, old.id, now.record, _without_deleted_profiles(tx, Instance(**fields)))
    tx.put(STATUS, old.id, msgspec.structs.replace(now.status, volatile=volatile_keys))


def _without_deleted_profiles(view: View, instance: Instance) -> Instance:
    """Return an instance record without its deleted profiles, making sure that it keeps a root disk."""
    left = {id: profile for id in instance.profiles if (profile := view.get(PROFILES, id)) is not None}
    expanded = apply_profiles(list(left.values()), {}, instance.devices)[1]
    devices = snapshot_db.with_root_pool(instance.devices, expanded, instance.pool)
    return msgspec.structs.replace(instance, profiles=list(left), devices=devices)


def _revert_changed_keys(old: Mapping[str, Any], new: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Undo the change from `old` to `new` in a copy of the current mapping `now`.

    Keys that the change did not touch keep their current values.
    """
    sources = {key: now if old.get(key) == new.get(key) else old for key in {**old, **now}}
    return {key: source[key] for key, source in sources.items() if key in source}


def restore_snapshot(tx: Tx, id: str, snapshot: str, host: Host, *, stateful: bool = False) -> None:
    """Reset an instance's records to a snapshot, given by ID. The caller restores the volume.

    Args:
        stateful: The snapshot's checkpoint is restored too, and the instance is to start from it.
    """
    record = snapshot_db.get(tx, id, snapshot)
    instance = snapshot_db.as_instance(tx, id, record)
    present = expand(tx.peek, id)
    devices = disks.reattached(tx.peek, present, record.devices, record.attached)
    is_foreign = identity.is_foreign(tx.peek, present, instance.local, is_restored=True)
    if is_foreign and identity.comes_from_stack(present, instance.local):  # The snapshot has come with a copy.
        unchanged = [name for name, device in devices.items() if device == present.record.devices.get(name)]
        devices = identity.with_read_only_volumes(devices, unchanged)
    update(
        tx,
        id,
        host,
        config=instance.local,
        devices=devices,
        profiles=instance.profiles,
        is_restored=True,
        description=record.description,
        ephemeral=record.ephemeral,
        architecture=record.architecture,
    )
    volatile_keys = {"volume": instance.record.volume, "volume_description": instance.record.volume_description}
    tx.put(INSTANCES, id, msgspec.structs.replace(_get(tx, id), **volatile_keys))
    # The on-disk ID map comes with the snapshot's files, and `update` never changes it.
    disk_map = instance.status.volatile.get("volatile.last_state.idmap", "[]")
    set_disk_idmap(tx, id, disk_map)
    transition(tx, id, STOPPED, stateful=stateful)
    if stateful:
        transition(tx, id, STOPPED, last_state__power="RUNNING")
    source = lifecycle_events.url("instances", _get(tx, id).name, project=instance.project)
    tx.event("instance-restored", source, snapshot=instance.name)


def set_disk_idmap(tx: Tx, id: str, disk_map: str) -> None:
    """Record the UID/GID map that the owners of a container's files on disk currently follow."""
    if _get(tx.peek, id).type == CONTAINER:
        _update_volatile(tx, id, {"volatile.last_state.idmap": disk_map})


def _update_volatile(tx: Tx, id: str, volatile: Mapping[str, str]) -> None:
    """Merge `volatile.*` keys into an instance's status."""
    status = tx.get(STATUS, id) or Status()
    tx.put(STATUS, id, msgspec.structs.replace(status, volatile={**status.volatile, **volatile}))


def rename(tx: Tx, id: str, new: str, project: str = "", reconfigure: Reconfigure | None = None) -> None:
    """Rename the records of a stopped instance, and move them to `project` if one is given.

    The next start applies the `rename` template trigger, unless another trigger is already pending.
    """
    instance = _get(tx, id)
    renamed = msgspec.structs.replace(instance, name=new, project=project or instance.project)
    validation.check_name(new)
    name_reservations.check_free(tx, renamed.qualified_name, id)
    if is_running(tx, id):
        raise NodeError(lxd_message(RENAME_RUNNING_ERROR, instance.type))
    tx.release_name(KIND, instance.name, instance.project)
    name_reservations.release(tx, id)
    tx.register_name(KIND, new, id, project=renamed.project)
    snapshot_db.rename_parent(tx, id, instance, renamed)
    if renamed.project == instance.project:
        tx.put(INSTANCES, id, renamed)
    else:
        keep_last_name(tx, project_id(tx.peek, instance.project) or "", id, instance.name)
        _change_project(tx, expand(tx, id), renamed, reconfigure)
        uuid = expand(tx, id).local.get(volatile.UUID, "")
        if identity.holder_in(tx.peek, project, uuid) or not _may_bring_uuid(tx, project, uuid):
            _update_volatile(tx, id, {volatile.UUID: str(uuid4())})
    if "volatile.apply_template" not in (tx.get(STATUS, id) or Status()).volatile:
        _update_volatile(tx, id, {"volatile.apply_template": "rename"})
    cloud_init.renew(tx, [id])


def _change_project(tx: Tx, old: Expanded, moved: Instance, reconfigure: Reconfigure | None) -> None:
    """Store an instance in its new project, where it and its snapshots use the profiles with the same names.

    The root disk stays in its pool. The next start allocates what the new profiles need, such as MAC addresses.
    """
    project = get_project(tx, moved.project).name
    before = old
    if reconfigure:
        put(tx, old.id, old.record, moved)
        reconfigure(tx)
        old = expand(tx, old.id)
        moved = old.record
    profiles = dict(validation.find_profiles_for_create(tx, project, old.profiles))
    records = list(profiles.values())
    bounds.check(f'Instance "{moved.name}" with its profiles', bounds.measure(moved.config, moved.devices, records))
    devices = snapshot_db.with_root_pool(moved.devices, apply_profiles(records, {}, moved.devices)[1], moved.pool)
    validation.validate_and_expand(tx, project, moved.config, devices, records, (moved.config, devices), None)
    for id, snapshot in list(tx.all(SNAPSHOTS, old.id)):
        ids = validation.profile_ids(tx, project, snapshot_db.as_instance(tx, old.id, snapshot).profiles)
        tx.put(SNAPSHOTS, id, msgspec.structs.replace(snapshot, profiles=ids), old.id)
    put(tx, old.id, old.record, msgspec.structs.replace(moved, profiles=list(profiles), devices=devices))
    snapshot_db.change_pool(tx, old.id, moved.pool)
    _check_volumes_kept(tx, before, expand(tx, old.id), is_reconfigured=reconfigure is not None)


def _check_volumes_kept(tx: Tx, old: Expanded, new: Expanded, *, is_reconfigured: bool) -> None:
    """Raise Invalid if an instance would lose a custom volume in another project, or get another one in its place.

    Args:
        is_reconfigured: The request has chosen settings, so only the instance's own unchanged devices count.
    """
    # Not read through the transaction, which would conflict with every change of any volume.
    for disk in disks.lost(disks.of_instance(tx.peek, old), disks.of_instance(tx.peek, new)):
        own = old.record.devices.get(disk.device)
        chosen = new.record.devices.get(disk.device, {})
        is_unchanged = own and all(own[key] == chosen.get(key) for key in ("pool", "source"))
        if is_unchanged or not is_reconfigured:
            remedy = "Detach it" if own else f'Hide the profile\'s device "{disk.device}" with one of type "none"'
            raise Invalid(
                f'Cannot move instance "{old.name}" to project "{new.project}": it would lose its volume '
                f'"{disk.name}" of pool "{disk.pool}". {remedy} first, and move or copy the volume separately'
            )


def add_to_trash(tx: Tx, id: str, requestor: str) -> None:
    """Make the deletion that begins in this transaction move the instance to the trash, unless it is ephemeral."""
    instance = expand(tx, id)
    if not instance.record.ephemeral:
        held = (tx.get(HELD_ALLOCATIONS, id) or HeldAllocation()).amounts
        allocations = limits.with_held(limits.of_instance(instance), held)
        trash.add(tx, id, instance.record, instance.record.pool, allocations, requestor)


def _trash_contents(view: View, id: str) -> Contents:
    instance = expand(view, id)
    return Contents(
        instance=instance.record,
        status=instance.status,
        profiles=instance.profiles,
        volumes={disk.device: disk.volume for disk in disks.of_instance(view, instance) if disk.volume},
        overlay_addresses={device: port.addresses for device, port in ports_of(view, id).items()},
        alias_sharers=dns_names.sharers(view, id),
    )


def check_deletable(instance: Expanded) -> None:
    """Raise NodeError if an instance has `security.protection.delete`."""
    if is_true(instance.config.get("security.protection.delete")):
        message = lxd_message("Container is protected", instance.type)
        raise NodeError(with_remedy(message, "Unset security.protection.delete first"))


def mark_deleting(tx: Tx, id: str, reason: RecordedReason) -> None:
    """Mark an instance as being deleted, so that its data is removed even if the daemon crashes.

    Raises:
        NodeError: `security.protection.delete` is set.
    """
    instance = expand(tx, id)
    check_deletable(instance)
    tx.put(INSTANCES, id, msgspec.structs.replace(instance.record, phase="deleting", deletion=reason))
    discard_copies(tx, id)


def delete_records(tx: Tx, id: str) -> None:
    """Delete all records of an instance, if there are any, after its data was removed or moved to the trash."""
    instance = tx.get(INSTANCES, id)
    if instance is None:
        return
    snapshot_db.delete_all_records(tx, id)
    trash.settle(tx, id, lambda: _trash_contents(tx.peek, id))
    backup_db.instances.delete_all_records(tx, id)
    keep_last_name(tx, project_id(tx.peek, instance.project) or "", id, instance.name)
    status = tx.get(STATUS, id) or Status()
    volatile.release(tx, id, status.volatile, instance.member)
    ip_allocations.release(tx, id, status)
    _update_references(tx, id, _references(tx, instance), set())
    tx.release_name(KIND, instance.name, instance.project)
    name_reservations.release(tx, id)
    tx.delete(INSTANCES, id)
    tx.delete(STATUS, id)
    if tx.peek.get(HANDOVERS, id):
        tx.delete(HANDOVERS, id)
    if tx.peek.get(FAILOVERS, id):
        tx.delete(FAILOVERS, id)
    if tx.peek.get(HEALTH, id):
        tx.delete(HEALTH, id)
    if tx.peek.get(FAILURES, id):
        tx.delete(FAILURES, id)
    if tx.peek.get(UPDATES, id):
        tx.delete(UPDATES, id)


def set_host_names(tx: Tx, id: str, names: Mapping[str, str]) -> None:
    """Record the host interfaces of an instance's NICs, by device, unless the instance has stopped."""
    status = tx.get(STATUS, id)
    if status and status.state != STOPPED:
        volatile_keys = volatile.with_host_names(status.volatile, names)
        if volatile_keys != status.volatile:
            tx.put(STATUS, id, msgspec.structs.replace(status, volatile=volatile_keys))


def transition(
    tx: Tx,
    id: str,
    state: str,
    event: str = "",
    *,
    used_at: float | None = None,
    stateful: bool | None = None,
    host_names: Mapping[str, str] | None = None,
    needs: tuple[str, ...] | None = None,
    **changed: str | None,
) -> None:
    """Record an instance's state and emit the lifecycle event, if one is given.

    Args:
        stateful: Whether the stopped instance has a checkpoint. None leaves this unchanged.
        host_names: The host interfaces of the running instance's NICs, by device. None leaves them unchanged.
        needs: The host features that a virtual machine's running state depends on (`Status.needs`). None leaves them
            unchanged. A stop clears them, unless the running state is saved.
        **changed: Volatile keys to set, with `__` in place of dots, as in `last_state__power`. None removes a key.
    """
    instance, status = _get(tx, id), tx.get(STATUS, id) or Status()
    keys = {f"volatile.{name.replace('__', '.')}": value for name, value in changed.items()}
    volatile_keys = {key: value for key, value in (status.volatile | keys).items() if value is not None}
    if state == STOPPED or host_names is not None:
        volatile_keys = volatile.with_host_names(volatile_keys, {} if state == STOPPED else host_names or {})
    last_used_at = status.last_used_at if used_at is None else used_at
    has_state = state == STOPPED and (status.stateful if stateful is None else stateful)
    if state == STOPPED and not has_state:
        volatile_keys.pop(READY_KEY, None)
        needs = ()
    needs = status.needs if needs is None else needs
    new = msgspec.structs.replace(
        status, state=state, volatile=volatile_keys, last_used_at=last_used_at, stateful=has_state, needs=needs
    )
    if used_at is not None or changed.get("last_state__power") == "STOPPED":
        new = msgspec.structs.replace(new, stopped_for=0)
    if new != status:
        tx.put(STATUS, id, new)
    if (state == STOPPED or used_at is not None) and tx.get(HEALTH, id):
        tx.delete(HEALTH, id)
    if event:
        tx.event(event, lifecycle_events.url("instances", instance.name, project=instance.project))


def set_failure(tx: Tx, id: str, failure: Failure | None) -> None:
    """Record why an instance has ended by itself or has not started, or delete that record."""
    if failure is not None:
        tx.put(FAILURES, id, failure)
    elif tx.get(FAILURES, id):
        tx.delete(FAILURES, id)


def fill_volatile(tx: Tx, id: str, host: Host) -> None:
    """Allocate the NIC names, MAC addresses and ID map that an instance needs after its profiles have changed."""
    instance = expand(tx, id)
    volatile_keys = volatile.fill(tx, id, instance.status.volatile, instance.devices)
    if instance.type != CONTAINER:
        volatile_keys = volatile.new_generation() | volatile_keys
    elif not volatile.is_idmap_current(host.range, instance.config, volatile_keys):
        volatile.set_idmap(tx, id, host.member, host.range, instance.config, volatile_keys)
    if volatile_keys != instance.status.volatile:
        tx.put(STATUS, id, msgspec.structs.replace(instance.status, volatile=volatile_keys))


def is_running(view: View, id: str) -> bool:
    """Return whether an instance is recorded as running or frozen."""
    status = view.get(STATUS, id)
    return status is not None and status.state in (RUNNING, FROZEN)


def _get(view: View, id: str) -> Instance:
    instance = view.get(INSTANCES, id)
    if instance is None:
        raise NotFound
    return instance


def _references(view: View, instance: Instance) -> set[str]:
    """Return references to an instance's profiles, its stack, its root disk's pool and its local NICs' networks."""
    targets = {PROFILES.reference(id) for id in instance.profiles}
    if stack := stacks.name_of(instance):
        targets.add(stacks.reference(instance.project, stack))
    if instance.pool:
        targets.add(POOLS.reference(view.get_by_name(POOLS, instance.pool)[0]))
    for device in instance.devices.values():
        if device.get("type") == "nic" and (
            network := find_network_id(view, expand_network(device).get("parent", ""), instance.project)
        ):
            targets.add(NETWORKS.reference(network))
    return targets


def _update_references(tx: Tx, id: str, old: set[str], new: set[str]) -> None:
    for target in sorted(new - old):
        tx.add_reference(target, INSTANCES.reference(id))
    for target in sorted(old - new):
        tx.remove_reference(target, INSTANCES.reference(id))


def check_stopped(instance: Expanded) -> None:
    """Raise Invalid if an instance is not stopped."""
    if instance.status.state != STOPPED:
        raise Invalid("Instance is running")
