"""The two sides of LXD's migration protocol: the source, which sends, and the sink, which receives.

Headers and results go over the control websocket. Volumes go over the `fs` websocket, by rsync or as send
streams. Each side is told when the other side fails.
"""

import math
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block_volume_files, fsutil, rsync
from lxdnode.drivers.storage.stream_format import Fits, Stream, Subvolume
from lxdnode.node.errors import NodeError
from lxdnode.node.http.operation_websockets import CONTROL, Socket
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.migration_protocol.fs_channel import TRANSFER_ABORTED, FilesystemChannel
from lxdnode.node.migration_protocol.messages import (
    BLOCK,
    BTRFS,
    BTRFS_FEATURES,
    LIVE,
    MAX_MESSAGE_SIZE,
    RSYNC,
    STATELESS,
    STREAM_TYPES,
    ZFS,
    Header,
    MigrationResult,
    decode_header,
    decode_result,
    decode_subvolumes,
    encode_header,
    encode_result,
    encode_subvolumes,
)

FS_SOCKET = "fs"
CRIU_SOCKET = "criu"
SOCKET_NAMES = (CONTROL, FS_SOCKET)
LIVE_SOCKET_NAMES = (*SOCKET_NAMES, CRIU_SOCKET)
_FIRST_PASS_CHECKSUM = frozenset({"first_pass_checksum"})
"""The feature with which a pass over earlier files compares contents, since a file can change and keep its size and
time. The second pass over a running source does not, because that source is frozen meanwhile.
"""
_IN_PLACE = frozenset({"in_place"})
_OFFERED_FEATURES = frozenset({"xattrs", "delete", "links", "acls", "xxhash"}) | _FIRST_PASS_CHECKSUM | _IN_PLACE
"""Features that the source always offers. LXD knows only the first two."""
_COMPRESS = frozenset({"compress"})
_HEADER_TIMEOUT = 30.0
"""Seconds within which a connected sink must send its header. The source instance is locked during the wait."""
_MAX_FREEZE_SECONDS = 300.0
"""Maximum seconds for which an instance stays frozen while another server receives its files."""
_MIN_BYTES_PER_SECOND = 125_000
"""Slowest assumed transfer rate in bytes per second (1 Mbit/s), used to extend the freeze limit of a live migration."""
_IDLE_TIMEOUT = 120.0
"""Idle timeout in seconds for the transfer while a live-migrating instance is frozen."""
_RESTORE_TIMEOUT = 300.0
"""Seconds for which the source stays frozen after the transfer, waiting for the sink to restore the instance."""
_SOURCE_STOP_TIMEOUT = 30.0
"""Seconds for which the sink waits for the source to stop its copy of a live-migrated instance."""
_ABORTED = "The other server aborted the migration"
_LIVE_NOT_REQUESTED = "The other server is attempting a live migration, which was not requested"
LiveCutover = Callable[[], AbstractAsyncContextManager[Path]]
"""Factory for a context manager that checkpoints and freezes an instance, and yields the checkpoint directory.

The instance is stopped if the block succeeds, and resumes if it fails.
"""
ProgressCallback = Callable[[str], None]
"""Callback that receives the text for an operation's `fs_progress` metadata."""


class MigrationSockets(Protocol):
    """The websockets of one side of a migration, by name. They may be incoming or outgoing connections."""

    async def get(self, name: str) -> Socket: ...


@dataclass(frozen=True)
class VolumeToSend:
    """A volume to send in a migration.

    Attributes:
        name: Name shown in progress reports.
        freeze: Context manager factory that freezes the instance running on the volume.
        is_repeated: This is the second pass over a running instance.
        has_disk: The volume is a virtual machine's, so its other files precede its disk.
    """

    name: str
    path: Path
    freeze: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
    is_repeated: bool = False
    has_disk: bool = False


@dataclass(frozen=True)
class StreamSource:
    """What the source of a migration needs in order to send an instance as btrfs or ZFS send streams.

    Attributes:
        format: Name of the stream format.
        open_streams: Opens the streams that the sink's header asks for. See `StreamFormat.sending`.
        name: Name of the instance.
        bwlimit: The pool's `rsync.bwlimit`, used if the sink accepts only rsync.
        ids: The IDs of the snapshots by name. See `Driver.snapshot_ids`.
    """

    format: str
    open_streams: Callable[[Fits, Header], AbstractAsyncContextManager[Sequence[Stream]]]
    name: str
    bwlimit: str = ""
    ids: Mapping[str, str] = field(default_factory=dict)


def offered_compression(pool_config: Mapping[str, str]) -> frozenset[str]:
    """Return the rsync features that a source adds to its offer because of its pool's `rsync.compression`.

    Unlike in LXD, the key must be set: on a fast network, compression costs more than it saves.
    """
    return _COMPRESS if is_true(pool_config.get("rsync.compression")) else frozenset()


async def wait_connected(sockets: MigrationSockets, names: Iterable[str] = SOCKET_NAMES) -> None:
    """Wait, without a timeout, until the named websockets are connected."""
    for name in names:
        await sockets.get(name)


async def send(
    sockets: MigrationSockets,
    header: Header,
    items: Sequence[VolumeToSend],
    report: ProgressCallback,
    cutover: LiveCutover | None = None,
    native: StreamSource | None = None,
    on_delivered: Callable[[], None] = lambda: None,
) -> None:
    """Run the source side of a migration, and return when the sink has received everything.

    Volumes are sent in LXD's order. For a running instance, the last volume is sent twice, and the instance is frozen
    for the second pass.

    Args:
        cutover: Performs the cutover of a live migration.
        native: Sends each volume once as a send stream instead, if the sink accepts that.
        on_delivered: Called as soon as the sink reports success. `cutover` and `native` may still be cleaning up.

    Raises:
        NodeError: The sink reported an error or disconnected.
        DriverError: A local operation failed. The sink is notified.
    """
    control, features = await sockets.get(CONTROL), _OFFERED_FEATURES | header.features
    if header.criu is not None:
        last = items[-1]
        items = [*items[:-1], replace(last, freeze=partial(_synced, last.path)), replace(last, is_repeated=True)]
    offer = header
    if native and (stream_type := _stream_type(native.format, header)):
        offer = replace(header, fs=stream_type, btrfs_features=BTRFS_FEATURES if stream_type == BTRFS else frozenset())
        offer = replace(
            offer,
            snapshots=tuple(replace(snapshot, id=native.ids.get(snapshot.name, "")) for snapshot in offer.snapshots),
        )
    await _send_header(control, replace(offer, features=features))
    sink_header = await _receive_sink_header(control)
    if sink_header.refresh:
        wanted = {snapshot.name for snapshot in sink_header.snapshots}
        older = (item for item, snapshot in zip(items, header.snapshots, strict=False) if snapshot.name in wanted)
        items = [*older, *items[len(header.snapshots) :]]
        native = native if sink_header.base else None
    if message := _negotiation_error(offer, sink_header, is_live=cutover is not None):
        await _send_result(control, MigrationResult(False, message))
        raise NodeError(message)
    sender, has_arrived = _Sender(sockets, sink_header, report, native.bwlimit if native else ""), trio.Event()
    with unwrap_exception_groups():
        async with trio.open_nursery() as nursery:
            if cutover:
                nursery.start_soon(sender.send_running, items, cutover, has_arrived)
            elif native and sink_header.fs == offer.fs != RSYNC:
                nursery.start_soon(sender.send_streams, native, sink_header)
            else:
                nursery.start_soon(sender.send_all, items)
            result = decode_result(await _binary(control))
            has_arrived.set()
            if result.success:
                on_delivered()
            if not (cutover and result.success):
                nursery.cancel_scope.cancel()
    if not result.success:
        raise NodeError(result.message or _ABORTED)


def _stream_type(stream_format: str, offer: Header) -> int | None:
    """Return the `MigrationFSType` with which a stream format can serve a migration, or None if rsync is needed.

    A live migration needs a final pass. Whether a running instance has a second ZFS stream is not negotiated.
    """
    stream_type = STREAM_TYPES.get(stream_format)
    return None if offer.criu == LIVE or (stream_type == ZFS and offer.criu is not None) else stream_type


def _negotiation_error(offer: Header, sink_header: Header, *, is_live: bool) -> str:
    """Return an error message if the sink's header is incompatible with the source's offer, otherwise ""."""
    if is_live and sink_header.criu != LIVE:
        return "Got no CRIU socket type for live migration"
    if (offer.fs == BLOCK) != (sink_header.fs == BLOCK):
        return (
            "Cannot copy between a block volume and a file system volume. Request the same content type as that of "
            "the source"
        )
    if sink_header.base and not any(snapshot.id and snapshot.name == sink_header.base for snapshot in offer.snapshots):
        return "The other server requested an incremental transfer from an unknown snapshot"
    return ""


@asynccontextmanager
async def _synced(volume: Path) -> AsyncIterator[None]:
    """Sync a changing volume before and after an rsync pass that will be repeated.

    rsync compares modification times, and a write through mmap updates the time only if the page was clean.
    """
    await fsutil.sync(volume)
    yield
    await fsutil.sync(volume)


@contextmanager
def freeze_timeout(size: int = 0) -> Iterator[None]:
    """Limit how long an instance stays frozen for another server, which may be slow or malicious.

    Args:
        size: Bytes for which extra time is allowed. The bytes actually sent are not used, because the sink can request
            data repeatedly.

    Raises:
        NodeError: The limit was exceeded.
    """
    limit = _MAX_FREEZE_SECONDS + size / _MIN_BYTES_PER_SECOND
    with trio.move_on_after(limit) as scope:
        yield
    if scope.cancelled_caught:
        raise NodeError(
            f"Migration timed out: the instance was frozen for {limit:.0f} s, and the other server is still "
            "receiving its files"
        )


async def _send_header(control: Socket, header: Header) -> None:
    try:
        await control.send(encode_header(header))
    except trio.BrokenResourceError:
        raise NodeError(_ABORTED) from None


async def _receive_sink_header(control: Socket) -> Header:
    try:
        with trio.fail_after(_HEADER_TIMEOUT):
            return await compute(decode_header, await _binary(control))
    except trio.TooSlowError:
        raise NodeError(f"The other server did not send its migration header within {_HEADER_TIMEOUT:g} s") from None


def _features_of_pass(agreed: frozenset[str], is_repeated: bool, has_files: bool) -> frozenset[str]:
    """Return the rsync features that both sides use for one volume. `has_files`: the sink has an earlier version."""
    features = agreed & rsync.FEATURES
    if is_repeated:
        return features - _IN_PLACE
    return features | {"checksum"} if has_files and agreed & _FIRST_PASS_CHECKSUM else features


class _Sender:
    """Sends the volumes of a migration as the sink's header dictates.

    LXD 5.0.2 enables all rsync features that it knows, whether or not they were offered.
    """

    def __init__(self, sockets: MigrationSockets, sink_header: Header, report: ProgressCallback, limit: str) -> None:
        self._sockets = sockets
        self._limit = limit
        self._features = sink_header.features
        self._sink_has_files = sink_header.refresh
        self._btrfs_features = sink_header.btrfs_features
        self._is_block = sink_header.fs == BLOCK
        self._read_disk = block_volume_files.read_sparse if sink_header.sparse else block_volume_files.read
        self._report = report

    async def send_all(self, items: Sequence[VolumeToSend]) -> None:
        """Send volumes in sequence."""
        async with self._report_failure():
            for item in items:
                await self._send(item)

    async def send_streams(self, native: StreamSource, sink_header: Header) -> None:
        """Send volumes in sequence as incremental send streams."""
        async with self._report_failure(), native.open_streams(self._fits, sink_header) as streams:
            if "migration_header" in self._btrfs_features:
                files = FilesystemChannel(await self._sockets.get(FS_SOCKET), "subvolumes", self._report)
                await files.send(encode_subvolumes([stream.subvolume for stream in streams]))
                await files.send_eof()
            for stream in streams:
                name = f"{native.name}/{stream.subvolume.snapshot}".rstrip("/")
                await FilesystemChannel(await self._sockets.get(FS_SOCKET), name, self._report).send_all(stream.read())

    def _fits(self, subvolumes: list[Subvolume]) -> bool:
        return self._btrfs_features >= BTRFS_FEATURES and len(encode_subvolumes(subvolumes)) <= MAX_MESSAGE_SIZE

    async def send_running(self, items: Sequence[VolumeToSend], cutover: LiveCutover, has_arrived: trio.Event) -> None:
        """Send volumes for a live migration: a pre-copy, then the checkpoint and a final pass while frozen."""
        async with self._report_failure():
            began = time.time()
            for item in items[:-1]:
                await self._send(item)
            changed = await fsutil.size(items[-1].path, changed_since=began)
            async with cutover() as state:
                with freeze_timeout(changed + await fsutil.size(state)):
                    await self._send(VolumeToSend(f"{items[-1].name} (processes)", state), CRIU_SOCKET, _IDLE_TIMEOUT)
                    await self._send(replace(items[-1], freeze=nullcontext), FS_SOCKET, _IDLE_TIMEOUT)
                with trio.move_on_after(_RESTORE_TIMEOUT):
                    await has_arrived.wait()
                    return
                raise NodeError(f"The other server did not restore the instance within {_RESTORE_TIMEOUT:g} s")

    async def _send(self, item: VolumeToSend, socket: str = FS_SOCKET, idle_timeout: float = math.inf) -> None:
        async with item.freeze():
            files = FilesystemChannel(await self._sockets.get(socket), item.name, self._report, idle_timeout)
            if item.has_disk or not self._is_block:
                features = _features_of_pass(self._features, item.is_repeated, self._sink_has_files)
                self._sink_has_files = True
                features |= {"no_disk"} if item.has_disk else set()
                await rsync.send(item.path, files, features=features, limit=self._limit)
            if self._is_block:
                await files.send_all(self._read_disk(item.path))

    @asynccontextmanager
    async def _report_failure(self) -> AsyncIterator[None]:
        """Report any failure in the block to the sink."""
        try:
            yield
        except (DriverError, NodeError) as error:
            await _send_result(await self._sockets.get(CONTROL), MigrationResult(False, str(error)))
            raise


async def abort(sockets: MigrationSockets, reason: str) -> None:
    """Abort a migration, sending the reason to the other side."""
    await _send_result(await sockets.get(CONTROL), MigrationResult(False, reason))


async def _send_result(control: Socket, result: MigrationResult) -> None:
    with suppress(trio.BrokenResourceError):
        await control.send(encode_result(result))
        await control.close()


class Sink:
    """The receiving side of a migration.

    Call `receive_header` and `send_header`, then `receive_files` for each volume in the source's order, then `finish`.
    Methods raise NodeError if the source fails or disconnects, and DriverError if a local operation fails.
    """

    def __init__(self, sockets: MigrationSockets, report: ProgressCallback, *, live: bool = False) -> None:
        """Set up the receiving side of a migration. With `live`, it accepts a live migration."""
        self._sockets = sockets
        self._report = report
        self._live = live
        self.header = Header()
        self.has_streams = False
        """Whether the volumes arrive as send streams, to be read with `subvolumes` and `receive_stream` instead of
        `receive_files`.
        """

    async def receive_header(self) -> Header:
        """Wait for the source's migration header and return it."""
        self._control = await self._sockets.get(CONTROL)
        self.header = await compute(decode_header, await _binary(self._control))
        return self.header

    @property
    def compares_contents(self) -> bool:
        """Whether the agreed transfer method compares file contents, and so can reliably update earlier files.

        LXD compares only sizes and times.
        """
        return self._features >= {"delete", *_FIRST_PASS_CHECKSUM}

    def offers_streams(self, stream_format: str) -> bool:
        """Return whether the source can send its volumes in the stream format with the given name."""
        return self.header.fs == _stream_type(stream_format, self.header)

    async def send_header(
        self,
        pool_config: Mapping[str, str],
        *,
        native: str = "",
        is_block: bool = False,
        only: Collection[str] | None = None,
        base: str = "",
        in_place: bool = False,
        incremental: bool = True,
    ) -> None:
        """Send the sink's migration header, which selects the transfer method.

        Args:
            pool_config: Configuration of the receiving pool, whose `rsync.compression` can decline compression.
            native: Name of the stream format to accept, if any.
            is_block: Expect block volumes, each to be read with `receive_stream`.
            only: For a refresh, the names of the missing snapshots.
            base: For a refresh in the format `native`, the name of the source's snapshot from which the streams start.
            in_place: Overwrite the files of the previous snapshot in place, if the source supports that.
            incremental: Receive each snapshot over the previous one, if possible. See `compares_contents`.
        """
        self._features, criu = self.header.features & rsync.FEATURES, self.header.criu
        self._has_files = only is not None
        has_updates = incremental and bool(self.header.snapshots)
        if not (in_place and has_updates):
            self._features -= _IN_PLACE
        if only is not None or has_updates:
            self._features |= self.header.features & _FIRST_PASS_CHECKSUM
        if is_false(pool_config.get("rsync.compression")):
            self._features -= _COMPRESS
        taken = criu if criu is None or (criu == LIVE and self._live) else STATELESS
        self.has_streams = self.offers_streams(native)
        self._listed = self.header.btrfs_features & BTRFS_FEATURES if self.has_streams else frozenset()
        transport = BLOCK if is_block else self.header.fs if self.has_streams else RSYNC
        sink_header = Header(
            transport, taken, features=self._features, btrfs_features=self._listed, sparse=self.header.sparse
        )
        self._expected = tuple(snapshot for snapshot in self.header.snapshots if only is None or snapshot.name in only)
        if only is not None:
            sink_header = replace(sink_header, refresh=True, snapshots=self._expected, base=base)
        await _send_header(self._control, replace(sink_header, keeps_ids=self.has_streams))
        if taken != criu:
            raise NodeError(_LIVE_NOT_REQUESTED)

    async def receive_files(
        self, path: Path | rsync.Destination, name: str, socket: str = FS_SOCKET, *, is_repeated: bool = False
    ) -> None:
        """Receive the next volume into `path` with rsync, or the checkpoint if `socket` is the CRIU websocket.

        Args:
            is_repeated: This is the second pass over a running instance.
        """
        files = FilesystemChannel(await self._sockets.get(socket), name, self._report)
        features = _features_of_pass(self._features, is_repeated, self._has_files)
        self._has_files = True
        await self._run_until_source_fails(
            partial(rsync.receive, path, files, features=features, list_first="links" in features)
        )

    async def receive_disk(self, volume: Path, name: str) -> None:
        """Receive the disk of a virtual machine's volume, after `receive_files` has brought its other files."""
        if not await trio.to_thread.run_sync(block_volume_files.is_plain, volume):  # rsync may have put anything there.
            await fsutil.remove(volume / block_volume_files.FILE)
        if self.header.sparse:
            await self.receive_stream(name, partial(block_volume_files.write_sparse, volume))
        else:
            await self.receive_stream(
                name, partial(block_volume_files.write, volume, max_size=block_volume_files.MAX_SIZE)
            )

    async def subvolumes(self) -> list[Subvolume]:
        """Return the list of send streams that the source will send: the snapshots, oldest first, then the instance.

        Each volume is followed by its nested subvolumes.
        """
        volumes = [*(Subvolume("/", snapshot.name) for snapshot in self._expected), Subvolume("/")]
        if "migration_header" not in self._listed:
            return volumes
        text = bytearray()

        async def read(chunks: AsyncIterator[bytes]) -> None:
            async for chunk in chunks:
                text.extend(chunk)
                if len(text) > MAX_MESSAGE_SIZE:
                    raise NodeError(f"The other server's list of subvolumes is more than {MAX_MESSAGE_SIZE} bytes")

        await self.receive_stream("subvolumes", read)
        subvolumes = await compute(decode_subvolumes, bytes(text))
        if [Subvolume("/", stat_result.snapshot) for stat_result in subvolumes if stat_result.path == "/"] != volumes:
            raise NodeError("The other server's list of subvolumes does not match its migration header")
        return subvolumes

    async def receive_stream(self, name: str, use: Callable[[AsyncIterator[bytes]], Awaitable[None]]) -> None:
        """Receive the next send stream or block stream of a migration, passing its chunks to the callback `use`."""
        files = FilesystemChannel(await self._sockets.get(FS_SOCKET), name, self._report)
        await self._run_until_source_fails(partial(use, files.chunks()))

    async def _run_until_source_fails(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work`, aborting it if the source reports a failure."""
        with unwrap_exception_groups():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._raise_source_error)
                await work()
                nursery.cancel_scope.cancel()

    async def _raise_source_error(self) -> None:
        """Wait for the migration source to report a failure, and raise that failure as NodeError.

        During a transfer, any control message from the source means failure.
        """
        result = decode_result(await _binary(self._control))
        raise NodeError(result.message or _ABORTED)

    async def finish(self) -> None:
        """Report success to the source.

        For a live migration, also wait until the source has stopped its copy, because a client that moves an instance
        deletes the source immediately.

        Raises:
            NodeError: The source of a live migration has disconnected, and so resumes its copy.
        """
        if self.header.criu == LIVE:
            try:
                await self._control.send(encode_result(MigrationResult(True)))
            except trio.BrokenResourceError:
                raise NodeError(TRANSFER_ABORTED) from None
            socket = await self._sockets.get(CRIU_SOCKET)
            with trio.move_on_after(_SOURCE_STOP_TIMEOUT), suppress(trio.EndOfChannel):
                while True:
                    await socket.receive()
        else:
            await _send_result(self._control, MigrationResult(True))


async def _binary(socket: Socket) -> bytes:
    try:
        message = await socket.receive()
    except trio.EndOfChannel:
        raise NodeError("Got error reading source: the other server closed the connection") from None
    if isinstance(message, str):
        raise NodeError("Only binary messages allowed on a migration websocket, but the other server sent text")
    return message
