"""Container root tries to keep devices that a profile update removes."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.attacks.devices import liblxc_blocked, node, profile
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.attacks.hung_mounts import hung_fuse_mount, mount_namespace
from tests.harness.daemons import scaled_timeout, within

__all__ = ["node", "profile"]
pytestmark = pytest.mark.slow
DOOR = {"type": "proxy", "bind": "container", "listen": "tcp:127.0.0.1:8080", "connect": "tcp:127.0.0.1:9"}
LISTENS = "grep -q ':1F90 00000000:0000 0A' /proc/net/tcp"


def reboot_until(guest: Guest, is_at_step: Callable[[], bool]) -> None:
    """Reboot a container from inside, and return at a brief step of its start. Reboot again if the step is missed."""
    deadline = time.monotonic() + scaled_timeout(30)
    seen = None
    while not is_at_step():
        assert time.monotonic() < deadline, "no start was seen at the step"
        if (reboots := guest.server.output().count("instance has rebooted")) != seen:
            seen = reboots
            assert guest.server.request("POST", f"{guest.url}/exec", {"command": ["reboot", "-n", "-f"]})[0] == 202
        time.sleep(0.001)


@pytest.mark.release
def test_disk_removed_during_reboot_is_detached(guest: Guest, profile: str, outside: Outside) -> None:
    """The start has already read the configuration, and the update finds no running container."""
    starting = guest.server.directory / "devices" / guest.name / "starting"
    guest.power("start")
    assert guest.run("cat /srv/shared/files/secret") == (0, outside.secret)
    reboot_until(guest, starting.exists)
    guest.server.put(f"/1.0/profiles/{profile}", {"devices": {}})
    within(20, "the container has rebooted", lambda: not starting.exists())
    within(10, "the disk is detached", lambda: guest.run("test ! -e /srv/shared/files/secret") == (0, ""))


@pytest.mark.release
def test_hung_fuse_does_not_block_update_of_other_container(guest: Guest, profile: str, fuse: None) -> None:
    server, other = guest.server, Guest(guest.server, f"{guest.name}-later")
    server.lxc("copy", guest.name, other.name)
    try:
        server.lxc("start", guest.name, other.name)
        with hung_fuse_mount(guest, mount_namespace(guest), "/srv"):
            server.lxc("profile", "device", "remove", profile, "files")
            assert other.run("test ! -e /srv/shared/files/secret") == (0, "")
            server.lxc("profile", "device", "add", profile, "zero", "unix-char", "source=/dev/zero", "path=/next")
            assert other.run("test -c /next") == (0, "")
    finally:
        server.lxc("delete", "--force", other.name)


def starts_a_proxy(guest: Guest) -> bool:
    """Return whether the daemon has a child that is becoming a proxy process."""
    assert guest.server.process is not None
    with suppress(OSError):
        for children in Path(f"/proc/{guest.server.process.pid}/task").glob("*/children"):
            if any(b"forkproxy" in Path("/proc", pid, "cmdline").read_bytes() for pid in children.read_text().split()):
                return True
    return False


@pytest.mark.release
def test_proxy_removed_during_reboot_is_stopped(guest: Guest, profile: str) -> None:
    """The update finds no proxy process yet, and the start goes on to create one."""
    guest.server.put(f"/1.0/profiles/{profile}", {"devices": {"door": DOOR}})
    guest.power("start")
    assert guest.run(LISTENS) == (0, "")
    starting = guest.server.directory / "devices" / guest.name / "starting"
    reboot_until(guest, lambda: starting.exists() and starts_a_proxy(guest))
    guest.server.put(f"/1.0/profiles/{profile}", {"devices": {}})
    within(20, "the container has rebooted", lambda: not starting.exists())
    within(5, "the proxy is stopped", lambda: guest.run(LISTENS) == (1, ""))


def test_proxy_is_removed_even_if_disk_unmount_fails(guest: Guest, profile: str) -> None:
    guest.server.patch(f"/1.0/profiles/{profile}", {"devices": {"door": DOOR}})
    guest.power("start")
    assert guest.run(f"mv /srv/shared /srv/kept && touch /srv/shared && {LISTENS}") == (0, "")
    assert guest.server.lxc("profile", "device", "remove", profile, "files", "door", check=False).returncode
    assert guest.run(LISTENS) == (1, "")


def test_proxy_is_removed_even_if_limit_update_fails(guest: Guest, profile: str) -> None:
    """With cgroup v1, the kernel rejects a memory limit below the current usage."""
    guest.server.patch(f"/1.0/profiles/{profile}", {"devices": {"door": DOOR}})
    guest.power("start")
    fill = "mkdir /full && mount -t tmpfs none /full && dd if=/dev/zero of=/full/file bs=1M count=64 2>/dev/null"
    assert guest.run(f"{fill} && {LISTENS}") == (0, "")
    if not guest.server.lxc("profile", "set", profile, "limits.memory", "32MB", check=False).returncode:
        pytest.skip("this kernel accepts a memory limit below the current usage")
    assert guest.server.lxc("profile", "device", "remove", profile, "door", check=False).returncode
    assert guest.run(LISTENS) == (1, "")


@pytest.mark.release
def test_proxy_is_removed_even_if_liblxc_is_blocked(guest: Guest, profile: str, node: Path) -> None:
    """Any host user can block liblxc, so removing a proxy must not wait for a device cgroup update."""
    stick = {"type": "unix-char", "source": str(node), "path": "/dev/stick"}
    guest.server.patch(f"/1.0/profiles/{profile}", {"devices": {"door": DOOR, "stick": stick}})
    guest.power("start")
    sockets = Path(f"/proc/{guest.server.get(f'{guest.url}/state')['pid']}/net/tcp")
    assert ":1F90 " in sockets.read_text()
    with liblxc_blocked(guest):
        guest.server.lxc("profile", "device", "remove", profile, "door", "stick", check=False)
        within(45, "the proxy is stopped", lambda: ":1F90 " not in sockets.read_text())
