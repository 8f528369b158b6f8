"""A device's source is a directory in a container, whose root user replaces it with a symlink."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.attacks.guest import Guest, Outside
from tests.harness.attacks.hung_mounts import assert_responsive, hung_fuse_mount, mount_namespace
from tests.harness.cgroups import cgroups_of
from tests.harness.daemons import ApiError
from tests.harness.echo import serve, talk

pytestmark = pytest.mark.slow


@pytest.fixture
def given(guest: Guest, outside: Outside) -> Path:
    """The source path, already replaced with a symlink to a host directory."""
    guest.power("start")
    assert guest.run(f"ln -s {outside.path} /given") == (0, "")
    return guest.rootfs / "given"


@pytest.mark.parametrize("more", [{}, {"readonly": "true"}, {"recursive": "true"}], ids=str)
def test_start_rejects_disk_source_symlink_in_pool(guest: Guest, given: Path, more: dict[str, str]) -> None:
    guest.power("stop")
    guest.add_devices(given={"type": "disk", "source": str(given), "path": "/disk", **more})
    with pytest.raises(ApiError, match="given is a symlink inside a storage pool"):
        guest.power("start")


def test_hotplug_rejects_disk_source_symlink_in_pool(guest: Guest, given: Path, outside: Outside) -> None:
    """The symlink is an intermediate path component, reached through a symlink of the host."""
    (outside.path / "own").symlink_to(given)
    with pytest.raises(ApiError, match="given is a symlink inside a storage pool"):
        guest.add_devices(given={"type": "disk", "source": str(outside.path / "own" / "secret"), "path": "/disk"})


@pytest.mark.release
def test_disk_source_symlink_outside_pool_is_followed(guest: Guest, outside: Outside) -> None:
    (guest.rootfs / "plain").write_text("seen\n")
    (outside.path / "pool").symlink_to(guest.rootfs / "plain")
    (outside.path / "host").symlink_to("secret")
    guest.power("start")
    guest.add_devices(
        **{one: {"type": "disk", "source": str(outside.path / one), "path": f"/{one}"} for one in ("pool", "host")}
    )
    assert guest.run("cat /pool /host") == (0, f"seen\n{outside.secret}")


def test_proxy_does_not_connect_through_symlink_in_pool(guest: Guest) -> None:
    """The proxy connects as host root, so the container could control the daemon through its socket."""
    guest.power("start")
    present = f"unix:{guest.rootfs}/app"
    guest.add_devices(px={"type": "proxy", "bind": "container", "listen": "tcp:127.0.0.1:8080", "connect": present})
    inside = ["nsenter", "--net", "--target", str(guest.server.get(f"{guest.url}/state")["pid"])]
    assert guest.run(f"ln -s {guest.server.directory}/unix.socket /app") == (0, "")
    with pytest.raises(AssertionError, match="closed without an answer|reset"):
        talk(inside, "tcp:127.0.0.1:8080", "GET /1.0/certificates HTTP/1.1\r\nHost: lxd\r\n\r\n")
    assert guest.run("rm /app") == (0, "")
    with serve([], "unix:app", directory=str(guest.rootfs)):
        assert talk(inside, "tcp:127.0.0.1:8080", "hello").endswith(" hello")


@pytest.mark.release
def test_proxy_does_not_listen_through_symlink_in_pool(guest: Guest, given: Path, outside: Outside) -> None:
    """The proxy could replace any host socket of that name."""
    with pytest.raises(ApiError, match="given is a symlink inside a storage pool"):
        guest.add_devices(px={"type": "proxy", "listen": f"unix:{given}/app", "connect": "tcp:127.0.0.1:80"})
    assert outside.is_untouched()
    guest.add_devices(px={"type": "proxy", "listen": f"unix:{guest.rootfs}/app", "connect": "tcp:127.0.0.1:80"})
    assert (guest.rootfs / "app").is_socket()


@pytest.mark.release
def test_unix_device_source_in_pool_is_rejected(guest: Guest, given: Path, outside: Outside) -> None:
    """Otherwise the container could choose which host device it gets."""
    (outside.path / "node").symlink_to("/dev/loop-control")
    with pytest.raises(ApiError, match="is inside a storage pool"):
        guest.add_devices(node={"type": "unix-char", "source": str(given / "node"), "path": "/dev/node"})


@contextmanager
def symlink_to_hung_fuse(guest: Guest) -> Iterator[None]:
    """Make /given a symlink into a hung FUSE mount. Container root can guess the host PID of its init."""
    pid = guest.server.get(f"{guest.url}/state")["pid"]
    with hung_fuse_mount(guest, mount_namespace(guest), "/mnt"):
        assert guest.run(f"rm -rf /given; ln -s /proc/{pid}/root/mnt/never /given") == (0, "")
        yield


@pytest.mark.release
def test_config_update_does_not_stat_disk_source_in_pool(guest: Guest, fuse: None) -> None:
    """Regression: checking whether a recursive disk's source is a directory blocked the daemon."""
    guest.power("start")
    assert guest.run("mkdir /given") == (0, "")
    guest.add_devices(
        given={"type": "disk", "source": str(guest.rootfs / "given"), "path": "/disk", "recursive": "true"}
    )
    with symlink_to_hung_fuse(guest):
        assert guest.server.request("PATCH", guest.url, {"config": {"user.any": "1"}}, timeout=5)[0] == 200


@pytest.mark.release
def test_optional_unix_device_in_pool_is_not_watched(guest: Guest, fuse: None) -> None:
    """Regression: the daemon blocked as soon as the symlink appeared."""
    guest.power("start")
    node = {"type": "unix-char", "source": str(guest.rootfs / "given" / "node"), "path": "/dev/n", "required": "false"}
    guest.add_devices(node=node | {"major": "1", "minor": "3"})
    with symlink_to_hung_fuse(guest):
        assert_responsive(guest)
    assert guest.run("rm /given") == (0, "")
    with pytest.raises(ApiError, match="is inside a storage pool"):
        guest.add_devices(node=node)


@pytest.mark.release
def test_start_of_other_container_does_not_block_on_symlink(guest: Guest, fingerprint: str, fuse: None) -> None:
    """Regression: checking whether the source exists blocked forever."""
    guest.power("start")
    disk = {"type": "disk", "source": str(guest.rootfs / "given"), "path": "/disk"}
    other = {"name": "other", "source": {"type": "image", "fingerprint": fingerprint}, "devices": {"given": disk}}
    guest.server.post("/1.0/containers", other)
    try:
        with symlink_to_hung_fuse(guest), pytest.raises(ApiError, match="given is a symlink inside a storage pool"):
            guest.server.call("PUT", "/1.0/containers/other/state", {"action": "start"}, timeout=10)
    finally:
        guest.server.lxc("delete", "--force", "other", check=False)


@pytest.mark.release
@pytest.mark.parametrize("swap", ["", "ln -s /proc /given"])
@pytest.mark.cgroup("io")
def test_io_limits_apply_after_disk_source_is_moved(guest: Guest, swap: str) -> None:
    """Regression: a symlink made every update fail, and new limits were ignored if the source was missing."""
    guest.power("start")
    assert guest.run("mkdir /given") == (0, "")
    disk = {"type": "disk", "source": str(guest.rootfs / "given"), "path": "/disk"}
    guest.add_devices(given=disk | {"limits.read": "9999999"})
    assert guest.run(f"mv /given /kept; {swap}") == (0, "")
    guest.add_devices(given=disk | {"limits.read": "7777777"})
    groups = cgroups_of(guest.server, guest.name)
    assert "7777777" in (groups.read("blkio", "blkio.throttle.read_bps_device") or groups.read("io", "io.max") or "")


@pytest.mark.release
def test_profile_unix_device_in_pool_is_not_watched(guest: Guest, fuse: None) -> None:
    """A profile keeps an update that one of its containers rejects. Regression: the daemon then blocked."""
    guest.server.post("/1.0/profiles", {"name": "nodes"})
    guest.server.patch(guest.url, {"profiles": ["default", "nodes"]})
    node = {"type": "unix-char", "source": str(guest.rootfs / "given" / "node"), "path": "/dev/n", "required": "false"}
    guest.power("start")
    with pytest.raises(ApiError, match="is inside a storage pool"):
        guest.server.patch("/1.0/profiles/nodes", {"devices": {"node": node}})
    with symlink_to_hung_fuse(guest):
        assert_responsive(guest)
