"""Find unsupported configuration keys of an instance, and decide whether it may start with them.

API requests cannot set such keys. They arrive with imports and migrations.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import structlog

from lxdnode.drivers.config import InvalidKey, Table, is_false
from lxdnode.drivers.devices.nic import guest_addresses
from lxdnode.drivers.devices.registry import DEVICE_TYPES
from lxdnode.drivers.oci.config import is_application
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.records.instance_keys import INSTANCE_KEYS
from lxdnode.node.records.instances import Devices, Expanded

logger = structlog.get_logger(__name__)

_RESTRICTIONS = ("limits.", "security.", "raw.mount.options")
"""Prefixes of keys that restrict an instance. Matching by prefix makes keys of future LXD versions fail closed."""
_PERMISSIONS = (
    *("security.syscalls.intercept.", "security.delegate_bpf", "security.bpffs.", "security.devlxd."),
    *("security.guestapi.", "security.promiscuous", "security.trusted"),
)
"""Exceptions to the restriction prefixes: these keys grant something, so ignoring them is safe."""


@dataclass(frozen=True, order=True)
class Setting:
    """A configuration key and value of an instance, or of one of its devices if `device` is not empty."""

    device: str
    key: str
    value: str

    def __str__(self) -> str:
        return f'"{self.key}" of device "{self.device}"' if self.device else f'"{self.key}"'

    @property
    def is_restriction(self) -> bool:
        """Whether the instance could do more than was intended if this setting is ignored."""
        if is_false(self.value) and self.key.startswith("security."):
            return False
        return self.key.startswith(_RESTRICTIONS) and not self.key.startswith(_PERMISSIONS)


def find(config: Mapping[str, str], devices: Devices) -> list[Setting]:
    """Return the unsupported settings of an expanded configuration, sorted.

    `volatile.*` keys are left out: they are another server's state, not settings."""
    rejected = [Setting("", key, config[key]) for key in _rejected(INSTANCE_KEYS, config)]
    for name, given in devices.items():
        device = guest_addresses.for_host(given) if is_application(config) else given
        kind = DEVICE_TYPES[device["type"]]
        rejected += [Setting(name, key, device[key]) for key in {*_rejected(kind.table, device), *kind.unused(device)}]
    return sorted(stat_result for stat_result in rejected if not stat_result.key.startswith("volatile."))


def _rejected(table: Table, config: Mapping[str, str]) -> Iterator[str]:
    """Yield the keys that are unknown or have an invalid value."""
    for key, value in config.items():
        try:
            table.check(key, value, suggests=False)
        except InvalidKey:
            yield key


def check_start(instance: Expanded) -> None:
    """Log a warning for each unsupported setting of an instance that is about to start.

    Raises:
        NodeError: An unsupported setting is a restriction, which would not be enforced.
    """
    check_restrictions(instance)
    for setting in find(instance.config, instance.devices):
        logger.warning(
            "unsupported configuration key has no effect", instance=instance.qualified_name, key=str(setting)
        )


def check_restrictions(instance: Expanded) -> None:
    """Raise NodeError if an instance has an unsupported limit or security key that would be ignored."""
    if restrictions := [str(setting) for setting in find(instance.config, instance.devices) if setting.is_restriction]:
        raise NodeError(
            f'Cannot start instance "{instance.name}": lxd-node cannot enforce {", ".join(restrictions)}. '
            "Unset the key in the instance or its profile"
        )


def check_none_added(old: Expanded, config: Mapping[str, str], devices: Devices) -> None:
    """Raise Invalid if an update would add an unsupported setting, which only an attached profile can do."""
    if added := sorted(set(find(config, devices)) - set(find(old.config, old.devices))):
        raise Invalid(
            f'Cannot update instance "{old.name}": a profile sets {", ".join(map(str, added))}, which lxd-node does '
            "not support. Unset the key in the profile"
        )
