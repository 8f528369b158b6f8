"""The settings that identify an instance to others, and that a copy of the instance therefore does not inherit.

Each such setting, like the UUID or a MAC address, is called a trait. `TRAITS` lists them.

Every way of making a second instance removes these settings through `db.as_copy`: a copy, and an import, a restore or
an adoption under another name. Whatever replaces the original keeps them. A published image has no settings at all.
Rejected: letting a copy keep what happens to be free. If the original was deleted and a copy came back first, the
copy would then take the original's names, and with them the writes of its clients.
"""

from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import NamedTuple

from lxdnode.drivers.config import is_true, split_list, without_empty
from lxdnode.drivers.devices.disk import attaches_volume, mounts_host_path
from lxdnode.drivers.network import dns_aliases
from lxdnode.drivers.network.allocation import NONE
from lxdnode.node.instances.config.volatile import PREFIX, UUID
from lxdnode.node.records.instance_keys import COMPOSE_ADDRESS, INACTIVE_ALIASES, STACK
from lxdnode.node.records.instances import INSTANCES, STATUS, Config, Devices, Expanded, Instance, InstanceIndex
from lxdnode.node.records.networks import find_network
from lxdnode.node.store.tables import View

_Devices = Mapping[str, Mapping[str, str]]


class Trait(NamedTuple):
    """A setting that identifies an instance to others, such as its UUID or a MAC address.

    Attributes:
        keys: Patterns of the instance keys that hold the trait.
        nic_keys: The keys of a NIC that hold the trait.
        stays_on_bridge: `lxc copy` keeps the trait on a bridged NIC, as in LXD. Only one of the two instances can then
            run.
    """

    keys: tuple[str, ...] = ()
    nic_keys: tuple[str, ...] = ()
    stays_on_bridge: bool = False


TRAITS = {
    "UUID": Trait(keys=(UUID,)),
    "MAC addresses": Trait(keys=("volatile.*.hwaddr",), nic_keys=("hwaddr",)),
    "IP addresses": Trait(
        nic_keys=("ipv4.address", "ipv6.address", "ipv4.routes", "ipv6.routes"), stays_on_bridge=True
    ),
    "interface names on the host": Trait(nic_keys=("host_name",)),
    "DNS aliases": Trait(keys=(INACTIVE_ALIASES,), nic_keys=(dns_aliases.KEY,)),
    # The forward itself is bound to the ID of the original. This key would make `compose up` bind it to the copy.
    "fixed address": Trait(keys=(COMPOSE_ADDRESS,)),
    "stack": Trait(keys=(STACK,)),
}
_KEYS = [key for trait in TRAITS.values() for key in trait.keys]
_NIC_KEYS = {key for trait in TRAITS.values() for key in trait.nic_keys}
_BRIDGE_KEYS = {key for trait in TRAITS.values() if trait.stays_on_bridge for key in trait.nic_keys}
_EXCLUSIVE_DEVICES = ("infiniband", "nic", "pci", "proxy", "unix-block", "usb")


def remove(
    config: Mapping[str, str],
    devices: _Devices,
    original: tuple[Mapping[str, str], _Devices] | None = None,
    bridged: Collection[str] = (),
) -> tuple[Config, Devices]:
    """Return an instance's own configuration and devices without its identifying settings (`TRAITS`).

    Args:
        original: The configuration and devices of the original. Values that differ from them stay, because the client
            has chosen those values for the copy. With None, all values are the original's.
        bridged: The NICs that keep the traits with `stays_on_bridge`.
    """
    old_config, old_devices = original or (config, devices)
    own = {key: value for key, value in config.items() if not _is_trait(key) or value != old_config.get(key)}
    local = {}
    for name, device in devices.items():
        inherited = _of_nic(old_devices.get(name, {}), is_bridged=name in bridged)
        local[name] = {key: value for key, value in device.items() if value != inherited.get(key)}
    return own, local


def keep_present(
    present: Expanded, config: Mapping[str, str], devices: _Devices, bridged: Collection[str] = ()
) -> tuple[Config, Devices]:
    """Return `config` and `devices` with their identifying settings replaced by those of the instance `present`.

    Use this when `present` takes over the settings of another instance, but must keep its own identity.
    """
    own, local = remove(config, devices, bridged=bridged)
    own |= {key: value for key, value in present.local.items() if _is_trait(key)}
    for name, device in local.items():
        old = present.record.devices.get(name, {})
        if all(device.get(key) == old.get(key) for key in ("type", "nictype", "network", "parent")):
            device.update(_of_nic(old, is_bridged=False) | _of_nic(device, is_bridged=False))
    return own, local


def with_read_only_volumes(devices: _Devices, writable: Collection[str] = ()) -> Devices:
    """Return the devices for a copy of a stack's instance, with its custom volumes and host paths read-only.

    The copy would otherwise run a second database server on the live files. The devices in `writable` stay as they are.
    """
    return {
        name: {**device, "readonly": "true"} if _has_data(device) and name not in writable else dict(device)
        for name, device in devices.items()
    }


def _has_data(device: Mapping[str, str]) -> bool:
    return attaches_volume(device) or mounts_host_path(device)


def comes_from_stack(present: Expanded, config: Mapping[str, str]) -> bool:
    """Return whether `config`, taken from another instance, names a stack that the instance `present` is not in."""
    return config.get(STACK, "") not in ("", present.local.get(STACK))


def keep_present_volumes(present: Expanded, devices: _Devices) -> Devices:
    """Return the devices for a refreshed copy of a stack's instance.

    The disks that the copy already has stay as they are, and new disks are read-only.
    """
    own = present.record.devices
    kept = {name: dict(own[name]) for name, device in devices.items() if _has_data(device) and name in own}
    return with_read_only_volumes(devices) | kept


def without_generated(config: Mapping[str, str]) -> Config:
    """Return a configuration without the identifying keys that the daemon generates: the UUID and MAC addresses."""
    generated = {key for key in config if key.startswith(PREFIX) and _is_trait(key)} - {INACTIVE_ALIASES}
    return {key: value for key, value in config.items() if key not in generated}


def lost_traits(original: Instance, copy: Instance) -> list[str]:
    """Return the names of the identifying settings (`TRAITS`) that an instance has, and that its copy lacks."""
    keys = original.config.keys() - copy.config.keys()
    nic_keys = {key for name, nic in copy.devices.items() for key in original.devices.get(name, {}) if key not in nic}
    return [name for name, trait in TRAITS.items() if keys & {*trait.keys} or nic_keys & {*trait.nic_keys}]


def isolated_device(device: Mapping[str, str]) -> dict[str, str]:
    """Return a device for a copy that must not be able to disturb its original, or to write to the original's data.

    NICs, proxies and the host's hardware become devices of the type `none`. Paths outside the pools become read-only.
    """
    if device.get("type") in _EXCLUSIVE_DEVICES:
        return {"type": "none"}
    is_outside = device.get("type") == "disk" and device.get("source", "").startswith(("/", "ceph:", "cephfs:"))
    if is_outside and not is_true(device.get("readonly")):
        return {**device, "readonly": "true"}
    return dict(device)


def bridged_nics(view: View, project: str, devices: _Devices) -> list[str]:
    """Return the names of the NICs that are attached to a managed or an unmanaged bridge."""
    return [
        name
        for name, nic in devices.items()
        if nic.get("nictype") == "bridged"
        or ((network := find_network(view, nic.get("network", ""), project)) and network.type == "bridge")
    ]


def with_inactive_aliases(volatile: Mapping[str, str], local: _Devices, expanded: _Devices, own: _Devices) -> Config:
    """Return the volatile keys for a copy of an instance, with the DNS aliases from its profiles marked inactive.

    Args:
        local: The copy's own devices, and `expanded` the same with those of its profiles.
        own: The expanded devices that the copy had before it got the original's settings again. Their aliases stay.
    """
    inherited = {alias for name in expanded.keys() - local.keys() for alias in dns_aliases.of_nic(expanded[name])}
    inherited -= {alias for nic in own.values() for alias in dns_aliases.of_nic(nic)}
    inactive = inherited.union(split_list(volatile.get(INACTIVE_ALIASES, "")))
    return {**volatile, **without_empty({INACTIVE_ALIASES: ",".join(sorted(inactive))})}


def holders(view: View, uuid: str) -> dict[str, Instance]:
    """Return the instances, in any project, whose `volatile.uuid` is `uuid`.

    The result is keyed by instance ID. Instances that are being deleted are left out.
    """
    records = {id: view.get(INSTANCES, id) for id in _by_uuid.get(view, uuid)} if uuid else {}
    return {id: record for id, record in records.items() if record and record.phase != "deleting"}


def holder_in(view: View, project: str, uuid: str) -> str | None:
    """Return the ID of a project's instance whose `volatile.uuid` is `uuid`. A UUID is unique only within a project."""
    return min((id for id, record in holders(view, uuid).items() if record.project == project), default=None)


def is_foreign(view: View, present: Expanded, config: Mapping[str, str], *, is_restored: bool) -> bool:
    """Return whether a copy is being given the configuration of its original, judging by the UUID in `config`.

    `lxc copy --refresh` ends with such an update, and so does the restore of a snapshot that came with a copy.
    """
    given = config.get(UUID, "")
    if given in ("", present.local.get(UUID)):
        return False
    return is_restored or given == present.status.refreshed_from or bool(holders(view, given))


def chosen_for_copy(view: View, config: Mapping[str, str]) -> Config:
    """Return the keys that the client has overridden in the configuration update that ends `lxc copy --refresh`.

    These are the keys whose values differ from those of the source instance.

    The result is empty if the source is on another server. Identifying settings (`TRAITS`) are never returned. The
    source may have lost such a setting during the refresh, and the old value would then look like an override.
    """
    sources = holders(view, config.get(UUID, "")).values()
    return {
        key: value
        for key, value in config.items()
        if sources and all(source.config.get(key) != value for source in sources)
        if not key.startswith(PREFIX) and not _is_trait(key)
    }


def _is_trait(key: str) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in _KEYS)


def _of_nic(device: Mapping[str, str], *, is_bridged: bool) -> dict[str, str]:
    """Return the keys of a device that are traits. The gateway goes with an address that has a prefix length."""
    if device.get("type") != "nic":
        return {}
    keys = _NIC_KEYS - _BRIDGE_KEYS if is_bridged else _NIC_KEYS
    found = {key: value for key, value in device.items() if key in keys and value != NONE}
    gateways = (f"{family}.gateway" for family in ("ipv4", "ipv6") if "/" in found.get(f"{family}.address", ""))
    return found | {key: device[key] for key in gateways if key in device}


def _uuid_entries(view: View, id: str, _instance: Instance) -> Iterator[tuple[str, str, int]]:
    status = view.get(STATUS, id)
    if status and UUID in status.volatile:
        yield status.volatile[UUID], id, 1


_by_uuid = InstanceIndex(_uuid_entries)
