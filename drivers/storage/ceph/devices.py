"""Map RBD images as block devices, with locks that allow only one host at a time.

Two hosts writing to one file system would corrupt it. Each lock names the kernel client that has mapped the image, and
survives if that host dies. A host that takes the image over first blocklists the old client, so that its writes cannot
arrive after its network recovers.
"""

import os
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import trio

from lxdnode.drivers import command
from lxdnode.drivers.command import retry_while_busy, run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.ceph.cli import CLIENT_TIMEOUT, NO_IMAGE, CephCli

_SYS_RBD = Path("/sys/bus/rbd/devices")
_BUSY = re.compile(r"Device or resource busy")
_WATCHER = re.compile(r"^watcher=(\S+)", re.MULTILINE)
_TAKEN = "already held"
_MAX_LINK_NAME = 255
_OWN_CLIENT = "noshare"
"""Map option that gives an image its own kernel client, so that blocklisting the client affects no other image."""
_BRIEF_WATCH = 5.0
"""Seconds to wait for the watch of a short `rbd` command, or of a client that has just been blocklisted."""
_AN_HOUR, _A_YEAR = "3600", str(365 * 24 * 3600)
"""Blocklist durations in seconds. A client's pending writes can survive for as long as its host runs."""


async def require() -> None:
    """Load the `rbd` kernel module if necessary. Raise `DriverError` if it or Ceph's client is missing."""
    command.require("rbd")
    if not _has_rbd_module():
        try:
            await run("modprobe", "rbd")
        except DriverError:
            raise DriverError(
                "Ceph storage pools need the rbd kernel module, which could not be loaded (modprobe rbd)"
            ) from None


def _has_rbd_module() -> bool:
    return _SYS_RBD.is_dir()


@dataclass(frozen=True)
class RbdDevices:
    """This member's mapped RBD devices, by image name. Methods raise `DriverError` on failure.

    Attributes:
        links_directory: Directory of symlinks to this member's devices, since another member may run on the same host.
            After a reboot, a symlink may point to another image or to nothing.
    """

    access: CephCli
    links_directory: Path

    async def open(self, name: str) -> Path:
        """Map and lock an RBD image, and return its device.

        Raises:
            DriverError: Another host is using the image.
        """
        if device := self._own(name):
            return device
        await self.wait_until_unused(name)  # LXD and other programs take no lock.
        device = next(filter(_is_idle, self._mapped(name)), None) or await self._map(name)
        try:
            while await self._lock(name, _client(device)):
                # Remap, because OSDs learn the new blocklist from a client that has it.
                await _unmap(device)
                device = await self._map(name)
        except BaseException:
            with trio.CancelScope(shield=True):
                await _unmap(device)
            raise
        self.links_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        link = self.links_directory / _link_name(name)
        link.unlink(missing_ok=True)
        link.symlink_to(device)
        return device

    @asynccontextmanager
    async def read_only(self, name: str) -> AsyncIterator[Path]:
        """Map an RBD image during the `async with` block without locking or watching it, and yield its device.

        Raises:
            DriverError: Another client is using the image.
        """
        await self.require_unused(name)
        device = await self._map(name, "ro")
        try:
            yield device
        finally:
            with trio.CancelScope(shield=True):
                await _unmap(device)

    async def require_unused(self, name: str) -> None:
        """Raise `DriverError` if any host has an RBD image open, other than through an idle device of this driver."""
        if users := await self._users(name):
            raise self._in_use_error(name, users[0])

    async def wait_until_unused(self, name: str) -> None:
        """Like `require_unused`, but first wait for short commands, and for the dead clients of this host."""
        start = trio.current_time()
        while True:
            waited = trio.current_time() - start
            if not (users := await self._users(name)):
                return
            for user in users:
                if waited > (CLIENT_TIMEOUT if _may_have_died_here(user) else _BRIEF_WATCH):
                    raise self._in_use_error(name, user)
            await trio.sleep(1)  # Poll: Ceph has no notification for an expired watcher.

    async def _users(self, name: str) -> list[str]:
        """Return the clients that have an image open.

        Those of devices that a dead daemon has left unused do not count. Nor does `rbd-mirror`, which only reads.
        """
        idle = {_client(device) for device in self._mapped(name) if _is_idle(device)}
        users = [watcher for watcher in await self._watchers(name) if watcher not in idle]
        mirrors = await self._mirror_daemons() if users else []
        return [user for user in users if user not in mirrors]

    async def _mirror_daemons(self) -> list[str]:
        """Return the addresses of the `rbd-mirror` daemons that follow the OSD pool."""
        try:
            return _WATCHER.findall(await self.access.rados("listwatchers", "rbd_mirroring"))
        except DriverError:  # The object exists only in a mirrored pool.
            return []

    def _in_use_error(self, name: str, client: str) -> DriverError:
        return DriverError(
            f"{self.access.image(name)} is in use on the host {_host(client)}, or was within the last 30 seconds. "
            "Stop using it there, or power off that host"
        )

    def _own(self, name: str) -> Path | None:
        """Return the device through which this member has mapped an image, or None."""
        link = self.links_directory / _link_name(name)
        return next((device for device in self._mapped(name) if _is_link_to(link, device)), None)

    async def is_open(self, name: str) -> bool:
        """Return whether this member has mapped an image and still holds its lock."""
        device = self._own(name)
        return device is not None and _client(device) in await self._holders(name)

    async def evict(self, name: str, confirm: Callable[[], Awaitable[None]]) -> None:
        """Blocklist the client that holds an image's lock, even if it is alive, unless it is this member's.

        Args:
            confirm: Called once the holder is known. It raises to leave the holder alone.
        """
        own, holders = self._own(name), await self._holders(name)
        await confirm()
        for holder, locker in holders.items():
            if own is None or holder != _client(own):
                await self.access.ceph("osd", "blocklist", "add", holder, _A_YEAR)
                await self._remove_lock(name, holder, locker)

    async def close(self, name: str) -> None:
        """Unmap and unlock an image if it is mapped. Its file system must be unmounted."""
        link = self.links_directory / _link_name(name)
        own = [device for device in self._mapped(name) if _is_link_to(link, device) or _is_idle(device)]
        for device in own:
            client = _client(device)
            await _unmap(device)
            await self._unlock(name, client)
        link.unlink(missing_ok=True)

    async def close_all(self) -> None:
        """Unmap and unlock all of this member's images."""
        for name in self._recorded():
            await self.close(name)
        with suppress(FileNotFoundError):
            self.links_directory.rmdir()

    def names(self) -> set[str]:
        """Return the images that are mapped on this host or were recorded as mapped by this member."""
        return {*self._recorded(), *self._on_host()}

    def _on_host(self) -> Iterator[str]:
        return filter(None, (_image_of(entry, self.access.pool) for entry in _entries()))

    def _recorded(self) -> list[str]:
        """Return the names of the RBD images that this member has recorded as mapped.

        If an image's name is too long for a file name and its device is gone, its hash is returned instead.
        """
        images = {_link_name(name): name for name in self._on_host()}
        return (
            [images.get(link.name, link.name) for link in self.links_directory.iterdir()]
            if self.links_directory.is_dir()
            else []
        )

    def _mapped(self, name: str) -> list[Path]:
        """Return this driver's writable devices of an image on this host, including those of other members."""
        return [Path(f"/dev/rbd{entry.name}") for entry in _entries() if _image_of(entry, self.access.pool) == name]

    async def _map(self, name: str, option: str = _OWN_CLIENT) -> Path:
        options = ("--options", f"{option},noudev")
        return Path((await self.access.rbd("device", "map", *options, self.access.image(name))).strip())

    # Image locks.

    async def _lock(self, name: str, client: str) -> bool:
        """Lock an image for a client.

        Returns:
            True if a dead lock holder was blocklisted instead, and the call must be repeated.
        """
        while not await self._try_lock(name, client):
            holders = await self._holders(name)
            if client in holders:
                return False
            for holder, locker in holders.items():
                if holder in await self._watchers(name):
                    raise self._in_use_error(name, holder)
                is_own = _host(holder) == _host(client)  # This host, before a power loss.
                await self.access.ceph("osd", "blocklist", "add", holder, _AN_HOUR if is_own else _A_YEAR)
                await self._remove_lock(name, holder, locker)
                return True
        return False

    async def _try_lock(self, name: str, client: str) -> bool:
        try:
            await self.access.rbd("lock", "add", self.access.image(name), client)
        except DriverError as error:
            if _TAKEN in str(error):
                return False
            raise
        return True

    async def _holders(self, name: str) -> dict[str, str]:
        """Return an image's lock as {client: locker}. Empty if the image is unlocked or does not exist."""
        try:
            locks = await self.access.rbd_json("lock", "ls", self.access.image(name))
        except DriverError as error:
            if NO_IMAGE in str(error):
                return {}
            raise
        return {lock["id"]: lock["locker"] for lock in locks}

    async def _watchers(self, name: str) -> list[str]:
        """Return the addresses of the clients that have an image open."""
        status = await self.access.rbd_json("status", self.access.image(name))
        return [watcher["address"] for watcher in status["watchers"]]

    async def _unlock(self, name: str, client: str) -> None:
        holders = await self._holders(name)
        if client in holders:
            await self._remove_lock(name, client, holders[client])

    async def _remove_lock(self, name: str, client: str, locker: str) -> None:
        await self.access.rbd("lock", "rm", self.access.image(name), client, locker)


def _link_name(name: str) -> str:
    """Return the symlink name for an image: its name, or a hash if that is too long for a file name."""
    return name if len(name) <= _MAX_LINK_NAME else sha256(name.encode()).hexdigest()


async def _unmap(device: Path) -> None:
    await retry_while_busy(
        lambda: run("rbd", "device", "unmap", "--options", "noudev", device, name=f"unmap {device}"), _BUSY
    )


def _entries() -> Iterator[Path]:
    return _SYS_RBD.iterdir() if _has_rbd_module() else iter(())


def _image_of(entry: Path, pool: str) -> str:
    """Return the image name of a sysfs RBD device entry, or "" unless this driver has mapped it from this OSD pool."""
    try:
        if (_read(entry, "pool"), _read(entry, "current_snap")) != (pool, "-"):
            return ""
        return _read(entry, "name") if _OWN_CLIENT in re.split("[ ,]", _read(entry, "config_info")) else ""
    except OSError:  # The device was just unmapped.
        return ""


def _client(device: Path) -> str:
    """Return the address of a device's kernel client, as ADDRESS:PORT/NONCE."""
    return _read(_SYS_RBD / device.name.removeprefix("rbd"), "client_addr")


def _read(entry: Path, name: str) -> str:
    return (entry / name).read_text().strip()


def _host(client: str) -> str:
    return client.rpartition(":")[0]


def _may_have_died_here(client: str) -> bool:
    """Return whether a client has an address of this host but no device, like one from before a power loss."""
    for entry in _entries():
        with suppress(OSError):  # The device was just unmapped.
            if _read(entry, "client_addr") == client:
                return False
    address = _host(client).strip("[]")
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def _is_link_to(link: Path, device: Path) -> bool:
    return link.is_symlink() and link.readlink() == device


def _is_idle(device: Path) -> bool:
    """Return whether a mapped device is unused, as when a daemon died before mounting it."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except OSError:
        return False
    return True
