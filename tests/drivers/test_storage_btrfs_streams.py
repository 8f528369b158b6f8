"""btrfs send streams, including those crafted to exhaust the host's resources."""

import os
import struct
import uuid
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.btrfs import staging, streams, subvolumes
from tests.harness.attacks.btrfs_streams import END, INODE, MKFILE, PATH, SUBVOL, TRANSACTION, UUID, command
from tests.harness.block import mounted_btrfs

BEGIN = b"btrfs-stream\0" + struct.pack("<I", 1)
MKFIFO, CLONE = 6, 16
MODE, DEVICE, OFFSET, LENGTH = 5, 14, 18, 24
CLONED, CLONED_TRANSACTION, CLONED_PATH, CLONED_OFFSET = 20, 21, 22, 23


async def receive(directory: Path, stream: bytes, size: int = 0) -> None:
    """Receive a stream padded with zeros to `size`. The padding is sparse in the tarball."""
    (directory / "container.bin").write_bytes(stream)
    os.truncate(directory / "container.bin", max(size, len(stream)))
    await trio.run_process(["tar", "--sparse", "-cf", "backup.tar", "container.bin"], cwd=directory)
    with mounted_btrfs(directory) as top:
        subvolumes.create(top / "place")
        await streams.unpack(directory / "backup.tar", ["container.bin"], top / "place")


async def test_huge_command_length_hits_memory_limit(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match="not enough memory"):
        await receive(tmp_path, BEGIN + struct.pack("<IHI", 1 << 30, SUBVOL, 0), 1 << 30)
    assert (tmp_path / "backup.tar").stat().st_size < 1 << 20


async def test_stream_cannot_create_files_in_sandbox_tmpfs(tmp_path: Path) -> None:
    """Above the volume is the in-memory file system that holds the sandbox's mounts."""
    begin = command(SUBVOL, _15=b"s", _1=uuid.uuid4().bytes, _2=struct.pack("<Q", 1))
    created = command(MKFILE, _15=b"../../../file", _3=struct.pack("<Q", 1))
    with pytest.raises(DriverError, match="Read-only file system"):
        await receive(tmp_path, BEGIN + begin + created + command(END))


async def test_stream_blocked_on_fifo_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "_BASE_TIMEOUT", 3.0)
    own, none, one = uuid.uuid4().bytes, bytes(8), struct.pack("<Q", 1)
    commands = [
        (SUBVOL, {PATH: b"s", UUID: own, TRANSACTION: one}),
        (MKFIFO, {PATH: b"pipe", INODE: one, DEVICE: none, MODE: struct.pack("<Q", 0o10644)}),
        (MKFILE, {PATH: b"file", INODE: one}),
        (CLONE, {PATH: b"file", OFFSET: none, LENGTH: one, CLONED: own, CLONED_TRANSACTION: one}
            | {CLONED_PATH: b"pipe", CLONED_OFFSET: none}),
        (END, {}),
    ]  # fmt: skip
    created = [command(number, **{f"_{key}": value for key, value in fields.items()}) for number, fields in commands]
    with pytest.raises(DriverError, match=r"receiving container\.bin took more than 3 seconds and was killed"):
        await receive(tmp_path, BEGIN + b"".join(created))


def test_subvolumes_created_in_quick_succession_are_unrelated(tmp_path: Path) -> None:
    with mounted_btrfs(tmp_path) as top:
        paths = [top / str(number) for number in range(20)]
        for path in paths:
            subvolumes.create(path)
        assert staging.prepare_for_send(paths) == [(path, None) for path in paths]


def test_incremental_send_requires_common_origin(tmp_path: Path) -> None:
    """Between unrelated subvolumes, the kernel confuses files that happen to have the same inode number."""
    with mounted_btrfs(tmp_path) as top:
        first, second, third, other = paths = [top / name for name in ("first", "second", "third", "other")]
        subvolumes.create(first)
        subvolumes.snapshot(first, second)
        subvolumes.snapshot(second, third)
        subvolumes.create(other)
        assert staging.prepare_for_send(paths) == [(first, None), (second, first), (third, second), (other, None)]
