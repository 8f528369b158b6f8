"""Decide what an evacuation does with an instance, from `cluster.evacuate` and the instance's devices."""

from collections.abc import Mapping

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.devices.disk import GENERATED_SOURCES, is_tmpfs
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.storage import registry
from lxdnode.node.instances import failover_policy
from lxdnode.node.instances.config import vm_state_policy
from lxdnode.node.networks import used_by
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import DEFAULT_VM_MEMORY
from lxdnode.node.records.instances import FROZEN, Expanded
from lxdnode.node.records.networks import find_bridge
from lxdnode.node.storage import backup_db, disks
from lxdnode.node.store.tables import View

AUTO = "auto"
MIGRATE = "migrate"
LIVE_MIGRATE = "live-migrate"
STOP = "stop"
STATEFUL_STOP = "stateful-stop"
FORCE_STOP = "force-stop"
STOP_MODES = (STOP, STATEFUL_STOP, FORCE_STOP)
MODES = (AUTO, MIGRATE, LIVE_MIGRATE, *STOP_MODES)
SKIP = "skip"
"""The mode for restoring an evacuated member without bringing its instances back."""
_PORTABLE_NICS = ("bridged", "macvlan", "overlay")
"""NIC types that claim nothing on the host, and whose parent normally exists on every member."""


def requested_mode(instance: Expanded, override: str) -> str:
    """Return how to evacuate an instance: `override` from the request if given, or else its `cluster.evacuate`."""
    if instance.record.is_temporary or stacks.is_one_off(instance.record):
        return FORCE_STOP
    mode = override or instance.config.get("cluster.evacuate", "")
    return mode if mode in MODES else AUTO


def host_dependency(view: View, instance: Expanded) -> str:
    """Return a sentence about a device that depends on this host, or "" if the instance has no such device."""
    if failover_policy.is_eligible(view, instance.id):  # Enabling failover declares that it can run on any member.
        return ""
    name = _host_device(view, instance)
    return name and (
        f'Its {instance.devices[name]["type"]} device "{name}" depends on the host. If that works on every member, set '
        "cluster.evacuate=migrate"
    )


def _host_device(view: View, instance: Expanded) -> str:
    devices = ((name, expand_network(device, instance.networks.get(name))) for name, device in instance.devices.items())
    return next((name for name, device in devices if not _is_portable(view, instance.project, device)), "")


def backup_obstacle(view: View, id: str) -> str:
    """Return a sentence that names the exported backups that keep an instance from moving, or "" if it has none."""
    names = ", ".join(backup_db.names_preventing_move(view, id))
    return names and f"It has backups, which a move would delete. Download and delete them first: {names}"


def needs_restart(view: View, instance: Expanded) -> bool:
    """Return whether an instance must be restarted to move.

    A container's kind, storage or replica can rule out a live move. A virtual machine must be configured for live
    moves.
    """
    if instance.type == VIRTUAL_MACHINE:
        return not is_true(instance.config.get(vm_state_policy.STATEFUL))
    if is_application(instance.config) or any(map(is_tmpfs, instance.devices.values())):
        return True
    is_shared = registry.find(failover_policy.pool_driver(view, instance.record.pool)).is_shared
    return is_shared or bool(disks.local(view, instance)) or failover_policy.is_eligible(view, instance.id)


def live_obstacle(instance: Expanded) -> str:
    """Return a sentence about why a virtual machine cannot move live, or "". For a container, only CRIU can tell."""
    if instance.type != VIRTUAL_MACHINE:
        return ""
    is_frozen = instance.status.state == FROZEN
    reason = vm_state_policy.move_obstacle(instance.config, instance.devices) or ("It is frozen" if is_frozen else "")
    return reason and f'Cannot live-migrate "{instance.name}". {reason}'


def moves_saved_state(view: View, instance: Expanded) -> bool:
    """Return whether a virtual machine moves live by saving its state, stopping, and resuming on the target.

    That is necessary if only one host at a time can mount its volume.
    """
    drivers = (failover_policy.pool_driver(view, pool) for pool in failover_policy.pools_of(instance))
    return instance.type == VIRTUAL_MACHINE and any(driver and registry.find(driver).is_shared for driver in drivers)


def announce_pause(view: View, instance: Expanded) -> str:
    """Return a sentence about how long a live move pauses an instance, or "" if that is only brief."""
    if not moves_saved_state(view, instance):
        return ""
    return vm_state_policy.describe_pause(instance.config.get("limits.memory") or DEFAULT_VM_MEMORY)


def move_mode(view: View, instance: Expanded, override: str) -> str:
    """Return the evacuation mode with which an instance moves, such as `migrate` or `live-migrate`.

    The result is `auto` only if a live move may be possible.
    """
    if (mode := requested_mode(instance, override)) != AUTO:
        return LIVE_MIGRATE if mode == LIVE_MIGRATE else MIGRATE
    if needs_restart(view, instance) or _host_device(view, instance) or live_obstacle(instance):
        return MIGRATE
    # Restored processes would keep a fan address that belongs to the old member.
    networks = (find_bridge(view, nic.parent) for nic in used_by.nics_of(instance))
    if any(network and is_fan(network.config) for network in networks):
        return MIGRATE
    return LIVE_MIGRATE if instance.type == VIRTUAL_MACHINE else AUTO


def _is_portable(view: View, project: str, device: Mapping[str, str]) -> bool:
    """Return whether a device means the same on every member."""
    if device["type"] == "nic":
        return device.get("nictype") in _PORTABLE_NICS and not failover_policy.has_fan_address(view, project, device)
    if device["type"] == "disk":
        return bool(device.get("pool")) or device.get("source") in GENERATED_SOURCES or is_tmpfs(device)
    return device["type"] in ("none", "tpm")


def should_run(instance: Expanded) -> bool:
    """Return whether an instance is running, or was stopped only by an evacuation or a shutdown of its host."""
    was_running = instance.status.volatile.get("volatile.last_state.power") == "RUNNING"
    return bool(instance.status.stopped_for) or (was_running and not is_false(instance.config.get("boot.autostart")))
