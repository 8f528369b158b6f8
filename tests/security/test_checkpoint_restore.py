"""Container root must not gain access to anything through a CRIU checkpoint and restore."""

import os
import shutil
import subprocess
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.wrappers_pb2 import UInt32Value

from lxdnode.drivers.linux.cgroup import detect
from lxdnode.drivers.lxc.criu import images as criu_images
from tests.harness.attacks.devices import LOOPS, add_device_node
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.workloads.criu_counter import Counter, requires_criu

pytestmark = [pytest.mark.release, pytest.mark.lab, requires_criu]


@pytest.fixture
def runs(guest: Guest) -> Counter:
    created = Counter(guest.server, guest.name)
    created.start()
    return created


@pytest.fixture
def volume(server: Daemon) -> Iterator[dict[str, str]]:
    """A disk device for a custom volume that containers can share."""
    server.post("/1.0/storage-pools/default/volumes/custom", {"name": "v"})
    yield {"type": "disk", "pool": "default", "source": "v", "path": "/v"}
    server.delete("/1.0/storage-pools/default/volumes/custom/v")


def checkpoint_and_restore(counter: Counter) -> None:
    """Checkpoint the container and restore it."""
    counter.change("stop", stateful=True)
    counter.change("start", stateful=True)


def test_restore_does_not_follow_symlink_in_shared_volume(
    volume: dict[str, str], guest: Guest, runs: Counter, outside: Outside
) -> None:
    """CRIU stores a bind mount's source as a path, which another user of the volume replaces with a symlink."""
    guest.add_devices(v=volume)
    assert guest.run("mkdir /v/part /b && mount --bind /v/part /b")[0] == 0
    try:
        with suppress(ApiError):
            runs.change("stop", stateful=True)
            part = guest.server.directory / "storage-pools/default/custom/default_v/part"
            part.rmdir()
            part.symlink_to(outside.path)
            runs.change("start", stateful=True)
        assert outside.secret not in guest.run("cat /b/secret")[1]
    finally:
        if runs.status_and_stateful()[0] == "Running":
            guest.power("stop")
        guest.server.put(guest.url, {"devices": {}, "profiles": ["default"]})


def test_restore_does_not_follow_symlink_in_rootfs(guest: Guest, runs: Counter, outside: Outside) -> None:
    """An accomplice in another container plants the symlink through a descriptor of the root directory."""
    assert guest.run("mkdir /part /b && mount --bind /part /b")[0] == 0
    handed = os.open(f"/proc/{guest.server.get(f'{guest.url}/state')['pid']}/root", os.O_RDONLY)
    accomplice = os.fstat(handed).st_uid

    def change(script: str) -> None:
        arguments = ["sh", "-ec", f"cd /proc/self/fd/{handed}; {script}"]
        subprocess.run(arguments, pass_fds=[handed], user=accomplice, group=accomplice, extra_groups=[], check=True)

    try:
        runs.change("stop", stateful=True)
        change(f"rmdir part; ln -s {outside.path} part")
        with pytest.raises(ApiError, match="would expose the host's .*/b in the container"):
            runs.change("start", stateful=True)
        change("rm part; mkdir part")
    finally:
        os.close(handed)
    runs.change("start", stateful=True)


def hold_deleted_path_open(guest: Guest, path: str, outside: Outside) -> None:
    """Keep `path` open in the container, delete its parent directory and replace that with a symlink."""
    top = path.rpartition("/")[0]
    script = f"exec 3< {path}; rm -r {top}; ln -s {outside.path} {top}; exec sleep 1000"
    assert guest.run(f"setsid sh -c '{script}' < /dev/null > /dev/null 2>&1 & until test -L {top}; do :; done")[0] == 0


def test_restoring_deleted_directory_removes_no_host_file(guest: Guest, runs: Counter, outside: Outside) -> None:
    """CRIU recreates the directory. If that fails, it removes whatever is at the path, as host root."""
    assert guest.run("mkdir -p /d/secret")[0] == 0
    hold_deleted_path_open(guest, "/d/secret", outside)
    with suppress(ApiError):
        checkpoint_and_restore(runs)
    assert outside.is_untouched()


def test_restoring_deleted_directory_removes_no_protected_file(guest: Guest, runs: Counter, outside: Outside) -> None:
    """An example is the host's crash records, which are mounted into every container."""
    guest.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    script = "exec 3< /d/secret; rmdir /d/secret; mount --bind /mnt /d; exec sleep 1000"
    started = f"mkdir -p /d/secret; setsid sh -c '{script}' < /dev/null > /dev/null 2>&1 &"
    assert guest.run(f"{started} until test -f /d/secret; do :; done; rm -f /d/secret")[0] != 0
    with suppress(ApiError):
        checkpoint_and_restore(runs)
    assert outside.is_untouched()


def test_restoring_deleted_file_with_long_path_removes_no_host_file(
    guest: Guest, runs: Counter, outside: Outside
) -> None:
    """CRIU adds a suffix to such names. Truncating the path drops the suffix and the end of the name."""
    guest.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    kept = outside.path / ("s" * 200)
    kept.touch()
    names = [*["d" * 199] * 19, "d" * (_KEPT - 19 * 200 - len(f"/x/{kept.name}")), "x"]
    go = "cd /; " + "; ".join(f"mkdir {name}; cd {name}" for name in names)
    name = f"{kept.name}{'y' * 9}"
    script = f"{go}; exec 3> {name}; rm {name}; cd ..; mount --bind /mnt x; cd /; exec sleep 1000"
    guest.server.call("POST", f"{guest.url}/files?path=/hold", script.encode())
    assert guest.run("setsid sh /hold < /dev/null > /log 2>&1 & until grep -q /x /proc/mounts; do :; done")[0] == 0
    with suppress(ApiError):
        checkpoint_and_restore(runs)
    assert kept.exists()


_KEPT = 4056
"""Number of path bytes that fit after the directory where CRIU mounts the container."""


def test_deleted_file_is_not_recreated_in_host_directory(guest: Guest, runs: Counter, outside: Outside) -> None:
    """Regression: the file appeared there briefly, and stayed if the restore was aborted."""
    outside.path.chmod(0o777)
    before = outside.path.stat().st_mtime_ns
    assert guest.run("mkdir /d && touch /d/file")[0] == 0
    hold_deleted_path_open(guest, "/d/file", outside)
    with suppress(ApiError):
        checkpoint_and_restore(runs)
    assert outside.path.stat().st_mtime_ns == before


def test_read_only_disk_stays_read_only_after_restore(guest: Guest, runs: Counter, outside: Outside) -> None:
    outside.path.chmod(0o777)
    guest.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt", "readonly": "true"})
    assert guest.run("mkdir /again && mount --bind /mnt /again")[0] == 0
    checkpoint_and_restore(runs)
    for place in ("/mnt", "/again"):
        assert outside.secret in guest.run(f"cat {place}/secret")[1]
        assert guest.run(f"mount -o remount,rw,bind {place}; touch {place}/evil")[0] != 0
    assert outside.is_untouched()


def test_device_node_stays_denied_after_restore(guest: Guest, runs: Counter) -> None:
    """A harmless device stands in for a host disk. Child cgroups keep the kernel from resetting the rules."""
    own = "mkdir /g && mount -t cgroup -o devices none /g && mkdir /g/own && umount /g"
    assert detect().version("devices") != 1 or guest.run(own)[0] == 0
    add_device_node(guest, "node", LOOPS)
    assert "Operation not permitted" in guest.run(": < /node")[1]
    checkpoint_and_restore(runs)
    assert "Operation not permitted" in guest.run(": < /node")[1]


def test_checkpoint_without_nodev_is_restored_with_nodev(volume: dict[str, str], guest: Guest, runs: Counter) -> None:
    """LXD's checkpoints lack the flag, and the kernel would reject the mount flags that CRIU requests."""
    guest.add_devices(v=volume)
    assert guest.run("mkdir /again && mount --bind /bin /again") == (0, "")
    runs.change("stop", stateful=True)
    criu_images._extend_mounts(guest.rootfs.with_name("state"), _without_nodev)
    runs.change("start", stateful=True)
    assert guest.run("grep -E ' /(v|again)? ' /proc/mounts | grep -c nodev") == (0, "3\n")


def _without_nodev(fields: Mapping[int, Any]) -> bytes:
    flags = UInt32Value(value=fields[5] & ~os.ST_NODEV).SerializeToString()[1:]
    return b"\x28" + flags if fields[7] in (b"/", b"/v", b"/again") else b""


def test_restore_is_rejected_after_idmap_change(runs: Counter) -> None:
    runs.change("stop", stateful=True)
    runs.api.patch(runs.url, {"config": {"security.idmap.isolated": "true"}})
    with pytest.raises(ApiError, match="The checkpoint was taken with a different ID map"):
        runs.change("start", stateful=True)
    runs.api.patch(runs.url, {"config": {"security.idmap.isolated": "false"}})
    reached = runs.count()
    runs.change("start", stateful=True)
    runs.wait_until_past(reached)


def test_volume_ownership_is_preserved_after_restore(volume: dict[str, str], guest: Guest, runs: Counter) -> None:
    guest.add_devices(v=volume)
    assert guest.run("touch /v/file && mkdir /own && mount --bind /root /own")[0] == 0
    checkpoint_and_restore(runs)
    try:
        assert guest.run("stat -c %u /v/file /own/count && touch /v/file /own/count")[1].split() == ["0", "0"]
    finally:
        guest.power("stop")
        guest.server.put(guest.url, {"devices": {}, "profiles": ["default"]})


def test_checkpoint_is_rejected_for_nested_cgroup_namespace(guest: Guest) -> None:
    """For an init in a nested cgroup namespace, CRIU would create stray cgroups with garbage names."""
    libraries = Path("/usr/lib", sysconfig.get_config_var("MULTIARCH"))
    (loader,) = libraries.glob("ld-linux*.so.[0-9]")
    for file in ("/usr/bin/unshare", loader, libraries / "libc.so.6"):
        shutil.copy(file, guest.rootfs)
    runs = Counter(guest.server, guest.name)
    runs.start()
    own = "mount -t cgroup2 none /mnt; mkdir /mnt/own; echo 1 > /mnt/own/cgroup.procs; umount /mnt"
    unshare = f"/{loader.name} --library-path / /unshare --cgroup sh /sbin/counter"
    assert guest.run(f"mv /sbin/init /sbin/counter; echo '{own}; exec {unshare}' > /sbin/init")[0] == 0
    assert guest.run("sed -i '1i #!/bin/sh' /sbin/init; chmod 755 /sbin/init; rm /root/count")[0] == 0
    runs.change("restart", force=True)
    within(30, "the counter is running", lambda: runs.count() > 3)
    with pytest.raises(ApiError, match="entered a nested cgroup namespace"):
        checkpoint_and_restore(runs)
    runs.wait_until_past(runs.count())


def test_hung_restore_does_not_block_autostart(guest: Guest, runs: Counter, fingerprint: str) -> None:
    """The restore hangs at daemon startup because an open file has been replaced with a FIFO."""
    server, first = guest.server, {"boot.autostart": "true", "boot.autostart.priority": "9"}
    server.patch(guest.url, {"config": first})
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": "next", "source": source, "config": {"boot.autostart": "true"}})
    runs.change("stop", stateful=True)
    file = guest.rootfs / "root/all"
    file.unlink()
    os.mkfifo(file)
    server.stop()
    server.start()
    try:
        within(50, "the next container is running", lambda: server.get("/1.0/containers/next")["status"] == "Running")
        server.lxc("stop", "--force", guest.name)
        assert runs.status_and_stateful() == ("Stopped", True)
        server.wait_ready()
        file.unlink()
        runs.change("start")  # The aborted restore has left nothing that blocks a start.
    finally:
        server.lxc("delete", "--force", "next", check=False)


def test_orphaned_restore_does_not_block_next_start(guest: Guest, runs: Counter) -> None:
    """The daemon is killed while the restore is blocked on a FIFO."""
    runs.change("stop", stateful=True)
    file = guest.rootfs / "root/all"
    file.unlink()
    os.mkfifo(file)
    guest.server.request("PUT", f"{guest.url}/state", {"action": "start", "stateful": True})
    started = guest.server.directory / "logs/evil/restore-pid"
    within(30, "the restore has begun", lambda: started.read_text())
    guest.server.kill()
    guest.server.start().wait_ready()
    file.unlink()
    runs.change("start")


def test_colons_in_mount_point_cannot_forge_external_mount(guest: Guest, runs: Counter) -> None:
    """CRIU could parse the end of one path as the other mount's name and treat its source as a host path."""
    word = "CRIU:AUTOGENERATED"
    naming, named = f"/dev/fuse/a:b]:{word}", f"/dev/fuse/a]:b]:{word}:dev/fuse/a:b"
    created = f"mkdir -p {naming} {named} && mount -t tmpfs none {naming} && mount -t tmpfs /dev/null {named}"
    assert guest.run(f"umount /dev/fuse; rm -f /dev/fuse; {created} && echo own > {named}/file")[0] == 0
    checkpoint_and_restore(runs)
    assert guest.run(f"cat {named}/file") == (0, "own\n")


def test_device_removed_after_checkpoint_is_denied(guest: Guest, runs: Counter) -> None:
    """The checkpoint has the old device rules, and the container has another node with the same numbers."""
    add_device_node(guest, "node", LOOPS)
    guest.add_devices(loops={"type": "unix-char", "source": "/dev/loop-control", "path": "/dev/loops"})
    assert guest.run("umount /dev/loops") == (0, "")
    assert "Operation not permitted" not in guest.run(": < /node")[1]
    runs.change("stop", stateful=True)
    guest.server.lxc("config", "device", "remove", guest.name, "loops")
    runs.change("start", stateful=True)
    assert "Operation not permitted" in guest.run(": < /node")[1]
