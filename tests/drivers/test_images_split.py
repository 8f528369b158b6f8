"""A split image's fingerprint does not fix where the metadata file ends. Only the true boundary is accepted."""

import bz2
import gzip
import lzma
from collections.abc import Callable
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.unpack import check_split
from scripts.lib.busybox import Entry, archive

Compress = Callable[[bytes], bytes]
_METADATA = [Entry("metadata.yaml", 0o644, b"x"), Entry("notes", 0o644, b"x")]
_ROOT = archive([Entry("first", 0o644, b"BZ"), Entry("second", 0o644, b"x")])
_MEMBER = 1024
"""Number of bytes that a small file occupies in a tarball."""
compressions = pytest.mark.parametrize("compress", [bytes, bz2.compress, gzip.compress, lzma.compress])


async def check(folder: Path, whole: bytes, cut: int | None) -> None:
    (folder / "image").write_bytes(whole[:cut])
    (folder / "rootfs").write_bytes(whole[cut:])
    await check_split(folder / "image", None if cut is None else folder / "rootfs")


@compressions
async def test_original_boundary_is_accepted(tmp_path: Path, compress: Compress) -> None:
    first = compress(archive(_METADATA))
    await check(tmp_path, first + _ROOT, len(first))


@compressions
@pytest.mark.parametrize("late", [512, _MEMBER])
async def test_late_boundary_is_rejected(tmp_path: Path, compress: Compress, late: int) -> None:
    """The rootfs would lack its first files, or be replaced by an archive that it contains."""
    first = compress(archive(_METADATA))
    with pytest.raises(DriverError, match="split image is incomplete"):
        await check(tmp_path, first + _ROOT, len(first) + late)


async def test_boundary_late_by_less_than_a_block_is_rejected(tmp_path: Path) -> None:
    first = archive(_METADATA)
    with pytest.raises(DriverError, match="split image is incomplete"):
        await check(tmp_path, first + b"xBZ", len(first) + 1)


async def test_boundary_inside_metadata_tarball_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match="split image is incomplete"):
        await check(tmp_path, archive(_METADATA) + _ROOT, _MEMBER)


@pytest.mark.parametrize("name", ["rootfs", "templates/rootfs"])
async def test_split_image_is_rejected_as_unified_image(tmp_path: Path, name: str) -> None:
    with pytest.raises(DriverError, match="missing a rootfs"):
        await check(tmp_path, archive([*_METADATA, Entry(name)]) + _ROOT, None)


async def test_unified_image_may_have_empty_rootfs(tmp_path: Path) -> None:
    await check(tmp_path, archive([*_METADATA, Entry("rootfs")]), None)
