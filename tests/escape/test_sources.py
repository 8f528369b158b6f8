"""A directory of one container is the source of a disk, and root in that container puts a link in its place."""

from pathlib import Path

import pytest

from tests.escape.conftest import Guest, Outside
from tests.harness.daemons import ApiError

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
