"""A directory of one container is named in a device, and root in that container puts a link in its place."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.escape.conftest import Guest, Outside
from tests.escape.test_commands import deaf_files, keeps_answering, mounts
from tests.harness.daemons import ApiError
from tests.harness.echo import serve, talk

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
