"""Reject backup imports whose configuration is dangerous to the host.

This covers settings that grant host privileges, expose other users' data or can starve other instances. The user who
imports a backup did not write its configuration and may not know what it contains. Setting the same keys explicitly is
allowed.
"""

from collections.abc import Iterable, Iterator, Mapping, Set

from lxdnode.drivers.config import is_false, is_true, parse_integer
from lxdnode.drivers.devices.disk import GENERATED_SOURCES, is_root, is_tmpfs
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.linux.idmap import MIN_RANGE_SIZE
from lxdnode.drivers.linux.limits import HARMLESS_RLIMITS, default_process_limit
from lxdnode.drivers.storage.registry import needs_trust
from lxdnode.drivers.storage.snapshot_keys import is_never, max_per_hour
from lxdnode.node.errors import NodeError
from lxdnode.node.exports.format import BackupInstance, Index
from lxdnode.node.instances.config.validation import default_profile
from lxdnode.node.records.instances import Devices, Expanded
from lxdnode.node.records.networks import NETWORKS, OVERLAY, is_on_overlay, network_project
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import PROFILES_FEATURE, effective_project
from lxdnode.node.store.tables import View

_PRIVILEGED_KEYS = (
    *("linux.kernel_modules", "raw.apparmor", "raw.idmap", "raw.lxc", "raw.seccomp", "security.idmap.base"),
    "raw.qemu",
    *(f"security.syscalls.{name}" for name in ("allow", "deny", "blacklist", "whitelist")),
)
"""Keys that are privileged with any value. A syscall filter also applies to the daemon's own processes as they enter
the instance, and could make a call that drops host privileges fail or falsely succeed.
"""
_KERNEL_LIMITS = "limits.kernel."
_PRIVILEGED_IF_TRUE = (
    *("limits.memory.hugepages", "nvidia.runtime", "security.devlxd.images", "security.privileged"),
    "security.guestapi.images",
    "security.syscalls.intercept.sched_setscheduler",
)
"""Keys that are privileged when true. The NVIDIA hook runs on the host file system with the container's environment.
Images served through /dev/lxd may be private images of another server. Real-time processes can starve the host.
"""
_PRIVILEGED_IF_FALSE = ("security.syscalls.deny_default", "security.syscalls.blacklist_default")
"""Keys that are privileged when false. Without the default deny list, or with an allow list, container root can create
btrfs subvolumes that escape its disk quota.
"""
_DELAY_KEYS = ("boot.autostart.delay", "boot.host_shutdown_timeout")
_MAX_DELAY = 3600
"""Maximum seconds for which an instance may delay other instances' autostart or the host's shutdown."""
_PROCESSES, _IDS = "limits.processes", "security.idmap.size"
_ROUTES_AND_VLANS = ("ipv4.routes", "ipv6.routes", "vlan.tagged")
_SUBNETS = ("maas.subnet.ipv4", "maas.subnet.ipv6")
_SCHEDULE, _MAX_SNAPSHOTS_PER_HOUR = "snapshots.schedule", 4
"""Snapshots use disk space outside the instance's quota, and space in the cluster database."""
_UPDATES = "updates.schedule"
"""An update would run the backup's command in any private image that the project's logins can pull."""
_MAX_DEVICES = 64
"""A bridge has 1023 ports for all instances."""
_ZFS_STREAMS = "ZFS send streams (the kernel trusts their contents)"
Bridges = Set[tuple[str, str | None]]
"""(bridge, VLAN) pairs that instances may attach to. The VLAN is "" for untagged and None for any."""


def privileged_settings(config: Mapping[str, str], devices: Devices, bridges: Bridges) -> list[str]:
    """Return descriptions of the configuration keys and devices that grant host privileges."""
    keys = [key for key in _PRIVILEGED_KEYS if config.get(key)]
    keys += [key for key in _PRIVILEGED_IF_TRUE if is_true(config.get(key))]
    limits = (key for key in config if key.startswith(_KERNEL_LIMITS) and config[key])
    keys += [key for key in limits if key.removeprefix(_KERNEL_LIMITS) not in HARMLESS_RLIMITS]
    keys += [key for key in _PRIVILEGED_IF_FALSE if is_false(config.get(key))]
    keys += [key for key in _DELAY_KEYS if _exceeds(config.get(key, ""), _MAX_DELAY)]
    keys += [_PROCESSES] if _exceeds(config.get(_PROCESSES, ""), default_process_limit()) else []
    keys += [_IDS] if _exceeds(config.get(_IDS, ""), MIN_RANGE_SIZE) else []
    keys += [_SCHEDULE] if max_per_hour(config.get(_SCHEDULE, "")) > _MAX_SNAPSHOTS_PER_HOUR else []
    keys += [_UPDATES] if config.get(_UPDATES) and not is_never(config[_UPDATES]) else []
    keys += [f"{len(devices)} devices"] if len(devices) > _MAX_DEVICES else []
    return keys + [
        _describe(name, device) for name, device in sorted(devices.items()) if not _is_harmless(device, bridges)
    ]


def privileged_settings_of_instance(view: View, instance: Expanded) -> list[str]:
    """Return the privileged keys and devices of an instance, including those from its profiles."""
    return privileged_settings(instance.config, instance.devices, _allowed_bridges(view, instance.project))


def _exceeds(value: str, limit: int) -> bool:
    try:
        return parse_integer(value) > limit
    except ValueError:
        return False  # Instance creation rejects the invalid value.


def _is_harmless(device: Mapping[str, str], bridges: Bridges) -> bool:
    """Return whether a device is safe to import from an untrusted backup.

    A NIC with `host_name` is unsafe because firewalls trust interfaces by name. A NIC with a MAAS subnet is unsafe
    because the instance gets an address and a DNS name there. Routes divert the host's traffic.
    """
    if device.get("type") != "nic":
        is_generated = device.get("type") == "disk" and device.get("source") in GENERATED_SOURCES
        return device.get("type") in ("none", "tpm") or is_root(device) or is_generated or is_tmpfs(device)
    nic = expand_network(device)
    bridge, vlan = _bridge_and_vlan(nic)
    is_known = (bridge, vlan) in bridges or (bridge, None) in bridges
    if (bridge, OVERLAY) in bridges and not is_known:  # As a parent, the name would be that of a host bridge.
        is_known = bool(device.get("network"))
    is_allowed = nic.get("nictype") == "p2p" or (nic.get("nictype") == "bridged" and is_known)
    return is_allowed and not any(map(nic.get, ("host_name", *_SUBNETS, *_ROUTES_AND_VLANS)))


def _bridge_and_vlan(nic: Mapping[str, str]) -> tuple[str, str]:
    return nic.get("parent", ""), nic.get("vlan", "").lstrip("0")


def _allowed_bridges(view: View, project: str) -> Bridges:
    """Return the bridges that imported instances may use: managed bridges and those of the default profile.

    Any other host bridge or VLAN may lead to the management network. An Open vSwitch port without a VLAN is a member of
    all VLANs. The project's overlays are included, with `OVERLAY` in place of a VLAN.
    """
    default = map(expand_network, default_profile(view, project).devices.values())
    networks = [network for _, network in view.in_project(NETWORKS, network_project(view, project))]
    overlays: Bridges = {(network.name, OVERLAY) for network in networks if network.type == OVERLAY}
    return {*overlays, *((network.name, None) for network in networks if network.type == "bridge")} | {
        _bridge_and_vlan(nic) for nic in default if nic.get("parent") and not is_on_overlay(view, nic, project)
    }


def _describe(name: str, device: Mapping[str, str]) -> str:
    keys = ("source", "network", "parent", "host_name", "listen", "connect", *_SUBNETS, *_ROUTES_AND_VLANS)
    values = (device.get(key, "") for key in keys)
    vlan = f"vlan {device['vlan']}" if device.get("vlan") else ""
    what = " ".join(value for value in (device.get("type", ""), *values, vlan) if value)
    return f"device {name} ({what})"


def check_backup(view: View, project: str, index: Index, saved: Iterable[BackupInstance]) -> None:
    """Check that a backup's instance and snapshots request no host privileges, directly or through profiles.

    Raises:
        NodeError: The backup has privileged settings. The message lists them.
    """
    bridges, violations = _allowed_bridges(view, project), dict[str, None]()
    for part in saved:
        violations |= dict.fromkeys(
            (
                *privileged_settings(part.config, part.devices, bridges),
                *_privileged_profile_settings(view, project, part, bridges),
            )
        )
        violations |= dict.fromkeys(_hook_environment_keys(view, project, part))
    if index.optimized and needs_trust(index.backend):
        violations[_ZFS_STREAMS] = None
    if violations:
        raise NodeError(
            f"The backup of {index.name} has settings that grant privileges on this host: {', '.join(violations)}. It "
            'is not an unmodified export of this cluster. If you trust its author, run "lxd-node config set '
            'backups.trusted true" and import the backup again, or add ?trusted=true to the request'
        )


def _hook_environment_keys(view: View, project: str, saved: BackupInstance) -> list[str]:
    """Return a backup's `environment.*` keys if the default profile may define LXC hooks.

    LXC runs some hooks on the host file system with these variables. A deny list of harmful variables such as BASH_ENV
    would not work, because every program has its own.
    """
    default = default_profile(view, project).config
    raw = default.get("raw.lxc", "")
    if not (is_true(default.get("nvidia.runtime")) or "lxc.hook." in raw or "lxc.include" in raw):
        return []
    return [f"{key} for the hooks of profile default" for key in saved.config if key.startswith("environment.")]


def _privileged_profile_settings(view: View, project: str, saved: BackupInstance, bridges: Bridges) -> Iterator[str]:
    """Yield the privileged settings that a backup gets from profiles other than `default`."""
    for _, profile in view.in_project(PROFILES, effective_project(view, project, PROFILES_FEATURE)):
        if profile.name in saved.profiles and profile.name != "default":
            yield from (
                f"{setting} of profile {profile.name}"
                for setting in privileged_settings(profile.config, profile.devices, bridges)
            )
