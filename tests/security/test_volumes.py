"""Container root controls the contents of its volumes, which are stored on a host that has other users."""

import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import ApiError, Daemon, within

pytestmark = pytest.mark.slow


_SWAP = """\
cd /root && mkdir real && for i in $(seq 1500); do echo mine >real/$i; done
ln -s "$0" link
while :; do mv real aside; mv link real; mv real link; mv aside real; done
"""
"""Script that creates a directory of files and keeps swapping it with a symlink."""
_LEAD_TO_PROC = b"""
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <unistd.h>
int main(void) {
    int one = creat("real/slabinfo", 0600), other = creat("real/vmallocinfo", 0600);
    signal(SIGIO, SIG_IGN);
    if (fcntl(one, F_SETLEASE, F_WRLCK) || fcntl(other, F_SETLEASE, F_WRLCK) || daemon(1, 1)) return 1;
    while (fcntl(one, F_GETLEASE) == F_WRLCK && fcntl(other, F_GETLEASE) == F_WRLCK) usleep(1000);
    return rename("real", "aside") || symlink("/proc", "real");
}
"""
"""Program that blocks the opening of two empty files while it replaces their directory with a symlink."""


@pytest.fixture
def box(server: Daemon, fingerprint: str, request: pytest.FixtureRequest) -> Iterator[str]:
    """A running container."""
    name = request.node.name.removeprefix("test_").replace("_", "-")[:50].rstrip("-")
    server.post("/1.0/containers", {"name": name, "source": {"type": "image", "fingerprint": fingerprint}})
    server.put(f"/1.0/containers/{name}/state", {"action": "start"})
    yield name
    server.lxc("delete", "--force", name, check=False)


def can_run(program: Path) -> bool:
    """Return whether an unprivileged host user can execute a program."""
    assert program.exists()
    try:
        subprocess.run([program, "true"], user=65534, group=65534, extra_groups=[], check=True)
    except PermissionError:
        return False
    return True


def test_host_users_cannot_run_setuid_programs(server: Daemon, box: str) -> None:
    server.post("/1.0/storage-pools/default/volumes/custom", {"name": "shared"})
    server.patch(
        f"/1.0/containers/{box}",
        {"devices": {"shared": {"type": "disk", "pool": "default", "source": "shared", "path": "/shared"}}},
    )
    script = "for d in /root /shared; do chmod 777 $d; cp /bin/busybox $d/; chmod 4755 $d/busybox; done"
    server.lxc("exec", "-T", box, "--", "sh", "-c", script)
    pool = server.directory / "storage-pools/default"
    programs = [pool / f"containers/{box}/rootfs/root/busybox", pool / "custom/default_shared/busybox"]
    assert not any(map(can_run, programs))
    pool.chmod(0o711)  # The mode that LXD gives a pool.
    server.terminate()
    server.start().wait_ready()
    assert not any(map(can_run, programs))
    server.lxc("restart", "--force", box)  # The container itself can still access both.
    assert server.lxc("exec", "-T", box, "--", "/shared/busybox", "true").returncode == 0
    server.lxc("delete", "--force", box)
    server.delete("/1.0/storage-pools/default/volumes/custom/shared")


def test_snapshot_does_not_follow_swapped_symlink(server: Daemon, box: str, outside: Outside) -> None:
    for number in range(1, 1501):
        (outside.path / str(number)).write_text(outside.secret)
    assert server.host is not None
    command = [*server.host.enter, "lxc", "exec", "-T", box, "--", "sh", "-c", _SWAP, str(outside.path)]
    with subprocess.Popen(command, env=server.environment) as swapping:
        try:
            within(20, "the script runs", (server.directory / f"containers/{box}/rootfs/root/real").exists)
            for number in range(6):
                server.post(f"/1.0/containers/{box}/snapshots", {"name": f"s{number}"})
        finally:
            server.lxc("stop", "--force", box)
            swapping.wait(20)
    copies = server.directory / f"storage-pools/default/snapshots/{box}"
    # A snapshot may contain the symlink itself, but no files that were read through it.
    directories = [
        directory for directory in copies.glob("*/rootfs/root/*") if directory.is_dir() and not directory.is_symlink()
    ]
    taken = [path for directory in directories for path in directory.iterdir() if path.read_text() == outside.secret]
    assert len(list(copies.glob("*/rootfs/root"))) == 6
    assert directories, "nothing was swapped"
    assert not taken


def test_rootfs_symlink_prevents_start(server: Daemon, box: str, outside: Outside) -> None:
    server.lxc("stop", "--force", box)
    rootfs = server.directory / f"storage-pools/default/containers/{box}/rootfs"
    rootfs.rename(rootfs.with_name("aside"))
    rootfs.symlink_to(outside.path)
    with pytest.raises(ApiError, match="has no root file system"):
        server.put(f"/1.0/containers/{box}/state", {"action": "start"})
    with pytest.raises(ApiError, match="has no root file system"):
        server.call("POST", f"/1.0/containers/{box}/files?path=/evil", b"x")
    assert outside.is_untouched()


def test_migration_rejects_rootfs_symlink(pair: tuple[Daemon, Daemon], outside: Outside) -> None:
    hostile, ours = pair
    hostile.lxc("init", "bb", "sent")
    rootfs = hostile.directory / "storage-pools/default/containers/sent/rootfs"
    rootfs.rename(rootfs.with_name("aside"))
    rootfs.symlink_to(outside.path)
    refused = hostile.lxc("copy", "this:sent", "other:sent", check=False)
    assert b"has no root file system" in refused.stderr
    assert ours.request("GET", "/1.0/containers/sent")[0] == 404


_DEEP = 'cd %s && mkdir d && for i in $(seq 25); do mkdir e; mv d "e/$(printf "\\n%%0200d" 0)"; mv e d; done'
"""Script that creates a path longer than PATH_MAX."""


@pytest.mark.release
def test_restore_removes_paths_longer_than_path_max(guest: Guest) -> None:
    """Regression: rsync could not delete the path, and no container could start with the volume."""
    server = guest.server
    server.lxc("storage", "volume", "create", "default", "common")
    server.lxc("storage", "volume", "snapshot", "default", "common", "good")
    guest.add_devices(common={"type": "disk", "pool": "default", "source": "common", "path": "/common"})
    server.lxc("snapshot", guest.name, "good")
    guest.power("start")
    assert guest.run(f"{_DEEP % '/common'}; {_DEEP % '/root'}; ls -d /common/d /root/d")[0] == 0
    guest.power("stop")
    server.lxc("storage", "volume", "restore", "default", "common", "good")
    server.lxc("restore", guest.name, "good")
    guest.power("start")
    assert guest.run("test -e /common/d || test -e /root/d") == (1, "")
    server.lxc("delete", "--force", guest.name)
    server.lxc("storage", "volume", "delete", "default", "common")


@pytest.mark.release
def test_file_and_recursive_disk_sources_can_be_in_pool(guest: Guest) -> None:
    """Regression: liblxc looked them up as container root, who cannot enter the pool."""
    source = guest.rootfs / "given"
    source.mkdir()
    (source / "file").write_text("seen\n")
    guest.add_devices(
        file={"type": "disk", "source": str(source / "file"), "path": "/file"},
        tree={"type": "disk", "source": str(source), "path": "/tree", "recursive": "true"},
    )
    guest.power("start")
    assert guest.run("cat /file /tree/file") == (0, "seen\nseen\n")


@pytest.mark.release
def test_disk_path_can_exceed_name_max(guest: Guest, outside: Outside) -> None:
    """Regression: the host-side mount point was named after the full path."""
    path = "/" + "/".join(["é" * 50] * 4)
    guest.add_devices(far={"type": "disk", "source": str(outside.path), "path": path})
    guest.power("start")
    assert guest.run(f"cat {path}/secret") == (0, outside.secret)


def test_copy_of_volume_in_use_does_not_leak_host_proc(server: Daemon, guest: Guest) -> None:
    """cp opens files by their full paths, so a symlink could make it read root-only files from /proc."""
    subprocess.run(["gcc", "-static", "-xc", "-o", guest.rootfs / "lead", "-"], input=_LEAD_TO_PROC, check=True)
    server.lxc("storage", "volume", "create", "default", "bait")
    guest.add_devices(bait={"type": "disk", "pool": "default", "source": "bait", "path": "/bait"})
    guest.power("start")
    try:
        assert guest.run("cd /bait && mkdir real && /lead >/dev/null 2>&1") == (0, "")
        server.lxc("storage", "volume", "copy", "default/bait", "default/catch")
        guest.add_devices(catch={"type": "disk", "pool": "default", "source": "catch", "path": "/catch"})
        assert guest.run("test -L /bait/real && find /catch -type f -size +0") == (0, "")
    finally:
        server.lxc("delete", "--force", guest.name)
        for name in ("bait", "catch"):
            server.lxc("storage", "volume", "delete", "default", name, check=False)


@pytest.mark.release
@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("kind", ["snapshots", "backups"])
def test_copy_of_incompletely_frozen_container_does_not_leak_host_proc(
    server: Daemon, guest: Guest, tmp_path: Path, kind: str, is_frozen: bool
) -> None:
    """cgroup v2 reports a cgroup as frozen while a rename in a child cgroup still waits for a lock.

    A host process stands in for that rename, and for another container that was passed the directory.
    """
    subprocess.run(["gcc", "-xc", "-o", tmp_path / "lead", "-"], input=_LEAD_TO_PROC, check=True)
    guest.power("start")
    if is_frozen:
        guest.power("freeze")
    (guest.rootfs / "real").mkdir()
    subprocess.run([tmp_path / "lead"], cwd=guest.rootfs, check=True)
    server.post(f"{guest.url}/{kind}", {"name": "catch"})
    assert (guest.rootfs / "real").is_symlink()
    if kind == "snapshots":
        files = (server.directory / "snapshots" / guest.name / "catch").resolve(strict=True).rglob("*")
        assert not [file for file in files if file.parent.name == "real" and file.lstat().st_size]
    else:
        [backup] = (server.directory / "backups").iterdir()
        with tarfile.open(backup) as tarball:
            assert not [file.name for file in tarball if "/real/" in file.name and file.size]
