"""Shifted disks, mount options, unmapped volumes, shift protection and `unix-hotplug` devices."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cgroups import cgroups_of
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.namespaces import run
from tests.harness.overlays import unmappable

URL = "/1.0/instances/c1"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"


@pytest.fixture(scope="module")
def overlay(directory: Path) -> Iterator[Path]:
    """A file system without ID-mapped mounts, mounted before the server starts."""
    with unmappable(directory) as path:
        yield path


@pytest.fixture(scope="module")
def udev_database(running: Daemon) -> Path:
    """An empty udev database in the server's own mount namespace."""
    pid = running.get("/1.0")["environment"]["server_pid"]
    run("nsenter", f"--mount=/proc/{pid}/ns/mnt", "mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/run/udev/data")
    return Path(f"/proc/{pid}/root/run/udev/data")


@pytest.fixture(scope="module")
def running(overlay: Path, server: Daemon, fingerprint: str) -> Iterator[Daemon]:
    server.lxc("launch", fingerprint, "c1")
    yield server
    server.lxc("delete", "--force", "c1")


@pytest.fixture
def guest(running: Daemon) -> Iterator[Daemon]:
    """The server, with the running container c1. Its devices are removed after the test."""
    yield running
    running.put(URL, running.get(URL) | {"devices": {}})


def shell(server: Daemon, script: str) -> str:
    done = server.lxc("exec", "-T", "c1", "--", "sh", "-c", f"exec 2>&1; {script}", check=False)
    return done.stdout.decode().strip()


def restart(server: Daemon, name: str = "c1") -> None:
    server.put(f"/1.0/instances/{name}/state", {"action": "restart", "force": True})


@pytest.mark.extension("container_disk_shift")
def test_shifted_disk_has_the_owners_of_the_host(guest: Daemon, directory: Path, overlay: Path) -> None:
    source = directory / "source"
    source.mkdir()
    (source / "file").touch()
    os.chown(source / "file", 123, 456)
    disk = {"type": "disk", "source": str(source), "shift": "true"}
    devices = {
        "plain": disk | {"path": "/plain", "shift": "false"},
        "rw": disk | {"path": "/rw", "recursive": "true"},
        "ro": disk | {"path": "/ro", "readonly": "true"},
        "file": disk | {"path": "/file", "source": str(source / "file")},
        "absent": disk | {"path": "/absent", "source": str(source / "absent"), "required": "false"},
    }
    guest.patch(URL, {"devices": devices})
    for name in ("hotplugged", "started"):
        owners = shell(guest, "stat -c %u:%g /plain/file /rw/file /ro/file /file")
        assert owners.split() == ["65534:65534", *["123:456"] * 3]
        assert shell(guest, f"touch /rw/{name}") == "" and (source / name).stat().st_uid == 0
        assert "Read-only" in shell(guest, "mount -o remount,bind,rw /ro; touch /ro/new")
        if name == "hotplugged":
            restart(guest)
    with pytest.raises(ApiError, match="does not support ID-mapped mounts"):
        guest.patch(URL, {"devices": {"other": disk | {"path": "/other", "source": str(overlay)}}})


@pytest.mark.extension("container_raw_mount")
def test_block_device_is_mounted_with_the_given_options(guest: Daemon, directory: Path) -> None:
    run("mkfs.ext4", "-q", str(directory / "disk.img"), "4M")
    loop = run("losetup", "--find", "--show", str(directory / "disk.img")).strip()
    try:
        disk = {"type": "disk", "source": loop, "path": "/mnt", "raw.mount.options": "noexec,commit=17"}
        guest.patch(URL, {"devices": {"block": disk}})
    finally:
        run("losetup", "--detach", loop)  # Takes effect when it is unmounted.
    assert {"noexec", "commit=17"} <= set(shell(guest, "grep ' /mnt ' /proc/mounts").split()[3].split(","))
    with pytest.raises(ApiError, match="its source is not a block device"):
        guest.patch(URL, {"devices": {"other": disk | {"source": "/usr", "path": "/other"}}})


@pytest.mark.extension("storage_unmapped")
def test_unmapped_volume_keeps_its_owners(guest: Daemon) -> None:
    guest.post(VOLUMES, {"name": "unmapped", "config": {"security.unmapped": "true"}})
    guest.lxc("storage", "set", "default", "volume.security.unmapped=true")
    guest.post(VOLUMES, {"name": "inherited"})
    guest.lxc("storage", "unset", "default", "volume.security.unmapped")
    guest.post(VOLUMES, {"name": "usual"})
    for name in ("usual", "unmapped", "inherited"):
        guest.patch(URL, {"devices": {name: {"type": "disk", "pool": "default", "source": name, "path": f"/{name}"}}})
    assert shell(guest, "stat -c %u /usual /unmapped /inherited").split() == ["0", "65534", "65534"]
    with pytest.raises(ApiError, match="mutually exclusive"):
        guest.patch(f"{VOLUMES}/unmapped", {"config": {"security.shifted": "true"}})


@pytest.mark.extension("container_protection_shift")
@pytest.mark.extension("id_map_current")
def test_protected_root_is_not_shifted(guest: Daemon, fingerprint: str, overlay: Path) -> None:
    url = "/1.0/instances/c2"
    guest.post("/1.0/storage-pools", {"name": "over", "driver": "dir", "config": {"source": f"{overlay}/pool"}})
    guest.lxc("launch", fingerprint, "c2", "--storage=over")
    try:
        host_root = int(Path(f"/proc/{guest.get(f'{url}/state')['pid']}/uid_map").read_text().split()[1])
        guest.patch(url, {"config": {"security.protection.shift": "true", "security.privileged": "true"}})
        config = guest.get(url)["config"]
        assert json.loads(config["volatile.idmap.current"])[0]["Hostid"] == host_root
        assert config["volatile.idmap.next"] == "[]"
        with pytest.raises(ApiError, match="protected against filesystem shifting"):
            restart(guest, "c2")
        assert (overlay / "pool/containers/c2/rootfs/bin").stat().st_uid == host_root
        guest.patch(url, {"config": {"security.protection.shift": "false"}})
        guest.put(f"{url}/state", {"action": "start"})
        assert guest.get(url)["config"]["volatile.idmap.current"] == "[]"
    finally:
        guest.lxc("delete", "--force", "c2")


@pytest.mark.stand_in("udev")
@pytest.mark.extension("unix_hotplug_devices")
def test_unix_hotplug_device_follows_udev(guest: Daemon, udev_database: Path) -> None:
    numbers = Path("/dev/kmsg").stat().st_rdev
    record, pending = udev_database / f"c{os.major(numbers)}:{os.minor(numbers)}", udev_database / ".new"
    device = {"type": "unix-hotplug", "vendorid": "1a2b", "uid": "5"}
    with pytest.raises(ApiError, match="Required Unix Hotplug device not found"):
        guest.patch(URL, {"devices": {"key": device | {"required": "true"}}})
    guest.patch(URL, {"devices": {"key": device, "other": device | {"productid": "ffff", "uid": "6"}}})
    pending.write_text("E:ID_VENDOR_ID=1a2b\nE:ID_MODEL_ID=3c4d\n")
    pending.rename(record)
    within(
        30, "the node appears", lambda: shell(guest, "stat -c '%F %u %a' /dev/kmsg") == "character special file 5 660"
    )
    guest.patch(URL, {"devices": {"key": device | {"required": "true"}}})
    record.unlink()
    within(30, "the node disappears", lambda: "No such file" in shell(guest, "stat /dev/kmsg"))


@pytest.mark.lab
@pytest.mark.cgroup("hugetlb")
@pytest.mark.skipif(
    not Path("/sys/kernel/mm/hugepages/hugepages-2048kB").exists(), reason="this kernel has no 2 MB pages"
)
@pytest.mark.extension("limits_hugepages")
def test_huge_page_limit_is_set_live_and_at_start(guest: Daemon) -> None:
    def limit() -> str | None:
        groups = cgroups_of(guest, "c1")
        return groups.read("hugetlb", "hugetlb.2MB.max") or groups.read("hugetlb", "hugetlb.2MB.limit_in_bytes")

    guest.patch(URL, {"config": {"limits.hugepages.2MB": "4MiB"}})
    assert limit() == "4194304"
    restart(guest)
    assert limit() == "4194304"
    guest.patch(URL, {"config": {"limits.hugepages.2MB": ""}})
    assert limit() != "4194304"
