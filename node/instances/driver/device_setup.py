"""The steps of attaching and removing devices that are the same for all instance drivers."""

import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import structlog

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices import cleanup
from lxdnode.drivers.devices.device import Device, DeviceContext
from lxdnode.drivers.devices.nic import hotplug
from lxdnode.drivers.devices.registry import check_not_nat_target
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.storage.base import POOLS
from lxdnode.node.errors import error_message
from lxdnode.node.instances.config.volatile import device_keys
from lxdnode.node.instances.driver.attached_devices import load_attached_devices
from lxdnode.node.instances.driver.handle import InstancePaths
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.networks import OVERLAY, find_bridge, is_on_overlay
from lxdnode.node.records.projects import get_project
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)


def device_context(node: Node, instance: Expanded, name: str, entry: Device) -> DeviceContext:
    """Return the information that a device driver needs to attach a device.

    The caller adds the ID map and the volume. Raises InvalidSetting.
    """
    view = node.store.view()
    network = instance.networks.get(name, {} if find_bridge(view, entry.get("parent", "")) else None)
    if network and network.get("nictype") == OVERLAY:  # The overlay may be newer than the profile.
        with as_device_error(name):
            check_not_nat_target(instance.effective_devices, name)
    return DeviceContext(
        name,
        entry,
        device_keys(instance.status.volatile, name),
        InstancePaths(node.directory, instance.qualified_name).devices,
        pools=node.directory / POOLS,
        beneath=restrictions.allowed_disk_path(get_project(view, instance.project), entry.get("source", "")),
        network=network,
        has_overlay_parent=is_on_overlay(view, {"network": entry.get("parent", "")}, instance.project),
        is_application=is_application(instance.config),
    )


def remove_from_host(paths: InstancePaths) -> None:
    """Remove the host-side device resources and the runtime state of a stopped instance. This call blocks."""
    attached = load_attached_devices(paths.attached_devices).values()
    for entry, part in ((device.entry, part) for device in attached for part in device.parts if isinstance(part, Nic)):
        # Delete the veth before its filter: liblxc deletes only those it created. A configured name may have been
        # reused.
        if part.type == "veth" and not entry.get("host_name") and hotplug.exists(part.host_name):
            with suppress(DriverError):  # It has just disappeared with its network namespace.
                hotplug.remove(part.host_name)
        with log_detach_failure(paths.devices.name):
            hotplug.restore(part)
    cleanup.remove(paths.devices)
    paths.remove_runtime_state()


@contextmanager
def log_detach_failure(instance: str, what: str = "an interface") -> Iterator[None]:
    """Log and suppress a failure to detach a NIC or device node, because a container's root user can cause one."""
    try:
        yield
    except (DriverError, OSError) as error:
        logger.warning(f"failed to detach {what}", instance=instance, error=str(error))


@contextmanager
def as_device_error(name: str) -> Iterator[None]:
    """Convert OS errors and out-of-range values into a DriverError that names the device.

    Any value that LXD lets a client set must fail as an error of that device, not as an internal error.
    """
    try:
        yield
    except (OSError, ValueError, OverflowError, struct.error) as error:
        message = error_message(error) if isinstance(error, OSError) else error
        kind = DriverError if isinstance(error, OSError) else InvalidSetting
        raise kind(f"Device '{name}' cannot be added: {message}") from error
