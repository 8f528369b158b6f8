"""Which ZFS datasets get the record size of a disk."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from lxdnode.drivers.linux import mountinfo
from lxdnode.drivers.storage import block_volume_files, disk_attributes


@pytest.mark.parametrize("is_own", [True, False], ids=["zfs pool", "dir pool on zfs"])
async def test_only_the_dataset_of_a_volume_is_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_own: bool
) -> None:
    volume = tmp_path / "volume"
    volume.mkdir()
    (tmp_path / "link").symlink_to(volume)
    mount = mountinfo.MountEntry("1", "0:1", "/", volume if is_own else volume.parent, Path("tank/a"), "zfs", "rw")
    limit = AsyncMock()
    monkeypatch.setattr(mountinfo, "table", lambda: [mount])
    monkeypatch.setattr(disk_attributes, "limit_record_size", limit)
    await block_volume_files.grow(tmp_path / "link", 1 << 20)
    assert [call.args[0] for call in limit.await_args_list] == ["tank/a"] * is_own
