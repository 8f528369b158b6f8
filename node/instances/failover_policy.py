"""Decide which instances are protected, and refuse protection for those that could not start on another member.

A protected instance is one that the cluster starts on another member if its own member fails. It may run only while its
member holds a lease, which is a time-limited permission from the cluster (see `fencing`).
"""

from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.disk import attaches_volume
from lxdnode.drivers.devices.proxy import device as proxy
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import is_set
from lxdnode.drivers.storage import registry
from lxdnode.node.errors import Invalid
from lxdnode.node.instances import groups
from lxdnode.node.instances.placement import placement
from lxdnode.node.members import db as member_db
from lxdnode.node.members.members import Members
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import FAILOVER, FAILOVER_STANDBY, STACK
from lxdnode.node.records.instances import INSTANCES, Expanded, Instance, expand, expanded_value
from lxdnode.node.records.networks import find_nic_network
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.storage import POOLS
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.settings.settings import value_of
from lxdnode.node.storage import disks
from lxdnode.node.store.tables import Tx, View


def is_requested(view: View, instance: Instance) -> bool:
    """Return whether an instance or its profiles set `cluster.failover=true`.

    This is cheaper than computing the instance's whole expanded configuration.
    """
    return is_true(expanded_value(view, instance, FAILOVER))


def is_eligible(view: View, id: str) -> bool:
    """Return whether an instance exists, asks for failover and could start elsewhere. Such instances are replicated."""
    instance = view.get(INSTANCES, id)
    if instance is None or instance.phase in ("pending", "deleting") or not is_requested(view, instance):
        return False
    return view.cached((is_eligible, id), lambda: member_db.is_clustered(view) and not obstacle(view, expand(view, id)))


def threshold(view: View) -> int:
    """Return the seconds for which a member may run protected instances without reaching the cluster.

    The result is 0 if failover is switched off.
    """
    return int(value_of(view, 0, HEALING_THRESHOLD))


def is_protected(view: View, id: str) -> bool:
    """Return whether an instance is protected, which means that it fails over if its member fails.

    Such an instance may run only while its member is in contact with the cluster.
    """
    return bool(threshold(view)) and is_eligible(view, id)


def pool_driver(view: View, pool: str) -> str:
    """Return the name of a pool's driver, or "" if there is no such pool."""
    record = view.get(POOLS, view.find(POOLS.kind, pool) or "")
    return record.driver if record else ""


def is_replicated(view: View, pool: str) -> bool:
    """Return whether a protected instance's volumes in a pool are replicated, as opposed to shared."""
    return pool_driver(view, pool) in registry.REPLICATING


def pools_of(instance: Expanded) -> set[str]:
    """Return the names of the pools that have an instance's root disk and attached volumes."""
    return {instance.record.pool, *(disk["pool"] for disk in filter(attaches_volume, instance.devices.values()))}


def unencrypted_pool(view: View, group: list[Expanded], standby: int) -> str:
    """Return the name of a pool in which a group's replica would lose its encryption, or "".

    Such a pool is encrypted on the instances' member, but not on their standby.
    """

    def find() -> str:
        owner = group[0].record.member
        for name in sorted({name for instance in group for name in pools_of(instance)}):
            pool = view.get(POOLS, view.find(POOLS.kind, name) or "")
            if pool and pool.member_state(owner).is_encrypted and not pool.member_state(standby).is_encrypted:
                return name
        return ""

    return groups.once(view, group, (unencrypted_pool, standby), find)


def failed_pool(instance: Expanded, members: Members, member: int) -> str:
    """Return the name of a pool that an instance needs and that has failed on a member, or ""."""
    return min(pools_of(instance).intersection(members.failed_pools(member)), default="")


def should_run(instance: Expanded) -> bool:
    """Return whether an instance was last running, and has not been stopped by a client or by itself."""
    return instance.status.volatile.get("volatile.last_state.power") == "RUNNING"


def needs_replica(view: View, instance: Expanded) -> bool:
    """Return whether an instance needs a replica to fail over.

    It does if it, or an instance that fails over with it, has a volume that is not on shared storage.
    """
    if any(is_replicated(view, pool) for pool in pools_of(instance)):
        return True
    return any(is_replicated(view, pool) for other in groups.of(view, instance) for pool in pools_of(other))


def workload(instance: Expanded) -> placement.Workload:
    """Return what an instance needs from the member that it fails over to, given that its volumes move with it."""
    return placement.Workload(
        instance.project, instance.record.architecture, instance.config, id=instance.id, type=instance.type
    )


def obstacle(view: View, instance: Expanded) -> str:
    """Return why an instance is tied to its host and so cannot fail over, or "" if it is not."""
    if instance.record.ephemeral:
        return "it is ephemeral"
    if reason := _pool_obstacle(view, instance.record.pool):
        return f"its root disk {reason}"
    for name, device in instance.devices.items():
        if reason := _device_obstacle(view, instance.project, device):
            return f'its device "{name}" {reason}'
    return ""


def _pool_obstacle(view: View, pool: str) -> str:
    driver = pool_driver(view, pool)
    if not driver or driver in registry.REPLICATING or registry.find(driver).is_shared:
        return ""
    return f'is on the {driver} pool "{pool}", which is neither shared nor replicated (use btrfs, zfs or ceph)'


def _device_obstacle(view: View, project: str, device: Mapping[str, str]) -> str:
    match device.get("type"):
        case "none" | "tpm":
            return ""
        case "disk" if device.get("pool"):
            return _pool_obstacle(view, device["pool"])
        case "disk":
            source = device.get("source", "")
            return f"mounts the host's {source}" if source.startswith("/") else ""
        case "nic" if has_fan_address(view, project, device):
            return "has a static address on a fan, which is reachable only on one member (unset ipv4.address)"
        case "nic":
            return "is an interface of the host" if device.get("nictype") in ("physical", "sriov") else ""
        case "proxy":
            listen = proxy.parse(device["listen"])[0]
            if device.get("bind", "host") not in ("", "host") or listen.protocol == "unix" or not listen.host:
                return ""
            address = ip_address(listen.host)
            is_portable = address.is_unspecified or address.is_loopback
            return "" if is_portable else f"listens on the host's address {address} (use 0.0.0.0 or [::])"
    return f"is a {device.get('type')} device of the host"


def has_fan_address(view: View, project: str, nic: Mapping[str, str]) -> bool:
    """Return whether a NIC has a static address on a fan network, where each member has its own subnet."""
    network = find_nic_network(view, nic, project) if is_set(nic, "ipv4.address") else None
    return network is not None and is_fan(network.config)


def cluster_obstacle(view: View, instance: Expanded) -> str:
    """Return why the cluster, as it is configured, could not start an instance elsewhere, or "" if it could."""
    if not member_db.is_clustered(view):
        return "this server is not clustered"
    members = member_db.members(view)
    if not member_db.has_three_voters(view):
        return "the cluster needs three voters to keep its quorum when a member fails (a witness can be the third)"
    others = [member for member in members if member.number != instance.record.member]
    reasons = {member.name: placement.unsuitable(view, member, workload(instance)) for member in others}
    if not needs_replica(view, instance):  # Only a standby can be named explicitly.
        reasons = {
            member.name: placement.unscheduled_for(view, member.number, workload(instance)) or reasons[member.name]
            for member in others
        }
    # An evacuated member is expected back.
    if all(reason and reason != placement.EVACUATED for reason in reasons.values()):
        return "no other member can run it: " + "; ".join(f"{name} {reason}" for name, reason in reasons.items())
    return ""


def volume_obstacle(view: View, instance: Expanded) -> str:
    """Return which custom volume of an instance cannot fail over with it and why, or "" if all of them can."""
    for disk in disks.of_instance(view, instance):
        if not disk.volume:
            return f'the volume of its device "{disk.device}" does not exist on its member'
        others = disks.other_users(view, instance, disk.volume)
        if reason := next(filter(None, (_cannot_share(disk, instance, other) for other in others)), ""):
            return f'its volume "{disk.name}" {reason}'
    return ""


def _cannot_share(disk: disks.Disk, instance: Expanded, other: Expanded) -> str:
    """Return why two instances that attach a volume are no group, as the rest of a sentence about it, or ""."""
    if other.project != instance.project:
        return "is also attached to an instance of another project"
    stack = stacks.name_of(instance.record)
    if disk.is_shared and not (stack and stack == stacks.name_of(other.record)):
        return f"is on shared storage, and is also attached to {other.name}, which is not in the same stack"
    return ""


def _sharing_obstacle(view: View, instance: Expanded, group: list[Expanded]) -> str:
    """Return why an instance's volumes, or the other instances of its group, cannot come along, or ""."""

    def find() -> list[tuple[Expanded, str]]:
        return [(grouped, obstacle(view, grouped) or volume_obstacle(view, grouped)) for grouped in group]

    if len(group) > 1:
        for other, reason in groups.once(view, group, _sharing_obstacle, find):
            if reason and other.id != instance.id:
                return f"it {groups.describe_tie(instance, [other])}, which cannot fail over: {reason}"
    return volume_obstacle(view, instance)


def group_obstacle(view: View, instance: Expanded) -> str:
    """Return why an instance could not fail over with all of its volumes and their other users, or "" if it could."""
    group = groups.of(view, instance)
    missing = groups.names((other for other in group if not is_true(other.config.get(FAILOVER, ""))), without=instance)
    unprotected = missing and f"it fails over only together with {missing}: set {FAILOVER}=true there too"
    return _sharing_obstacle(view, instance, group) or unprotected


def configured_standby(group: Iterable[Expanded]) -> str:
    """Return the member name in `cluster.failover.standby` of any of the instances that fail over together, or ""."""
    return next(filter(None, (instance.config.get(FAILOVER_STANDBY) for instance in group)), "")


def check(tx: Tx, id: str) -> None:
    """Raise Invalid if an instance asks for failover, but could not start on another member.

    Instances that merely share a volume with it need not ask for failover yet, because clients change one instance at a
    time. An instance that is already protected can still be changed while the cluster has too few members, as it has
    after a disaster recovery.
    """
    view = tx.preview()
    instance = expand(view, id)
    if not is_requested(view, instance.record):
        return
    group = groups.of(view, instance)
    earlier = (tx.peek.get(INSTANCES, other.id) for other in (instance, *groups.in_stack(view, instance)))
    was_protected = any(record and is_requested(tx.peek, record) for record in earlier)
    reason = "" if was_protected else cluster_obstacle(view, instance)
    reason = reason or obstacle(view, instance) or _sharing_obstacle(view, instance, group)
    if reason:
        raise Invalid(f'Instance "{instance.name}" cannot have {FAILOVER}=true: {reason}')
    standby = instance.config.get(FAILOVER_STANDBY)
    # A standby that has since been renamed or removed must not block other changes.
    old = expand(tx.peek, id).config.get(FAILOVER_STANDBY) if tx.peek.get(INSTANCES, id) else None
    if standby and standby != old and standby not in {member.name for member in member_db.hosts(view)}:
        raise Invalid(f'Invalid {FAILOVER_STANDBY}: "{standby}" is not a cluster member that can run instances')
    differing = [
        instance for instance in group if standby and instance.config.get(FAILOVER_STANDBY, "") not in ("", standby)
    ]
    if differing:
        raise Invalid(
            f'Instance "{instance.name}" {groups.describe_tie(instance, differing)}, so they must have the same '
            f"standby. Unset {FAILOVER_STANDBY} on the other instances first"
        )


def check_transaction(tx: Tx) -> None:
    """Check the instances whose settings a transaction changes, directly or through a profile.

    `db.reserve` checks new instances, because only it knows whether the key came with an import.

    Raises:
        Invalid: An instance that asks for failover could no longer start on another member.
    """
    ids = {id for table, _group, id in tx.written_keys if table == INSTANCES.name}
    for table, _group, id in tx.written_keys:
        if table == PROFILES.name:
            users = (user.partition(":") for user in tx.peek.users(PROFILES.reference(id)))
            ids.update(user for kind, _, user in users if kind == INSTANCES.kind)
    view = tx.preview()
    for id in sorted(ids):
        if (instance := view.get(INSTANCES, id)) is None:
            continue
        is_own = is_requested(view, instance)
        if not is_own and not _may_have_volumes(view, instance):
            continue
        old, new = expand(tx.peek, id) if tx.peek.get(INSTANCES, id) else None, expand(view, id)
        if is_own and old and _relevant(old) != _relevant(new):
            check(tx, id)
        if old and stacks.is_one_off(old.record) and not stacks.is_one_off(instance):
            old = None  # The volumes of a one-off were attached without the check below.
        # A restored group is protected as far as it was, and its instances appear one by one.
        if id not in tx.restored and (old is None or _attachments(old) != _attachments(new)):
            was_protected = is_own and old is not None and is_requested(tx.peek, old.record)
            _check_sharing(view, new, disks.of_instance(tx.peek, old) if old else [], was_protected=was_protected)


def _may_have_volumes(view: View, instance: Instance) -> bool:
    profiles = (profile for id in instance.profiles if (profile := view.get(PROFILES, id)))
    device_sets = (instance.devices, *(profile.devices for profile in profiles))
    devices = (device for device_set in device_sets for device in device_set.values())
    return any(map(attaches_volume, devices))


def _attachments(instance: Expanded) -> object:
    """Return the devices that attach volumes. Resolving them would cost every transaction a scan of the pool."""
    return {name: device for name, device in instance.devices.items() if attaches_volume(device)}


def _relevant(instance: Expanded) -> object:
    keys = (instance.config.get(key) for key in (FAILOVER, FAILOVER_STANDBY, STACK))
    return (*keys, instance.devices, instance.record.pool, instance.record.ephemeral)


def _check_sharing(view: View, instance: Expanded, old: list[disks.Disk], *, was_protected: bool) -> None:
    """Raise Invalid if a disk that an instance has gained since `old` would end the protection of any instance."""
    is_own = is_requested(view, instance.record)
    for disk in disks.added(old, disks.of_instance(view, instance)):
        refusal = f'Cannot attach volume "{disk.name}" to instance "{instance.name}"'
        if disk.volume:
            for user in disks.other_users(view, instance, disk.volume):
                if user.project != instance.project:  # The client may not know of that instance.
                    if was_protected or is_requested(view, user.record):
                        raise Invalid(
                            f"{refusal}: the volume is attached to an instance of another project, and one of the two "
                            f"instances has {FAILOVER}=true. Use another volume"
                        )
                elif not is_requested(view, user.record):
                    if was_protected:
                        raise Invalid(
                            f'{refusal}: the volume is also attached to "{user.name}", which is not protected. Set '
                            f'{FAILOVER}=true on "{user.name}" first'
                        )
                elif _cannot_share(disk, instance, user) or (is_own and obstacle(view, instance)):
                    raise Invalid(
                        f'{refusal}: the volume fails over together with instance "{user.name}". Detach it from '
                        f'"{user.name}", or unset {FAILOVER}'
                    )
                elif not is_own:
                    raise Invalid(
                        f'{refusal}: the volume fails over together with instance "{user.name}". Set {FAILOVER}=true '
                        f'on "{instance.name}" too, so that both instances fail over together'
                    )
