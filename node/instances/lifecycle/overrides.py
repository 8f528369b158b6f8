"""Settings that a client changes while it moves or imports an instance."""

from dataclasses import dataclass
from typing import Any

from lxdnode.drivers.config import without_empty
from lxdnode.drivers.devices.disk import is_root
from lxdnode.node.errors import Invalid
from lxdnode.node.instances import db, snapshot_db
from lxdnode.node.instances.config.validation import find_profiles_for_create
from lxdnode.node.records.instances import Devices, Expanded, apply_profiles, expand
from lxdnode.node.store.tables import Tx, View


@dataclass(frozen=True)
class MoveOverrides:
    """The settings that a client overrides while it moves an instance.

    The configuration is merged by key, and the devices by name. The object is false if it overrides nothing.

    Attributes:
        profiles: Names of profiles in the target project, or None to keep the names.
    """

    config: dict[str, str]
    devices: Devices
    profiles: list[str] | None

    def __bool__(self) -> bool:
        return bool(self.config or self.devices) or self.profiles is not None

    @property
    def pool(self) -> str:
        """The storage pool that the overriding devices give to the root disk, or "" if they give none."""
        return next((device.get("pool", "") for device in self.devices.values() if is_root(device)), "")

    def settings(self, view: View, old: Expanded) -> dict[str, Any]:
        """Return the overrides as keyword arguments for `db.update`. The root disk stays in its current pool."""
        profiles = old.profiles if self.profiles is None else self.profiles
        devices = old.record.devices | self.devices
        expanded = _expand_devices(view, old.project, profiles, devices)
        return {
            "config": old.local | self.config,
            "devices": snapshot_db.with_root_pool(devices, expanded, old.record.pool),
            "profiles": profiles,
        }

    def apply(self, tx: Tx, id: str, host: db.Host) -> None:
        """Validate and store the new settings of an instance."""
        old = expand(tx, id)
        db.check_volatile(old, self.config)
        db.update(tx, id, host, **self.settings(tx, old))


def with_device_keys(view: View, project: str, profiles: list[str], devices: Devices, keys: Devices) -> Devices:
    """Return local devices with `keys` merged in. An empty value unsets a key, and a profile's device becomes local.

    Raises:
        Invalid: A device does not exist, and its keys have no `type` with which to add it.
    """
    expanded = _expand_devices(view, project, profiles, devices) if keys else {}
    merged = {name: without_empty(expanded.get(name, {}) | given) for name, given in keys.items()}
    for name, device in merged.items():
        if "type" not in device:
            raise Invalid(
                f'Cannot override device "{name}": it is not in the backup or its profiles. To add it as a new '
                "device, give its type"
            )
    return devices | merged


def _expand_devices(view: View, project: str, profiles: list[str], devices: Devices) -> Devices:
    return apply_profiles([profile for _, profile in find_profiles_for_create(view, project, profiles)], {}, devices)[1]
