"""The instance ID that tells cloud-init whether an instance has booted with its current configuration before.

cloud-init runs its first-boot steps again whenever the ID changes. As in LXD 5.0.2, an instance gets a new ID when it
is created, copied or renamed, and when its cloud-init keys or the names of its network interfaces change."""

import uuid
from collections.abc import Iterable, Mapping

import msgspec

from lxdnode.node.profiles.db import instances_using
from lxdnode.node.records import ssh_keys
from lxdnode.node.records.instances import STATUS, Expanded, Instance, Status, apply_profiles, expand
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.store.tables import Tx, View

INSTANCE_ID = "volatile.cloud-init.instance-id"
BATCH = 100
"""Maximum number of instances that get a new instance ID per transaction, since transaction size is limited."""
_KEYS = tuple(
    f"{prefix}.{name}" for prefix in ("cloud-init", "user") for name in ("network-config", "user-data", "vendor-data")
)

Devices = Mapping[str, Mapping[str, str]]


def new_id() -> dict[str, str]:
    """Generate a cloud-init instance ID and return it as a `volatile.cloud-init.instance-id` entry."""
    return {INSTANCE_ID: str(uuid.uuid4())}


def instance_id(instance: Expanded) -> str:
    """Return an instance's cloud-init instance ID.

    An instance from an LXD that lacked the key uses its name, so that cloud-init does not run again.
    """
    return instance.config.get(INSTANCE_ID) or instance.name


def meta_data(instance: Expanded) -> str:
    """Return the text of an instance's cloud-init meta-data."""
    own = instance.config.get("user.meta-data", "")
    return f"#cloud-config\ninstance-id: {instance_id(instance)}\nlocal-hostname: {instance.name}\n{own}"


def seed(instance: Expanded) -> dict[str, str]:
    """Return the files of cloud-init's NoCloud data source, by name. `cloud-init.*` keys override `user.*` keys.

    Call from a worker thread.
    """
    config = ssh_keys.merge(instance.config)
    configured = {key.partition(".")[2]: text for key in reversed(_KEYS) if (text := config.get(key))}
    return {"meta-data": meta_data(instance), "user-data": "#cloud-config\n{}\n"} | configured


def differs(instance: Expanded, config: Mapping[str, str], devices: Devices) -> bool:
    """Return whether `config` and `devices` would change an instance's cloud-init keys or NIC names.

    Both arguments must be expanded, that is, include the values from profiles.
    """
    if any(instance.config.get(key) != config.get(key) for key in _KEYS):
        return True
    if ssh_keys.configured(instance.config) != ssh_keys.configured(config):
        return True
    return _interface_names(instance, instance.devices) != _interface_names(instance, devices)


def _interface_names(instance: Expanded, devices: Devices) -> set[str]:
    return {
        device.get("name") or instance.status.volatile.get(f"volatile.{name}.name") or name
        for name, device in devices.items()
        if device.get("type") == "nic"
    }


def affected_by_profile(view: View, profile_id: str, previous: Profile) -> list[str]:
    """Return the IDs of the instances in which cloud-init must run again because a profile was changed.

    Args:
        view: The database with the changed profile.
        previous: The profile before the change.
    """
    current = view.get(PROFILES, profile_id)
    if current is None or _relevant_settings(current) == _relevant_settings(previous):
        return []

    def is_affected(id: str, instance: Instance) -> bool:
        profiles = (previous if profile == profile_id else view.get(PROFILES, profile) for profile in instance.profiles)
        before = apply_profiles(
            [profile for profile in profiles if profile is not None], instance.config, instance.devices
        )
        return differs(expand(view, id), *before)

    affected, known = [], dict[object, bool]()
    for id, instance in instances_using(view, profile_id):
        volatile = (view.get(STATUS, id) or Status()).volatile
        names = (item for item in volatile.items() if item[0].endswith(".name"))
        key = (_relevant_settings(instance), tuple(instance.profiles), *names)
        if key not in known:  # Expanding thousands of instances that are alike would stall the event loop.
            known[key] = is_affected(id, instance)
        if known[key]:
            affected.append(id)
    return affected


def _relevant_settings(record: Instance | Profile) -> tuple[object, ...]:
    """Return the settings of an instance or profile on which `differs` depends."""
    devices = ((name, device.get("type"), device.get("name")) for name, device in record.devices.items())
    keys = (item for item in record.config.items() if item[0].startswith(ssh_keys.PREFIX))
    return (*map(record.config.get, _KEYS), *keys, *devices)


def renew(tx: Tx, ids: Iterable[str]) -> None:
    """Give instances a new cloud-init instance ID, so that cloud-init runs again at their next boot.

    Instances that no longer exist are skipped.
    """
    for id in ids:
        if (status := tx.get(STATUS, id)) is not None:
            tx.put(STATUS, id, msgspec.structs.replace(status, volatile=status.volatile | new_id()))
