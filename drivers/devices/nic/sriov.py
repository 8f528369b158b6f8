"""Allocate SR-IOV virtual functions (VFs) and InfiniBand interfaces to containers.

The original settings of each allocated interface are saved in a state file in the container's device directory. Moving
the interface is left to the NIC hotplug code. /sys reflects the network namespace in which it was mounted, but is the
only source that maps adapters to interfaces.
"""

import json
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from lxdnode.drivers.devices.device import DeviceContext, escape_name
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.linux.timeouts import scaled_timeout

KIND = "card"
"""File name prefix of an allocated interface's state file."""
NO_ADDRESS = "00:00:00:00:00:00"
_INTERFACES = Path("/sys/class/net")
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_INTERFACE_TIMEOUT = 10.0
"""Seconds to wait for an interface to be created by its driver or to return from a container's namespace."""
_lock = threading.Lock()
"""Held from the search for a free interface until its allocation is recorded."""


class VfSettings(msgspec.Struct, frozen=True):
    """Settings that an SR-IOV adapter enforces on a VF. An all-zero `hwaddr` allows any MAC address."""

    hwaddr: str = NO_ADDRESS
    vlan: int = 0
    spoofcheck: bool = False


class VirtualFunction(msgspec.Struct, frozen=True):
    """An SR-IOV virtual function, identified by its parent interface (`card`) and its index."""

    card: str
    number: int


class SavedInterface(msgspec.Struct, frozen=True):
    """Original state of an interface that was passed to a container.

    Attributes:
        boot: Boot ID of the host when the state was saved.
        device: Path of the hardware device in /sys.
        port: Port number on that device.
        settings: Original VF settings, if the interface is a virtual function.
    """

    boot: str
    device: Path
    port: str
    name: str
    hwaddr: str
    mtu: int
    function: VirtualFunction | None = None
    settings: VfSettings = VfSettings()


def allocate_vf(context: DeviceContext, card: str, *, may_enable: bool) -> tuple[VirtualFunction, str]:
    """Allocate a free virtual function and return it with its interface name. Blocks.

    Args:
        card: Name of the parent interface.
        may_enable: Enable all VFs of the adapter if none is enabled yet.

    Raises:
        DriverError: The parent does not support SR-IOV or has no free VF.
    """
    device = _INTERFACES / card / "device"
    if not (device / "sriov_totalvfs").exists():
        raise InvalidSetting(f'Parent device "{card}" doesn\'t support SR-IOV')
    with _lock:
        if may_enable and not _read(device / "sriov_numvfs"):
            _enable(card, device)
        _ip_link_set(card, "up")  # Intel adapters pass no VF traffic until the parent is up.
        for function, interface in _find_free(context, card):
            save_interface(context, interface, function)
            return function, interface
    enabled, possible = _read(device / "sriov_numvfs"), _read(device / "sriov_totalvfs")
    more = f" ({enabled} of {possible} possible VFs are enabled)" if enabled < possible else ""
    raise DriverError(f"All virtual functions of sriov device '{card}' seem to be in use{more}")


def save_interface(context: DeviceContext, interface: str, function: VirtualFunction | None = None) -> None:
    """Save the settings of an interface before it is passed to a container. Blocks."""
    info, directory = netlink.host_interfaces()[interface], _INTERFACES / interface
    settings = _settings(function) if function else VfSettings()
    identity = (directory / "device").resolve(), _port(directory), interface
    saved = SavedInterface(_BOOT_ID.read_text(), *identity, info.hwaddr, info.mtu, function, settings)
    context.state_path(KIND, interface).write_bytes(msgspec.json.encode(saved, enc_hook=str))


def _find_free(context: DeviceContext, card: str) -> Iterator[tuple[VirtualFunction, str]]:
    """Yield the VFs whose interface is on the host, unallocated and not used by the host itself."""
    in_use = {path.name.rpartition(".")[2] for path in context.directory.parent.glob(f"*/{KIND}.*")}
    interfaces, wanted = netlink.host_interfaces(), context.entry.get("host_name")
    device = _INTERFACES / card / "device"
    for number in range(_read(device / "sriov_numvfs")):
        interface = interfaces.get(_find(device / f"virtfn{number}"))
        if interface is None or escape_name(interface.name) in in_use or wanted not in (None, "", interface.name):
            continue
        if not interface.master and all(address.scope == "link" for address in interface.addresses):
            yield VirtualFunction(card, number), interface.name


def _enable(card: str, device: Path) -> None:
    """Enable all VFs of an adapter and wait until udev has named their interfaces."""
    total = (device / "sriov_totalvfs").read_text()
    try:
        (device / "sriov_numvfs").write_text(total)
    except OSError as error:
        raise DriverError(f"Failed to enable virtual functions on parent device '{card}': {error.strerror}") from None
    _wait(lambda: all(_find(device / f"virtfn{number}") for number in range(int(total))))
    if shutil.which("udevadm"):
        subprocess.run(["udevadm", "settle", "--timeout=10"], capture_output=True)


def set_hwaddr(interface: str, hwaddr: str) -> None:
    """Set an interface's hardware address, which may have any length. Blocks."""
    _ip_link_set(interface, "address", hwaddr)


def apply(function: VirtualFunction, settings: VfSettings) -> None:
    """Set the VLAN, spoof check and MAC address of a virtual function. Blocks."""
    values = {"vlan": str(settings.vlan), "spoofchk": "on" if settings.spoofcheck else "off", "mac": settings.hwaddr}
    for key, value in values.items():
        done = _ip("link", "set", "dev", function.card, "vf", str(function.number), key, value)
        # Not every adapter supports every setting, so ignore a failure to turn one off.
        if done.returncode and value not in ("0", "off", NO_ADDRESS):
            message = f"Failed to set {key} {value} on virtual function {function.number} of {function.card}"
            raise DriverError(f"{message}: {done.stderr.strip()}")


def restore_interface(state_file: Path) -> None:
    """Restore an interface's original settings after it left a container, and delete its state file. Blocks.

    Raises:
        DriverError: The interface could not be restored. The state file is kept.
    """
    data = state_file.read_bytes()  # May be empty after a power loss.
    if data:
        saved = msgspec.json.decode(data, type=SavedInterface, dec_hook=lambda kind, value: kind(value))
        if saved.boot == _BOOT_ID.read_text():
            _restore(saved)
    state_file.unlink()


def _restore(saved: SavedInterface) -> None:
    _wait(lambda: _find(saved.device, saved.port) in netlink.host_interfaces())
    interface = _find(saved.device, saved.port)
    if not interface:
        raise DriverError(f"Interface {saved.name} has not returned from its instance to the host")
    if saved.function:
        apply(saved.function, VfSettings())  # Otherwise the adapter rejects the original address.
    _ip_link_set(interface, "down")
    _ip_link_set(interface, "name", saved.name, "address", saved.hwaddr, "mtu", str(saved.mtu))
    if saved.function:
        apply(saved.function, saved.settings)


def _find(device: Path, port: str = "0") -> str:
    """Return the host interface of a hardware device, or "" if it is in a container or has no driver."""
    return next((path.name for path in (device / "net").glob("*") if _port(path) == port), "")


def _port(interface: Path) -> str:
    """Return an interface's port number. Several ports can share one device in /sys."""
    return (interface / "dev_port").read_text().strip()


def _settings(function: VirtualFunction) -> VfSettings:
    """Return the current settings of a virtual function."""
    links: list[dict[str, Any]] = json.loads(_ip("-j", "link", "show", "dev", function.card).stdout)
    for vf in links[0].get("vfinfo_list", []):
        if vf["vf"] == function.number:
            vlan = next((entry.get("vlan", 0) for entry in vf.get("vlan_list", [])), 0)
            return VfSettings(vf.get("address", NO_ADDRESS), vlan, vf.get("spoofchk", False))
    return VfSettings()


def _ip_link_set(interface: str, *args: str) -> None:
    done = _ip("link", "set", "dev", interface, *args)
    if done.returncode:
        raise DriverError(f"Failed to set {' '.join(args)} on interface {interface}: {done.stderr.strip()}")


def _ip(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["ip", *args], capture_output=True, text=True)


def _read(file: Path) -> int:
    return int(file.read_text())


def _wait(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + scaled_timeout(_INTERFACE_TIMEOUT)
    while not condition() and time.monotonic() < end:
        time.sleep(0.05)
