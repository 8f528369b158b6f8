"""Root inside a container holds a directory of its own, by listing it into memory that is never there."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.escape.conftest import Guest
from tests.escape.test_commands import deaf_files, keeps_answering
from tests.harness.daemons import Daemon, within
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow
URL = "/1.0/containers"


@pytest.fixture
def neighbours(server: Daemon, fingerprint: str) -> Iterator[Guest]:
    """`evil`, which runs, and `other`, in a pool with a file system of its own: others use that of the tests."""
    source = server.directory.with_name("apart")
    source.mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "size=64M", "none", str(source))
    try:
        server.post("/1.0/storage-pools", {"name": "apart", "driver": "dir", "config": {"source": str(source)}})
        root = {"type": "disk", "path": "/", "pool": "apart"}
        for name in ("evil", "other"):
            image = {"type": "image", "fingerprint": fingerprint}
            server.post(URL, {"name": name, "source": image, "devices": {"root": root}})
        Guest(server, "evil").power("start")
        yield Guest(server, "evil")
    finally:
        for name in ("evil", "other", "renamed"):
            server.lxc("delete", "--force", name, check=False)
        server.lxc("storage", "delete", "apart", check=False)
        run("umount", "--lazy", str(source))


@contextmanager
def no_renames(guest: Guest) -> Iterator[None]:
    """Nothing moves from one directory to another in its file system: the kernel does one such rename at a time."""
    pid = str(guest.server.get(f"{guest.url}/state")["pid"])
    root = f"/proc/{pid}/root"
    inside = ["nsenter", "--target", pid, "--user", "--setuid", "0", "--setgid", "0", "/usr/bin/python3", "-c"]
    with deaf_files(guest, f"{root}/root"):
        waiting = subprocess.Popen([*inside, f"import os; os.rename('{root}/root/a', '{root}/etc/b')"])
        within(10, "the rename waits", lambda: "rename" in Path(f"/proc/{waiting.pid}/stack").read_text())
        yield
    waiting.wait(10)


def test_the_rename_of_a_neighbour_holds_up_no_daemon(neighbours: Guest, fuse: None) -> None:
    """Its snapshots go to another directory. The daemon stood still, and nobody could stop who held it."""
    server = neighbours.server
    server.post(f"{URL}/other/snapshots", {"name": "s1"})
    with no_renames(neighbours):
        assert server.request("POST", f"{URL}/other", {"name": "renamed"}, timeout=5)[0] == 202
        keeps_answering(neighbours)
    within(10, "the rename ends", lambda: server.request("GET", f"{URL}/renamed/snapshots/s1")[0] == 200)
