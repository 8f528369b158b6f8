"""Backups in the default format are ordinary gzip files, and damage to one is noticed while it is unpacked."""

import gzip
import os
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive

DATA = os.urandom(1000) * 3000


async def packed(directory: Path) -> Path:
    for name in ("volume", "target"):
        (directory / name).mkdir()
    (directory / "volume/data").write_bytes(DATA)
    await archive.pack(directory / "backup", directory / "volume", {}, {archive.INDEX: b"{}"}, "gzip", b"key")
    return directory / "backup"


async def test_backup_is_signed_gzip_that_unpacks_directly(tmp_path: Path) -> None:
    backup = await packed(tmp_path)
    plain = await archive.decompress(backup, tmp_path / "plain")
    assert plain.read_bytes() == gzip.decompress(backup.read_bytes())
    assert archive.is_signed(plain, b"key")
    await archive.unpack(backup, archive.CONTAINER, tmp_path / "target")
    assert (tmp_path / "target/data").read_bytes() == DATA


@pytest.mark.parametrize("trailer", [b"", bytes(8)], ids=["truncated", "wrong checksum"])
async def test_damage_far_behind_the_last_file_is_an_error(tmp_path: Path, trailer: bytes) -> None:
    backup = await packed(tmp_path)
    backup.write_bytes(gzip.compress(gzip.decompress(backup.read_bytes()) + DATA, 1)[:-8] + trailer)
    with pytest.raises(DriverError, match="gzip: "):
        await archive.unpack(backup, archive.CONTAINER, tmp_path / "target")
