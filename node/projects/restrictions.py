"""Decide what a restricted project may use: configuration keys, devices, networks and actions.

Every instance key, device type and device key is declared here, and whatever is not declared is forbidden. Errors
start with LXD's messages.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers.config import Key, Table, is_false, is_true, parse_integer, split_list
from lxdnode.drivers.devices.disk import GENERATED_SOURCES, is_root, is_tmpfs
from lxdnode.drivers.devices.nic.keys import ACL_KEYS, expand_network
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS
from lxdnode.drivers.devices.registry import DEVICE_TYPES
from lxdnode.drivers.linux.idmap import parse_raw
from lxdnode.drivers.linux.limits import HARMLESS_RLIMITS
from lxdnode.drivers.network import acl
from lxdnode.drivers.storage.keys import without_unsafe_options
from lxdnode.drivers.storage.snapshot_keys import is_never
from lxdnode.node.errors import Forbidden
from lxdnode.node.members.db import is_clustered
from lxdnode.node.projects.keys import PROJECT_KEYS, parse_id_ranges
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import DEFAULT_FAILOVER_INTERVAL
from lxdnode.node.records.members import settings_of
from lxdnode.node.records.networks import (
    OVERLAY,
    find_network,
    find_network_id,
    find_nic_network,
    network_project,
)
from lxdnode.node.records.projects import Project, find_project
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

LOWLEVEL, _VM_LOWLEVEL = "restricted.containers.lowlevel", "restricted.virtual-machines.lowlevel"
_PRIVILEGE, _INTERCEPTION = "restricted.containers.privilege", "restricted.containers.interception"
_NIC, _NETWORKS = "restricted.devices.nic", "restricted.networks.access"
_DISK, _DISK_PATHS = "restricted.devices.disk", "restricted.devices.disk.paths"
MOUNT_OPTIONS = "block.mount_options"
BACKUP_SCHEDULE = "backups.schedule"
_ISOLATED = "security.idmap.isolated"
SPOOFING = "restricted.devices.nic.spoofing"
POOL_ACCESS = "restricted.storage-pools.access"
CLUSTER_GROUPS = "restricted.cluster.groups"
BACKUPS, SNAPSHOTS, TARGET = "restricted.backups", "restricted.snapshots", "restricted.cluster.target"
_MIN_PROBE_INTERVAL = 5
_MAX_AUTOSTART_DELAY = 30
"""Seconds for which an instance may delay the autostart of other projects' instances. A slow start can do the same."""
MAX_ACLS = 8
"""Maximum number of ACLs per network or NIC."""
_MAX_NICS = 16
"""NICs per instance. A bridge has 1023 ports for all projects."""

Device = Mapping[str, str]


class _Violation(Exception):
    """A restriction forbids a key or device. The arguments are the reason and the restriction's key."""


def is_restricted(project: Project) -> bool:
    """Return whether a project's `restricted.*` keys are in force."""
    return is_true(project.config.get("restricted"))


def _setting(project: Project, restriction: str) -> str:
    return PROJECT_KEYS.value(project.config, restriction)


def _blocks(project: Project, restriction: str) -> bool:
    return is_restricted(project) and _setting(project, restriction) == "block"


def _cite(project: Project, restriction: str) -> str:
    """Return the end of an error message, which names the restriction and its value."""
    return f'({restriction} is "{_setting(project, restriction)}")'


# Actions

_ACTION_ERRORS = {
    BACKUPS: 'Project "{}" doesn\'t allow for backup creation',
    SNAPSHOTS: 'Project "{}" doesn\'t allow for snapshot creation',
    TARGET: "This project doesn't allow cluster member targeting",
    # Restoring a checkpoint runs its contents with the privileges of the host's root user.
    LOWLEVEL: 'Project "{}" doesn\'t allow receiving the runtime state of an instance. Stop the instance first',
}


def allows(view: View, name: str, restriction: str) -> bool:
    """Return whether the project `name` allows an action: BACKUPS, SNAPSHOTS, TARGET or LOWLEVEL."""
    project = find_project(view, name)
    return project is None or not _blocks(project, restriction)


def allowed_cluster_groups(view: View, name: str) -> list[str]:
    """Return the cluster groups to which the project `name` is confined, or [] if it may use every member."""
    project = find_project(view, name)
    return split_list(project.config.get(CLUSTER_GROUPS, "")) if project and is_restricted(project) else []


def outside_groups(view: View, name: str, member: int) -> str:
    """Return why the project `name` may not use a member because of its cluster groups, or "" if it may.

    The text continues a sentence whose subject is the member.
    """
    allowed = allowed_cluster_groups(view, name)
    if allowed and is_clustered(view) and set(allowed).isdisjoint(settings_of(view, member).groups):
        return f"is in none of the project's {CLUSTER_GROUPS} ({', '.join(allowed)})"
    return ""


def check_action(view: View, name: str, restriction: str) -> None:
    """Raise Forbidden unless the project `name` allows an action (see `allows`)."""
    if not allows(view, name, restriction):
        raise Forbidden(f'{_ACTION_ERRORS[restriction].format(name)} ({restriction} is "block")')


# Configuration keys


def _always(project: Project, value: str) -> bool:
    return True


@dataclass(frozen=True)
class _KeyRule:
    """When a restricted project may use an instance key.

    Attributes:
        restriction: The project key that must be `allow`, or "" if the key is always allowed.
        applies: Returns whether the restriction applies to a value.
        reason: The reason for refusing a value, in LXD's words if it has any, or "" for a low-level key.
    """

    restriction: str = ""
    applies: Callable[[Project, str], bool] = _always
    reason: str = ""


def _if_true(project: Project, value: str) -> bool:
    return is_true(value)


def _if_false(project: Project, value: str) -> bool:
    return is_false(value)


def _is_long_delay(project: Project, value: str) -> bool:
    try:
        return parse_integer(value) > _MAX_AUTOSTART_DELAY
    except ValueError:
        return True


def _is_short_interval(project: Project, value: str) -> bool:
    return not value.isdecimal() or int(value) < DEFAULT_FAILOVER_INTERVAL


def _probes_too_often(project: Project, value: str) -> bool:
    return value.isdecimal() and int(value) < _MIN_PROBE_INTERVAL


def _is_scheduled(project: Project, value: str) -> bool:
    return bool(value) and not is_never(value)


def _maps_other_ids(project: Project, value: str) -> bool:
    """Return whether `raw.idmap` maps host IDs outside `restricted.idmap.uid` and `restricted.idmap.gid`."""
    try:
        entries = parse_raw(value)
    except ValueError:
        return True
    return not all(
        any(
            entry.Hostid in allowed and entry.Hostid + entry.Maprange - 1 in allowed
            for allowed in parse_id_ranges(_setting(project, f"restricted.idmap.{kind}"))
        )
        for entry in entries
        for kind, is_mapped in (("uid", entry.Isuid), ("gid", entry.Isgid))
        if is_mapped
    )


def _declare(rule: _KeyRule, names: str) -> dict[str, _KeyRule]:
    return dict.fromkeys(names.split(), rule)


_LOWLEVEL_RULE = _KeyRule(LOWLEVEL)
KEY_RULES = {
    **_declare(
        _KeyRule(),
        """
        boot.autostart boot.autostart.priority boot.stop.priority cluster.evacuate cluster.failover placement.group
        cloud-init.network-config cloud-init.user-data cloud-init.vendor-data environment.* image.* user.*
        cloud-init.ssh-keys.* user.meta-data user.network-config user.user-data user.vendor-data
        limits.cpu limits.cpu.allowance limits.cpu.priority limits.disk.priority limits.memory limits.memory.enforce
        limits.memory.swap limits.memory.swap.priority limits.network.priority limits.processes
        limits.hugepages.64KB limits.hugepages.1MB limits.hugepages.2MB limits.hugepages.1GB
        boot.autorestart oci.cwd oci.dns.domain oci.dns.nameservers oci.dns.search oci.entrypoint oci.gid oci.uid
        oci.command oci.dns.embedded oci.empty_variables oci.init stack.name
        oci.capabilities oci.domainname oci.hostname oci.no_new_privileges oci.readonly oci.stop_signal
        nvidia.driver.capabilities nvidia.require.cuda nvidia.require.driver
        linux.sysctl.net.* linux.sysctl.fs.mqueue.* linux.sysctl.kernel.domainname linux.sysctl.kernel.msgmax
        linux.sysctl.kernel.msgmnb linux.sysctl.kernel.msgmni linux.sysctl.kernel.sem
        linux.sysctl.kernel.shm_rmid_forced linux.sysctl.kernel.shmall linux.sysctl.kernel.shmmax
        linux.sysctl.kernel.shmmni
        migration.incremental.memory migration.incremental.memory.goal migration.incremental.memory.iterations
        security.devlxd security.idmap.isolated security.protection.delete security.protection.shift
        security.protection.start security.guestapi security.syscalls.deny_compat security.syscalls.blacklist_compat
        healthcheck healthcheck.command healthcheck.http healthcheck.tcp healthcheck.failure_count
        healthcheck.start_period healthcheck.timeout updates.discard_data updates.rollback_volumes
        backups.test.command backups.test.schedule backups.test.timeout
        snapshots.expiry snapshots.pattern snapshots.schedule snapshots.schedule.stopped
        agent.nic_config boot.debug_edk2 migration.stateful security.agent.metrics security.csm security.secureboot
        security.sev security.sev.*
        """,
    ),
    # The server computes the ID maps whatever a client sends, and never reads `apply_quota` and `host_name`.
    **_declare(
        _KeyRule(),
        """
        volatile.apply_quota volatile.apply_template volatile.base_image volatile.cloud-init.instance-id
        volatile.evacuate.origin volatile.idmap.current volatile.uuid.generation volatile.unfinished_restore
        volatile.apply_nvram volatile.vsock_id volatile.*.apply_quota volatile.*.ceph_rbd volatile.*.driver
        volatile.*.uuid volatile.*.last_state.created volatile.*.last_state.mtu volatile.*.last_state.vf.id
        volatile.*.last_state.vf.parent volatile.*.last_state.vf.spoofcheck volatile.*.last_state.vf.vlan
        volatile.idmap.base volatile.idmap.next volatile.last_state.idmap volatile.last_state.power
        volatile.cluster.group volatile.container.oci volatile.last_state.exit_status volatile.left_full_pool
        volatile.inactive_aliases volatile.last_state.ready volatile.uuid volatile.*.host_name volatile.*.hwaddr
        volatile.*.name
        """,
    ),
    **{f"limits.kernel.{name}": _KeyRule() for name in HARMLESS_RLIMITS},
    # `exports/import_policy.py` explains the keys that LXD 5.0 does not count as low-level.
    **_declare(
        _LOWLEVEL_RULE,
        """
        boot.host_shutdown_timeout limits.kernel.* linux.kernel_modules raw.apparmor raw.lxc raw.seccomp
        security.idmap.base security.idmap.size
        security.syscalls.allow security.syscalls.deny security.syscalls.blacklist security.syscalls.whitelist
        """,
    ),
    **_declare(_KeyRule(LOWLEVEL, _if_true), "nvidia.runtime security.devlxd.images security.guestapi.images"),
    # Real-time processes can starve the whole host.
    "security.syscalls.intercept.sched_setscheduler": _KeyRule(LOWLEVEL, _if_true),
    **_declare(_KeyRule(LOWLEVEL, _if_false), "security.syscalls.deny_default security.syscalls.blacklist_default"),
    **_declare(_KeyRule(_VM_LOWLEVEL), "limits.memory.hugepages raw.qemu raw.qemu.conf"),
    **_declare(
        _KeyRule(_INTERCEPTION, _if_true, "Container syscall interception is forbidden"),
        """
        security.syscalls.intercept.bpf security.syscalls.intercept.bpf.devices security.syscalls.intercept.mknod
        security.syscalls.intercept.mount security.syscalls.intercept.setxattr security.syscalls.intercept.sysinfo
        """,
    ),
    # Ignored keys. Another value, which only an import can bring, counts as low-level.
    **_declare(
        _KeyRule(LOWLEVEL, _if_true),
        """
        security.delegate_bpf security.devlxd.management.volumes security.syscalls.intercept.mount.shift
        """,
    ),
    **_declare(_KeyRule(), "limits.cpu.pin_strategy ubuntu_pro.guest_attach"),
    BACKUP_SCHEDULE: _KeyRule(BACKUPS, _is_scheduled, "Scheduling backups is forbidden"),
    "boot.autostart.delay": _KeyRule(
        LOWLEVEL, _is_long_delay, f"Delays of more than {_MAX_AUTOSTART_DELAY} seconds are forbidden"
    ),
    "cluster.failover.interval": _KeyRule(
        LOWLEVEL, _is_short_interval, f"Intervals of less than {DEFAULT_FAILOVER_INTERVAL} seconds are forbidden"
    ),
    "cluster.failover.standby": _KeyRule(TARGET, reason="Choosing cluster members is forbidden"),
    "healthcheck.interval": _KeyRule(
        LOWLEVEL, _probes_too_often, f"Intervals of less than {_MIN_PROBE_INTERVAL} seconds are forbidden"
    ),
    "updates.schedule": _KeyRule(SNAPSHOTS, _is_scheduled, "Updates take snapshots, which are forbidden"),
    "raw.idmap": _KeyRule(LOWLEVEL, _maps_other_ids),
    "security.nesting": _KeyRule("restricted.containers.nesting", _if_true, "Container nesting is forbidden"),
    "security.privileged": _KeyRule(_PRIVILEGE, _if_true, "Privileged containers are forbidden"),
}
"""The rule that decides whether a restricted project may use an instance key, by the key's declared name.

Keys without a rule count as low-level.
"""
_DECLARED_KEYS = Table("", map(Key, KEY_RULES))


def check_config(project: Project, subject: str, config: Mapping[str, str]) -> None:
    """Raise Forbidden if a restricted project may not use a configuration.

    Args:
        subject: The owner of the configuration, such as `container "web"`.
    """
    owner = f'{subject} of project "{project.name}"'
    for key, value in sorted(config.items()):
        rule = KEY_RULES[declared.name] if (declared := _DECLARED_KEYS.find(key)) else _LOWLEVEL_RULE
        if not rule.restriction or _setting(project, rule.restriction) in ("allow", "full"):
            continue
        if not rule.applies(project, value):
            continue
        cited = _cite(project, rule.restriction)
        if rule.reason:
            raise Forbidden(f'Invalid value "{value}" for config "{key}" on {owner}: {rule.reason} {cited}')
        if key == "raw.idmap":
            cited += ". It may map only the host IDs in restricted.idmap.uid and restricted.idmap.gid"
        raise Forbidden(f'Use of low-level config "{key}" on {owner} is forbidden {cited}')


def check_isolation(project: Project, subject: str, expanded_config: Mapping[str, str]) -> None:
    """Raise Forbidden if a restricted project requires an isolated ID map, and a container does not ask for one."""
    if _setting(project, _PRIVILEGE) == "isolated" and not is_true(expanded_config.get(_ISOLATED)):
        raise Forbidden(
            f'Non-isolated containers are forbidden {_cite(project, _PRIVILEGE)}: set "{_ISOLATED}" to true on '
            f'{subject} of project "{project.name}", or in its profile'
        )


def check_volume_schedule(project: Project, name: str, config: Mapping[str, str]) -> None:
    """Raise Forbidden if a restricted project may not use the `backups.schedule` of the custom volume `name`."""
    if is_restricted(project):
        check_config(project, f'custom volume "{name}"', {BACKUP_SCHEDULE: config.get(BACKUP_SCHEDULE, "")})


def check_mount_options(project: Project, subject: str, options: str) -> None:
    """Raise Forbidden if a restricted project may not use a volume's `block.mount_options`."""
    if (
        _blocks(project, LOWLEVEL)
        and options
        and without_unsafe_options({MOUNT_OPTIONS: options}) != {MOUNT_OPTIONS: options}
    ):
        raise Forbidden(
            f'Use of low-level config "{MOUNT_OPTIONS}" with the value "{options}" on {subject} of project '
            f'"{project.name}" is forbidden {_cite(project, LOWLEVEL)}'
        )


# Devices


def allows_network(view: View, project: Project, name: str) -> bool:
    """Return whether a project can see and use a managed network or a host interface."""
    if stacks.is_closed_to(find_network(view, name, project.name), project.name):
        return False
    if not is_restricted(project):
        return True
    mode, listed = _setting(project, _NIC), split_list(_setting(project, _NETWORKS))
    is_usable = mode == "allow" or (mode == "managed" and find_network_id(view, name, project.name) is not None)
    return is_usable and (not listed or name in listed)


def allows_pool(project: Project, name: str) -> bool:
    """Return whether a project's restrictions let it see and use a storage pool."""
    listed = split_list(_setting(project, POOL_ACCESS))
    return not (is_restricted(project) and listed) or name in listed


def check_pool(project: Project, subject: str, pool: str) -> None:
    """Raise Forbidden if `subject`, such as `container "web"`, may not be stored in a pool."""
    if not allows_pool(project, pool):
        raise Forbidden(
            f'Storage pool "{pool}" is not allowed for {subject} of project "{project.name}" '
            f"{_cite(project, POOL_ACCESS)}"
        )


def allowed_disk_path(project: Project, source: str) -> Path | None:
    """Return the directory of `restricted.devices.disk.paths` that contains a disk's source, or None.

    Of nested directories the outermost is returned, because an instance could replace an inner one with a symlink.
    """
    path = Path(source)
    if not is_restricted(project) or ".." in path.parts:
        return None
    directories = map(Path, split_list(_setting(project, _DISK_PATHS)))
    return min(filter(path.is_relative_to, directories), key=lambda directory: len(directory.parts), default=None)


def _lacks_overlay(view: View, project: Project, device: Device) -> bool:
    """Return whether a device is a NIC that can only ever join an overlay of its project, and that does not exist."""
    if device["type"] != "nic" or not device.get("network") or device.get("nictype") or device.get("parent"):
        return False
    has_own = network_project(view, project.name) != DEFAULT_PROJECT
    return has_own and find_nic_network(view, device, project.name) is None


def _check_acl_count(nic: Device) -> None:
    if len(split_list(nic.get(acl.KEY, ""))) > MAX_ACLS:
        raise _Violation(f"More than {MAX_ACLS} ACLs are forbidden", _NIC)


def _check_nic(view: View, project: Project, device: Device) -> None:
    nic, mode = expand_network(device), _setting(project, _NIC)
    parent = nic.get("parent", "")
    network = find_nic_network(view, device, project.name)
    if mode == "block":
        raise _Violation("Network devices are forbidden", _NIC)
    if mode == "managed":
        if _lacks_overlay(view, project, device):
            raise _Violation(f'Only managed network devices are allowed, so create the network "{parent}" first', _NIC)
        if network is None or network.project != network_project(view, project.name):
            raise _Violation("Only managed network devices are allowed", _NIC)
        if network.type == "physical":
            raise _Violation("Physical networks are forbidden, because a NIC takes the interface from the host", _NIC)
        if network.project == DEFAULT_PROJECT and any(map(nic.get, ACL_KEYS)):
            raise _Violation(
                "ACLs on the NICs of a shared network are forbidden, as they could override the network's ACLs", _NIC
            )
        _check_acl_count(nic)
    if stacks.is_closed_to(network, project.name):
        raise _Violation("The network belongs to a stack of another project", _NIC)
    if parent and not allows_network(view, project, parent):
        raise _Violation("Network not allowed in project", _NETWORKS)
    # A routed NIC needs no parent to reach, and to take addresses from, any network of the host.
    if nic.get("nictype") == "routed" and not parent and _setting(project, _NETWORKS):
        raise _Violation("A routed NIC must have an allowed network as its parent", _NETWORKS)
    if _blocks(project, SPOOFING) and not (network and network.type == OVERLAY):  # An overlay filters every port.
        is_bridged = nic.get("nictype") == "bridged" and (network is None or network.type == "bridge")
        if not is_bridged or not all(is_true(nic.get(key)) for key in IP_FILTERS.values()):
            raise _Violation(f"Only bridged NICs with {' and '.join(IP_FILTERS.values())} are allowed", SPOOFING)


def _check_disk(view: View, project: Project, disk: Device) -> None:
    mode = _setting(project, _DISK)
    if is_root(disk) or disk.get("source") in GENERATED_SOURCES:
        return
    if mode == "block":
        raise _Violation("Disk devices are forbidden", _DISK)
    if disk.get("pool"):
        if not allows_pool(project, disk["pool"]):
            raise _Violation("Storage pool not allowed in project", POOL_ACCESS)
        return
    if is_tmpfs(disk):  # Container root could mount one too.
        return
    if mode == "managed":
        raise _Violation("Attaching disks not backed by a pool is forbidden", _DISK)
    if _setting(project, _DISK_PATHS) and not allowed_disk_path(project, source := disk.get("source", "")):
        raise _Violation(f'Disk source path "{source}" not allowed', _DISK_PATHS)


@dataclass(frozen=True)
class _DeviceRule:
    """When a restricted project may use a device type.

    Attributes:
        restriction: The project key that governs the type. With `allow`, all device keys can be used.
        check: Raises _Violation for a forbidden device.
        managed_keys: The device keys that can be used with `managed`.
        host_keys: The device keys that require `allow`. They are listed so that a test can find undeclared ones.
    """

    restriction: str
    check: Callable[[View, Project, Device], None]
    managed_keys: frozenset[str] = frozenset()
    host_keys: frozenset[str] = frozenset()


def _all_or_nothing(device_type: str, label: str) -> _DeviceRule:
    restriction = f"restricted.devices.{device_type}"

    def check(view: View, project: Project, device: Device) -> None:
        if _blocks(project, restriction):
            raise _Violation(f"{label} devices are forbidden", restriction)

    return _DeviceRule(restriction, check)


_NIC_KEYS = """
    boot.priority hwaddr ipv4.address ipv6.address limits.egress limits.ingress limits.max mtu name network nictype
    parent security.ipv4_filtering security.ipv6_filtering security.mac_filtering security.port_isolation
    ipv4.gateway ipv6.gateway dns.aliases
"""
_NIC_HOST_KEYS = """
    host_name maas.subnet.ipv4 maas.subnet.ipv6 mode vlan vlan.tagged
    ipv4.host_address ipv4.host_table ipv4.neighbor_probe ipv4.routes
    ipv6.host_address ipv6.host_table ipv6.neighbor_probe ipv6.routes
"""
_DISK_KEYS = """
    boot.priority io.bus io.cache limits.max limits.read limits.write optional path pool propagation readonly recursive
    required size size.state source initial.copy initial.gid initial.mode initial.uid
    initial.block.filesystem initial.block.mount_options initial.user.* initial.zfs.blocksize
    initial.zfs.remove_snapshots initial.zfs.reserve_space initial.zfs.use_refquota
"""
DEVICE_RULES = {
    "none": None,
    "tpm": None,
    "disk": _DeviceRule(_DISK, _check_disk, frozenset(_DISK_KEYS.split()), frozenset({"raw.mount.options", "shift"})),
    # Firewalls trust interfaces by name, routes divert the host's traffic, and a VLAN or a MAAS subnet is outside the
    # managed network.
    "nic": _DeviceRule(
        _NIC,
        _check_nic,
        frozenset((*_NIC_KEYS.split(), *ACL_KEYS)),
        frozenset(_NIC_HOST_KEYS.split()),
    ),
    "gpu": _all_or_nothing("gpu", "GPU"),
    "infiniband": _all_or_nothing("infiniband", "Infiniband"),
    "proxy": _all_or_nothing("proxy", "Proxy"),
    "unix-block": _all_or_nothing("unix-block", "Unix block"),
    "unix-char": _all_or_nothing("unix-char", "Unix character"),
    "unix-hotplug": _all_or_nothing("unix-hotplug", "Unix hotplug"),
    "usb": _all_or_nothing("usb", "USB"),
}
"""The rule that decides whether a restricted project may use a device type, or None if the type is always allowed."""


def check_devices(
    view: View, project: Project, subject: str, devices: Mapping[str, Device], *, earlier: Collection[Device] = ()
) -> None:
    """Raise Forbidden if a restricted project may not use one of the devices of `subject`, or has too many of one kind.

    Args:
        earlier: The devices that `subject` has had before, as in its backup. Their overlays may have been deleted. Such
            a NIC cannot start until its network exists again, and the creation of that network is checked.
    """
    nics = sum(device.get("type") == "nic" for device in devices.values())
    if nics > _MAX_NICS and _setting(project, _NIC) == "managed":
        raise Forbidden(
            f'Too many network devices on {subject} of project "{project.name}": it has {nics}, and at most '
            f"{_MAX_NICS} are allowed {_cite(project, _NIC)}"
        )
    for source in GENERATED_SOURCES:  # Each is a file in the state directory, outside `limits.disk`.
        names = sorted(name for name, device in devices.items() if device.get("source") == source)
        if len(names) > 1:
            raise Forbidden(
                f'Too many disks with source={source} on {subject} of project "{project.name}": a restricted project '
                f'allows one. Remove "{names[0]}" or "{names[1]}"'
            )
    for name, device in sorted(devices.items()):
        prefix = f'Invalid device "{name}" on {subject} of project "{project.name}"'
        if device.get("type") not in DEVICE_RULES:
            raise Forbidden(f"{prefix}: a restricted project cannot use this type of device")
        try:
            if rule := DEVICE_RULES[device["type"]]:
                _check_device(view, project, rule, device, is_earlier=device in earlier)
        except _Violation as violation:
            reason, restriction = violation.args
            raise Forbidden(f"{prefix}: {reason} {_cite(project, restriction)}") from None


def _check_device(view: View, project: Project, rule: _DeviceRule, device: Device, *, is_earlier: bool) -> None:
    if is_earlier and _setting(project, _NIC) == "managed" and _lacks_overlay(view, project, device):
        _check_acl_count(device)
    else:
        rule.check(view, project, device)
    if _setting(project, rule.restriction) != "allow":
        harmless = {"type", "raw.mount.options"} if is_tmpfs(device) else {"type"}  # A tmpfs takes only restrictions.
        for key in sorted(device.keys() - rule.managed_keys - harmless):
            if not key.startswith(("user.", "initial.user.")) and not DEVICE_TYPES[device["type"]].table.ignores(key):
                raise _Violation(f'Use of "{key}" is forbidden', rule.restriction)
