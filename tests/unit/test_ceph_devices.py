"""What a member notes of its RBD devices. A directory stands in for the kernel's list, and nobody else has a lock."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.ceph import devices
from lxdnode.drivers.storage.ceph.access import Access
from lxdnode.drivers.storage.ceph.driver import Ceph

pytestmark = pytest.mark.parametrize("name", ["short", "x" * 255, "ж" * 45], ids=["short", "long", "escaped"])


@pytest.fixture
def mapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The kernel's entry of the one device that there can be."""
    entry = tmp_path / "kernel" / "99999"
    entry.parent.mkdir()

    async def rbd(_self: Access, *words: str, **_: object) -> str:
        if words[:2] != ("device", "map"):
            return "[]"
        pool, name = words[-1].split("/")
        entry.mkdir()
        for file, text in {"pool": pool, "name": name, "current_snap": "-", "client_addr": "10.0.0.1:0/1"}.items():
            (entry / file).write_text(text)
        return f"/dev/rbd{entry.name}"

    async def unmap(_device: Path) -> None:
        shutil.rmtree(entry)

    monkeypatch.setattr(Access, "rbd", rbd)
    monkeypatch.setattr(devices, "_unmap", unmap)
    monkeypatch.setattr(devices, "_SYSTEM", entry.parent)
    return entry


async def test_a_snapshot_of_any_name_is_opened_and_given_back(tmp_path: Path, mapped: Path, name: str) -> None:
    """A backup or another server chooses the name. By the next daemon too, and with the pool."""
    pool, snapshot = Ceph(tmp_path, "p1", {}), Volume(Kind.SNAPSHOT, f"c1/{name}")
    for give_back in (partial(pool.delete_volume, snapshot), pool._tidy, pool._take_down):
        assert await pool._open(snapshot) == await pool._open(snapshot)
        await give_back()
        assert not pool._devices.names()


async def test_a_note_from_before_a_reboot_goes_with_the_pool(tmp_path: Path, mapped: Path, name: str) -> None:
    pool = Ceph(tmp_path, "p1", {})
    await pool._open(Volume(Kind.SNAPSHOT, f"c1/{name}"))
    shutil.rmtree(mapped)
    await pool._take_down()
    assert not pool._devices.notes.exists()
