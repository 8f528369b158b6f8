"""Save, load and live-migrate the state of a virtual machine through QMP.

QEMU only ever gets Unix sockets, so it needs neither a network nor access to files. All functions raise DriverError,
or the OSError of a file or socket.
"""

import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.qemu import sockets, undo_logs
from lxdnode.drivers.qemu.qmp import Monitor

_MIRROR = "mirror-"
"""Prefix of the names of mirror jobs and of their target nodes."""
_NBD_SOCKET = "nbd"
_CHUNK_SIZE = 1 << 20
_MAX_BANDWIDTH = 1 << 40
"""Bytes per second. QEMU's default is 128 MiB."""
_DOWNTIME_LIMIT = 100
"""Milliseconds within which the remaining memory must be transferable before QEMU pauses the guest."""
_ENDED = ("none", "completed", "failed", "cancelled")
_FINALIZE_INTERVAL = 0.01


async def save(monitor: Monitor, file: BinaryIO) -> None:
    """Write the memory and device state of a paused machine to a file. `reset` must follow before it resumes."""
    await undo_logs.abort(monitor)
    ours, theirs = socket.socketpair()
    async with _as_stream(ours) as stream:
        await _start(monitor, "migrate", theirs)
        while data := await stream.receive_some(_CHUNK_SIZE):
            await trio.to_thread.run_sync(file.write, data)
    await _wait_for(monitor, "completed")


async def load(monitor: Monitor, file: BinaryIO) -> None:
    """Load a file from `save` into a machine that was started with `-incoming defer`. It stays paused."""
    async with await accept_memory(monitor) as stream:
        with suppress(trio.BrokenResourceError):  # QEMU has rejected the state, and exits.
            while data := await trio.to_thread.run_sync(file.read, _CHUNK_SIZE):
                await stream.send_all(data)
    await _wait_for(monitor, "completed")


async def mirror_disks(monitor: Monitor, disks: Mapping[str, str], connect: Callable[[], socket.socket]) -> None:
    """Copy disks to the target's NBD exports. From then on, a write completes only when both sides have it.

    Args:
        disks: Names of block nodes, by the name of their export.
        connect: Returns a new connection to the target's NBD server.
    """
    await undo_logs.abort(monitor)
    sizes = await monitor.node_sizes()
    for index, (export, node) in enumerate(disks.items()):
        name = f"{_MIRROR}{index}"
        await monitor.pass_socket(name, connect())
        nbd = {"driver": "nbd", "export": export, "server": {"type": "fd", "str": name}}
        # The target's disk is larger if a new size has been waiting for the next start.
        target = {"driver": "raw", "node-name": name, "size": sizes[node], "file": nbd}
        await monitor.execute("blockdev-add", target | {"discard": "unmap", "detect-zeroes": "unmap"})
        job = {"job-id": name, "device": node, "target": name, "auto-dismiss": False}
        await monitor.execute("blockdev-mirror", job | {"sync": "full", "copy-mode": "write-blocking"})
    await _wait_for_mirrors(monitor, "ready")


async def send_memory(monitor: Monitor, connection: socket.socket) -> None:
    """Send the memory of a running machine, pause it, and send the rest of its disks and state.

    After success, QEMU never resumes the guest by itself. After a failure, it may have done so.
    """
    await _start(monitor, "migrate", connection, is_live=True)
    await _wait_for(monitor, "pre-switchover")
    for job in await _wait_for_mirrors(monitor, "ready"):
        await monitor.execute("block-job-cancel", {"device": job})  # A job that is ready completes and flushes.
    await _wait_for_mirrors(monitor, "concluded")
    await monitor.execute("migrate-continue", {"state": "pre-switchover"})
    await _wait_for(monitor, "completed")


async def reset(monitor: Monitor) -> None:
    """End any save or outgoing migration, and remove its mirrors. Close their connections first, or QEMU may hang."""

    async def has_ended() -> bool:
        return (await monitor.execute("query-migrate")).get("status", "none") in _ENDED

    async def are_concluded() -> bool:
        return all(job["status"] == "concluded" for job in await _mirrors(monitor))

    if not await has_ended():
        await monitor.execute("migrate_cancel")
        await _until(monitor, "MIGRATION", has_ended)
    while (await monitor.execute("query-status"))["status"] == "finish-migrate":  # noqa: ASYNC110 - it has no event
        await trio.sleep(_FINALIZE_INTERVAL)
    for job in await _mirrors(monitor):
        with suppress(DriverError):  # It has concluded.
            await monitor.execute("job-cancel", {"id": job["id"]})
    await _until(monitor, "JOB_STATUS_CHANGE", are_concluded)
    for job in await _mirrors(monitor):
        await monitor.execute("job-dismiss", {"id": job["id"]})
    for node in await monitor.node_sizes():
        if node.startswith(_MIRROR):
            await monitor.execute("blockdev-del", {"node-name": node})


async def export_disks(monitor: Monitor, disks: Mapping[str, str], directory: Path) -> None:
    """Serve the `disks` of `mirror_disks` in an incoming machine, on a socket in its runtime directory."""
    await monitor.pass_socket("nbd", sockets.listen(directory / _NBD_SOCKET))
    await monitor.execute("nbd-server-start", {"addr": {"type": "fd", "data": {"str": "nbd"}}})
    for name, node in disks.items():
        export = {"type": "nbd", "id": node, "node-name": node, "name": name, "writable": True}
        await monitor.execute("block-export-add", export)


async def accept_disk(directory: Path) -> trio.SocketStream:
    """Return a new connection to the server of `export_disks`."""
    return await sockets.connect(directory / _NBD_SOCKET)


async def accept_memory(monitor: Monitor) -> trio.SocketStream:
    """Return the stream from which a machine that was started with `-incoming defer` loads its state."""
    ours, theirs = socket.socketpair()
    with ours:
        await _start(monitor, "migrate-incoming", theirs)
        return _as_stream(ours.dup())


async def finish_incoming(monitor: Monitor) -> None:
    """Wait until an incoming machine has its complete state, and end `export_disks`. The guest stays paused."""
    await _wait_for(monitor, "completed")
    await monitor.execute("nbd-server-stop")


def _as_stream(connection: socket.socket) -> trio.SocketStream:
    """Return a stream that owns a connected socket."""
    return trio.SocketStream(trio.socket.from_stdlib_socket(connection))


async def _start(monitor: Monitor, command: str, connection: socket.socket, *, is_live: bool = False) -> None:
    await monitor.pass_socket("state", connection)
    states = {"events": True, "auto-converge": is_live, "pause-before-switchover": is_live}
    capabilities = [{"capability": name, "state": state} for name, state in states.items()]
    await monitor.execute("migrate-set-capabilities", {"capabilities": capabilities})
    parameters = {"max-bandwidth": _MAX_BANDWIDTH, "downtime-limit": _DOWNTIME_LIMIT}
    await monitor.execute("migrate-set-parameters", parameters)
    await monitor.execute(command, {"uri": "fd:state"})


async def _until(monitor: Monitor, event: str, condition: Callable[[], Awaitable[bool]]) -> None:
    """Wait for a condition that changes only with an event."""
    with monitor.events(event) as events:
        while not await condition():
            await events.next()


async def _wait_for(monitor: Monitor, status: str) -> None:
    async def is_reached() -> bool:
        state = await monitor.execute("query-migrate")
        if state.get("status") in ("failed", "cancelled"):
            raise DriverError(f"Failed to transfer the guest's memory: {state.get('error-desc', state['status'])}")
        return bool(state.get("status") == status)

    await _until(monitor, "MIGRATION", is_reached)


async def _mirrors(monitor: Monitor) -> list[dict[str, Any]]:
    return [job for job in await monitor.execute("query-jobs") if job["id"].startswith(_MIRROR)]


async def _wait_for_mirrors(monitor: Monitor, status: str) -> list[str]:
    """Wait until all mirror jobs have a status, and return their IDs."""
    with monitor.events("JOB_STATUS_CHANGE") as events:
        while True:
            jobs = await _mirrors(monitor)
            if error := next((job["error"] for job in jobs if "error" in job), None):
                raise DriverError(f"Failed to copy a disk to the target: {error}")
            if all(job["status"] == status for job in jobs):
                return [job["id"] for job in jobs]
            await events.next()
