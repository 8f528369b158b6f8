"""Validate instance names, configuration and devices, both alone and expanded with profiles.

Unsupported keys that an instance brought from a newer server are preserved.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lxdnode.drivers.config import hostname, is_false, is_true
from lxdnode.drivers.devices.device import Device
from lxdnode.drivers.devices.disk import attaches_volume, is_root
from lxdnode.drivers.devices.nic import guest_addresses
from lxdnode.drivers.devices.nic.keys import expand_network, network_type_error, static_address_error
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS, missing_address_error, with_implied
from lxdnode.drivers.devices.registry import (
    check_not_nat_target,
    root_disk,
    validate_devices,
    without_kept_keys,
)
from lxdnode.drivers.errors import InvalidSetting, with_remedy
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import is_set
from lxdnode.drivers.oci.config import application_of, is_application
from lxdnode.node.errors import Invalid, NotFound, error_context, not_found
from lxdnode.node.instances.config.volatile import UNFINISHED_RESTORE
from lxdnode.node.networks import nic_acls, nic_aliases
from lxdnode.node.records.instance_keys import APPLICATION_KEYS, INSTANCE_KEYS, validate_config
from lxdnode.node.records.instances import Config, Devices, Expanded, Instance, apply_profiles
from lxdnode.node.records.networks import find_bridge, find_network, is_on_overlay, network_project
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import PROFILES_FEATURE, effective_project
from lxdnode.node.records.storage import POOLS
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import View

LocalConfig = tuple[Config, Devices]
"""The local configuration and devices of an instance."""
EMPTY_LOCAL_CONFIG: LocalConfig = ({}, {})
_NO_POOL = 'Invalid devices: Device validation failed for "{}": Root disk entry must have a "pool" property set'


def validate_and_expand(
    view: View,
    project: str,
    config: Config,
    devices: Devices,
    profiles: list[Any],
    previous: LocalConfig,
    pools: Path | None,
    is_new: bool = False,
) -> tuple[Config, Devices]:
    """Validate an instance's local and expanded configuration, and return the expanded config and devices.

    Also checks that the pools named by disk devices exist. Unsupported keys are rejected unless they are in `previous`,
    the configuration that the instance had before or was imported with. Whether it may start with them is checked
    separately. `is_new` selects the wording for a creation.

    Raises:
        Invalid: Validation failed. Messages match LXD's.
        NotFound: A pool does not exist.
    """
    config_prefix = "" if is_new else "Invalid config: "
    device_prefix = "Failed initialising instance: Invalid devices: " if is_new else "Invalid devices: "
    with _as_invalid(config_prefix):
        validate_config(_keys_to_validate(INSTANCE_KEYS.known(config), config, previous[0]))
        _check_application_keys(config, previous[0])
    with _as_invalid(device_prefix):
        on_host = _without_guest_addresses(view, project, devices) if is_application(config) else devices
        validate_devices(without_kept_keys(on_host, previous[1]))
        if not is_application(config) and any(is_true(device.get("initial.copy")) for device in devices.values()):
            raise ValueError('"initial.copy" applies only to application containers, which come from OCI images')
    expanded, expanded_devices = apply_profiles(profiles, config, on_host)
    with _as_invalid(config_prefix):
        validate_config(INSTANCE_KEYS.known(expanded))
    with _as_invalid("Failed initialising instance: Failed getting root disk: " if is_new else device_prefix):
        root_disk(expanded_devices)
    with _as_invalid(device_prefix):
        validate_devices(without_kept_keys(expanded_devices, expanded_devices), expanded=True, pools=pools)
    for name, device in expanded_devices.items():
        if device["type"] == "nic":
            _check_network_type(view, project, name, device)
            if is_on_overlay(view, device, project):
                with _as_invalid(device_prefix):
                    check_not_nat_target(expanded_devices, name)
        if device["type"] == "disk" and device.get("pool"):
            _check_pool(view, name, device, is_new)
        if attaches_volume(device):
            volumes_db.check_disk(view, project, device)
    return expanded, expanded_devices | {name: dict(device) for name, device in devices.items()}


def _check_application_keys(config: Config, previous: Config) -> None:
    """Raise ValueError if an image's defaults are malformed, or a system container gets a key of applications."""
    try:
        if application_of(config) is not None:
            return
    except InvalidSetting as error:
        raise ValueError(str(error)) from None
    for key in APPLICATION_KEYS:
        if key.name in config and config[key.name] != previous.get(key.name):
            raise ValueError(f'"{key.name}" applies only to application containers, which come from OCI images')


def _without_guest_addresses(view: View, project: str, devices: Devices) -> Devices:
    """Validate and remove the NIC settings that take effect inside an application container. Raises ValueError."""
    result = {}
    for name, device in devices.items():
        network = find_network(view, device.get("network", ""), project)
        kind = network.type if network and network.type != "bridge" else ""
        try:
            guest_addresses.validate(device, kind)
        except ValueError as error:
            raise ValueError(f'Device validation failed for "{name}": {error}') from None
        result[name] = guest_addresses.for_host(device, kind)
    return result


@contextmanager
def _as_invalid(prefix: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise Invalid(f"{prefix}{error}") from None


def _check_network_type(view: View, project: str, name: str, nic: Device) -> None:
    """Raise Invalid if a NIC's managed network is pending, or if a key has no effect with the network's type."""
    network = find_network(view, nic.get("network", ""), project)
    if network and network.phase == "defined":
        raise Invalid(f'Device validation failed for "{name}": Specified network is not fully created')
    if network and (message := network_type_error(nic, network.type)):
        raise Invalid(f'Device validation failed for "{name}": {message}')


def _keys_to_validate(known: Mapping[str, str], config: Config, previous: Config) -> Config:
    return {**known} | {key: value for key, value in config.items() if previous.get(key) != value}


def check_volatile(given: Config, old: Config) -> None:
    """Raise Invalid if an update gives a known `volatile.*` key an invalid value."""
    changed = {key: value for key, value in given.items() if old.get(key) != value}
    if UNFINISHED_RESTORE in changed:  # It would also prevent the backups of the other instances of its group.
        raise Invalid(f"Cannot set {UNFINISHED_RESTORE}: this key marks an unfinished restore, and can only be unset")
    try:
        INSTANCE_KEYS.validate(INSTANCE_KEYS.known(changed))
    except ValueError as error:
        raise Invalid(str(error)) from None


def check_name(name: str) -> None:
    """Raise Invalid unless an instance name is a valid host name."""
    reject_snapshot_name(name)
    try:
        hostname(name)
    except ValueError as error:
        raise Invalid(f"Invalid instance name: {error}") from None


def reject_snapshot_name(name: str) -> None:
    """Raise Invalid if an instance name contains a slash, which is reserved for snapshots."""
    if "/" in name:
        raise Invalid('The character "/" is reserved for snapshots')


def find_profiles_for_create(view: View, project: str, names: list[str]) -> list[tuple[str, Profile]]:
    """Return (ID, record) for each profile requested for a new instance, in order.

    Raises:
        Invalid: A profile is listed twice or does not exist.
    """
    if len(set(names)) != len(names):
        raise Invalid(with_remedy("Duplicate profile found in request", "List each profile once"))
    profile_records = []
    for name in names:
        try:
            profile_records.append(view.get_by_name(PROFILES, name, effective_project(view, project, PROFILES_FEATURE)))
        except NotFound:
            raise Invalid(f'Requested profile "{name}" doesn\'t exist') from None
    return profile_records


def find_profiles_for_update(view: View, project: str, profiles: list[str]) -> list[Any]:
    """Return (ID, record) for each profile requested in an instance update, in order.

    Raises:
        Invalid: A profile is listed twice.
        NotFound: A profile does not exist.
    """
    for name in profiles:
        if not profile_ids(view, project, [name]):
            raise not_found("Profile", name)
    return find_profiles_for_create(view, project, profiles)


def profile_ids(view: View, project: str, names: Iterable[str]) -> list[str]:
    """Return the IDs of the named profiles for an instance in `project`, skipping those that do not exist."""
    owner = effective_project(view, project, PROFILES_FEATURE)
    return [id for name in names if (id := view.find(PROFILES.kind, name, owner)) is not None]


def default_profile(view: View, project: str) -> Profile:
    """Return the default profile of the instances in a project."""
    return view.get_by_name(PROFILES, "default", effective_project(view, project, PROFILES_FEATURE))[1]


def check_any_pool_exists(view: View) -> None:
    """Raise Invalid if no storage pool exists."""
    if not view.raw_records(POOLS.name, ""):
        raise Invalid("No storage pool found. Please create a new storage pool")


def _check_pool(view: View, name: str, disk: Device, is_new: bool) -> None:
    step = f'Failed add validation for device "{name}": Failed to get storage pool "{disk["pool"]}"'
    if is_new and is_root(disk):
        step = "Failed initialising instance: Failed loading storage pool"
    with error_context(step):
        view.get_by_name(POOLS, disk["pool"])


def check_addresses(view: View, instance: Instance, devices: Devices, old: Devices) -> None:
    """Validate the networks and static IP addresses of new or changed NICs.

    With a bad address, the NIC would get no address or a random one.

    Raises:
        NotFound: A network does not exist.
        Invalid: An IP filter has no address, or an address is outside its subnet or is
            used by another NIC of the instance.
    """
    for name, device in devices.items():
        if (
            (network := device.get("network"))
            and network != old.get(name, {}).get("network")
            and not find_network(view, network, instance.project)
        ):
            message = (
                f'Invalid devices: Device validation failed for "{name}": Failed loading device "{name}": '
                f'Failed to load network "{network}" for project "{network_project(view, instance.project)}": '
                "Network not found"
            )
            raise NotFound(with_remedy(message, "For an unmanaged interface, set nictype and parent instead"))
        if device != old.get(name) and (key := _missing_filter_address(view, device)):
            raise Invalid(f'Invalid devices: Device validation failed for "{name}": {missing_address_error(key)}')
    given = [(nic["parent"], nic[key]) for _, nic, key in _static_addresses(view, instance.project, devices)]
    for name, nic, key in _static_addresses(
        view, instance.project, {name: device for name, device in devices.items() if device != old.get(name)}
    ):
        message = _address_error(view, instance.member, nic, key) or _unserved(view, instance.member, nic, key)
        if given.count((nic["parent"], nic[key])) > 1:
            message = f'IP address "{nic[key]}" already defined on another NIC'
        if message:
            raise Invalid(f'Invalid devices: Device validation failed for "{name}": {message}')


def _missing_filter_address(view: View, device: Device) -> str:
    """Return the address key that an IP filter on an unmanaged bridge needs and lacks, or ""."""
    if device["type"] != "nic" or device.get("nictype") != "bridged" or find_bridge(view, device["parent"]):
        return ""
    return next((key for key, switch in IP_FILTERS.items() if is_true(device.get(switch)) and not device.get(key)), "")


def check_start(view: View, instance: Expanded) -> None:
    """Raise Invalid if a NIC's ACLs, aliases or static addresses do not fit the current state of its network."""
    nic_acls.check(view, instance.project, instance.devices)
    nic_aliases.check(view, instance.project, instance.devices)
    for name, device in instance.devices.items():
        if name in instance.networks and not find_network(view, device["network"], instance.project):
            raise Invalid(
                f'Failed start validation for device "{name}": project "{instance.project}" has its own networks, and '
                f'none is named "{device["network"]}". Create it, or change the device'
            )
    for name, nic, key in _static_addresses(view, instance.project, instance.devices):
        if message := _address_error(view, instance.record.member, nic, key):
            raise Invalid(f'Failed start validation for device "{name}": {message}')


def missing_networks(view: View, project: str, devices: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Return a warning for each deleted network that the NICs of a restored instance name."""
    names = {nic["network"] for nic in devices.values() if nic.get("type") == "nic" and nic.get("network")}
    missing = sorted(name for name in names if not find_network(view, name, project))
    return [f'Network "{name}" does not exist. The instance can start once it is created again' for name in missing]


def unserved_addresses(view: View, instance: Expanded) -> list[str]:
    """Describe each static IP address of an instance that has no effect because no DHCP server or IP filter uses it."""
    reasons = (
        (name, _unserved(view, instance.record.member, nic, key))
        for name, nic, key in _static_addresses(view, instance.project, instance.devices)
    )
    return [f"{name}: {reason}" for name, reason in reasons if reason]


def _static_addresses(view: View, project: str, devices: Devices) -> Iterator[tuple[str, Device, str]]:
    """Yield (device name, device, config key) for each static IP address of a bridged NIC."""
    for name, nic in ((name, expand_network(with_implied(device))) for name, device in devices.items()):
        if nic["type"] == "nic" and nic.get("nictype") == "bridged" and not is_on_overlay(view, nic, project):
            yield from ((name, nic, key) for key in ("ipv4.address", "ipv6.address") if is_set(nic, key))


def _address_error(view: View, member: int, nic: Device, key: str) -> str:
    """Return an error message if a static address is outside its subnet or is the bridge's own, otherwise ""."""
    network = find_bridge(view, nic["parent"])
    return static_address_error(guest_addresses.for_host(dict(nic)), key, network.config_for(member)) if network else ""


def _unserved(view: View, member: int, nic: Device, key: str) -> str:
    """Return LXD's error if neither a DHCP server nor an IP filter would use a static address, or else ""."""
    if is_true(nic.get(IP_FILTERS[key])) or "/" in nic[key]:  # An application configures the latter itself.
        return ""
    if (network := find_bridge(view, nic["parent"])) is None:
        return f"Cannot use manually specified {key} when using unmanaged parent bridge"
    config = network.config_for(member)
    if key == "ipv4.address":
        is_served = (is_set(config, key) or is_fan(config)) and not is_false(config.get("ipv4.dhcp"))
        condition = "DHCP is disabled"
    else:
        is_served = is_set(config, key) and not is_false(config.get("ipv6.dhcp"))
        is_served = is_served and is_true(config.get("ipv6.dhcp.stateful"))
        condition = 'DHCP or "ipv6.dhcp.stateful" are disabled'
    if is_served:
        return ""
    return f'Cannot specify "{key}" when {condition} (unless using {IP_FILTERS[key]}) on network "{nic["parent"]}"'


def root_disk_pool(devices: Devices) -> str:
    """Return the name of the root disk's storage pool."""
    pool = root_disk(devices)[1].get("pool", "")
    if not pool:
        raise Invalid(_NO_POOL.format(root_disk(devices)[0]))
    return pool


def check_inherited_root_disk(
    old: Mapping[str, Mapping[str, str]], new: Mapping[str, Mapping[str, str]], profiles: list[Any]
) -> None:
    """Check that an instance whose local root disk is removed inherits exactly one from its profiles."""
    if not any(map(is_root, old.values())) or any(map(is_root, new.values())):
        return
    inherited = sum(map(is_root, apply_profiles(profiles, {}, new)[1].values()))
    if inherited != 1:
        problem = "none was found" if inherited == 0 else "conflicting devices were found"
        raise Invalid(f"Update will cause the instance to rely on a profile's root disk device but {problem}.")


def check_root_disk(old: Instance, devices: Mapping[str, Mapping[str, str]]) -> None:
    """Check that an update does not change the storage pool of the root disk, given local or expanded devices."""
    pools = [device.get("pool") for device in devices.values() if is_root(device)]
    if len(pools) != 1 or pools[0] == old.pool:
        return
    if not pools[0]:
        raise Invalid(_NO_POOL.format(root_disk(devices)[0]))
    raise Invalid(f'Cannot update root disk device pool name to "{pools[0]}": use "lxd-node move --storage" instead')
