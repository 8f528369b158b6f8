"""Validation, queries and transaction functions for profile records."""

import uuid
from collections.abc import Mapping
from functools import cache

import msgspec

from lxdnode.drivers.config import split_list, without_empty
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.devices.nic.keys import expand_network, network_type_error, static_address_error
from lxdnode.drivers.devices.registry import root_disk, validate_devices, without_kept_keys
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.network import acl
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid
from lxdnode.node.profiles import bounds
from lxdnode.node.records.instance_keys import INSTANCE_KEYS, validate_config
from lxdnode.node.records.instances import INSTANCES, Instance, expand, profile_users
from lxdnode.node.records.networks import alias_error, find_network, find_nic_network, get_acl
from lxdnode.node.records.profiles import DEFAULT, KIND, PROFILES, Profile
from lxdnode.node.records.projects import NETWORKS_FEATURE, PROFILES_FEATURE, check_has_feature, get_project
from lxdnode.node.records.storage import POOLS
from lxdnode.node.store.tables import Tx, View

Devices = Mapping[str, Mapping[str, str]]


def check_name(name: str) -> None:
    """Raise Invalid if a profile name is empty, is "." or "..", or contains a slash or a control character."""
    if not name:
        raise Invalid(with_remedy("No name provided", 'Set "name" in the request body'))
    if "/" in name:
        raise Invalid("Profile names may not contain slashes")
    if name in (".", "..") or any(character < " " for character in name):
        raise Invalid(f'Invalid profile name "{name}"')


def check_content(profile: Profile, previous: Profile) -> None:
    """Validate a profile's keys, values and devices. Unsupported keys that `previous` had may stay.

    Raises:
        ValueError: Validation failed. Messages match LXD's.
    """
    changed = {key: value for key, value in profile.config.items() if previous.config.get(key) != value}
    validate_config(INSTANCE_KEYS.known(profile.config) | changed, profile=True)
    validate_devices(without_kept_keys(profile.devices, previous.devices))


def _check_nics(tx: Tx, project: str, devices: Devices, previous: Devices) -> None:
    """Raise ValueError if a new or changed NIC does not fit its managed network, which need not exist yet."""
    for name, device in sorted(devices.items()):
        nic = expand_network(device)
        if device != previous.get(name):
            for acl_name in split_list(nic.get(acl.KEY, "")):
                get_acl(tx, acl_name, project)
        if device == previous.get(name) or nic.get("nictype") != "bridged":
            continue
        network = find_nic_network(tx, device, project)
        messages = [alias_error(network, project, device)] if network or not device.get("network") else []
        if network:
            messages += [static_address_error(nic, key, network.config) for key in ("ipv4.address", "ipv6.address")]
            messages += [network_type_error(device, network.type)] if device.get("network") else []
        for message in filter(None, messages):
            raise ValueError(f'Device validation failed for "{name}": {message}')


def create(tx: Tx, profile: Profile) -> str:
    """Create a profile and return its ID."""
    check_name(profile.name)
    profile = _with_content(profile, profile.config, profile.devices)
    bounds.check(f'Profile "{profile.name}"', bounds.measure(profile.config, profile.devices))
    try:
        check_content(profile, Profile(name=profile.name))
        _check_nics(tx, profile.project, profile.devices, {})
    except ValueError as error:
        raise Invalid(str(error)) from None
    check_has_feature(tx, profile.project, PROFILES_FEATURE)
    if tx.find(KIND, profile.name, profile.project) is not None:
        raise Invalid(f'Error inserting "{profile.name}" into database: The profile already exists')
    id = str(uuid.uuid4())
    tx.register_name(KIND, profile.name, id, project=profile.project)
    tx.put(PROFILES, id, profile)
    return id


def replace(tx: Tx, project: str, name: str, description: str, config: Mapping[str, str], devices: Devices) -> str:
    """Replace a profile's description, configuration and devices, and return its ID."""
    id, profile = tx.get_by_name(PROFILES, name, project)
    changed = _with_content(msgspec.structs.replace(profile, description=description), config, devices)
    _check_bounds(tx, id, profile, changed)
    try:
        check_content(changed, profile)
        _check_nics(tx, profile.project, changed.devices, profile.devices)
    except ValueError as error:
        raise Invalid(str(error)) from None
    if changed != profile:
        tx.put(PROFILES, id, changed)
    if changed.devices != profile.devices:
        _check_root_disks(tx, id)
    return id


def add_first_devices(tx: Tx, project: str, pool: str, network: str) -> None:
    """Give the default profile of a new project a root disk in `pool` and a NIC on `network`. "" leaves one out.

    A project with its own networks has none yet, so there `network` names one that is still to be created.

    Raises:
        Invalid: The project has no profiles of its own, or the pool or the network does not exist.
    """
    devices = {}
    if pool:
        if tx.find(POOLS.kind, pool) is None:
            raise Invalid(f'Cannot add a root disk: there is no storage pool "{pool}". See "lxd-node storage list"')
        devices["root"] = {"type": "disk", "path": "/", "pool": pool}
    if network:
        if not get_project(tx, project).has(NETWORKS_FEATURE) and find_network(tx, network) is None:
            raise Invalid(f'Cannot add a NIC: there is no managed network "{network}". See "lxd-node network list"')
        devices["eth0"] = {"type": "nic", "network": network, "name": "eth0"}
    if not devices:
        return
    if not get_project(tx, project).has(PROFILES_FEATURE):
        raise Invalid(
            f"Cannot add a root disk or a NIC: with {PROFILES_FEATURE}=false, the project uses the profiles of the "
            "default project. Leave out the storage pool and the network"
        )
    replace(tx, project, DEFAULT, tx.get_by_name(PROFILES, DEFAULT, project)[1].description, {}, devices)


def _check_bounds(tx: Tx, id: str, old: Profile, new: Profile) -> None:
    """Raise Invalid if a profile change makes the profile, or an instance that uses it, too large."""
    before = bounds.measure(old.config, old.devices)
    after = bounds.measure(new.config, new.devices)
    bounds.check(f'Profile "{new.name}"', after, before)
    if not (growth := after - before):
        return

    @cache
    def inherited(*ids: str) -> bounds.Size:
        return bounds.measure({}, {}, (tx.get(PROFILES, profile_id) for profile_id in ids))

    for _user, instance in instances_using(tx, id):
        size = bounds.measure(instance.config, instance.devices) + inherited(*instance.profiles)
        # The client may have no access to another project that inherits the profile.
        name = f'Instance "{instance.name}"' if instance.project == new.project else "An instance of another project"
        bounds.check(f"{name} with its profiles", size + growth, size)


def _check_root_disks(tx: Tx, id: str) -> None:
    """Raise Invalid if a profile change would remove an inherited root disk or move it to another pool.

    Instances with a local root disk are skipped. Their errors are reported after the change is saved.
    """
    users = instances_using(tx, id)
    distinct = {
        (repr(instance.devices), instance.pool, *instance.profiles): (user, instance) for user, instance in users
    }
    for user, instance in distinct.values():
        if any(is_root(device) for device in instance.devices.values()):
            continue
        try:
            pool = root_disk(expand(tx, user).devices)[1].get("pool", "")
        except ValueError:
            pool = ""
        if pool != instance.pool:
            raise Invalid("At least one instance relies on this profile's root disk device")


def instances_using(view: View, id: str) -> list[tuple[str, Instance]]:
    """Return (ID, record) for each instance that uses a profile, sorted by project and name."""
    instances = [(user, view.get(INSTANCES, user)) for user in profile_users(view, id)]
    existing = [(id, instance) for id, instance in instances if instance is not None]
    return sorted(existing, key=lambda pair: (pair[1].project, pair[1].name))


def _with_content(profile: Profile, config: Mapping[str, str], devices: Devices) -> Profile:
    filled_devices = {device: without_empty(entry) for device, entry in devices.items()}
    return msgspec.structs.replace(profile, config=without_empty(config), devices=filled_devices)


def rename(tx: Tx, project: str, name: str, new: str) -> None:
    """Rename a profile."""
    if name == DEFAULT:
        raise Forbidden('The "default" profile cannot be renamed')
    check_name(new)
    id, profile = tx.get_by_name(PROFILES, name, project)
    if tx.find(KIND, new, project) is not None:
        raise AlreadyExists(f'Name "{new}" already in use')
    tx.release_name(KIND, name, project)
    tx.register_name(KIND, new, id, project=project)
    tx.put(PROFILES, id, msgspec.structs.replace(profile, name=new))


def remove(tx: Tx, project: str, name: str) -> None:
    """Delete a profile that is not in use."""
    if name == DEFAULT:
        raise Forbidden('The "default" profile cannot be deleted')
    id, _profile = tx.get_by_name(PROFILES, name, project)
    if tx.users(PROFILES.reference(id)):
        raise Invalid(with_remedy("Profile is currently in use", "Remove it from its instances first"))
    tx.release_name(KIND, name, project)
    tx.delete(PROFILES, id)
