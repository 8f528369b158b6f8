"""The scenario for recovering a pool with `source.recover`, shared by the tests of ZFS, LVM and Ceph."""

from pathlib import Path
from typing import Any

from tests.harness.daemons import Daemon, within
from tests.harness.refresh import read, snapshots, write

POOLS, INSTANCES = "/1.0/storage-pools", "/1.0/instances"


def adopt(server: Daemon) -> None:
    """Adopt all orphaned volumes, and check that none is left."""
    server.command("adopt", "--yes")
    assert server.get("/internal/cluster/status")["unknown"] == []


def note(server: Daemon, pool: str) -> Path:
    """Return a file in the custom volume `my-data`."""
    return server.mounted / f"storage-pools/{pool}/custom/default_my-data/note"


def set_state(server: Daemon, action: str) -> None:
    server.put(f"{INSTANCES}/web-1/state", {"action": action, "force": True})


def change_and_snapshot(server: Daemon, pool: str, file: Path) -> None:
    """Give web-1 and my-data a snapshot `s-1` in which their notes are "first", and then change these to "later"."""
    for text in ("first", "later"):
        write(server, "web-1", "note", text.encode())
        file.write_text(text)
        server.patch(f"{INSTANCES}/web-1", {"config": {"user.note": text}})
        if text == "first":
            server.post(f"{INSTANCES}/web-1/snapshots", {"name": "s-1"})
            server.post(f"{POOLS}/{pool}/volumes/custom/my-data/snapshots", {"name": "s-1"})


def check_and_restore(server: Daemon) -> None:
    """Check the results of `change_and_snapshot` in the pool `new`."""

    def notes() -> tuple[Any, ...]:
        config = server.get(f"{INSTANCES}/web-1")["config"]
        return read(server, "web-1", "note"), note(server, "new").read_text(), config["user.note"]

    assert (notes(), snapshots(server, "web-1")) == ((b"later", "later", "later"), ["s-1"])
    server.put(f"{INSTANCES}/web-1", {"restore": "s-1"})
    server.put(f"{POOLS}/new/volumes/custom/my-data", {"restore": "s-1"})
    assert notes() == (b"first", "first", "first")


def delete_all(server: Daemon) -> None:
    for url in (f"{INSTANCES}/web-1", f"{POOLS}/new/volumes/custom/my-data", f"{POOLS}/new"):
        server.delete(url)
    within(60, "the loop file is deleted", lambda: not list(server.directory.glob("disks/*")))
