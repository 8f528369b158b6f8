"""A writable disk of a running machine: which parts of it the guest has changed, and copies of one moment.

Changes are recorded in dirty bitmaps that exist only in QEMU's memory. They therefore end whenever something else could
write to the disk, as after a crash, restore, move or failover, and no record of ours can disagree with them.
"""

from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu import sockets, undo_logs
from lxdnode.drivers.qemu.confinement import sandbox
from lxdnode.drivers.qemu.machine import Machine
from lxdnode.drivers.qemu.qmp import CommandFailed, Monitor

logger = structlog.get_logger(__name__)
_EXPORT = "changes"
"""Name of the NBD export, of its socket, and of the copy of a bitmap that it serves."""
_READ_TIMEOUT = 60.0


class _Extent(msgspec.Struct):
    """An entry of `qemu-img map`. For a bitmap, `data` is false where it is dirty."""

    start: int
    length: int
    data: bool


@dataclass(frozen=True)
class QemuDisk:
    """The block node `node` of a machine. It implements `LiveDisk`, which documents the methods."""

    machine: Machine
    node: str

    def undo_log(self, directory: Path) -> AbstractAsyncContextManager[undo_logs.UndoLog]:
        return undo_logs.opened(self.machine.monitor, self.node, directory)

    async def track(self, reader: str, mark: str, granularity: int, keep: str) -> None:
        monitor = self.machine.monitor
        for name in await self._bitmaps():
            if name.startswith(f"{reader}/") and name != f"{reader}/{keep}":
                await monitor.execute("block-dirty-bitmap-remove", {"node": self.node, "name": name})
        bitmap = {"node": self.node, "name": f"{reader}/{mark}", "granularity": granularity}
        await monitor.execute("block-dirty-bitmap-add", bitmap)

    async def changes(self, reader: str, mark: str) -> list[range] | None:
        name = f"{reader}/{mark}"
        try:
            if granularity := (await self._bitmaps()).get(name):
                async with self.machine.nbd_lock:
                    return await self._read(name, granularity)
        except (DriverError, OSError, msgspec.DecodeError) as error:
            logger.warning("cannot read the changes of a disk", instance=self.machine.name, error=str(error))
        return None

    async def _bitmaps(self) -> dict[str, int]:
        """Return the granularity in bytes of each bitmap that is recording, by name."""
        nodes = await self.machine.monitor.execute("query-named-block-nodes", {"flat": True})
        bitmaps = [
            bitmap for node in nodes if node["node-name"] == self.node for bitmap in node.get("dirty-bitmaps", ())
        ]
        return {bitmap["name"]: bitmap["granularity"] for bitmap in bitmaps if bitmap["recording"] and "name" in bitmap}

    async def _read(self, name: str, granularity: int) -> list[range]:
        """Read a bitmap. QEMU shows one only over NBD, and only if it is not recording, so this exports a copy."""
        monitor = self.machine.monitor
        path = self.machine.directory / _EXPORT
        copy = {"node": self.node, "name": _EXPORT}
        try:
            await monitor.execute("block-dirty-bitmap-add", copy | {"granularity": granularity, "disabled": True})
            await monitor.execute("block-dirty-bitmap-merge", {"node": self.node, "target": _EXPORT, "bitmaps": [name]})
            await monitor.pass_socket(_EXPORT, sockets.listen(path))
            await monitor.execute("nbd-server-start", {"addr": {"type": "fd", "data": {"str": _EXPORT}}})
            export = {"type": "nbd", "id": _EXPORT, "node-name": self.node, "name": _EXPORT, "bitmaps": [_EXPORT]}
            await monitor.execute("block-export-add", export)
            async with await sockets.connect(path) as connection:
                output = await _map(connection.socket.fileno())
        finally:
            with trio.CancelScope(shield=True):
                await _end_export(monitor, self.node)
        extents = msgspec.json.decode(output, type=list[_Extent])
        return [range(extent.start, extent.start + extent.length) for extent in extents if not extent.data]

    async def reset(self) -> None:
        """Remove what a previous daemon process has left of reading the changes. Raises DriverError."""
        await _end_export(self.machine.monitor, self.node)


async def _map(connection: int) -> bytes:
    """Return the extents of the exported bitmap as JSON. The client is confined, because QEMU is not trusted."""
    image = f"driver=nbd,server.type=fd,server.str=0,export={_EXPORT},x-dirty-bitmap=qemu:dirty-bitmap:{_EXPORT}"
    argv = (*sandbox("--dev", "/dev"), "qemu-img", "map", "--output=json", "--image-opts", image)
    return await command.run(*argv, stdin=connection, timeout=scaled_timeout(_READ_TIMEOUT), name="qemu-img map")


async def _end_export(monitor: Monitor, node: str) -> None:
    with suppress(CommandFailed):  # It does not run.
        await monitor.execute("nbd-server-stop")
    with suppress(CommandFailed):  # It does not exist.
        await monitor.execute("block-dirty-bitmap-remove", {"node": node, "name": _EXPORT})
