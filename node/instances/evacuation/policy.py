"""Decide what an evacuation does with a container, from `cluster.evacuate` and the container's devices."""

from collections.abc import Mapping

from lxdnode.drivers.config import is_false
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.storage import registry
from lxdnode.node.instances.availability import policy as failover_policy
from lxdnode.node.instances.records import Expanded
from lxdnode.node.networks import used_by
from lxdnode.node.networks.records import find_bridge
from lxdnode.node.storage.records import POOLS
from lxdnode.node.store.tables import View

AUTO, MIGRATE, LIVE_MIGRATE, STOP = MODES = ("auto", "migrate", "live-migrate", "stop")
_PORTABLE_NICS = ("bridged", "macvlan")
"""NIC types that claim nothing on the host, and whose parent normally exists on every member."""


def mode_of(view: View, instance: Expanded, override: str = "") -> str:
    """Return the mode for a container. `auto` remains only for a container that may be moved live.

    Args:
        override: The mode of the request, which takes precedence over `cluster.evacuate`.
    """
    mode = override or instance.config.get("cluster.evacuate", "")
    if mode in (MIGRATE, LIVE_MIGRATE, STOP):
        return mode
    devices = (expand_network(device, instance.networks.get(name)) for name, device in instance.devices.items())
    if not all(_is_portable(view, device) for device in devices):
        # Enabling failover declares that the container can run on any member.
        disks = (disk for _name, disk in failover_policy.volume_disks(instance))
        is_movable = failover_policy.is_eligible(view, instance.id) and all(_is_portable(view, disk) for disk in disks)
        return MIGRATE if is_movable else STOP
    # Restored processes would keep a fan address that belongs to the old member.
    networks = (find_bridge(view, nic.parent) for nic in used_by.nics_of(instance))
    return MIGRATE if any(network and is_fan(network.config) for network in networks) else AUTO


def _is_portable(view: View, device: Mapping[str, str]) -> bool:
    """Return whether a device means the same on every member."""
    if device["type"] == "nic":
        return device.get("nictype") in _PORTABLE_NICS and not failover_policy.has_fan_address(view, device)
    if device["type"] == "disk" and device.get("pool"):
        return device.get("path") == "/" or registry.find(view.get_by_name(POOLS, device["pool"])[1].driver).is_shared
    return device["type"] == "none"


def should_run(instance: Expanded) -> bool:
    """Return whether a container is running, or was stopped only by an evacuation or a shutdown of its host."""
    was_running = instance.status.volatile.get("volatile.last_state.power") == "RUNNING"
    return bool(instance.status.stopped_for) or (was_running and not is_false(instance.config.get("boot.autostart")))
