"""Disk and Unix devices at start and by hotplug, through a member that does not host the container."""

import os
import re
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cgroups import cgroups_of, limits_of
from tests.harness.containers import ContainerFactory, RunningContainer
from tests.harness.daemons import ApiError, Cluster, Daemon, within

pytestmark = pytest.mark.slow


@pytest.fixture
def shared(cluster: Cluster) -> Iterator[Path]:
    """A world-readable directory on the first member's host."""
    path = cluster[1].directory / "shared dir"
    path.mkdir(mode=0o755)
    (path / "word").write_text("here\n")
    yield path
    subprocess.run(["rm", "-rf", path], check=True)


def test_directory_is_attached_updated_and_detached(either: RunningContainer, shared: Path) -> None:
    disk = {"type": "disk", "source": str(shared), "path": "/mnt/a b"}
    either.add_devices(data=disk)
    assert either.run("cat", "/mnt/a b/word") == "here\n"
    (shared / "open").mkdir(mode=0o777)
    (shared / "open").chmod(0o777)
    either.run("touch", "/mnt/a b/open/f")
    either.add_devices(data=disk | {"readonly": "true"})
    assert either.fails("touch", "/mnt/a b/open/g")
    either.restart()
    assert either.run("cat", "/mnt/a b/word") == "here\n" and either.fails("touch", "/mnt/a b/open/g")
    either.remove_devices("data")
    assert not either.has_path("/mnt/a b/word")
    assert "/mnt" not in either.run("cat", "/proc/mounts")


def test_file_is_mounted_over_existing_file(make: ContainerFactory, shared: Path) -> None:
    box = make()
    before = box.run("cat", "/etc/passwd")
    box.add_devices(one={"type": "disk", "source": str(shared / "word"), "path": "/etc/passwd"})
    assert box.run("cat", "/etc/passwd") == "here\n"
    box.remove_devices("one")
    assert box.run("cat", "/etc/passwd") == before


def test_container_symlink_cannot_redirect_mount_to_host(make: ContainerFactory, shared: Path) -> None:
    box = make()
    box.run("ln", "-s", "/../../../../tmp", "/root/out")
    box.add_devices(one={"type": "disk", "source": str(shared), "path": "/root/out/target-of-dev"})
    assert box.run("cat", "/tmp/target-of-dev/word") == "here\n"
    assert not Path("/tmp/target-of-dev").exists()


_PROXY = {"type": "proxy", "listen": "unix:@keys", "connect": "tcp:127.0.0.1:80"}
_NODE = {"type": "unix-char", "source": "/dev/zero", "path": "/dev/zz"}


def test_invalid_device_value_fails_without_side_effects(make: ContainerFactory) -> None:
    box = make()
    before = box.api.get(box.url)
    with pytest.raises(ValueError, match="embedded null") as null:  # The text depends on Python's version.
        Path("a\0b").mkdir()
    for entry, message in (
        (_NODE | {"mode": "7" * 30}, f"Bad mode {'7' * 30} in device /dev/zz"),
        (_NODE | {"mode": "-7"}, "Bad mode -7 in device /dev/zz"),
        (_NODE | {"uid": "-1"}, "Bad uid -1 in device /dev/zz"),
        (_NODE | {"major": "9" * 20, "minor": "1"}, f"Bad major {'9' * 20} in device /dev/zz"),
        (_NODE | {"path": "/dev/" + "x" * 300}, "Device 'd.1' cannot be added: "),
        (_PROXY | {"listen": "unix:/x", "mode": "abc"}, "Bad mode abc in device unix:/x"),
        ({"type": "disk", "source": "/tmp", "path": "/a\0b"}, f"Device 'd.1' cannot be added: {null.value}"),
    ):
        with pytest.raises(ApiError, match=f"^{re.escape(message)}"):
            box.add_devices(**{"d.1": entry})
        info = box.api.get(box.url)
        assert (info["devices"], info["config"]) == (before["devices"], before["config"]), message
    kept = box.holder.directory / "devices" / box.name
    within(5, "no device or temporary state files remain", lambda: not list(kept.glob("*.*")))


def test_detach_spares_device_with_same_name_prefix(make: ContainerFactory) -> None:
    box = make()
    box.add_devices(**{"web": _PROXY | {"listen": "unix:@web"}, "web.two": _PROXY | {"listen": "unix:@web2"}})
    files = box.holder.directory / "devices" / box.name
    (other,) = files.glob("proxy.web%2Etwo.pid")
    pid = int(other.read_text().split()[0])
    box.remove_devices("web")
    os.kill(pid, 0)  # The other proxy still runs.
    assert [path.name for path in files.glob("proxy.*")] == [other.name]


def test_missing_disk_source_is_rejected_unless_optional(make: ContainerFactory) -> None:
    box = make()
    disk = {"type": "disk", "source": "/no/such", "path": "/mnt/x"}
    with pytest.raises(ApiError, match=r'^Missing source path "/no/such" for disk "one"$') as refused:
        box.add_devices(one=disk)
    assert refused.value.code == 400
    assert "one" not in box.api.get(box.url)["devices"]
    box.add_devices(
        one=disk | {"optional": "true"}, two=disk | {"path": "/two", "required": "false", "io.cache": "none"}
    )
    box.restart()


def test_custom_volume_is_attached_with_container_ownership(either: RunningContainer) -> None:
    holder = either.holder
    holder.post("/1.0/storage-pools/default/volumes/custom?target=m1", {"name": "vol"})
    try:
        either.add_devices(vol={"type": "disk", "pool": "default", "source": "vol", "path": "/mnt/vol"})
        either.run("sh", "-c", "echo kept > /mnt/vol/f && chown 0:0 /mnt/vol/f")
        either.restart()
        assert either.run("sh", "-c", "cat /mnt/vol/f; stat -c %u /mnt/vol/f") == "kept\n0\n"
        either.remove_devices("vol")
        assert not either.has_path("/mnt/vol/f")
    finally:
        either.api.lxc("stop", "--force", either.name)
        either.remove_devices("vol")
        holder.delete("/1.0/storage-pools/default/volumes/custom/vol")


def test_volume_on_another_member_is_rejected_with_hint(make: ContainerFactory) -> None:
    box = make()
    volumes = "/1.0/storage-pools/default/volumes/custom"
    box.api.post(f"{volumes}?target=m3", {"name": "far"})
    message = (
        """^Device 'data' cannot be added: Storage volume "far" of type "custom" is on m3: move the instance there$"""
    )
    with pytest.raises(ApiError, match=message):
        box.add_devices(data={"type": "disk", "pool": "default", "source": "far", "path": "/data"})
    box.api.delete(f"{volumes}/far?target=m3")


@pytest.mark.release
def test_submounts_are_included_only_if_recursive(make: ContainerFactory, cluster: Cluster, shared: Path) -> None:
    box = make()
    below = shared / "below"
    below.mkdir()
    in_holder = ["nsenter", "--mount", "--target", str(holder_pid(cluster[1])), "--"]
    subprocess.run([*in_holder, "mount", "-t", "tmpfs", "tmpfs", below], check=True)
    try:
        subprocess.run([*in_holder, "touch", below / "inner"], check=True)
        disk = {"type": "disk", "source": str(shared), "path": "/mnt/r"}
        box.add_devices(one=disk)
        assert not box.has_path("/mnt/r/below/inner")
        box.restart()
        assert box.has_path("/mnt/r/below") and not box.has_path("/mnt/r/below/inner")
        box.add_devices(one=disk | {"recursive": "true"})
        assert box.has_path("/mnt/r/below/inner")
        box.remove_devices("one")
    finally:
        subprocess.run([*in_holder, "umount", "-l", below], check=True)


@pytest.mark.extension("container_mount_propagation")
@pytest.mark.parametrize("plugged", [True, False], ids=["plugged", "from the start"])
def test_host_mount_propagates_to_shared_disk(
    make: ContainerFactory, cluster: Cluster, shared: Path, plugged: bool
) -> None:
    box = make()
    in_holder = ["nsenter", "--mount", "--target", str(holder_pid(cluster[1])), "--"]
    subprocess.run([*in_holder, "mount", "--bind", shared, shared], check=True)
    subprocess.run([*in_holder, "mount", "--make-shared", shared], check=True)
    (shared / "later").mkdir()
    try:
        disk = {"type": "disk", "source": str(shared), "recursive": "true"}
        box.add_devices(
            open=disk | {"path": "/mnt/shared", "propagation": "rshared"}, closed=disk | {"path": "/mnt/private"}
        )
        if not plugged:
            box.restart()
        subprocess.run([*in_holder, "mount", "-t", "tmpfs", "tmpfs", shared / "later"], check=True)
        subprocess.run([*in_holder, "touch", shared / "later" / "seen"], check=True)
        assert box.has_path("/mnt/shared/later/seen") and not box.has_path("/mnt/private/later/seen")
        with pytest.raises(ApiError, match=r'Invalid propagation mode "wide"$'):
            box.add_devices(open=disk | {"path": "/mnt/shared", "propagation": "wide"})
        box.remove_devices("open", "closed")
    finally:
        subprocess.run([*in_holder, "umount", "-R", "-l", shared], check=True)


def holder_pid(member: Daemon) -> int:
    """Return the PID of a member's daemon, for entering its mount namespace."""
    pid: int = member.get("/1.0")["environment"]["server_pid"]
    return pid


@pytest.mark.extension("container_mount_propagation")
def test_disk_with_unbindable_propagation(make: ContainerFactory, shared: Path) -> None:
    box = make()
    box.add_devices(d={"type": "disk", "source": str(shared), "path": "/mnt/d", "propagation": "unbindable"})
    (line,) = [line for line in box.run("cat", "/proc/self/mountinfo").splitlines() if " /mnt/d " in line]
    assert line.split()[6] == "unbindable"


@pytest.mark.extension("unix_device_rename")
def test_unix_device_can_have_another_path_in_container(either: RunningContainer) -> None:
    device = {"type": "unix-char", "source": "/dev/zero", "path": "/dev/zz", "uid": "5", "gid": "6", "mode": "0640"}
    either.add_devices(zz=device)
    for _ in ("plugged", "from the start"):
        assert either.run("head", "-c", "4", "/dev/zz") == "\0\0\0\0"
        assert either.run("stat", "-c", "%F %u %g %a %t %T", "/dev/zz").strip() == "character special file 5 6 640 1 5"
        either.restart()
    either.remove_devices("zz")
    assert not either.has_path("/dev/zz")
    either.add_devices(ff={"type": "unix-char", "path": "/dev/ff", "major": "1", "minor": "7"})  # /dev/full
    assert either.fails("sh", "-c", "echo x > /dev/ff") and either.has_path("/dev/ff")
    either.remove_devices("ff")


@pytest.mark.release
def test_first_of_two_devices_with_same_path_wins(either: RunningContainer) -> None:
    first = {"type": "unix-char", "source": "/dev/zero", "path": "/dev/twice"}
    either.add_devices(t1=first, t2=first | {"source": "/dev/full"})
    info = ("stat", "-c", "%t:%T", "/dev/twice")
    assert either.run(*info).strip() == "1:5"
    either.remove_devices("t1")
    assert either.run(*info).strip() == "1:7"
    either.add_devices(t1=first)
    either.remove_devices("t2")
    assert either.run(*info).strip() == "1:5"
    either.remove_devices("t1")


def test_block_device_can_be_opened(either: RunningContainer) -> None:
    either.add_devices(loop={"type": "unix-block", "path": "/dev/ll", "major": "7", "minor": "0"})
    for _ in ("plugged", "from the start"):
        assert either.run("stat", "-c", "%F %t %T", "/dev/ll").strip() == "block special file 7 0"
        either.run("sh", "-c", ": < /dev/ll")
        either.restart()
    either.remove_devices("loop")
    assert not either.has_path("/dev/ll")


@pytest.mark.extension("unix_device_rename")
def test_invalid_unix_device_is_rejected(make: ContainerFactory) -> None:
    box = make()
    for device, message in [
        ({}, 'Unix device entry is missing the required "source" or "path" property'),
        (
            {"source": "/dev/nothing"},
            "The device path doesn't exist on the host and major/minor wasn't specified",
        ),
        ({"path": "/dev/x", "major": "1"}, "Both major and minor must be supplied for device: /dev/x"),
        ({"source": "/dev/vda"}, "Path specified for unix-char device is a block device"),
    ]:
        with pytest.raises(ApiError) as refused:
            box.add_devices(one={"type": "unix-char", **device})
        assert str(refused.value).endswith(f": {message}")


@pytest.mark.extension("unix_device_hotplug")
def test_optional_unix_device_follows_host_node(make: ContainerFactory, shared: Path) -> None:
    box = make()
    node = shared / "new" / "null"
    device = {"type": "unix-char", "source": str(node), "path": "/dev/late", "required": "false"}
    box.add_devices(late=device)
    assert not box.has_path("/dev/late")
    node.parent.mkdir()
    os.mknod(node, stat.S_IFCHR | 0o666, os.makedev(1, 3))
    within(5, "the device appears", lambda: box.has_path("/dev/late"))
    node.unlink()
    within(5, "the device disappears", lambda: not box.has_path("/dev/late"))
    box.restart()
    assert not box.has_path("/dev/late")
    os.mknod(node, stat.S_IFCHR | 0o666, os.makedev(1, 3))
    within(5, "the device reappears", lambda: box.has_path("/dev/late"))
    box.remove_devices("late")
    assert not box.has_path("/dev/late")


@pytest.mark.release
def test_failed_hotplug_does_not_block_other_devices(make: ContainerFactory, shared: Path) -> None:
    box, node = make(), shared / "node"
    optional = {"type": "unix-char", "source": str(node), "required": "false"}
    box.add_devices(bad=optional | {"path": "/dev/a", "mode": "9"})
    other = make(devices={"good": optional | {"path": "/dev/b"}})
    os.mknod(node, stat.S_IFCHR | 0o666, os.makedev(1, 5))
    within(10, "the valid device appears", lambda: other.has_path("/dev/b"))
    assert not box.has_path("/dev/a")
    node.unlink()
    within(10, "the device disappears", lambda: not other.has_path("/dev/b"))


def test_missing_usb_device_is_tolerated_but_missing_gpu_fails(make: ContainerFactory) -> None:
    box = make(devices={"stick": {"type": "usb", "vendorid": "ffff", "required": "true"}})
    assert not box.has_path("/dev/bus/usb")
    with pytest.raises(ApiError, match="^Failed to detect requested GPU device"):
        box.add_devices(card={"type": "gpu", "vendorid": "0000"})
    assert "card" not in box.api.get(box.url)["devices"]


@pytest.mark.release
def test_detach_keeps_cgroup_rule_needed_by_other_device(make: ContainerFactory) -> None:
    box = make(config={"security.privileged": "true"})
    kmsg = {"type": "unix-char", "source": "/dev/kmsg"}
    box.add_devices(zero=_NODE, one=kmsg | {"path": "/dev/one"}, two=kmsg | {"path": "/dev/two"})
    box.remove_devices("zero", "one")
    for path in ("/dev/zero", "/dev/two"):
        assert box.run("sh", "-c", f"head -c 1 {path} | wc -c").strip() == "1"
    box.remove_devices("two")
    assert box.fails("sh", "-c", "mknod /dev/three c 1 11 && head -c 1 /dev/three")


def test_none_device_masks_profile_device_live(make: ContainerFactory) -> None:
    box = make()
    assert "eth0" in box.network()
    box.add_devices(eth0={"type": "none"})
    assert box.network().keys() == {"lo"}
    box.remove_devices("eth0")
    assert "eth0" in box.network()


@pytest.mark.release
@pytest.mark.cgroup("io")
def test_disk_io_limits_apply_at_start_and_live(make: ContainerFactory) -> None:
    root = {"type": "disk", "path": "/", "pool": "default"}
    box = make(devices={"root": root | {"limits.read": "10MB", "limits.write": "20iops"}})

    def throttle(file: str) -> list[str]:
        groups = cgroups_of(box.api, box.name)
        if (text := groups.read("blkio", f"blkio.throttle.{file}")) is not None:
            return [line.split()[1] for line in text.splitlines()]
        key = {"read_bps_device": "rbps", "write_bps_device": "wbps", "write_iops_device": "wiops"}[file]
        return re.findall(rf"{key}=(\d+)", groups.read("io", "io.max") or "")

    assert throttle("read_bps_device") == ["10000000"] and throttle("write_iops_device") == ["20"]
    box.add_devices(root=root | {"limits.max": "5MB"})
    assert throttle("read_bps_device") == ["5000000"] and throttle("write_bps_device") == ["5000000"]
    assert throttle("write_iops_device") == []
    box.add_devices(root=root)
    assert throttle("read_bps_device") == []


@pytest.mark.release
@pytest.mark.cgroup("memory", "pids")
def test_profile_change_during_downtime_applies_at_restart(make: ContainerFactory, cluster: Cluster) -> None:
    first = {"config": {"limits.processes": "80", "limits.memory": "128MiB"}}
    cluster[1].post("/1.0/profiles", {"name": "away"} | first)
    box = make(profiles=["default", "away"])

    before = limits_of(box.api, box.name)
    assert before["pids.max"] == "80" and str(128 << 20) in before.values()
    cluster[1].kill()
    zero = {"type": "unix-char", "source": "/dev/zero", "path": "/dev/zz"}
    cluster[2].put("/1.0/profiles/away", {"config": {"limits.processes": "90"}, "devices": {"zz": zero}})
    cluster[1].start().wait_ready()
    within(20, "the new limit is applied", lambda: limits_of(box.api, box.name)["pids.max"] == "90")
    within(10, "the old limit is removed", lambda: str(128 << 20) not in limits_of(box.api, box.name).values())
    within(10, "the device appears", lambda: box.has_path("/dev/zz"))
    box.api.lxc("delete", "--force", box.name)
    cluster[2].delete("/1.0/profiles/away")


def test_hotplugged_devices_can_be_detached_after_restart(
    make: ContainerFactory, cluster: Cluster, shared: Path
) -> None:
    box = make()
    box.add_devices(
        data={"type": "disk", "source": str(shared), "path": "/mnt/d"},
        p2p={"type": "nic", "nictype": "p2p", "name": "pp0"},
        zz={"type": "unix-char", "source": "/dev/zero", "path": "/dev/zz"},
    )
    cluster[1].kill()
    cluster[1].start().wait_ready()
    within(10, "the disk device is accessible", lambda: box.has_path("/mnt/d/word"))
    box.remove_devices("data", "p2p", "zz")
    assert not box.has_path("/mnt/d/word") and not box.has_path("/dev/zz") and "pp0" not in box.network()
