"""Root inside a container holds a directory of its own, by listing it into memory that is never there."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.escape.conftest import Guest
from tests.escape.test_commands import deaf_files, keeps_answering
from tests.harness.daemons import Daemon, within
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow
URL, VOLUMES = "/1.0/containers", "/1.0/storage-pools/apart/volumes/custom"


@pytest.fixture(scope="module")
def pool(server: Daemon) -> Iterator[str]:
    """One with a file system of its own: others use that of the tests."""
    source = server.directory.with_name("apart")
    source.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=64M", "none", str(source))
    try:
        server.post("/1.0/storage-pools", {"name": "apart", "driver": "dir", "config": {"source": str(source)}})
        yield "apart"
    finally:
        server.lxc("storage", "delete", "apart", check=False)
        run("umount", "--lazy", str(source))


@pytest.fixture
def neighbours(server: Daemon, fingerprint: str, pool: str) -> Iterator[Guest]:
    """`evil`, which runs, and `other`."""
    image, root = {"type": "image", "fingerprint": fingerprint}, {"type": "disk", "path": "/", "pool": pool}
    for name in ("evil", "other"):
        server.post(URL, {"name": name, "source": image, "devices": {"root": root}})
    Guest(server, "evil").power("start")
    yield Guest(server, "evil")
    for name in ("evil", "other", "renamed"):
        server.lxc("delete", "--force", name, check=False)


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


@contextmanager
def deletion_held_up(guest: Guest) -> Iterator[ThreadPoolExecutor]:
    """The kernel removes no directory while somebody lists it, and keeps the one above locked meanwhile."""
    server = guest.server
    server.post(VOLUMES, {"name": "lent"})
    guest.plug(lent={"type": "disk", "pool": "apart", "source": "lent", "path": "/lent"})
    assert guest.run("mkdir /kept && mount --bind /lent /kept") == (0, "")
    server.lxc("config", "device", "remove", guest.name, "lent")
    pid = server.get(f"{guest.url}/state")["pid"]
    tasks = Path(f"/proc/{server.get('/1.0')['environment']['server_pid']}/task")
    with ThreadPoolExecutor() as threads, deaf_files(guest, f"/proc/{pid}/root/kept/"):
        deleted = threads.submit(server.delete, f"{VOLUMES}/lent")
        within(10, "the removal waits", lambda: any("rmdir" in one.read_text() for one in tasks.glob("*/stack")))
        yield threads
        assert not deleted.done()
    deleted.result()


@pytest.mark.parametrize(
    "asked",
    [
        ("POST", VOLUMES, {"name": "new"}),
        ("POST", f"{VOLUMES}/old", {"name": "new"}),
        ("DELETE", f"{VOLUMES}/old"),
        ("GET", "/internal/cluster/status"),
    ],
    ids=["make", "rename", "delete", "status"],
)
def test_the_deletion_of_a_volume_that_it_has_kept_holds_up_no_daemon(
    neighbours: Guest, fuse: None, asked: tuple[Any, ...]
) -> None:
    """The daemon stood still as soon as it had to do with another volume of that pool."""
    server = neighbours.server
    server.post(VOLUMES, {"name": "old"})
    try:
        with deletion_held_up(neighbours) as threads:
            other = threads.submit(server.ask, *asked)
            keeps_answering(neighbours)
        other.result()
    finally:
        for name in ("old", "new"):
            server.request("DELETE", f"{VOLUMES}/{name}")


@pytest.mark.parametrize("is_denied", [False, True])
def test_fuse_is_taken_away_as_security_md_says(guest: Guest, fuse: None, is_denied: bool) -> None:
    rules = "lxc.cgroup.devices.deny = c 10:229 rwm\nlxc.cgroup2.devices.deny = c 10:229 rwm"
    guest.server.patch(guest.url, {"config": {"raw.lxc": rules if is_denied else ""}})
    guest.power("start")
    assert (guest.run("true 3<>/dev/fuse")[0] != 0) == is_denied
