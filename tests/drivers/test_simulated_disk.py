"""The simulation's power cuts lose exactly what has not been synced, and its full pools refuse writes."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.chaos.simulation import disk


@pytest.fixture
def host_disk(tmp_path: Path) -> Iterator[disk.Disk]:
    if os.getuid() != 0:
        pytest.skip("needs root")
    created = disk.Disk(tmp_path / "m1")
    yield created
    created.destroy()


def test_power_cut_keeps_synced_names_but_no_unsynced_data(host_disk: disk.Disk) -> None:
    pool = host_disk.pools[0]
    (pool / "old").write_text("old")
    host_disk.expect_power_cut(True)
    (pool / "synced").write_text("synced")
    (pool / "named").write_text("never synced")
    disk.sync(pool / "synced")
    (pool / "old").rename(pool / "renamed")
    (pool / "late").touch()
    host_disk.lose_unsynced()
    assert {file.name: file.read_text() for file in pool.iterdir()} == {
        "old": "old",
        "synced": "synced",
        "named": "\0" * 12,
    }


def test_power_cut_truncates_the_log_and_brings_back_a_deleted_note(host_disk: disk.Disk, tmp_path: Path) -> None:
    log = tmp_path / "m1/raft/log"
    note = tmp_path / "m1/notes/moves/id"
    for file in (log, note):
        file.parent.mkdir(parents=True)
        file.write_text("synced")
    disk.sync(log)
    disk.sync(note)
    disk.sync(note.parent)
    log.write_text("synced, and more")
    note.unlink()
    host_disk.lose_unsynced()
    assert log.read_text() == note.read_text() == "synced"


def test_full_pool_refuses_data_until_it_has_room_again(host_disk: disk.Disk) -> None:
    file = host_disk.pools[0] / "file"
    host_disk.set_full(True)
    with pytest.raises(OSError, match="No space left"):
        file.write_bytes(bytes(8192))
    host_disk.set_full(False)
    file.write_bytes(bytes(8192))
