"""Attacks by container root or an image author on the host resources that devices expose."""

import os
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.attacks.devices import LOOPS, add_device_node
from tests.harness.attacks.guest import Guest
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow


def test_unconfigured_device_node_cannot_be_opened(guest: Guest) -> None:
    disk = next(path for path in Path("/dev").iterdir() if path.is_block_device())
    for name, device in (("disk", disk), ("loops", LOOPS)):
        add_device_node(guest, name, device)
    guest.power("start")
    for _ in ("from the start", "with the next daemon"):
        for name in ("disk", "loops"):
            assert guest.run(f": </{name}") == (1, f"sh: can't open /{name}: Operation not permitted\n")
        guest.server.kill()
        guest.server.start().wait_ready()
    assert guest.run("head -c 1 /dev/urandom >/dev/null && : </dev/ptmx")[0] == 0


def test_fusectl_is_hidden_from_containers(guest: Guest) -> None:
    """The owner of a FUSE mount can abort it through fusectl, and containers share their root's UID."""
    assert guest.server.process is not None
    place = "/sys/fs/fuse/connections"
    run("nsenter", "--target", str(guest.server.process.pid), "--mount", "mount", "-t", "fusectl", "none", place)
    guest.power("start")
    status, mounts = guest.run("cat /proc/mounts")
    assert status == 0 and f" {place} tmpfs ro," in mounts and "fusectl" not in mounts


def test_unix_device_is_usable_until_removed(guest: Guest) -> None:
    add_device_node(guest, "loops", LOOPS)
    given = {"type": "unix-char", "source": str(LOOPS), "path": "/dev/given", "mode": "0666"}
    guest.add_devices(given=given)
    guest.power("start")
    for _ in ("from the start", "plugged"):
        assert guest.run(": </dev/given && : </loops")[0] == 0
        guest.add_devices(given={"type": "none"})
        assert guest.run(": </loops")[0] == 1
        guest.add_devices(given=given)


def test_unix_device_is_inaccessible_to_host_users(guest: Guest) -> None:
    guest.add_devices(given={"type": "unix-char", "source": str(LOOPS), "path": "/dev/given", "mode": "0666"})
    guest.power("start")
    (node,) = (guest.server.directory / "devices" / guest.name).glob("unix.*")
    opened = subprocess.run(["sh", "-c", f": <{node}"], user=1000, group=1000, extra_groups=[], capture_output=True)
    assert b"Permission denied" in opened.stderr
    assert guest.run(": </dev/given")[0] == 0


def test_disk_with_device_node_source_is_usable(guest: Guest) -> None:
    LOOPS.chmod(0o666)
    try:
        guest.add_devices(loops={"type": "disk", "source": str(LOOPS), "path": "/dev/loops"})
        guest.power("start")
        assert guest.run(": </dev/loops")[0] == 0
    finally:
        LOOPS.chmod(0o600)


def test_disk_with_directory_of_device_nodes_is_usable(guest: Guest) -> None:
    directory = Path(tempfile.mkdtemp(dir="/dev"))
    try:
        directory.chmod(0o755)
        os.mknod(directory / "loops", stat.S_IFCHR, LOOPS.stat().st_rdev)
        (directory / "loops").chmod(0o666)
        guest.add_devices(nodes={"type": "disk", "source": str(directory), "path": "/nodes"})
        guest.power("start")
        assert guest.run(": </nodes/loops") == (0, "")
    finally:
        shutil.rmtree(directory)


def test_symlink_in_disk_under_dev_grants_no_device(guest: Guest) -> None:
    """Otherwise anyone who can write to /dev/shm could choose the devices that the container may use."""
    directory = Path(tempfile.mkdtemp(dir="/dev/shm"))
    try:
        (directory / "link").symlink_to(LOOPS)
        add_device_node(guest, "brought", LOOPS)
        guest.add_devices(shared={"type": "disk", "source": str(directory), "path": "/shared", "recursive": "true"})
        guest.power("start")
        assert "not permitted" in guest.run(": </brought")[1]
    finally:
        shutil.rmtree(directory)


@pytest.fixture
def given(server: Daemon) -> Iterator[Path]:
    """A world-writable host directory."""
    path = server.directory / "given"
    path.mkdir()
    path.chmod(0o777)
    (path / "word").write_text("the host's\n")
    (path / "word").chmod(0o666)
    yield path
    subprocess.run(["rm", "-rf", path], check=True)


def test_device_removal_deletes_no_host_file(guest: Guest, given: Path) -> None:
    """Container root mounts a host directory that it cannot modify over the device's directory."""
    given.chmod(0o755)
    guest.add_devices(
        given={"type": "disk", "source": str(given), "path": "/mnt/given"},
        loops={"type": "unix-char", "source": str(LOOPS), "path": "/srv/word"},
    )
    guest.power("start")
    assert guest.run("rm /mnt/given/word")[0] == 1
    assert guest.run("mount --bind /mnt/given /srv") == (0, "")
    guest.add_devices(loops={"type": "none"})
    assert (given / "word").exists()


WRITE = """
mount -o remount,bind,rw {path}
mount -o remount,rw {path}
mkdir -p /tmp/again && mount --bind {path} /tmp/again && mount -o remount,bind,rw /tmp/again
unshare -m mount -o remount,bind,rw {path}
for file in {path}/new /tmp/again/new {path}/word; do echo x >$file; done
"""


@pytest.mark.parametrize("plugged", [False, True], ids=["from the start", "plugged"])
def test_read_only_disk_cannot_be_remounted_writable(guest: Guest, given: Path, plugged: bool) -> None:
    disk = {"type": "disk", "source": str(given), "path": "/mnt/given", "readonly": "true"}
    file = disk | {"source": str(given / "word"), "path": "/etc/word"}
    if plugged:
        guest.power("start")
        guest.add_devices(given=disk, word=file)
    else:
        guest.add_devices(given=disk, word=file)
        guest.power("start")
    assert guest.run("cat /mnt/given/word /etc/word") == (0, "the host's\n" * 2)
    guest.run(WRITE.format(path="/mnt/given"))
    guest.run("mount -o remount,bind,rw /etc/word; echo x >/etc/word")
    assert [path.name for path in given.iterdir()] == ["word"]
    assert (given / "word").read_text() == "the host's\n"
    guest.add_devices(given={"type": "none"}, word={"type": "none"})
    assert guest.run("cat /etc/word; ls -A /mnt/given") == (0, "")


_LEAVE = """\
#!/bin/sh
mkdir -p /mnt/given && mount -t proc proc /proc
while :; do mount -o remount,bind,rw /mnt/given && echo x >/mnt/given/new; sleep 0.1; done >/dev/null 2>&1 &
exec unshare -U sleep 1000
"""
"""An init that leaves a process behind and enters a new user namespace, so that it looks privileged."""


def test_read_only_hotplug_is_rejected_if_init_left_its_user_namespace(guest: Guest, given: Path) -> None:
    (guest.rootfs / "sbin/init").unlink()
    (guest.rootfs / "sbin/init").write_text(_LEAVE)
    (guest.rootfs / "sbin/init").chmod(0o755)
    guest.add_devices(word={"type": "disk", "source": str(given / "word"), "path": "/etc/word"})
    guest.power("start")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    within(5, "init has left its user namespace", lambda: Path(f"/proc/{init}/comm").read_text() == "sleep\n")
    with pytest.raises(ApiError, match="has left its user namespace"):
        guest.add_devices(given={"type": "disk", "source": str(given), "path": "/mnt/given", "readonly": "true"})
    assert [path.name for path in given.iterdir()] == ["word"]
    guest.add_devices(word={"type": "none"})  # Removing a device still works.
    assert "/etc/word" not in Path(f"/proc/{init}/mounts").read_text()


def test_read_only_root_cannot_be_remounted_writable(guest: Guest) -> None:
    guest.add_devices(root={"type": "disk", "path": "/", "pool": "default", "readonly": "true"})
    guest.power("start")
    status, info = guest.run("mount -o remount,bind,rw /; mount -o remount,rw /; echo x >/new")
    assert status == 1 and info.endswith("sh: can't create /new: Read-only file system\n")


def test_read_only_volume_cannot_be_remounted_writable(guest: Guest) -> None:
    volumes = "/1.0/storage-pools/default/volumes/custom"
    guest.server.post(volumes, {"name": "vol"})
    disk = {"type": "disk", "pool": "default", "source": "vol", "path": "/mnt/vol"}
    guest.power("start")
    try:
        guest.add_devices(vol=disk)
        assert guest.run("echo mine >/mnt/vol/f")[0] == 0
        guest.add_devices(vol=disk | {"readonly": "true"})
        for _ in ("plugged", "from the start"):
            status, info = guest.run("mount -o remount,bind,rw /mnt/vol; cat /mnt/vol/f; echo x >/mnt/vol/f")
            assert status == 1 and "mine" in info and info.endswith("Read-only file system\n")
            guest.power("restart")
    finally:
        guest.power("stop")
        guest.add_devices(vol={"type": "none"})
        guest.server.delete(f"{volumes}/vol")


def test_substituted_macvlan_is_not_returned_to_host(guest: Guest) -> None:
    """Container root replaces a physical NIC with a macvlan whose parent has the same index.

    The parent is in a nested network namespace, where container root could read all traffic sent to the interface.
    """
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "below0", "type", "veth", "peer", "name", "below1")
    run(*host, "ip", "link", "add", "link", "below0", "name", "own0", "type", "macvlan", "mode", "bridge")
    number = run(*host, "ip", "-o", "link", "show", "below0").partition(":")[0]
    try:
        guest.power("start")
        guest.add_devices(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
        init = guest.server.get(f"{guest.url}/state")["pid"]
        inside = ["nsenter", f"--net=/proc/{init}/ns/net", "--"]
        run(*inside, "ip", "link", "del", "phys0")
        with subprocess.Popen([*inside, "unshare", "--net", "sleep", "60"]) as keeper:
            within(5, "the new netns exists", lambda: _network(keeper.pid) not in (_network("self"), _network(init)))
            nested = ["nsenter", f"--net=/proc/{keeper.pid}/ns/net", "--", "ip", "link"]
            run(*nested, "add", "far", "type", "veth", "peer", "name", "trunk", "index", number)
            run(*nested, "add", "link", "trunk", "name", "phys0", "type", "macvlan", "mode", "bridge")
            run(*nested, "set", "phys0", "netns", str(init))
            guest.add_devices(own={"type": "none"})
            assert "own0" not in run(*host, "ip", "link")
            keeper.terminate()
    finally:
        run(*host, "ip", "link", "del", "below0", check=False)


def _network(process: int | str) -> Path:
    return Path(f"/proc/{process}/ns/net").readlink()


def test_renamed_physical_nic_is_returned_to_host(guest: Guest) -> None:
    """Container root gives the NIC's name to its own veth, through which it could reach the host."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "own0", "address", "00:16:3e:00:00:77", "type", "veth", "peer", "name", "own1")
    try:
        guest.power("start")
        guest.add_devices(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
        inside = ["nsenter", f"--net=/proc/{guest.server.get(f'{guest.url}/state')['pid']}/ns/net", "--", "ip", "link"]
        run(*inside, "set", "phys0", "down")
        run(*inside, "set", "phys0", "name", "hidden")
        run(*inside, "add", "phys0", "type", "veth", "peer", "name", "ear")
        guest.add_devices(own={"type": "none"})
        assert "00:16:3e:00:00:77" in run(*host, "ip", "link", "show", "own0")
    finally:
        run(*host, "ip", "link", "del", "own1", check=False)


def test_forged_interface_is_not_returned_to_host_on_stop(guest: Guest) -> None:
    """On stop, liblxc moves whichever interface has the physical NIC's index to the host, under that name."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "below0", "type", "veth", "peer", "name", "below1")
    run(*host, "ip", "link", "add", "link", "below0", "name", "own0", "type", "macvlan", "mode", "bridge")
    guest.add_devices(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
    guest.power("start")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    inside = ["nsenter", "-t", str(init), "--user", "--net", "--"]
    number = run(*inside, "ip", "-o", "link", "show", "phys0").partition(":")[0]
    with subprocess.Popen([*inside, "unshare", "--net", "cat"], stdin=subprocess.PIPE) as keeper:
        within(5, "the new netns exists", lambda: _network(keeper.pid) not in (_network("self"), _network(init)))
        run(*inside, "ip", "link", "del", "phys0")
        run(*inside, *f"ip link add false0 index {number} type veth peer name ear netns {keeper.pid}".split())
        guest.power("stop")
        result = run(*host, "ip", "link")
    run(*host, "ip", "link", "del", "below0")
    assert "own0" not in result


def test_host_bridge_is_not_mistaken_for_forged_interface(guest: Guest) -> None:
    """The NIC's name is free on the host while the container has the NIC."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "own0", "type", "veth", "peer", "name", "own1")
    guest.add_devices(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
    guest.power("start")
    run(*host, "ip", "link", "add", "own0", "type", "bridge")
    guest.power("stop")
    result = run(*host, "ip", "link", "show", "type", "bridge")
    for name in ("own0", "own1"):
        run(*host, "ip", "link", "del", name, check=False)
    assert "own0" in result
