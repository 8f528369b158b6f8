"""Every way of copying files keeps their ACLs and extended attributes, but not the aliases of ACLs on XFS."""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from lxdnode.drivers.storage import archive, fsutil, tar_transfer
from tests.harness.fs_compare import sample_acl
from tests.harness.rsync_pair import sides, transfer

KEPT = {
    "system.posix_acl_access": sample_acl(),
    "trusted.overlay.opaque": b"y",
    "user.Beagle.note": b"Debian's /etc/xattr.conf tells cp to skip this",
}


async def by_backup(source: Path, target: Path) -> None:
    tarball = target.with_name("backup.tar")
    await archive.pack_volume(tarball, {"": source}, b"", "none", is_block=False)
    await archive.unpack(tarball, archive.volume_member(""), target)


WAYS: dict[str, Callable[[Path, Path], Awaitable[None]]] = {
    "cp": fsutil.copy_into_empty,
    "rsync": fsutil.copy,
    "rsync between hosts": lambda source, target: transfer(source, target, *sides()),
    "tar between hosts": lambda source, target: tar_transfer.receive(tar_transfer.send(source), target),
    "backup": by_backup,
}


@pytest.mark.parametrize("way", WAYS)
async def test_copy_has_all_attributes_except_aliases(way: str, tmp_path: Path) -> None:
    source = tmp_path / "source"
    target = tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "file").touch()
    for name, value in (KEPT | {"trusted.SGI_ACL_FILE": b"as XFS shows it"}).items():
        os.setxattr(source / "file", name, value)
    await WAYS[way](source, target)
    assert {name: os.getxattr(target / "file", name) for name in os.listxattr(target / "file")} == KEPT
