"""A backup cannot hide a second layer of compression from the limit on its decompressed size."""

import gzip
import io
import struct
import tarfile
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive


def tarball(files: dict[str, bytes]) -> bytes:
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=tarfile.GNU_FORMAT, encoding="latin-1") as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return output.getvalue()


async def test_tarball_that_is_also_a_gzip_file_is_refused(tmp_path: Path) -> None:
    """The name of the first member is a gzip header, whose extra field covers the visible tarball."""
    header = struct.pack("<4s6xH", b"\x1f\x8b\x08\x04", tarfile.RECORDSIZE - 12)
    visible = tarball({header.decode("latin-1"): b"", archive.INDEX: b"{}"})
    hidden = gzip.compress(tarball({f"{archive.CONTAINER}/zeros": bytes(8 << 20)}))
    backup = tmp_path / "backup"
    backup.write_bytes(gzip.compress(visible + hidden[10:]))
    assert await archive.read(backup, archive.INDEX) == b"{}"
    with pytest.raises(DriverError, match="compressed twice"):
        plain = await archive.decompress(backup, tmp_path / "plain", lambda _size: None)
        await archive.unpack(plain, archive.CONTAINER, tmp_path)


@pytest.mark.parametrize("magic", [b"\x1f\x9d", b"LZIP", b"\x89LZO"], ids=["compress", "lzip", "lzop"])
async def test_format_that_only_tar_detects_is_refused(tmp_path: Path, magic: bytes) -> None:
    backup = tmp_path / "backup"
    backup.write_bytes(magic + tarball({archive.INDEX: b"{}"})[len(magic) :])
    with pytest.raises(DriverError, match="unsupported format"):
        await archive.decompress(backup, tmp_path / "plain")
