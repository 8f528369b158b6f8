"""Bounds on the configuration of a profile, and on that of an instance or snapshot together with its profiles.

They are checked before any other validation, and limit the cost of everything that expands or encodes an instance.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import chain

from lxdnode.node.errors import Invalid
from lxdnode.node.records.profiles import Profile

KEYS = "configuration keys"
TEXT = "characters of configuration"
DEVICES = "devices"
DEVICE_TEXT = "characters of device settings"
LIST_ENTRIES = "commas in the lists of devices"
PROFILE_COUNT = "profiles"
ID_MAPPINGS = "lines of raw.idmap"
MAXIMUMS = {
    DEVICES: 256,
    KEYS: 8192,
    PROFILE_COUNT: 64,
    ID_MAPPINGS: 128,
    TEXT: 1 << 20,
    DEVICE_TEXT: 64 << 10,
    LIST_ENTRIES: 2048,
}

Size = Counter[str]
"""The size of a configuration, as an amount for each unit in `MAXIMUMS`, such as characters or devices."""


def measure(
    config: Mapping[str, str], devices: Mapping[str, Mapping[str, str]], profiles: Iterable[Profile | None] = ()
) -> Size:
    """Return the total size of an instance's own settings and those of its profiles.

    An overridden setting counts too, because it still has to be read.
    """
    size = Counter(
        {
            KEYS: len(config),
            TEXT: _characters(config),
            DEVICES: len(devices),
            DEVICE_TEXT: sum(map(_characters, devices.values())),
            LIST_ENTRIES: sum("".join(device.values()).count(",") for device in devices.values()),
            ID_MAPPINGS: len(config.get("raw.idmap", "").splitlines()),
        }
    )
    for profile in filter(None, profiles):
        size.update(measure(profile.config, profile.devices))
        size[PROFILE_COUNT] += 1
    return size


def _characters(settings: Mapping[str, str]) -> int:
    return sum(map(len, chain(settings, settings.values())))


def check(subject: str, size: Size, previous: Size | None = None) -> None:
    """Raise Invalid if the configuration of a profile, instance or snapshot is larger than allowed.

    Args:
        subject: What was measured, such as `Profile "web"`.
        previous: The size before the change. An object that is already above a bound may change unless it grows.
    """
    for unit, maximum in MAXIMUMS.items():
        if size[unit] > max(maximum, previous[unit] if previous else 0):
            raise Invalid(f"{subject} would have {size[unit]} {unit}, but at most {maximum} are allowed: remove some")
