"""What of a configuration gives a container rights on its host, or the data of others, or keeps these from running.

Owns that list, and the refusal of backups that bring any of it: who imports one has not written its configuration, and
may not know. Who sets such a key does, and is let."""

from collections.abc import Iterable, Iterator, Mapping, Set

from lxdnode.drivers.config import is_false, is_true, parse_integer
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.devices.nic import wired
from lxdnode.drivers.host.idmap import SMALLEST_RANGE
from lxdnode.drivers.host.limits import usual_processes
from lxdnode.drivers.storage.zfs.driver import Zfs
from lxdnode.node.containers.backups.format import Index, Saved
from lxdnode.node.containers.records import Devices, Expanded
from lxdnode.node.errors import NodeError
from lxdnode.node.networks.records import NETWORKS
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.profiles.snapshot_keys import most_per_hour
from lxdnode.node.store.documents import View

_KEYS = (
    *("linux.kernel_modules", "raw.apparmor", "raw.idmap", "raw.lxc", "raw.seccomp", "security.idmap.base"),
    *(f"security.syscalls.{name}" for name in ("allow", "deny", "blacklist", "whitelist")),
)
"""A list of system calls also holds for our processes on their way into the container, and can have a call that gives
up something of the host fail, or seem to be done."""
_KERNEL_LIMITS = "limits.kernel."
_HARMLESS_LIMITS = frozenset(
    "as core cpu data fsize locks memlock msgqueue nice nofile nproc rss rttime sigpending stack".split()
)
"""All but `rtprio`, which LXC also knows by its number: with a real-time priority processes take all processors for
themselves, whatever `limits.cpu` and the like say."""
_SWITCHES = ("nvidia.runtime", "security.devlxd.images", "security.privileged")
"""NVIDIA's program runs beside the files of the host, with the container's environment. The images that /dev/lxd gives
may be private ones of another server."""
_DENIALS = ("security.syscalls.deny_default", "security.syscalls.blacklist_default")
"""Without it, and with a whitelist, root in a container has subvolumes of btrfs, for which its disk has no limit."""
_WAITS = ("boot.autostart.delay", "boot.host_shutdown_timeout")
_LONGEST = 3600
"""Seconds for which a container may keep the others from starting after a reboot, or the host from ending."""
_PROCESSES, _IDS = "limits.processes", "security.idmap.size"
_SUBNETS = ("maas.subnet.ipv4", "maas.subnet.ipv6")
_SCHEDULE, _MOST_PER_HOUR = "snapshots.schedule", 4
"""Snapshots take disk space beyond the container's quota, and room in the cluster database."""
_MOST_DEVICES = 64
"""A bridge has 1023 ports for all containers, and the daemon answers nobody while it names thousands of nics."""
_STREAMS = "streams of ZFS (the kernel believes what they say)"
Bridges = Set[tuple[str, str | None]]
"""(bridge, VLAN) of the places that are meant for containers. The VLAN is "" for none, None for any."""


def granted(config: Mapping[str, str], devices: Devices, bridges: Bridges) -> list[str]:
    """The keys and devices that give such rights, in words."""
    keys = [key for key in _KEYS if config.get(key)]
    keys += [key for key in _SWITCHES if is_true(config.get(key))]
    limits = (key for key in config if key.startswith(_KERNEL_LIMITS) and config[key])
    keys += [key for key in limits if key.removeprefix(_KERNEL_LIMITS) not in _HARMLESS_LIMITS]
    keys += [key for key in _DENIALS if is_false(config.get(key))]
    keys += [key for key in _WAITS if _is_more(config.get(key, ""), _LONGEST)]
    keys += [_PROCESSES] if _is_more(config.get(_PROCESSES, ""), usual_processes()) else []
    keys += [_IDS] if _is_more(config.get(_IDS, ""), SMALLEST_RANGE) else []
    keys += [_SCHEDULE] if most_per_hour(config.get(_SCHEDULE, "")) > _MOST_PER_HOUR else []
    keys += [f"{len(devices)} devices"] if len(devices) > _MOST_DEVICES else []
    return keys + [_describe(name, one) for name, one in sorted(devices.items()) if not _is_harmless(one, bridges)]


def granted_to(view: View, found: Expanded) -> list[str]:
    """What `granted` says of a container with its profiles."""
    return granted(found.config, found.devices, _bridges(view))


def _is_more(value: str, most: int) -> bool:
    try:
        return parse_integer(value) > most
    except ValueError:
        return False  # Whoever makes the container refuses it.


def _is_harmless(device: Mapping[str, str], bridges: Bridges) -> bool:
    """A `host_name` is not: firewalls trust interfaces by their names. Nor is a subnet of MAAS: the container gets an
    address there, and a name in the DNS."""
    if device.get("type") != "nic":
        return device.get("type") == "none" or is_root(device)
    nic = wired(device)
    bridge, vlan = _place(nic)
    is_known = (bridge, vlan) in bridges or (bridge, None) in bridges
    is_meant = nic.get("nictype") == "p2p" or (nic.get("nictype") == "bridged" and is_known)
    return is_meant and not any(map(nic.get, ("host_name", *_SUBNETS)))


def _place(nic: Mapping[str, str]) -> tuple[str, str]:
    return nic.get("parent", ""), nic.get("vlan", "").lstrip("0")


def _bridges(view: View) -> Bridges:
    """Our networks, and what every container is on. Another bridge of the host may lead to its management network, and
    so may another VLAN. A port of Open vSwitch without a VLAN is in all of them."""
    usual = map(wired, view.named(PROFILES, "default")[1].devices.values())
    return {(one.name, None) for _, one in view.all(NETWORKS)} | {_place(nic) for nic in usual if nic.get("parent")}


def _describe(name: str, device: Mapping[str, str]) -> str:
    keys = ("source", "network", "parent", "host_name", "listen", "connect", *_SUBNETS)
    values = (device.get(key, "") for key in keys)
    vlan = f"vlan {device['vlan']}" if device.get("vlan") else ""
    what = " ".join(value for value in (device.get("type", ""), *values, vlan) if value)
    return f"device {name} ({what})"


def check_backup(view: View, index: Index, saved: Iterable[Saved]) -> None:
    """Refuses a backup whose container, or a snapshot of it, would have such rights, also by a profile of ours that it
    chooses. NodeError that names them."""
    bridges, found = _bridges(view), dict[str, None]()
    for part in saved:
        found |= dict.fromkeys((*granted(part.config, part.devices, bridges), *_chosen(view, part, bridges)))
        found |= dict.fromkeys(_for_hooks(view, part))
    if index.optimized and index.backend == Zfs.name:
        found[_STREAMS] = None
    if found:
        raise NodeError(
            f"The backup of {index.name} brings what gives it rights on this host: {', '.join(found)}. It is not an "
            "unmodified export of this cluster. If you trust its author, import it again after "
            '"lxc config set backups.trusted true", or with ?trusted=true in the request'
        )


def _for_hooks(view: View, saved: Saved) -> list[str]:
    """Its variables, if the default profile may have hooks. LXC runs some with them among the files of the host.
    Rejected: a list of the harmful ones, such as BASH_ENV. Each program has its own."""
    usual = view.named(PROFILES, "default")[1].config
    raw = usual.get("raw.lxc", "")
    if not (is_true(usual.get("nvidia.runtime")) or "lxc.hook." in raw or "lxc.include" in raw):
        return []
    return [f"{key} for the hooks of profile default" for key in saved.config if key.startswith("environment.")]


def _chosen(view: View, saved: Saved, bridges: Bridges) -> Iterator[str]:
    """What profiles give, but for the one that every container has."""
    for _, profile in view.all(PROFILES):
        if profile.name in saved.profiles and profile.name != "default":
            yield from (f"{one} of profile {profile.name}" for one in granted(profile.config, profile.devices, bridges))
