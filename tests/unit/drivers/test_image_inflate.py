"""The in-memory cache of decompressed images."""

import gzip
import os
from pathlib import Path

from lxdnode.drivers.images.unpack import MAX_CACHED_SIZE, inflate


def descriptors() -> set[str]:
    """Return the targets of this process's open file descriptors."""
    return {os.readlink(path) for path in Path("/proc/self/fd").iterdir() if path.exists()}  # noqa: PTH115


def test_image_is_cached_until_file_changes(tmp_path: Path) -> None:
    image = tmp_path / "image"
    image.write_bytes(gzip.compress(b"one") + gzip.compress(b"two"))
    first = inflate(image)
    assert first is not None and first.path.read_bytes() == b"onetwo"
    assert inflate(image) is first
    image.write_bytes(gzip.compress(b"another"))
    second = inflate(image)
    assert second is not None and second.path.read_bytes() == b"another"
    assert first.path.read_bytes() == b"onetwo"  # An unpack in progress is unaffected.


def test_large_or_corrupt_image_is_not_cached(tmp_path: Path) -> None:
    large, broken = tmp_path / "large", tmp_path / "broken"
    large.write_bytes(gzip.compress(bytes(MAX_CACHED_SIZE + 1), compresslevel=1))
    broken.write_bytes(gzip.compress(os.urandom(100_000))[:-50])
    assert inflate(large) is None
    assert inflate(broken) is None
    assert not [name for name in descriptors() if "memfd:image" in name]


def test_image_with_large_padding_is_not_cached(tmp_path: Path) -> None:
    (padded := tmp_path / "padded").write_bytes(gzip.compress(b"small") + bytes(MAX_CACHED_SIZE))
    assert inflate(padded) is None
