"""Local records of mapped RBD devices, with a fake sysfs directory and no locks held by other clients."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.ceph import devices
from lxdnode.drivers.storage.ceph.cli import CephCli
from lxdnode.drivers.storage.ceph.driver import Ceph

pytestmark = pytest.mark.parametrize("name", ["short", "x" * 255, "ж" * 45], ids=["short", "long", "escaped"])


@pytest.fixture
def mapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The sysfs entry of the only device that the fake `rbd` can map."""
    entry = tmp_path / "kernel" / "99999"
    entry.parent.mkdir()

    async def rbd(_self: CephCli, *arguments: str, **_: object) -> str:
        if arguments[0] == "status":
            return '{"watchers": []}'
        if arguments[:2] != ("device", "map"):
            return "[]"
        pool, name = arguments[-1].split("/")
        entry.mkdir()
        for file, text in {"pool": pool, "name": name, "current_snap": "-", "client_addr": "10.0.0.1:0/1"}.items():
            (entry / file).write_text(text)
        (entry / "config_info").write_text(f"10.0.0.2:6789 name=admin,{arguments[-2]} {pool} {name} -")
        return f"/dev/rbd{entry.name}"

    async def unmap(_device: Path) -> None:
        shutil.rmtree(entry)

    monkeypatch.setattr(CephCli, "rbd", rbd)
    monkeypatch.setattr(devices, "_unmap", unmap)
    monkeypatch.setattr(devices, "_SYS_RBD", entry.parent)
    return entry


async def test_snapshot_with_any_name_is_mapped_and_released(tmp_path: Path, mapped: Path, name: str) -> None:
    """The name may come from a backup or another server. Deletion, startup cleanup and pool teardown all release it."""
    pool, snapshot = Ceph(tmp_path, "p1", {}), Volume(Kind.SNAPSHOT, f"c1/{name}")
    for give_back in (partial(pool.delete_volume, snapshot), pool._delete_stale, pool._unmount_all):
        assert await pool._open(snapshot) == await pool._open(snapshot)
        await give_back()
        assert not pool._devices.names()


async def test_record_from_before_reboot_is_removed_with_pool(tmp_path: Path, mapped: Path, name: str) -> None:
    pool = Ceph(tmp_path, "p1", {})
    await pool._open(Volume(Kind.SNAPSHOT, f"c1/{name}"))
    shutil.rmtree(mapped)
    await pool._unmount_all()
    assert not pool._devices.links_directory.exists()
