"""Interface that every device type implements: its configuration keys, validation and start callbacks."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from urllib.parse import quote

from lxdnode.drivers import device_parts
from lxdnode.drivers.config import Key, Table
from lxdnode.drivers.devices.proxy.forkproxy import Forward
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.linux.idmap import IdMap

UNKNOWN_OPTION = 'Invalid device option "{key}"'
INVALID_OPTION = 'Invalid value for device option "{key}": {error}'

Device = Mapping[str, str]
Part = device_parts.Part | Forward
"""One element that a device contributes to a container: an LXC configuration item or a proxy process."""


@dataclass(frozen=True)
class DeviceContext:
    """Everything needed to attach one device to a container.

    Attributes:
        entry: Device configuration.
        is_attached: Whether the device is already attached, and is only started to find its current parts.
        volatile: The device's volatile keys without their prefix (`hwaddr`, `name`, `host_name`).
        directory: Directory for the device's host-side files, which are named `KIND.NAME.PATH`.
        idmap: ID map of the container.
        path: Mount point of the storage volume, if the device refers to one.
        shifted: Whether to use an ID-mapped mount (`idmap=container`).
        nvidia: Whether the NVIDIA runtime provides the device nodes that all GPUs share.
        pools: Directory in which the storage pools are mounted.
        beneath: Host directory that symlinks in a disk's source must not lead out of.
        network: The keys that a NIC inherits from its managed network, or None if it is not attached to one.
        has_overlay_parent: Whether the device's `parent` is the name of an overlay in the container's project.
        is_application: Whether the container was created from an OCI image.
    """

    name: str
    entry: Device
    volatile: Mapping[str, str]
    directory: Path
    idmap: IdMap = ()
    path: Path | None = None
    shifted: bool = False
    is_attached: bool = field(default=False, kw_only=True)
    nvidia: bool = False
    pools: Path | None = None
    beneath: Path | None = None
    network: Mapping[str, str] | None = None
    has_overlay_parent: bool = False
    is_application: bool = False

    def state_path(self, kind: str, what: str = "") -> Path:
        """Return the path of a host-side state file of this device, named `KIND.DEVICE.SUFFIX`.

        The suffix is `what` if given, and otherwise derives from the device's `path` or `source` key.
        """
        inside = escape_name(what) or (self.entry.get("path") or self.entry.get("source", "")).strip("/").replace(
            "/", "-"
        )
        return self.directory / f"{kind}.{escape_name(self.name)}.{inside}"


def escape_name(device: str) -> str:
    """Escape a device name for use in a file name. Dots are escaped too, because they separate the fields."""
    return quote(device, safe="").replace(".", "%2E")


def no_validation(device: Device) -> None:
    """Accept any device configuration. Default for types without constraints between keys."""


def all_keys_used(device: Device) -> list[str]:
    """Report no unused keys. Default for types whose keys apply to every device."""
    return []


def no_fixed_keys(device: Device) -> Collection[str]:
    """Report no fixed keys. Default for types whose live keys can be updated on every device."""
    return ()


def no_host_validation(device: Device, pools: Path | None) -> None:
    """Accept a device on any host. Default for types without host-side validation."""


def always_present(device: Device, pools: Path) -> bool:
    """Report a device as present. Default for types that are not hotplugged."""
    return True


def no_watched_paths(device: Device, pools: Path) -> list[Path]:
    """Return no host paths to watch. Default for types that are not hotplugged."""
    return []


async def no_live_settings(context: DeviceContext, parts: list[Part], fresh: bool) -> None:
    """Do nothing. Default for device types without live-updatable settings."""


@dataclass(frozen=True)
class DeviceType:
    """Definition of a device type such as `disk` or `nic`.

    `validate_on_host`, `is_present` and `watched` receive the storage pool directory so that they can avoid it: a
    container can make any access to a pool hang forever.

    Attributes:
        keys: Configuration keys other than `type`.
        validate: Validates a complete device configuration. Raises ValueError.
        start: Creates the host-side resources and returns the parts to add to the container. Blocks. Raises
            DriverError.
        set: Applies live-updatable settings once the parts are in the container. Its last argument is true if none has
            been applied yet.
        validate_on_host: Validates a configuration against the host. Raises ValueError.
        is_present: Returns whether an optional device is currently present on the host.
        watched: Returns the host paths (not directories) whose creation or removal affects the device.
        matches_many: Whether the device covers all matching host devices, so that its parts can change while its
            configuration does not.
        unused: Returns the configured keys that are valid for the type but have no effect on this device.
        fixed_keys: Returns the keys that are declared live, but cannot be updated in place on this device.
        unsupported: Keys of features that are not implemented, as for `Table`.
        ignored: Keys that are accepted without effect, as for `Table`.
        instance_types: The types of the instances that can have such a device.
    """

    name: str
    keys: tuple[Key, ...]
    validate: Callable[[Device], None]
    start: Callable[[DeviceContext], list[Part]]
    set: Callable[[DeviceContext, list[Part], bool], Awaitable[None]] = no_live_settings
    validate_on_host: Callable[[Device, Path | None], None] = no_host_validation
    is_present: Callable[[Device, Path], bool] = always_present
    watched: Callable[[Device, Path], list[Path]] = no_watched_paths
    matches_many: bool = False
    unused: Callable[[Device], list[str]] = all_keys_used
    fixed_keys: Callable[[Device], Collection[str]] = no_fixed_keys
    unsupported: Mapping[str, str] = field(default_factory=dict)
    ignored: tuple[Key, ...] = ()
    instance_types: tuple[str, ...] = (CONTAINER,)

    @cached_property
    def table(self) -> Table:
        """The configuration keys of this device type, including `type`."""
        return Table(
            UNKNOWN_OPTION,
            (Key("type", doc="The device type"), Key("user.*", live=True, doc="Free text"), *self.keys),
            self.unsupported,
            ignored=self.ignored,
            invalid=INVALID_OPTION,
        )

    def is_live(self, name: str) -> bool:
        """Return whether a key can be updated in place. Changing any other key removes and re-adds the device."""
        key = self.table.find(name)
        return key is not None and key.live
