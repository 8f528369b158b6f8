"""Interception of system calls, and what a container must not gain from it."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow

URL = "/1.0/instances/c1"
KEYS = {
    f"security.syscalls.intercept.{name}": "true" for name in ("mknod", "setxattr", "sched_setscheduler", "sysinfo")
}
OPAQUE = "trusted.overlay.opaque"
_PROBE = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/sysinfo.h>
#include <sys/xattr.h>
int main(int argc, char **argv) {
    if (!strcmp(argv[1], "sysinfo")) {
        static const struct sysinfo read_only = {1};
        struct sysinfo s;
        if (sysinfo(&s) || !sysinfo((void *)&read_only) || errno != EFAULT || !sysinfo((void *)8))
            return 1;
        printf("%lu %lu %d %ld\n", s.totalram * s.mem_unit, s.freeram * s.mem_unit, s.procs, s.uptime);
        return 0;
    }
    if (!strcmp(argv[1], "setxattr"))
        return setxattr(argv[2], argv[3], "y", 1, 0) ? errno : 0;
    struct sched_param none = {0};
    int pid = atoi(argv[2]);
    /* Leaving SCHED_IDLE needs CAP_SYS_NICE, as real-time policies do, but works with any cpu cgroup. */
    return sched_setscheduler(pid, SCHED_IDLE, &none) || sched_setscheduler(pid, SCHED_OTHER, &none) ? errno : 0;
}
"""
"""A program that makes the calls for which busybox has no command, and exits with the errno."""


@pytest.fixture(scope="module")
def shared(directory: Path) -> Path:
    """A host directory that the container sees at /mnt. It holds the probe program."""
    shared = directory / "shared"
    (shared / "public").mkdir(parents=True)
    (shared / "public").chmod(0o777)
    (shared / "probe.c").write_text(_PROBE)
    run("gcc", "-static", "-o", str(shared / "probe"), str(shared / "probe.c"))
    return shared


@pytest.fixture(scope="module")
def guest(server: Daemon, fingerprint: str, shared: Path) -> Iterator[Daemon]:
    """The server, with the running container c1, which intercepts all supported calls."""
    server.lxc("init", fingerprint, "c1")
    disk = {"type": "disk", "source": str(shared), "path": "/mnt"}
    server.patch(URL, {"config": KEYS | {"limits.kernel.nice": "0"}, "devices": {"shared": disk}})
    server.put(f"{URL}/state", {"action": "start"})
    yield server
    server.lxc("delete", "--force", "c1")


def shell(server: Daemon, script: str, user: int = 0) -> str:
    """Run a script in c1 and return its output, including errors."""
    done = server.lxc("exec", "-T", f"--user={user}", "c1", "--", "sh", "-c", f"exec 2>&1; {script}", check=False)
    return done.stdout.decode().strip()


def helper_pid(server: Daemon) -> str:
    return (server.directory / "devices/c1/interception..pid").read_text().partition(" ")[0]


@pytest.mark.extension("seccomp_notify")
@pytest.mark.extension("container_syscall_intercept")
def test_harmless_device_is_created_as_the_caller(guest: Daemon) -> None:
    script = "cd /root; umask 027; mknod zero c 1 5; stat -c '%F %t:%T %u:%g %a' zero; head -c 3 zero | wc -c"
    assert shell(guest, script).splitlines() == ["character special file 1:5 0:0 640", "3"]
    assert "File exists" in shell(guest, "mknod /root/zero c 1 5")
    script = "mkdir -m 700 /own; chown 7:7 /own; mknod /proc/self/fd/5/null c 1 3 5</own; ls /own"
    assert shell(guest, script) == "null"


def test_other_devices_and_unprivileged_callers_are_refused(guest: Daemon) -> None:
    shell(guest, "mkdir -m 777 /open")
    for script, user in (
        ("mknod /open/mem c 1 1", 0),
        ("mknod /open/ram b 1 3", 0),
        ("mknod /open/null c 1 3", 1000),
        ("unshare -r mknod /open/null c 1 3", 1000),
        ("mknod /dev/unusable c 1 3", 0),
    ):
        assert "mknod: " in (output := shell(guest, script, user)) and "not permitted" in output, script
    assert shell(guest, "ls /open; ls /dev | grep unusable") == ""
    assert "not permitted" in shell(guest, "mknod /root/console c 5 1 && : < /root/console")


@pytest.mark.release
def test_console_node_is_useless_to_other_containers(guest: Daemon, shared: Path, fingerprint: str) -> None:
    """A container without interception can get the node through a shared directory, or as a descriptor."""
    assert shell(guest, "mknod /mnt/public/console c 5 1") == ""
    guest.lxc("init", fingerprint, "c2")
    guest.lxc("config", "device", "add", "c2", "shared", "disk", f"source={shared}", "path=/mnt")
    guest.lxc("start", "c2")
    opened = guest.lxc("exec", "-T", "c2", "--", "sh", "-c", ": </mnt/public/console", check=False)
    guest.lxc("delete", "--force", "c2")
    (shared / "public/console").unlink()
    assert b"not permitted" in opened.stderr


def test_paths_are_resolved_with_the_callers_root_and_permissions(guest: Daemon, shared: Path) -> None:
    assert "Permission denied" in shell(guest, "mknod /mnt/null c 1 3")
    assert "No such file" in shell(guest, f"ln -s {shared}/public /root/link; mknod /root/link/null c 1 3")
    assert not list(shared.rglob("null"))
    script = "mkdir /jail; cp /bin/busybox /jail; chroot /jail /busybox mknod /../null c 1 3; ls /jail"
    assert shell(guest, script).split() == ["busybox", "null"]


@pytest.mark.release
def test_only_the_opaque_attribute_is_set_and_only_on_own_directories(guest: Daemon, shared: Path) -> None:
    layer = Path(f"/proc/{guest.get(f'{URL}/state')['pid']}/root/layer")
    shell(guest, "mkdir /layer; chown 1000 /layer")
    assert shell(guest, f"/mnt/probe setxattr /layer {OPAQUE}; echo $?", user=1000) == "1"
    assert shell(guest, "/mnt/probe setxattr /layer trusted.other; echo $?") == "1"
    assert shell(guest, f"/mnt/probe setxattr /mnt/public {OPAQUE}; echo $?") == "1"
    assert OPAQUE not in os.listxattr(layer) + os.listxattr(shared / "public")
    assert shell(guest, f"/mnt/probe setxattr /layer {OPAQUE}; echo $?") == "0"
    assert os.getxattr(layer, OPAQUE) == b"y"


@pytest.mark.extension("container_syscall_intercept_sched_setscheduler")
def test_root_changes_scheduling_policies_in_the_container_only(guest: Daemon) -> None:
    assert shell(guest, "/mnt/probe sched 0; echo $?; /mnt/probe sched 1; echo $?").split() == ["0", "0"]
    assert shell(guest, "/mnt/probe sched 0; echo $?", user=1000) == "1"
    assert shell(guest, f"/mnt/probe sched {helper_pid(guest)}; echo $?") == "3"


@pytest.mark.release
def test_interception_outlives_the_daemon_and_its_own_process(guest: Daemon) -> None:
    init = guest.get(f"{URL}/state")["pid"]
    root = Path(f"/proc/{init}/root/root")
    shell(
        guest, "mkfifo /root/go; setsid sh -c 'read x </root/go; mknod /root/late c 1 3' </dev/null >/dev/null 2>&1 &"
    )
    guest.kill()
    (root / "go").write_text("\n")
    within(20, "the node", (root / "late").is_char_device)
    guest.start().wait_ready()
    os.kill(int(old := helper_pid(guest)), signal.SIGKILL)
    within(20, "a new helper", lambda: helper_pid(guest) not in ("", old))
    assert shell(guest, "mknod /root/again c 1 3; echo $?") == "0"


@pytest.mark.release
@pytest.mark.cgroup("memory", "pids")
def test_sysinfo_follows_the_memory_limit(guest: Daemon) -> None:
    for limit in (128, 192):
        guest.patch(URL, {"config": {"limits.memory": f"{limit}MiB"}})
        assert shell(guest, "/mnt/probe sysinfo", user=1000).split()[0] == str(limit << 20)


@pytest.mark.extension("container_syscall_intercept_sysinfo")
@pytest.mark.cgroup("memory", "pids")
@pytest.mark.parametrize("privileged", ["false", "true"])
def test_sysinfo_describes_the_container(guest: Daemon, fingerprint: str, shared: Path, privileged: str) -> None:
    keys = ("limits.memory=128MiB", "security.syscalls.intercept.sysinfo=true", f"security.privileged={privileged}")
    before = time.clock_gettime(time.CLOCK_BOOTTIME)
    guest.lxc("launch", fingerprint, "c3", *(f"--config={key}" for key in keys))
    guest.lxc("file", "push", str(shared / "probe"), "c3/probe")
    output = guest.lxc("exec", "-T", "c3", "/probe", "sysinfo").stdout
    guest.lxc("delete", "--force", "c3")
    total, free, processes, uptime = map(int, output.split())
    assert 0 < free < total == 128 << 20
    assert 2 <= processes < 20
    assert 0 < uptime < time.clock_gettime(time.CLOCK_BOOTTIME) - before + 2


@pytest.mark.cgroup("memory", "pids")
def test_container_cannot_make_sysinfo_read_host_files(guest: Daemon, tmp_path: Path) -> None:
    """The monitor has the container's devpts open, and /proc shows the path at which the container has put it."""
    cgroup = Path(f"/proc/{helper_pid(guest)}/cmdline").read_text().split("\0")[-2]
    bait = tmp_path / cgroup
    bait.mkdir()
    (bait / "memory.stat").write_text("shmem 0")
    (bait / "memory.max").write_text("4242")
    if error := shell(guest, f"mkdir -p {bait} && mount --make-rprivate / && mount --move /dev/pts {bait}"):
        pytest.skip(f"the container may not move its devpts: {error}")
    output = shell(guest, f"/mnt/probe sysinfo; mount --move {bait} /dev/pts")
    assert int(output.split()[0]) > 4242


@pytest.mark.release
def test_commands_start_reliably(guest: Daemon) -> None:
    """Attaching with a seccomp listener is racy in liblxc. A failed attempt must neither run nor print anything."""
    for _ in range(30):
        assert guest.lxc("exec", "-T", "c1", "--", "sh", "-c", "echo >>/root/count").stderr == b""
    assert shell(guest, "wc -l </root/count") == "30"


@pytest.mark.release
def test_interception_excludes_a_raw_policy(guest: Daemon) -> None:
    with pytest.raises(ApiError, match="raw.seccomp is mutually exclusive"):
        guest.patch(URL, {"config": {"raw.seccomp": "2\nblacklist\n"}})
