"""Root inside a container, and whoever supplied its image, against what devices give of the host."""

import os
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import host_of
from tests.escape.conftest import Guest
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.namespaces import run

LOOPS = Path("/dev/loop-control")
"""A device that is there, that no container needs, and that does nothing when it is opened."""


def test_a_node_that_was_not_given_opens_no_device_of_the_host(guest: Guest) -> None:
    disk = next(path for path in Path("/dev").iterdir() if path.is_block_device())
    for name, device in (("disk", disk), ("loops", LOOPS)):
        bring(guest, name, device)
    guest.power("start")
    for _ in ("from the start", "with the next daemon"):
        for name in ("disk", "loops"):
            assert guest.run(f": </{name}") == (1, f"sh: can't open /{name}: Operation not permitted\n")
        guest.server.kill()
        guest.server.start().wait_ready()
    assert guest.run("head -c 1 /dev/urandom >/dev/null && : </dev/ptmx")[0] == 0


def test_nobody_ends_the_file_systems_that_others_serve(guest: Guest) -> None:
    """Those by FUSE: who has mounted one may end it there, and the roots of other containers have the same id."""
    assert guest.server.process is not None
    place = "/sys/fs/fuse/connections"
    run("nsenter", "--target", str(guest.server.process.pid), "--mount", "mount", "-t", "fusectl", "none", place)
    guest.power("start")
    status, mounts = guest.run("cat /proc/mounts")
    assert status == 0 and f" {place} tmpfs ro," in mounts and "fusectl" not in mounts


def test_a_device_that_is_given_can_be_used_until_it_is_taken(guest: Guest) -> None:
    bring(guest, "loops", LOOPS)
    given = {"type": "unix-char", "source": str(LOOPS), "path": "/dev/given", "mode": "0666"}
    guest.plug(given=given)
    guest.power("start")
    for _ in ("from the start", "plugged"):
        assert guest.run(": </dev/given && : </loops")[0] == 0
        guest.plug(given={"type": "none"})
        assert guest.run(": </loops")[0] == 1
        guest.plug(given=given)


def test_a_device_that_is_given_is_not_given_to_accounts_of_the_host(guest: Guest) -> None:
    guest.plug(given={"type": "unix-char", "source": str(LOOPS), "path": "/dev/given", "mode": "0666"})
    guest.power("start")
    (node,) = (guest.server.directory / "devices" / guest.name).glob("unix.*")
    opened = subprocess.run(["sh", "-c", f": <{node}"], user=1000, group=1000, extra_groups=[], capture_output=True)
    assert b"Permission denied" in opened.stderr
    assert guest.run(": </dev/given")[0] == 0


def test_a_disk_of_nodes_is_there_for_their_use(guest: Guest) -> None:
    LOOPS.chmod(0o666)
    try:
        guest.plug(loops={"type": "disk", "source": str(LOOPS), "path": "/dev/loops"})
        guest.power("start")
        assert guest.run(": </dev/loops")[0] == 0
    finally:
        LOOPS.chmod(0o600)


def test_so_is_a_directory_of_nodes(guest: Guest) -> None:
    folder = Path(tempfile.mkdtemp(dir="/dev"))
    try:
        folder.chmod(0o755)
        os.mknod(folder / "loops", stat.S_IFCHR, LOOPS.stat().st_rdev)
        (folder / "loops").chmod(0o666)
        guest.plug(nodes={"type": "disk", "source": str(folder), "path": "/nodes"})
        guest.power("start")
        assert guest.run(": </nodes/loops") == (0, "")
    finally:
        shutil.rmtree(folder)


def test_a_link_in_a_disk_below_dev_opens_no_device_of_the_host(guest: Guest) -> None:
    """Whoever can write in /dev/shm chose the devices that the container may use."""
    folder = Path(tempfile.mkdtemp(dir="/dev/shm"))
    try:
        (folder / "link").symlink_to(LOOPS)
        bring(guest, "brought", LOOPS)
        guest.plug(shared={"type": "disk", "source": str(folder), "path": "/shared", "recursive": "true"})
        guest.power("start")
        assert "not permitted" in guest.run(": </brought")[1]
    finally:
        shutil.rmtree(folder)


def bring(guest: Guest, name: str, device: Path) -> None:
    """The container has a node with the numbers of a device of the host, for everybody. It is on a disk, where only the
    rules for devices refuse it: among the container's own files no node works."""
    found, folder = device.stat(), guest.server.directory / "brought"
    folder.mkdir(exist_ok=True)
    (folder / name).unlink(missing_ok=True)
    os.mknod(folder / name, stat.S_IFMT(found.st_mode), found.st_rdev)
    (folder / name).chmod(0o666)
    (guest.rootfs / name).symlink_to(f"nodes/{name}")
    guest.plug(nodes={"type": "disk", "source": str(folder), "path": "/nodes"})


@pytest.fixture
def given(server: Daemon) -> Iterator[Path]:
    """A directory of the host in which everybody may write."""
    path = server.directory / "given"
    path.mkdir()
    path.chmod(0o777)
    (path / "word").write_text("the host's\n")
    (path / "word").chmod(0o666)
    yield path
    subprocess.run(["rm", "-rf", path], check=True)


def test_a_device_that_goes_takes_no_file_of_the_host_along(guest: Guest, given: Path) -> None:
    """Root inside has put a directory of the host, in which it may delete nothing, where the device was."""
    given.chmod(0o755)
    guest.plug(
        given={"type": "disk", "source": str(given), "path": "/mnt/given"},
        loops={"type": "unix-char", "source": str(LOOPS), "path": "/srv/word"},
    )
    guest.power("start")
    assert guest.run("rm /mnt/given/word")[0] == 1
    assert guest.run("mount --bind /mnt/given /srv") == (0, "")
    guest.plug(loops={"type": "none"})
    assert (given / "word").exists()


WRITE = """
mount -o remount,bind,rw {path}
mount -o remount,rw {path}
mkdir -p /tmp/again && mount --bind {path} /tmp/again && mount -o remount,bind,rw /tmp/again
unshare -m mount -o remount,bind,rw {path}
for file in {path}/new /tmp/again/new {path}/word; do echo x >$file; done
"""


@pytest.mark.parametrize("plugged", [False, True], ids=["from the start", "plugged"])
def test_what_is_given_to_read_cannot_be_written(guest: Guest, given: Path, plugged: bool) -> None:
    disk = {"type": "disk", "source": str(given), "path": "/mnt/given", "readonly": "true"}
    file = disk | {"source": str(given / "word"), "path": "/etc/word"}
    if plugged:
        guest.power("start")
        guest.plug(given=disk, word=file)
    else:
        guest.plug(given=disk, word=file)
        guest.power("start")
    assert guest.run("cat /mnt/given/word /etc/word") == (0, "the host's\n" * 2)
    guest.run(WRITE.format(path="/mnt/given"))
    guest.run("mount -o remount,bind,rw /etc/word; echo x >/etc/word")
    assert [path.name for path in given.iterdir()] == ["word"]
    assert (given / "word").read_text() == "the host's\n"
    guest.plug(given={"type": "none"}, word={"type": "none"})
    assert guest.run("cat /etc/word; ls -A /mnt/given") == (0, "")


_LEAVE = """\
#!/bin/sh
mkdir -p /mnt/given && mount -t proc proc /proc
while :; do mount -o remount,bind,rw /mnt/given && echo x >/mnt/given/new; sleep 0.1; done >/dev/null 2>&1 &
exec unshare -U sleep 1000
"""
"""An init that looks like that of a privileged container, and leaves somebody behind."""


def test_what_is_plugged_is_read_only_though_init_has_left_its_user_namespace(guest: Guest, given: Path) -> None:
    (guest.rootfs / "sbin/init").unlink()
    (guest.rootfs / "sbin/init").write_text(_LEAVE)
    (guest.rootfs / "sbin/init").chmod(0o755)
    guest.plug(word={"type": "disk", "source": str(given / "word"), "path": "/etc/word"})
    guest.power("start")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    within(5, "it has left", lambda: Path(f"/proc/{init}/comm").read_text() == "sleep\n")
    with pytest.raises(ApiError, match="has left its user namespace"):
        guest.plug(given={"type": "disk", "source": str(given), "path": "/mnt/given", "readonly": "true"})
    assert [path.name for path in given.iterdir()] == ["word"]
    guest.plug(word={"type": "none"})  # What it has can be taken from it.
    assert "/etc/word" not in Path(f"/proc/{init}/mounts").read_text()


def test_a_root_that_is_read_only_stays_so(guest: Guest) -> None:
    guest.plug(root={"type": "disk", "path": "/", "pool": "default", "readonly": "true"})
    guest.power("start")
    status, shown = guest.run("mount -o remount,bind,rw /; mount -o remount,rw /; echo x >/new")
    assert status == 1 and shown.endswith("sh: can't create /new: Read-only file system\n")


def test_a_volume_that_is_given_to_read_cannot_be_written(guest: Guest) -> None:
    volumes = "/1.0/storage-pools/default/volumes/custom"
    guest.server.post(volumes, {"name": "vol"})
    disk = {"type": "disk", "pool": "default", "source": "vol", "path": "/mnt/vol"}
    guest.power("start")
    try:
        guest.plug(vol=disk)
        assert guest.run("echo mine >/mnt/vol/f")[0] == 0
        guest.plug(vol=disk | {"readonly": "true"})
        for _ in ("plugged", "from the start"):
            status, shown = guest.run("mount -o remount,bind,rw /mnt/vol; cat /mnt/vol/f; echo x >/mnt/vol/f")
            assert status == 1 and "mine" in shown and shown.endswith("Read-only file system\n")
            guest.power("restart")
    finally:
        guest.power("stop")
        guest.plug(vol={"type": "none"})
        guest.server.delete(f"{volumes}/vol")


def test_an_interface_from_elsewhere_does_not_go_to_the_host(guest: Guest) -> None:
    """Root inside has put one in place of the host's that stands upon a link of the same number, in a network of its
    own: whatever the host or other containers said on it, root inside would hear."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "below0", "type", "veth", "peer", "name", "below1")
    run(*host, "ip", "link", "add", "link", "below0", "name", "own0", "type", "macvlan", "mode", "bridge")
    number = run(*host, "ip", "-o", "link", "show", "below0").partition(":")[0]
    try:
        guest.power("start")
        guest.plug(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
        init = guest.server.get(f"{guest.url}/state")["pid"]
        inside = ["nsenter", f"--net=/proc/{init}/ns/net", "--"]
        run(*inside, "ip", "link", "del", "phys0")
        with subprocess.Popen([*inside, "unshare", "--net", "sleep", "60"]) as keeper:
            within(5, "it has a network", lambda: _network(keeper.pid) not in (_network("self"), _network(init)))
            nested = ["nsenter", f"--net=/proc/{keeper.pid}/ns/net", "--", "ip", "link"]
            run(*nested, "add", "far", "type", "veth", "peer", "name", "trunk", "index", number)
            run(*nested, "add", "link", "trunk", "name", "phys0", "type", "macvlan", "mode", "bridge")
            run(*nested, "set", "phys0", "netns", str(init))
            guest.plug(own={"type": "none"})
            assert "own0" not in run(*host, "ip", "link")
            keeper.terminate()
    finally:
        run(*host, "ip", "link", "del", "below0", check=False)


def _network(process: int | str) -> Path:
    return Path(f"/proc/{process}/ns/net").readlink()


def test_an_interface_that_goes_back_to_the_host_is_the_hosts(guest: Guest) -> None:
    """Root inside has given its name to one of its own, on which the host would hear what root inside says."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "own0", "address", "00:16:3e:00:00:77", "type", "veth", "peer", "name", "own1")
    try:
        guest.power("start")
        guest.plug(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
        inside = ["nsenter", f"--net=/proc/{guest.server.get(f'{guest.url}/state')['pid']}/ns/net", "--", "ip", "link"]
        run(*inside, "set", "phys0", "down")
        run(*inside, "set", "phys0", "name", "hidden")
        run(*inside, "add", "phys0", "type", "veth", "peer", "name", "ear")
        guest.plug(own={"type": "none"})
        assert "00:16:3e:00:00:77" in run(*host, "ip", "link", "show", "own0")
    finally:
        run(*host, "ip", "link", "del", "own1", check=False)


def test_liblxc_brings_the_host_no_interface_that_root_inside_has_made(guest: Guest) -> None:
    """At the end it takes whatever has the number of the host's one, and gives it that name."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "below0", "type", "veth", "peer", "name", "below1")
    run(*host, "ip", "link", "add", "link", "below0", "name", "own0", "type", "macvlan", "mode", "bridge")
    guest.plug(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
    guest.power("start")
    init = guest.server.get(f"{guest.url}/state")["pid"]
    inside = ["nsenter", "-t", str(init), "--user", "--net", "--"]
    number = run(*inside, "ip", "-o", "link", "show", "phys0").partition(":")[0]
    with subprocess.Popen([*inside, "unshare", "--net", "cat"], stdin=subprocess.PIPE) as keeper:
        within(5, "it has a network", lambda: _network(keeper.pid) not in (_network("self"), _network(init)))
        run(*inside, "ip", "link", "del", "phys0")
        run(*inside, *f"ip link add false0 index {number} type veth peer name ear netns {keeper.pid}".split())
        guest.power("stop")
        found = run(*host, "ip", "link")
    run(*host, "ip", "link", "del", "below0")
    assert "own0" not in found


def test_a_bridge_of_the_host_is_not_taken_for_a_false_interface(guest: Guest) -> None:
    """The name is free on the host while the container has the interface."""
    host = host_of(guest.server).enter
    run(*host, "ip", "link", "add", "own0", "type", "veth", "peer", "name", "own1")
    guest.plug(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
    guest.power("start")
    run(*host, "ip", "link", "add", "own0", "type", "bridge")
    guest.power("stop")
    found = run(*host, "ip", "link", "show", "type", "bridge")
    for name in ("own0", "own1"):
        run(*host, "ip", "link", "del", name, check=False)
    assert "own0" in found
