"""The settings that an instance keeps when its configuration is replaced by that of a snapshot, backup or original.

Whoever restores data wants the old data back, and does not expect to lose the protection that was set up since.
"""

from collections.abc import Mapping

from lxdnode.drivers.config import is_true
from lxdnode.drivers.network.forwards import DEFAULT_TARGET
from lxdnode.node.records.instance_keys import (
    COMPOSE_ADDRESS,
    DEFAULT_FAILOVER_INTERVAL,
    FAILOVER,
    FAILOVER_INTERVAL,
    FAILOVER_STANDBY,
    STACK,
)
from lxdnode.node.records.instances import Config, Devices, Expanded, apply_profiles
from lxdnode.node.records.networks import FORWARDS, ports_of
from lxdnode.node.records.offsite_backups import SCHEDULE
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.projects import project_setting
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import View

_KEPT_KEYS = (FAILOVER, FAILOVER_INTERVAL, FAILOVER_STANDBY, SCHEDULE, STACK, COMPOSE_ADDRESS)
_ADDRESS_KEYS = ("network", "ipv4.address", "ipv6.address")


def keep_present(
    view: View,
    present: Expanded,
    config: Mapping[str, str],
    devices: Mapping[str, Mapping[str, str]],
    profiles: list[Profile],
) -> tuple[Config, Devices]:
    """Return replacement settings for an instance, adjusted so that the instance stays protected.

    The instance `present` keeps its current protection, backup schedule, stack and fixed address.

    Where the new `profiles` would change one of these settings, the current value becomes a setting of the instance
    itself.
    """
    own = {key: value for key, value in config.items() if key not in _KEPT_KEYS}
    own |= {key: present.local[key] for key in _KEPT_KEYS if key in present.local}
    expanded, expanded_devices = apply_profiles(profiles, own, devices)
    for key in _KEPT_KEYS:
        wanted = present.config.get(key, "")
        is_same = is_true(expanded.get(key)) == is_true(wanted) if key == FAILOVER else expanded.get(key, "") == wanted
        if not is_same:
            own[key] = wanted or _default(view, present.project, key)
    local = {name: dict(device) for name, device in devices.items()}
    for name in _forwarded_nics(view, present.id):
        nic = present.devices.get(name, {})
        if any(expanded_devices.get(name, {}).get(key) != nic.get(key) for key in _ADDRESS_KEYS):
            local[name] = nic
    return own, local


def _default(view: View, project: str, key: str) -> str:
    """Return the value that has the same effect as not setting a key, or "" if there is none."""
    if key == SCHEDULE:
        return project_setting(view, project, SCHEDULE) or value_of(view, 0, SCHEDULE) or "@never"
    return {FAILOVER: "false", FAILOVER_INTERVAL: str(DEFAULT_FAILOVER_INTERVAL)}.get(key, "")


def _forwarded_nics(view: View, id: str) -> list[str]:
    """Return the names of an instance's NICs on overlays to which a network forward leads."""
    names = []
    for name, port in ports_of(view, id).items():
        targets = set()
        for _key, forward in view.all(FORWARDS, port.network):
            targets |= {forward.config.get(DEFAULT_TARGET), *(entry.target_address for entry in forward.ports)}
        if targets.intersection(port.addresses):
            names.append(name)
    return names
