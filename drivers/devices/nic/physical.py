"""Track physical NICs that are passed to containers, and return them to the host.

Each NIC has a state file in the container's device directory. Run as a program, this module is liblxc's `stop` hook and
works without the daemon. All functions block.

The daemon holds the container's network namespace open in case the monitor is killed. Rejected: pinning it with a
mount, which would keep the NIC from the host until a daemon runs. A daemon that is killed while a virtual interface
passes through the empty namespace loses that interface.
"""

import os
import re
import secrets
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from lxdnode.drivers.device_parts import PHYSICAL_NIC_KIND, Nic
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import mount_api, netlink
from lxdnode.drivers.linux.netlink import network_namespace

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_TEMPORARY_NAME = re.compile(r"phys[0-9A-Za-z]{6}")
"""Temporary name that liblxc gives an interface while moving it. It remains if the original name is taken."""


def prepare(nic: Nic, state_file: Path) -> Nic:
    """Save what is needed to restore a physical NIC to `state_file`, and return the NIC with that data.

    An alternative name in `nic.link` is resolved to the primary name. Wireless interfaces get no unique identifier
    (`token`), because they can only move together with their radio, which liblxc handles.
    """
    index = socket.if_nametoindex(nic.link)
    name = socket.if_indextoname(index)
    with _sysfs_net() as directory:
        is_wireless = (directory / name / "phy80211").exists()
    nic = msgspec.structs.replace(
        nic,
        link=name,
        host_name=f"veth{secrets.token_hex(4)}",
        number=index,
        names=tuple(netlink.altnames(index)),
        settings=netlink.settings(index),
        token="" if is_wireless else token(name),
    )
    state_file.write_bytes(msgspec.json.encode(nic))
    return nic


def token(name: str) -> str:
    """Return a tamper-proof identifier of an interface in the calling thread's network namespace.

    It consists of the boot ID and the interface's sysfs inode number, which is unique per boot and survives renames and
    namespace moves.
    """
    with _sysfs_net() as directory:
        return f"{_BOOT_ID.read_text().strip()} {(directory / name).lstat().st_ino}"


def _find(nic: Nic) -> int:
    """Return the index of a physical NIC in the calling thread's network namespace, or 0 if it is not there."""
    boot, _, inode = nic.token.partition(" ")
    if boot != _BOOT_ID.read_text().strip():
        return 0
    with _sysfs_net() as directory, os.scandir(os.fsencode(directory)) as entries:
        for entry in (entry for entry in entries if entry.inode() == int(inode)):
            return int((directory / os.fsdecode(entry.name) / "ifindex").read_text())
    return 0


@contextmanager
def _sysfs_net() -> Iterator[Path]:
    """Yield `class/net` of a new sysfs mount. /sys shows the namespace it was mounted in, not the calling thread's."""
    tree = mount_api.new_mount("sysfs")
    try:
        yield Path(f"/proc/self/fd/{tree}/class/net")
    finally:
        os.close(tree)


def move_to_host(nic: Nic, namespace: str) -> None:
    """Move a physical NIC from a network namespace back to the host, if it is there. Call `restore` afterwards.

    The NIC passes through an empty namespace that container root cannot reach. An interface that was swapped in at the
    last moment is destroyed there.

    Args:
        namespace: Path of the namespace, such as `/proc/4711/ns/net`.

    Raises:
        OSError: The interface could not be moved.
    """
    with open("/proc/thread-self/ns/net") as home, network_namespace(namespace):
        if not (index := _find(nic)):
            return
        netlink.remove_altnames(index)  # The move fails if an alternative name exists in the target namespace.
        with netlink.temporary_network_namespace() as between:
            try:
                with network_namespace(namespace):
                    netlink.move(index, between, f"lent{secrets.token_hex(4)}")
            finally:
                if index := _find(nic):
                    netlink.remove_altnames(index)
                    netlink.move(index, home.fileno(), f"lent{secrets.token_hex(4)}", nic.number)


def restore(nic: Nic) -> None:
    """Restore a physical NIC's original name and settings, if it is back on the host.

    Raises:
        DriverError: The kernel rejected a setting.
    """
    try:
        if index := _find(nic):
            _reset(nic, index)
    except OSError as error:
        raise DriverError(
            f"Failed to restore interface {nic.link} after its use as {nic.name}: {error.strerror}"
        ) from None


def _reset(nic: Nic, index: int) -> None:
    if nic.names is not None:
        netlink.remove_altnames(index, nic.names)
        for name in nic.names:
            with suppress(FileExistsError):  # This or another interface already has the name.
                netlink.add_altname(index, name)
    if nic.before:
        netlink.reset(index, nic.link, nic.before.hwaddr, nic.before.mtu, is_up=nic.before.is_up)
    else:  # The SR-IOV state file has the remaining settings.
        netlink.reset(index, nic.link)
    netlink.apply_settings(index, nic.settings)  # Last, because container root can cause one of these to fail.


def _move_all_to_host(directory: Path, namespace: str) -> None:
    """Return all of a container's physical NICs to the host. The daemon retries and reports failures."""
    for state_file in directory.glob(f"{PHYSICAL_NIC_KIND}.*"):
        with suppress(DriverError, OSError, msgspec.DecodeError):
            nic = msgspec.json.decode(state_file.read_bytes(), type=Nic)
            move_to_host(nic, namespace)
            restore(nic)


def identity(link: Any) -> str:
    """Return a name-independent fingerprint of an interface that container root cannot easily forge.

    After liblxc has moved a NIC, this recognizes it even without a unique identifier (`token`). Wireless NICs have
    none. `link` is a pyroute2 link message.
    """
    # Some virtual functions have no permanent address, but do have a bus address.
    identity = link.get_attr("IFLA_PERM_ADDRESS") or link.get_attr("IFLA_PARENT_DEV_NAME")
    return f"{_kind(link)} {identity} {link.get_attr('IFLA_LINK')}"


def is_original(link: Any, nic: Nic) -> bool:
    """Return whether a host interface is certainly the physical NIC that was passed to a container.

    The fingerprint must match, and the interface must have either the original name or a permanent hardware address.
    """
    return identity(link) == nic.identity and (
        _has_original_name(link, nic) or link.get_attr("IFLA_PERM_ADDRESS") is not None
    )


def is_impostor(link: Any, nic: Nic) -> bool:
    """Return whether a host interface is an impostor that liblxc moved back instead of the physical NIC.

    liblxc moves back whichever interface has the original index and gives it the original name. One of a different kind
    is an impostor, unless that kind cannot leave its network namespace.
    """
    kind = _kind(link)
    return (
        _has_original_name(link, nic)
        and kind not in (None, "bridge", "bond")
        and not nic.identity.startswith(f"{kind} ")
    )


def _has_original_name(link: Any, nic: Nic) -> bool:
    """Return whether an interface has the NIC's original name, or liblxc tried to give it that name.

    Container root may have added the name as an alternative name to this or another returning interface. The index
    alone is not enough, because indexes are reused after a reboot.
    """
    name, further = link.get_attr("IFLA_IFNAME"), link.get_attr("IFLA_PROP_LIST")
    if link["index"] == nic.number and _TEMPORARY_NAME.fullmatch(str(name)):
        return True
    return nic.link in (name, *(further.get_attrs("IFLA_ALT_IFNAME") if further else ()))


def _kind(link: Any) -> Any:
    """Return an interface's kind, such as `veth`, or None for hardware."""
    return link.get_attr("IFLA_LINKINFO") and link.get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_KIND")


if __name__ == "__main__":
    _move_all_to_host(Path(sys.argv[1]), sys.argv[2])
