"""Packing a volume into a complete, reproducible image that the regular image code can read."""

import os
import struct
import time
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.pack import pack
from lxdnode.drivers.images.unpack import detect, unpack
from lxdnode.drivers.linux.idmap import IdMap, Range

METADATA = b"architecture: x86_64\ncreation_date: 1700000000\n"


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    root = tmp_path / "volume/rootfs"
    root.mkdir(parents=True)
    (root / "file").write_text("x" * 3_000_000)
    os.chown(root / "file", 12345, 54321)
    os.setxattr(root / "file", "user.note", b"kept")
    (root / "link").symlink_to("/file")
    (tmp_path / "volume/backup.yaml").write_text("not for others")
    return tmp_path / "volume"


async def packed(volume: Path, compressor: str, shifted: IdMap = ()) -> bytes:
    out = bytearray()

    async def write(block: bytes) -> None:
        out.extend(block)

    await pack(volume, METADATA, compressor, write, shifted=shifted)
    return bytes(out)


@pytest.mark.parametrize(
    ("compressor", "extension"), [("gzip", ".tar.gz"), ("xz", ".tar.xz"), ("bzip2", ".tar.bz2"), ("none", ".tar")]
)
async def test_pack_unpack_round_trip(volume: Path, tmp_path: Path, compressor: str, extension: str) -> None:
    image, target = tmp_path / "image", tmp_path / "target"
    image.write_bytes(await packed(volume, compressor))
    target.mkdir()
    assert detect(image).extension == extension
    assert (await metadata.read(image)).creation_date == 1700000000
    await unpack(image, target)
    file = target / "rootfs/file"
    assert (file.stat().st_uid, file.stat().st_gid, file.stat().st_size) == (12345, 54321, 3_000_000)
    assert os.getxattr(file, "user.note") == b"kept"
    assert (target / "rootfs/link").readlink() == Path("/file")
    assert not (target / "backup.yaml").exists()


async def test_pack_unshifts_owners(volume: Path, tmp_path: Path) -> None:
    for path, uid, gid in (("", 100_000, 100_000), ("file", 101_000, 100_005), ("link", 100_007, 5)):
        os.chown(volume / "rootfs" / path, uid, gid, follow_symlinks=False)
    image, target = tmp_path / "image", tmp_path / "target"
    image.write_bytes(await packed(volume, "none", Range(100_000, 65_536).full_map()))
    target.mkdir()
    await unpack(image, target)
    result = [(target / "rootfs" / path).lstat() for path in ("", "file", "link")]
    assert [(one.st_uid, one.st_gid) for one in result] == [(0, 0), (1000, 5), (7, 65_534)]
    assert (volume / "rootfs/file").stat().st_uid == 101_000


@pytest.mark.parametrize("compressor", ["gzip", "squashfs"])
async def test_pack_unshifts_capabilities(volume: Path, tmp_path: Path, compressor: str) -> None:
    net_raw = struct.pack("<4I", 1 << 13, 0, 0, 0)
    os.setxattr(volume / "rootfs/file", "security.capability", b"\1\0\0\3" + net_raw + struct.pack("<I", 100_000))
    (tmp_path / "image").write_bytes(await packed(volume, compressor, Range(100_000, 65_536).full_map()))
    (tmp_path / "target").mkdir()
    await unpack(tmp_path / "image", tmp_path / "target")
    assert os.getxattr(tmp_path / "target/rootfs/file", "security.capability") == b"\1\0\0\2" + net_raw


async def test_pack_is_reproducible(volume: Path) -> None:
    first = await packed(volume, "gzip")
    file = volume / "rootfs/file"
    os.utime(file, ns=(time.time_ns() + 10**11, file.stat().st_mtime_ns))  # Change only the access time.
    assert await packed(volume, "gzip") == first


def write_in_the_middle(file: Path, data: bytes) -> None:
    """Create a sparse 10 TiB file that contains only `data`."""
    with open(file, "wb") as disk:
        disk.truncate(10 * 2**40)
        disk.seek(2**40)
        disk.write(data)


def read_in_the_middle(file: Path, length: int) -> bytes:
    with open(file, "rb") as disk:
        disk.seek(2**40)
        return disk.read(length)


async def test_pack_preserves_sparse_files(volume: Path, tmp_path: Path) -> None:
    write_in_the_middle(volume / "rootfs/disk", b"data")
    image, target = tmp_path / "image", tmp_path / "target"
    image.write_bytes(await packed(volume, "none"))
    assert image.stat().st_size < 4_000_000
    assert await packed(volume, "none") == image.read_bytes()
    target.mkdir()
    await unpack(image, target)
    status = (target / "rootfs/disk").stat()
    assert (status.st_size, status.st_blocks <= 16) == (10 * 2**40, True)
    assert read_in_the_middle(target / "rootfs/disk", 4) == b"data"


@pytest.mark.parametrize("compressor", ["no-such-tool", "/bin/gzip"])
async def test_compressor_must_be_a_name_on_path(volume: Path, compressor: str) -> None:
    with pytest.raises(DriverError, match="Invalid compression algorithm"):
        await packed(volume, compressor)


async def test_error_names_unreadable_volume(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match="Failed to open .*missing: No such file or directory"):
        await packed(tmp_path / "missing", "none")
