"""A directory of one container is named in a device, and root in that container puts a link in its place."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.escape.conftest import Guest, Outside
from tests.escape.test_commands import deaf_files, keeps_answering, mounts
from tests.harness.daemons import ApiError
from tests.harness.echo import serve, talk
from tests.harness.groups import groups_of

pytestmark = pytest.mark.slow


@pytest.fixture
def given(guest: Guest, outside: Outside) -> Path:
    """The directory, which is a link to one of the host by now."""
    guest.power("start")
    assert guest.run(f"ln -s {outside.path} /given") == (0, "")
    return guest.rootfs / "given"


@pytest.mark.parametrize("more", [{}, {"readonly": "true"}, {"recursive": "true"}], ids=str)
def test_a_start_follows_no_link_in_a_pool(guest: Guest, given: Path, more: dict[str, str]) -> None:
    guest.power("stop")
    guest.plug(given={"type": "disk", "source": str(given), "path": "/disk", **more})
    with pytest.raises(ApiError, match="given is a link in a storage pool"):
        guest.power("start")


def test_a_disk_is_not_plugged_through_such_a_link(guest: Guest, given: Path, outside: Outside) -> None:
    """Nor where it is on the way, behind a link of the host's own."""
    (outside.path / "own").symlink_to(given)
    with pytest.raises(ApiError, match="given is a link in a storage pool"):
        guest.plug(given={"type": "disk", "source": str(outside.path / "own" / "secret"), "path": "/disk"})


def test_links_of_the_host_are_followed(guest: Guest, outside: Outside) -> None:
    (guest.rootfs / "plain").write_text("seen\n")
    (outside.path / "pool").symlink_to(guest.rootfs / "plain")
    (outside.path / "host").symlink_to("secret")
    guest.power("start")
    guest.plug(
        **{one: {"type": "disk", "source": str(outside.path / one), "path": f"/{one}"} for one in ("pool", "host")}
    )
    assert guest.run("cat /pool /host") == (0, f"seen\n{outside.secret}")


def test_a_proxy_connects_through_no_link_in_a_pool(guest: Guest) -> None:
    """It comes as root of the host, so the daemon's own socket obeyed the container."""
    guest.power("start")
    there = f"unix:{guest.rootfs}/app"
    guest.plug(px={"type": "proxy", "bind": "container", "listen": "tcp:127.0.0.1:8080", "connect": there})
    inside = ["nsenter", "--net", "--target", str(guest.server.get(f"{guest.url}/state")["pid"])]
    assert guest.run(f"ln -s {guest.server.directory}/unix.socket /app") == (0, "")
    with pytest.raises(AssertionError, match="closed without an answer|reset"):
        talk(inside, "tcp:127.0.0.1:8080", "GET /1.0/certificates HTTP/1.1\r\nHost: lxd\r\n\r\n")
    assert guest.run("rm /app") == (0, "")
    with serve([], "unix:app", directory=str(guest.rootfs)):
        assert talk(inside, "tcp:127.0.0.1:8080", "hello").endswith(" hello")


def test_a_proxy_listens_behind_no_link_in_a_pool(guest: Guest, given: Path, outside: Outside) -> None:
    """It took the place of any socket of the host with that name."""
    with pytest.raises(ApiError, match="given is a link in a storage pool"):
        guest.plug(px={"type": "proxy", "listen": f"unix:{given}/app", "connect": "tcp:127.0.0.1:80"})
    assert outside.is_untouched()
    guest.plug(px={"type": "proxy", "listen": f"unix:{guest.rootfs}/app", "connect": "tcp:127.0.0.1:80"})
    assert (guest.rootfs / "app").is_socket()


def test_no_node_is_found_through_a_link_in_a_pool(guest: Guest, given: Path, outside: Outside) -> None:
    """The container chose which device of the host it got."""
    (outside.path / "node").symlink_to("/dev/loop-control")
    with pytest.raises(ApiError, match="lies in a storage pool"):
        guest.plug(node={"type": "unix-char", "source": str(given / "node"), "path": "/dev/node"})


@contextmanager
def deaf_link(guest: Guest) -> Iterator[None]:
    """/given leads to files that never answer. Root inside can guess the number that its init has on the host."""
    pid = guest.server.get(f"{guest.url}/state")["pid"]
    with deaf_files(guest, mounts(guest), "/mnt"):
        assert guest.run(f"rm -rf /given; ln -s /proc/{pid}/root/mnt/never /given") == (0, "")
        yield


def test_a_change_of_the_configuration_does_not_look_into_a_pool(guest: Guest, fuse: None) -> None:
    """The whole daemon waited there, to learn whether the source of a recursive disk is a directory."""
    guest.power("start")
    assert guest.run("mkdir /given") == (0, "")
    guest.plug(given={"type": "disk", "source": str(guest.rootfs / "given"), "path": "/disk", "recursive": "true"})
    with deaf_link(guest):
        assert guest.server.request("PATCH", guest.url, {"config": {"user.any": "1"}}, timeout=5)[0] == 200


def test_no_node_is_waited_for_in_a_pool(guest: Guest, fuse: None) -> None:
    """The whole daemon waited there, as soon as the link appeared."""
    guest.power("start")
    node = {"type": "unix-char", "source": str(guest.rootfs / "given" / "node"), "path": "/dev/n", "required": "false"}
    guest.plug(node=node | {"major": "1", "minor": "3"})
    with deaf_link(guest):
        keeps_answering(guest)
    assert guest.run("rm /given") == (0, "")
    with pytest.raises(ApiError, match="lies in a storage pool"):
        guest.plug(node=node)


def test_another_container_does_not_wait_behind_a_link_for_its_start(
    guest: Guest, fingerprint: str, fuse: None
) -> None:
    """It waited for ever, to learn whether the source is there."""
    guest.power("start")
    disk = {"type": "disk", "source": str(guest.rootfs / "given"), "path": "/disk"}
    other = {"name": "other", "source": {"type": "image", "fingerprint": fingerprint}, "devices": {"given": disk}}
    guest.server.post("/1.0/containers", other)
    try:
        with deaf_link(guest), pytest.raises(ApiError, match="given is a link in a storage pool"):
            guest.server.ask("PUT", "/1.0/containers/other/state", {"action": "start"}, timeout=10)
    finally:
        guest.server.lxc("delete", "--force", "other", check=False)


@pytest.mark.parametrize("swap", ["", "ln -s /proc /given"])
@pytest.mark.cgroup("io")
def test_rates_are_those_of_the_volume_whatever_becomes_of_the_source(guest: Guest, swap: str) -> None:
    """A link had every change refused, the removal of the disk too. Without a source new rates were not set."""
    guest.power("start")
    assert guest.run("mkdir /given") == (0, "")
    disk = {"type": "disk", "source": str(guest.rootfs / "given"), "path": "/disk"}
    guest.plug(given=disk | {"limits.read": "9999999"})
    assert guest.run(f"mv /given /kept; {swap}") == (0, "")
    guest.plug(given=disk | {"limits.read": "7777777"})
    groups = groups_of(guest.server, guest.name)
    assert "7777777" in (groups.read("blkio", "blkio.throttle.read_bps_device") or groups.read("io", "io.max") or "")


def test_no_node_of_a_profile_is_waited_for_in_a_pool(guest: Guest, fuse: None) -> None:
    """A profile keeps a change that one of its containers refuses. The whole daemon waited then."""
    guest.server.post("/1.0/profiles", {"name": "nodes"})
    guest.server.patch(guest.url, {"profiles": ["default", "nodes"]})
    node = {"type": "unix-char", "source": str(guest.rootfs / "given" / "node"), "path": "/dev/n", "required": "false"}
    guest.power("start")
    with pytest.raises(ApiError, match="lies in a storage pool"):
        guest.server.patch("/1.0/profiles/nodes", {"devices": {"node": node}})
    with deaf_link(guest):
        keeps_answering(guest)
