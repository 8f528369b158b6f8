"""RBD images as block devices of this host, each on one host at a time.

Owns the locks that see to it: two hosts that write into one file system destroy it. A lock names the kernel's client
that has the image. It stays when that host dies, and whoever takes the image over has Ceph shut this client out first,
so that nothing of it arrives later, when its network is mended."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import trio

from lxdnode.drivers.command import patiently, run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.ceph.access import NO_IMAGE, SILENT, Access

_SYSTEM = Path("/sys/bus/rbd/devices")
_BUSY = re.compile(r"Device or resource busy")
_TAKEN = "already held"
_LONGEST_NOTE = 255
_AN_HOUR, _A_YEAR = "3600", str(365 * 24 * 3600)
"""Seconds for which a client is shut out. What it has not written yet may wait for as long as its host runs."""


async def require() -> None:
    """DriverError on a kernel that cannot use images."""
    if not _is_able():
        try:
            await run("modprobe", "rbd")
        except DriverError:
            raise DriverError("This kernel has no rbd (modprobe rbd), which storage pools on Ceph need") from None


def _is_able() -> bool:
    return _SYSTEM.is_dir()


@dataclass(frozen=True)
class Devices:
    """Those of this member, by the names of their images. Methods raise DriverError.

    `notes`: a directory with links to those that are ours, since another member may run on this host. What a link from
    before a reboot leads to is another image, or nothing."""

    access: Access
    notes: Path

    async def open(self, name: str) -> Path:
        """Has an image as a device. DriverError while another host has it."""
        if device := self._own(name):
            return device
        device = next(filter(_is_idle, self._mapped(name)), None) or await self._map(name)
        try:
            while await self._lock(name, _client(device)):
                # The disks learn of who was shut out from a client that knows: the next one does.
                await _unmap(device)
                device = await self._map(name)
        except BaseException:
            with trio.CancelScope(shield=True):
                await _unmap(device)
            raise
        self.notes.mkdir(mode=0o700, parents=True, exist_ok=True)
        link = self.notes / _note_of(name)
        link.unlink(missing_ok=True)
        link.symlink_to(device)
        return device

    def _own(self, name: str) -> Path | None:
        """The device of an image that this member has."""
        link = self.notes / _note_of(name)
        return next((device for device in self._mapped(name) if _is_link_to(link, device)), None)

    async def is_open(self, name: str) -> bool:
        """Whether this member has an image as a device, and nobody has taken it over since."""
        device = self._own(name)
        return device is not None and _client(device) in await self._holders(name)

    async def close(self, name: str) -> None:
        """Gives the device of an image back, from which nothing is mounted; nothing when there is none."""
        link = self.notes / _note_of(name)
        own = [device for device in self._mapped(name) if _is_link_to(link, device) or _is_idle(device)]
        for device in own:
            client = _client(device)
            await _unmap(device)
            await self._unlock(name, client)
        link.unlink(missing_ok=True)

    async def close_all(self) -> None:
        """Gives all back."""
        for name in self._noted():
            await self.close(name)
        with suppress(FileNotFoundError):
            self.notes.rmdir()

    def names(self) -> set[str]:
        """The images that have devices on this host, or had one of this member."""
        return {*self._noted(), *self._on_host()}

    def _on_host(self) -> Iterator[str]:
        return filter(None, (_image_of(entry, self.access.pool) for entry in _entries()))

    def _noted(self) -> list[str]:
        """The images of which this member has devices. A digest stands for one whose device has gone."""
        images = {_note_of(name): name for name in self._on_host()}
        return [images.get(link.name, link.name) for link in self.notes.iterdir()] if self.notes.is_dir() else []

    def _mapped(self, name: str) -> list[Path]:
        """The devices of an image, those of other members on this host included."""
        return [Path(f"/dev/rbd{entry.name}") for entry in _entries() if _image_of(entry, self.access.pool) == name]

    async def _map(self, name: str) -> Path:
        # Each image has a client of its own: whoever takes one over shuts out no other.
        options = ("--options", "noshare,noudev")
        return Path((await self.access.rbd("device", "map", *options, self.access.image(name))).strip())

    # Who has an image.

    async def _lock(self, name: str, client: str) -> bool:
        """Locks an image for a client; True when it has only shut out one that is gone, and is to be called again."""
        deadline = trio.current_time() + SILENT
        while not await self._has_locked(name, client):
            holders = await self._holders(name)
            if client in holders:
                return False
            for holder, locker in holders.items():
                is_own = _host(holder) == _host(client)  # This host, before it lost its power.
                if await self._is_there(name, holder):
                    if not is_own or trio.current_time() > deadline:
                        raise DriverError(
                            f"{self.access.image(name)} is in use on the host {_host(holder)}, or was until half a "
                            "minute ago: stop what uses it there, or switch that host off"
                        )
                    await trio.sleep(1)  # Ceph tells nobody when it has noticed.
                else:
                    await self.access.ceph("osd", "blocklist", "add", holder, _AN_HOUR if is_own else _A_YEAR)
                    await self._remove_lock(name, holder, locker)
                    return True
        return False

    async def _has_locked(self, name: str, client: str) -> bool:
        try:
            await self.access.rbd("lock", "add", self.access.image(name), client)
        except DriverError as error:
            if _TAKEN in str(error):
                return False
            raise
        return True

    async def _holders(self, name: str) -> dict[str, str]:
        """Client -> who has locked for it; one at most, and none for an image that is gone."""
        try:
            found = await self.access.rbd_json("lock", "ls", self.access.image(name))
        except DriverError as error:
            if NO_IMAGE in str(error):
                return {}
            raise
        return {lock["id"]: lock["locker"] for lock in found}

    async def _is_there(self, name: str, client: str) -> bool:
        """Whether a client still has an image."""
        found = await self.access.rbd_json("status", self.access.image(name))
        return any(watcher["address"] == client for watcher in found["watchers"])

    async def _unlock(self, name: str, client: str) -> None:
        holders = await self._holders(name)
        if client in holders:
            await self._remove_lock(name, client, holders[client])

    async def _remove_lock(self, name: str, client: str, locker: str) -> None:
        await self.access.rbd("lock", "rm", self.access.image(name), client, locker)


def _note_of(name: str) -> str:
    """What the link of an image is called. The name of a snapshot's image can be too long for a file."""
    return name if len(name) <= _LONGEST_NOTE else sha256(name.encode()).hexdigest()


async def _unmap(device: Path) -> None:
    await patiently(lambda: run("rbd", "device", "unmap", "--options", "noudev", device, name=f"unmap {device}"), _BUSY)


def _entries() -> Iterator[Path]:
    return _SYSTEM.iterdir() if _is_able() else iter(())


def _image_of(entry: Path, pool: str) -> str:
    """That of a device, "" unless it is in this OSD pool."""
    try:
        return _read(entry, "name") if (_read(entry, "pool"), _read(entry, "current_snap")) == (pool, "-") else ""
    except OSError:  # It has just gone.
        return ""


def _client(device: Path) -> str:
    """The kernel's client behind a device, as ADDRESS:PORT/NUMBER."""
    return _read(_SYSTEM / device.name.removeprefix("rbd"), "client_addr")


def _read(entry: Path, name: str) -> str:
    return (entry / name).read_text().strip()


def _host(client: str) -> str:
    return client.rpartition(":")[0]


def _is_link_to(link: Path, device: Path) -> bool:
    return link.is_symlink() and link.readlink() == device


def _is_idle(device: Path) -> bool:
    """Whether nobody uses a device: a daemon died before it could mount it."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except OSError:
        return False
    return True
