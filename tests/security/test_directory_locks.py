"""Container root holds a directory's lock by listing it into a buffer backed by hung FUSE."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness.attacks.guest import Guest
from tests.harness.attacks.hung_mounts import assert_responsive, hung_fuse_mount
from tests.harness.daemons import Daemon, within
from tests.harness.namespaces import run

pytestmark = pytest.mark.release
URL, VOLUMES = "/1.0/containers", "/1.0/storage-pools/apart/volumes/custom"


@pytest.fixture(scope="module")
def pool(server: Daemon) -> Iterator[str]:
    """A pool on its own file system, so that its locks do not affect other tests."""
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
    """The containers `evil` (running) and `other` in the same pool."""
    image, root = {"type": "image", "fingerprint": fingerprint}, {"type": "disk", "path": "/", "pool": pool}
    for name in ("evil", "other"):
        server.post(URL, {"name": name, "source": image, "devices": {"root": root}})
    Guest(server, "evil").power("start")
    yield Guest(server, "evil")
    for name in ("evil", "other", "renamed"):
        server.lxc("delete", "--force", name, check=False)


@contextmanager
def renames_blocked(guest: Guest) -> Iterator[None]:
    """Block all cross-directory renames in the container's file system, which the kernel serializes."""
    pid = str(guest.server.get(f"{guest.url}/state")["pid"])
    root = f"/proc/{pid}/root"
    inside = ["nsenter", "--target", pid, "--user", "--setuid", "0", "--setgid", "0", "/usr/bin/python3", "-c"]
    with hung_fuse_mount(guest, f"{root}/root"):
        waiting = subprocess.Popen([*inside, f"import os; os.rename('{root}/root/a', '{root}/etc/b')"])
        within(10, "the rename is blocked", lambda: "rename" in Path(f"/proc/{waiting.pid}/stack").read_text())
        yield
    waiting.wait(10)


def test_blocked_container_rename_does_not_block_daemon(neighbours: Guest, fuse: None) -> None:
    """Renaming a container moves its snapshots across directories, which must not block the event loop."""
    server = neighbours.server
    server.post(f"{URL}/other/snapshots", {"name": "s1"})
    with renames_blocked(neighbours):
        assert server.request("POST", f"{URL}/other", {"name": "renamed"}, timeout=5)[0] == 202
        assert_responsive(neighbours)
    within(10, "the rename finishes", lambda: server.request("GET", f"{URL}/renamed/snapshots/s1")[0] == 200)


@contextmanager
def deletion_blocked(guest: Guest) -> Iterator[ThreadPoolExecutor]:
    """Block a volume deletion: rmdir waits for a listing while it holds the parent directory's lock."""
    server = guest.server
    server.post(VOLUMES, {"name": "lent"})
    guest.add_devices(lent={"type": "disk", "pool": "apart", "source": "lent", "path": "/lent"})
    assert guest.run("mkdir /kept && mount --bind /lent /kept") == (0, "")
    server.lxc("config", "device", "remove", guest.name, "lent")
    pid = server.get(f"{guest.url}/state")["pid"]
    tasks = Path(f"/proc/{server.get('/1.0')['environment']['server_pid']}/task")
    with ThreadPoolExecutor() as threads, hung_fuse_mount(guest, f"/proc/{pid}/root/kept/"):
        deleted = threads.submit(server.delete, f"{VOLUMES}/lent")
        within(10, "rmdir is blocked", lambda: any("rmdir" in one.read_text() for one in tasks.glob("*/stack")))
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
def test_blocked_volume_deletion_does_not_block_daemon(neighbours: Guest, fuse: None, asked: tuple[Any, ...]) -> None:
    """Regression: the daemon hung as soon as it accessed another volume in the pool."""
    server = neighbours.server
    server.post(VOLUMES, {"name": "old"})
    try:
        with deletion_blocked(neighbours) as threads:
            other = threads.submit(server.call, *asked)
            assert_responsive(neighbours)
        other.result()
    finally:
        for name in ("old", "new"):
            server.request("DELETE", f"{VOLUMES}/{name}")


def test_blocked_files_of_a_volume_use_only_its_own_threads(neighbours: Guest, fuse: None) -> None:
    """Each restricted client can have 16 requests, so three could otherwise block all 40 shared threads."""
    server = neighbours.server
    server.post(VOLUMES, {"name": "locked"})
    neighbours.add_devices(locked={"type": "disk", "pool": "apart", "source": "locked", "path": "/locked"})
    pid = server.get(f"{neighbours.url}/state")["pid"]
    tasks = Path(f"/proc/{server.get('/1.0')['environment']['server_pid']}/task")

    def blocked_threads() -> int:
        return sum("lookup" in stack.read_text() for stack in tasks.glob("*/stack"))

    try:
        with ThreadPoolExecutor(16) as threads, hung_fuse_mount(neighbours, f"/proc/{pid}/root/locked"):
            for number in range(16):
                threads.submit(server.request, "GET", f"{VOLUMES}/locked/file-status?path={number}")
            within(10, "lookups wait", lambda: blocked_threads() >= 8)
            assert_responsive(neighbours)
            assert blocked_threads() == 8
    finally:
        server.lxc("delete", "--force", neighbours.name)
        server.delete(f"{VOLUMES}/locked")


@pytest.mark.parametrize("is_denied", [False, True])
def test_fuse_can_be_denied_as_documented(guest: Guest, fuse: None, is_denied: bool) -> None:
    rules = "lxc.cgroup.devices.deny = c 10:229 rwm\nlxc.cgroup2.devices.deny = c 10:229 rwm"
    guest.server.patch(guest.url, {"config": {"raw.lxc": rules if is_denied else ""}})
    guest.power("start")
    assert (guest.run("true 3<>/dev/fuse")[0] != 0) == is_denied
