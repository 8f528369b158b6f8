"""Interfaces of the host that containers get whole: how each is known again, and how it comes back.

Owns a note for each, among what the host keeps for its container; refuses to put one in (`links.py` does). As a program
it is liblxc's hook `stop` (`configure.py`), which needs no daemon. Functions block."""

import os
import secrets
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import detached
from lxdnode.drivers.runtime import netlink
from lxdnode.drivers.runtime.configure import LENT, Nic
from lxdnode.drivers.runtime.netlink import network_namespace

_BOOT = Path("/proc/sys/kernel/random/boot_id")


def prepare(nic: Nic, note: Path) -> Nic:
    """The nic with all that brings its `link` back, which may have been given by a further name; noted in a file. A
    wireless one gets no token: it moves only with its radio, which liblxc knows how to do."""
    index = socket.if_nametoindex(nic.link)
    name = socket.if_indextoname(index)
    with _listed() as folder:
        is_wireless = (folder / name / "phy80211").exists()
    nic = msgspec.structs.replace(
        nic,
        link=name,
        host_name=f"veth{secrets.token_hex(4)}",
        number=index,
        names=tuple(netlink.further_names(index)),
        settings=netlink.settings(index),
        token="" if is_wireless else token(name),
    )
    note.write_bytes(msgspec.json.encode(nic))
    return nic


def token(name: str) -> str:
    """What tells an interface in the network of the calling thread from all others, wherever it goes and whatever root
    inside does to it: the number of its entry in sysfs, which the kernel gives once in a boot."""
    with _listed() as folder:
        return f"{_BOOT.read_text().strip()} {(folder / name).lstat().st_ino}"


def _find(nic: Nic) -> int:
    """The number of the host's interface in the network of the calling thread; 0 if it is not there."""
    boot, _, inode = nic.token.partition(" ")
    if boot != _BOOT.read_text().strip():
        return 0
    with _listed() as folder, os.scandir(os.fsencode(folder)) as entries:
        for entry in (entry for entry in entries if entry.inode() == int(inode)):
            return int((folder / os.fsdecode(entry.name) / "ifindex").read_text())
    return 0


@contextmanager
def _listed() -> Iterator[Path]:
    """The interfaces in the network of the calling thread. /sys shows those of the one in which it was mounted."""
    tree = detached.new("sysfs")
    try:
        yield Path(f"/proc/self/fd/{tree}/class/net")
    finally:
        os.close(tree)


def take_back(nic: Nic, namespace: str) -> None:
    """Brings the host's interface from a network (`/proc/4711/ns/net`), if it is there; `restore` is to follow. It goes
    by an empty one, out of the reach of root inside: what that has put in its place at the last moment ends there.
    OSError."""
    with open("/proc/thread-self/ns/net") as home, network_namespace(namespace):
        if not (index := _find(nic)):
            return
        netlink.remove_names(index)  # With one that the other network has too it would not go there.
        with netlink.empty_network() as between:
            try:
                with network_namespace(namespace):
                    netlink.move(index, between, f"lent{secrets.token_hex(4)}")
            finally:
                if index := _find(nic):
                    netlink.remove_names(index)
                    netlink.move(index, home.fileno(), f"lent{secrets.token_hex(4)}", nic.number)


def restore(nic: Nic) -> None:
    """Makes the host's interface what it was, if it is on the host, whoever has brought it. DriverError."""
    try:
        if index := _find(nic):
            _reset(nic, index)
    except OSError as error:
        raise DriverError(f"Interface {nic.link} is not as it was before {nic.name}: {error.strerror}") from None


def _reset(nic: Nic, index: int) -> None:
    if nic.names is not None:
        netlink.remove_names(index, nic.names)
        for name in nic.names:
            with suppress(FileExistsError):  # It has it, or another one has by now.
                netlink.add_name(index, name)
    if nic.before:
        netlink.reset(index, nic.link, nic.before.hwaddr, nic.before.mtu, is_up=nic.before.is_up)
    else:  # The note of its card has the rest.
        netlink.reset(index, nic.link)
    netlink.apply_settings(index, nic.settings)  # Last: root inside can have one of them refused.


def _take_back_all(directory: Path, namespace: str) -> None:
    """What fails is tried again by the daemon, which tells of it."""
    for note in directory.glob(f"{LENT}.*"):
        with suppress(DriverError, OSError, msgspec.DecodeError):
            nic = msgspec.json.decode(note.read_bytes(), type=Nic)
            take_back(nic, namespace)
            restore(nic)


if __name__ == "__main__":
    _take_back_all(Path(sys.argv[1]), sys.argv[2])
