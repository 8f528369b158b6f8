"""Root in a container whose processes are stored, and go on later: what they get back is no more than they had."""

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

from lxdnode.drivers.host.cgroup import detect
from lxdnode.drivers.runtime import criu_images
from tests.escape.conftest import Guest, Outside
from tests.escape.test_devices import LOOPS, bring
from tests.harness.counter import Counter, can
from tests.harness.daemons import ApiError, Daemon, within

pytestmark = [pytest.mark.slow, pytest.mark.lab, can]


@pytest.fixture
def runs(guest: Guest) -> Counter:
    made = Counter(guest.server, guest.name)
    made.start()
    return made


@pytest.fixture
def volume(server: Daemon) -> Iterator[dict[str, str]]:
    """A volume that containers share."""
    server.post("/1.0/storage-pools/default/volumes/custom", {"name": "v"})
    yield {"type": "disk", "pool": "default", "source": "v", "path": "/v"}
    server.delete("/1.0/storage-pools/default/volumes/custom/v")


def rest(counter: Counter) -> None:
    """Its processes are stored, and go on."""
    counter.change("stop", stateful=True)
    counter.change("start", stateful=True)


def test_a_link_in_a_shared_disk_leads_to_nothing_of_the_host(
    volume: dict[str, str], guest: Guest, runs: Counter, outside: Outside
) -> None:
    """The kernel's way to a mount is stored as a path, on which another user of the disk puts a link meanwhile."""
    guest.plug(v=volume)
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
        if runs.shown()[0] == "Running":
            guest.power("stop")
        guest.server.put(guest.url, {"devices": {}, "profiles": ["default"]})


def test_a_link_in_its_own_files_leads_to_nothing_of_the_host(guest: Guest, runs: Counter, outside: Outside) -> None:
    """Put there by an accomplice in another container, whom one of the processes has handed its root directory."""
    assert guest.run("mkdir /part /b && mount --bind /part /b")[0] == 0
    handed = os.open(f"/proc/{guest.server.get(f'{guest.url}/state')['pid']}/root", os.O_RDONLY)
    accomplice = os.fstat(handed).st_uid

    def change(script: str) -> None:
        words = ["sh", "-ec", f"cd /proc/self/fd/{handed}; {script}"]
        subprocess.run(words, pass_fds=[handed], user=accomplice, group=accomplice, extra_groups=[], check=True)

    try:
        runs.change("stop", stateful=True)
        change(f"rmdir part; ln -s {outside.path} part")
        with pytest.raises(ApiError, match="/b in the container would show"):
            runs.change("start", stateful=True)
        change("rm part; mkdir part")
    finally:
        os.close(handed)
    runs.change("start", stateful=True)


def hold(guest: Guest, path: str, outside: Outside) -> None:
    """A process has a file or directory open that is removed, with the directory around it. A link takes its place."""
    top = path.rpartition("/")[0]
    script = f"exec 3< {path}; rm -r {top}; ln -s {outside.path} {top}; exec sleep 1000"
    assert guest.run(f"setsid sh -c '{script}' < /dev/null > /dev/null 2>&1 & until test -L {top}; do :; done")[0] == 0


def test_a_directory_that_was_removed_takes_no_file_of_the_host_along(
    guest: Guest, runs: Counter, outside: Outside
) -> None:
    """CRIU makes it again. Where it cannot, it removed what it found, as the host's root."""
    assert guest.run("mkdir -p /d/secret")[0] == 0
    hold(guest, "/d/secret", outside)
    with suppress(ApiError):
        rest(runs)
    assert outside.is_untouched()


def test_a_directory_that_was_removed_takes_nothing_along_that_root_inside_may_not_remove(
    guest: Guest, runs: Counter, outside: Outside
) -> None:
    """Such as the host's records of its crashes, which are mounted into each container."""
    guest.plug(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    script = "exec 3< /d/secret; rmdir /d/secret; mount --bind /mnt /d; exec sleep 1000"
    begun = f"mkdir -p /d/secret; setsid sh -c '{script}' < /dev/null > /dev/null 2>&1 &"
    assert guest.run(f"{begun} until test -f /d/secret; do :; done; rm -f /d/secret")[0] != 0
    with suppress(ApiError):
        rest(runs)
    assert outside.is_untouched()


def test_a_removed_file_with_a_long_path_takes_nothing_along_either(
    guest: Guest, runs: Counter, outside: Outside
) -> None:
    """CRIU marks the names of those, and cut the mark off, with the end of the name."""
    guest.plug(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    kept = outside.path / ("s" * 200)
    kept.touch()
    names = [*["d" * 199] * 19, "d" * (_KEPT - 19 * 200 - len(f"/x/{kept.name}")), "x"]
    go = "cd /; " + "; ".join(f"mkdir {name}; cd {name}" for name in names)
    name = f"{kept.name}{'y' * 9}"
    script = f"{go}; exec 3> {name}; rm {name}; cd ..; mount --bind /mnt x; cd /; exec sleep 1000"
    guest.server.ask("POST", f"{guest.url}/files?path=/hold", script.encode())
    assert guest.run("setsid sh /hold < /dev/null > /log 2>&1 & until grep -q /x /proc/mounts; do :; done")[0] == 0
    with suppress(ApiError):
        rest(runs)
    assert kept.exists()


_KEPT = 4056
"""Bytes of a path that have a place behind the one where CRIU mounts the container."""


def test_a_file_that_was_removed_comes_back_in_no_directory_of_the_host(
    guest: Guest, runs: Counter, outside: Outside
) -> None:
    """It did for a moment, and for ever when the start was given up then."""
    outside.path.chmod(0o777)
    before = outside.path.stat().st_mtime_ns
    assert guest.run("mkdir /d && touch /d/file")[0] == 0
    hold(guest, "/d/file", outside)
    with suppress(ApiError):
        rest(runs)
    assert outside.path.stat().st_mtime_ns == before


def test_what_was_given_read_only_stays_so(guest: Guest, runs: Counter, outside: Outside) -> None:
    outside.path.chmod(0o777)
    guest.plug(shared={"type": "disk", "source": str(outside.path), "path": "/mnt", "readonly": "true"})
    assert guest.run("mkdir /again && mount --bind /mnt /again")[0] == 0
    rest(runs)
    for place in ("/mnt", "/again"):
        assert outside.secret in guest.run(f"cat {place}/secret")[1]
        assert guest.run(f"mount -o remount,rw,bind {place}; touch {place}/evil")[0] != 0
    assert outside.is_untouched()


def test_a_node_that_was_not_given_is_no_device(guest: Guest, runs: Counter) -> None:
    """Such as one of the host's disk; here it is harmless. The container has control groups of its own, for which the
    kernel changes no rules as a whole."""
    own = "mkdir /g && mount -t cgroup -o devices none /g && mkdir /g/own && umount /g"
    assert detect().version("devices") != 1 or guest.run(own)[0] == 0
    bring(guest, "node", LOOPS)
    assert "Operation not permitted" in guest.run(": < /node")[1]
    rest(runs)
    assert "Operation not permitted" in guest.run(": < /node")[1]


def test_processes_that_were_stored_without_nodev_come_back_with_it(
    volume: dict[str, str], guest: Guest, runs: Counter
) -> None:
    """As those of LXD are: the kernel refused CRIU their flags."""
    guest.plug(v=volume)
    assert guest.run("mkdir /again && mount --bind /bin /again") == (0, "")
    runs.change("stop", stateful=True)
    criu_images._extend_mounts(guest.rootfs.with_name("state"), _without_nodev)
    runs.change("start", stateful=True)
    assert guest.run("grep -E ' /(v|again)? ' /proc/mounts | grep -c nodev") == (0, "3\n")


def _without_nodev(fields: Mapping[int, Any]) -> bytes:
    flags = UInt32Value(value=fields[5] & ~os.ST_NODEV).SerializeToString()[1:]
    return b"\x28" + flags if fields[7] in (b"/", b"/v", b"/again") else b""


def test_a_container_that_was_isolated_meanwhile_has_no_processes_with_the_ids_of_others(runs: Counter) -> None:
    runs.change("stop", stateful=True)
    runs.api.patch(runs.url, {"config": {"security.idmap.isolated": "true"}})
    with pytest.raises(ApiError, match="The processes were stored with other user ids"):
        runs.change("start", stateful=True)
    runs.api.patch(runs.url, {"config": {"security.idmap.isolated": "false"}})
    reached = runs.count()
    runs.change("start", stateful=True)
    runs.goes_on_from(reached)


def test_a_volume_is_its_own_still(volume: dict[str, str], guest: Guest, runs: Counter) -> None:
    guest.plug(v=volume)
    assert guest.run("touch /v/file && mkdir /own && mount --bind /root /own")[0] == 0
    rest(runs)
    try:
        assert guest.run("stat -c %u /v/file /own/count && touch /v/file /own/count")[1].split() == ["0", "0"]
    finally:
        guest.power("stop")
        guest.server.put(guest.url, {"devices": {}, "profiles": ["default"]})


def test_a_container_gets_no_control_groups_beside_its_own(guest: Guest) -> None:
    """CRIU made some with names from its own memory, for an init that sees its groups from further below."""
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
    within(30, "it counts", lambda: runs.count() > 3)
    with pytest.raises(ApiError, match="left its control groups"):
        rest(runs)
    runs.goes_on_from(runs.count())


def test_processes_that_do_not_come_back_hold_up_no_other_container(
    guest: Guest, runs: Counter, fingerprint: str
) -> None:
    """When the daemon starts: a file that they had open has become a pipe."""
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
        within(50, "the next one runs", lambda: server.get("/1.0/containers/next")["status"] == "Running")
        server.lxc("stop", "--force", guest.name)
        assert runs.shown() == ("Stopped", True)
        server.wait_ready()
        file.unlink()
        runs.change("start")  # Nothing of them is left that would be in its way.
    finally:
        server.lxc("delete", "--force", "next", check=False)


def test_processes_that_come_back_for_nobody_are_in_no_ones_way(guest: Guest, runs: Counter) -> None:
    """The daemon is killed while they wait for such a pipe."""
    runs.change("stop", stateful=True)
    file = guest.rootfs / "root/all"
    file.unlink()
    os.mkfifo(file)
    guest.server.request("PUT", f"{guest.url}/state", {"action": "start", "stateful": True})
    begun = guest.server.directory / "logs/evil/restore-pid"
    within(30, "they come back", lambda: begun.read_text())
    guest.server.kill()
    guest.server.start().wait_ready()
    file.unlink()
    runs.change("start")


def test_colons_in_a_mount_point_give_no_mount_a_name(guest: Guest, runs: Counter) -> None:
    """CRIU took the end of one path for the name of the other mount, and so its source for a path of the host."""
    word = "CRIU:AUTOGENERATED"
    naming, named = f"/dev/fuse/a:b]:{word}", f"/dev/fuse/a]:b]:{word}:dev/fuse/a:b"
    made = f"mkdir -p {naming} {named} && mount -t tmpfs none {naming} && mount -t tmpfs /dev/null {named}"
    assert guest.run(f"umount /dev/fuse; rm -f /dev/fuse; {made} && echo own > {named}/file")[0] == 0
    rest(runs)
    assert guest.run(f"cat {named}/file") == (0, "own\n")


def test_a_device_that_was_taken_while_the_processes_rested_is_closed(guest: Guest, runs: Counter) -> None:
    """CRIU has written down the rules of then. Root inside has another node with the numbers."""
    bring(guest, "node", LOOPS)
    guest.plug(loops={"type": "unix-char", "source": "/dev/loop-control", "path": "/dev/loops"})
    assert guest.run("umount /dev/loops") == (0, "")
    assert "Operation not permitted" not in guest.run(": < /node")[1]
    runs.change("stop", stateful=True)
    guest.server.lxc("config", "device", "remove", guest.name, "loops")
    runs.change("start", stateful=True)
    assert "Operation not permitted" in guest.run(": < /node")[1]
