"""Container root tries to keep access to an unplugged device, whose numbers the next device will reuse."""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.lxc.mounts import _run_in_mount_namespace
from tests.harness.attacks.devices import liblxc_blocked, node, profile
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.attacks.hung_mounts import assert_responsive, hung_fuse_mount, mount_namespace
from tests.harness.daemons import ApiError, within
from tests.harness.namespaces import run

__all__ = ["node", "profile"]

pytestmark = pytest.mark.slow


def test_unplugged_device_is_denied_even_if_unmount_fails(guest: Guest, node: Path) -> None:
    guest.add_devices(stick={"type": "unix-char", "source": str(node), "path": "/dev/bus/stick", "required": "false"})
    guest.power("start")
    assert guest.run("mv /dev/bus /dev/kept && touch /dev/bus && : </dev/kept/stick") == (0, "")
    node.unlink()
    within(10, "device access is denied", lambda: guest.run(": </dev/kept/stick")[0] != 0)


@pytest.mark.release
def test_unplugged_device_is_denied_despite_failed_disk_unmount(guest: Guest, profile: str, node: Path) -> None:
    guest.add_devices(stick={"type": "unix-char", "source": str(node), "path": "/dev/stick", "required": "false"})
    guest.power("start")
    assert guest.run("mv /srv/shared /srv/kept && touch /srv/shared && : </dev/stick") == (0, "")
    assert guest.server.lxc("profile", "device", "remove", profile, "files", check=False).returncode
    node.unlink()
    within(10, "device access is denied", lambda: guest.run(": </dev/stick")[0] != 0)


def test_unplugged_device_is_denied_despite_failed_limit_update(guest: Guest, profile: str, node: Path) -> None:
    """With cgroup v1, the kernel rejects a memory limit below the current usage."""
    guest.add_devices(stick={"type": "unix-char", "source": str(node), "path": "/dev/stick", "required": "false"})
    guest.power("start")
    fill = "mkdir /full && mount -t tmpfs none /full && dd if=/dev/zero of=/full/file bs=1M count=64 2>/dev/null"
    assert guest.run(f"{fill} && : </dev/stick") == (0, "")
    if not guest.server.lxc("profile", "set", profile, "limits.memory", "32MB", check=False).returncode:
        pytest.skip("this kernel accepts a memory limit below the current usage")
    node.unlink()
    within(10, "device access is denied", lambda: guest.run(": </dev/stick")[0] != 0)


@pytest.mark.release
def test_old_numbers_are_denied_after_device_is_replaced(guest: Guest, node: Path) -> None:
    """The device is replaced between two checks, and root in any container can delay those checks."""
    guest.add_devices(stick={"type": "unix-char", "source": str(node), "path": "/dev/stick", "required": "false"})
    guest.power("start")
    assert guest.run("touch /kept && mount --bind /dev/stick /kept && : </kept") == (0, "")
    os.mknod(node.with_name("new"), stat.S_IFCHR | 0o600, Path("/dev/zero").stat().st_rdev)
    node.with_name("new").rename(node)
    within(10, "the old device numbers are denied", lambda: guest.run(": </kept")[0] != 0)
    within(10, "the new device is readable", lambda: guest.run("head -c 1 /dev/stick") == (0, "\0"))


@pytest.mark.release
def test_removed_device_is_denied_despite_failed_disk_unmount(guest: Guest, profile: str, node: Path) -> None:
    """A device that is no longer in the configuration is not watched."""
    stick = ("stick", "unix-char", f"source={node}", "path=/dev/stick", "required=false")
    guest.server.lxc("profile", "device", "add", profile, *stick)
    guest.power("start")
    assert guest.run("mv /srv/shared /srv/kept && touch /srv/shared && : </dev/stick") == (0, "")
    assert guest.run("touch /kept && mount --bind /dev/stick /kept && : </kept") == (0, "")
    assert guest.server.lxc("profile", "device", "remove", profile, "files", "stick", check=False).returncode
    assert guest.run(": </kept")[0] != 0


@pytest.mark.release
def test_unplugged_device_is_denied_despite_hung_fuse(guest: Guest, node: Path, fuse: None) -> None:
    """Unmounting the first node blocks on FUSE, and so does all other work on the container's devices."""
    other = node.with_name("other")
    os.mknod(other, stat.S_IFCHR | 0o600, os.makedev(1, 11))
    optional = {"type": "unix-char", "required": "false"}
    guest.add_devices(
        a={**optional, "source": str(other), "path": "/mnt/a"}, b={**optional, "source": str(node), "path": "/b"}
    )
    guest.power("start")
    assert guest.run("touch /kept && mount --bind /b /kept && : </kept") == (0, "")
    with hung_fuse_mount(guest, mount_namespace(guest), "/mnt"):
        other.unlink()
        assert_responsive(guest)
        node.unlink()
        within(10, "device access is denied", lambda: guest.run(": </kept")[0] != 0)


def test_rolled_back_update_restores_device_access(guest: Guest, node: Path) -> None:
    """The device cgroup rule is removed before the step that fails."""
    guest.add_devices(stick={"type": "unix-char", "source": str(node), "path": "/dev/stick"})
    guest.power("start")
    failing = guest.server.get(guest.url)
    del failing["devices"]["stick"]
    failing["config"]["linux.kernel_modules"] = "no_such_module"
    with pytest.raises(ApiError, match="no_such_module"):
        guest.server.put(guest.url, failing)
    within(10, "device access is restored", lambda: guest.run(": </dev/stick") == (0, ""))


class Bus:
    """A fake USB bus, visible only to the daemon, with one device at address 5 that always has the same numbers."""

    def __init__(self, root: Path) -> None:
        self._facts = root / "sys/bus/usb/devices/1-1"
        self._node = root / "dev/bus/usb/001/005"
        self._facts.mkdir(parents=True)
        self._node.parent.mkdir(parents=True)

    def plug_in(self, vendor: str) -> None:
        for name, value in {"idVendor": vendor, "idProduct": "0001", "busnum": "1", "devnum": "5"}.items():
            (self._facts / name).write_text(value)
        os.mknod(self._node, stat.S_IFCHR | 0o600, Path("/dev/loop-control").stat().st_rdev)

    def unplug(self) -> None:
        self._node.unlink()


@pytest.fixture
def bus(guest: Guest, profile: str) -> Iterator[Bus]:
    """Start the container first, since none can mount /sys while part of the daemon's /sys is overmounted."""
    guest.power("start")
    assert guest.server.process is not None
    pid = guest.server.process.pid
    with ExitStack() as undo:
        if not Path("/dev/bus").exists():
            Path("/dev/bus").mkdir()
            undo.callback(Path("/dev/bus").rmdir)
        for directory in ("/sys/bus", "/dev/bus"):
            run("nsenter", f"--target={pid}", "--mount", "mount", "-t", "tmpfs", "none", directory)
            undo.callback(run, "nsenter", f"--target={pid}", "--mount", "umount", "--lazy", directory)
        yield Bus(Path(f"/proc/{pid}/root"))


@pytest.mark.release
def test_device_rule_is_not_restored_for_different_usb_device(guest: Guest, profile: str, bus: Bus) -> None:
    """The failed disk unmount keeps the first USB device in the container's list of attached devices."""
    bus.plug_in("1a2b")
    guest.add_devices(stick={"type": "usb", "vendorid": "1a2b"})
    assert guest.run("mv /srv/shared /srv/kept && touch /srv/shared && : </dev/bus/usb/001/005") == (0, "")
    assert guest.server.lxc("profile", "device", "remove", profile, "files", check=False).returncode
    bus.unplug()
    within(10, "device access is denied", lambda: guest.run(": </dev/bus/usb/001/005")[0] != 0)
    bus.plug_in("ffff")
    assert_responsive(guest)
    assert guest.run(": </dev/bus/usb/001/005")[0] != 0


@pytest.mark.release
def test_device_unplugged_while_liblxc_is_blocked_is_denied_later(guest: Guest, node: Path) -> None:
    """A console client or any host user can block liblxc."""
    guest.add_devices(stick={"type": "unix-char", "source": str(node), "path": "/dev/stick", "required": "false"})
    guest.power("start")
    failures = guest.server.output().count("liblxc did not respond")
    with liblxc_blocked(guest):
        node.unlink()
        within(60, "two attempts fail", lambda: guest.server.output().count("liblxc did not respond") >= failures + 2)
        assert_responsive(guest)  # Wait for the last attempt to finish.
    within(15, "device access is denied", lambda: guest.run(": </dev/stick")[0] != 0)


@pytest.mark.release
def test_unplugged_device_is_denied_when_symlink_to_it_remains(guest: Guest, node: Path, outside: Outside) -> None:
    (link := outside.path / "link").symlink_to(node)
    guest.add_devices(stick={"type": "unix-char", "source": str(link), "path": "/dev/stick", "required": "false"})
    guest.power("start")
    assert guest.run("touch /kept && mount --bind /dev/stick /kept && : </kept") == (0, "")
    assert_responsive(guest)  # Wait for the device check that follows a start.
    node.unlink()
    within(10, "device access is denied", lambda: guest.run(": </kept")[0] != 0)


@pytest.mark.release
def test_device_rejected_while_liblxc_is_blocked_stays_denied(guest: Guest, node: Path) -> None:
    """Regression: liblxc added the rule after the daemon had timed out, so the rule was untracked."""
    stick = {"type": "unix-char", "source": str(node), "path": "/dev/stick", "required": "false"}
    guest.add_devices(stick=stick)
    guest.power("start")
    assert guest.run("touch /kept && mount --bind /dev/stick /kept && : </kept") == (0, "")
    guest.server.lxc("config", "device", "remove", guest.name, "stick")
    with liblxc_blocked(guest), pytest.raises(ApiError, match="liblxc did not respond"):
        guest.add_devices(stick=stick)
    assert_responsive(guest)
    assert guest.run(": </kept")[0] != 0


@pytest.mark.release
def test_reverting_failed_profile_update_removes_device(
    guest: Guest, profile: str, node: Path, fingerprint: str
) -> None:
    """Root in another container makes the update fail. Regression: the revert was treated as a no-op."""
    other = Guest(guest.server, "other")
    guest.power("start")
    guest.server.lxc("launch", fingerprint, other.name, "--profile", "default", "--profile", profile)
    try:
        assert other.run("touch /dev/bus") == (0, "")
        stick = ("stick", "unix-char", f"source={node}", "path=/dev/bus/stick")
        assert guest.server.lxc("profile", "device", "add", profile, *stick, check=False).returncode
        assert guest.run(": </dev/bus/stick") == (0, "")
        guest.server.lxc("profile", "device", "remove", profile, "stick")
        within(10, "device access is denied", lambda: guest.run(": </dev/bus/stick")[0] != 0)
    finally:
        guest.server.lxc("delete", "--force", other.name)


@pytest.mark.release
def test_profile_device_is_denied_despite_hung_fuse(guest: Guest, profile: str, node: Path, fuse: None) -> None:
    """The preceding update is blocked on FUSE, but the client still gets a response."""
    guest.server.lxc("profile", "device", "add", profile, "stick", "unix-char", f"source={node}", "path=/dev/stick")
    guest.power("start")
    assert guest.run("touch /kept && mount --bind /dev/stick /kept && : </kept") == (0, "")
    with hung_fuse_mount(guest, mount_namespace(guest), "/srv"):
        guest.server.lxc("profile", "device", "remove", profile, "files")
        guest.server.lxc("profile", "device", "remove", profile, "stick")
        assert guest.run(": </kept")[0] != 0


@pytest.mark.release
def test_mount_thread_imports_modules_from_host(guest: Guest) -> None:
    """Python can collect garbage in any thread, and imports codecs to print errors that occur during that."""
    guest.power("start")
    init, result = Process.open(guest.server.get(f"{guest.url}/state")["pid"]), list[bool]()
    assert init is not None
    _run_in_mount_namespace(init, lambda: result.append(os.access(os.__file__, os.R_OK)))
    assert result == [True]
