"""Root in a container wants to keep what a change of a profile takes from it."""

import time

import pytest

from tests.escape.conftest import Guest, Outside
from tests.escape.test_commands import deaf_files, mounts
from tests.escape.test_unplugged import profile
from tests.harness.daemons import within

__all__ = ["profile"]
pytestmark = pytest.mark.slow


def test_a_reboot_keeps_no_disk_that_is_taken_meanwhile(guest: Guest, profile: str, outside: Outside) -> None:
    """The start had read the documents, and the change found nothing that ran."""
    starting = guest.server.directory / "devices" / guest.name / "starting"
    guest.power("start")
    assert guest.run("cat /srv/shared/files/secret") == (0, outside.secret)
    guest.run("(sleep 1; reboot -f) >/dev/null 2>&1 &")
    deadline = time.monotonic() + 20
    while not starting.exists():
        assert time.monotonic() < deadline
        time.sleep(0.001)
    guest.server.put(f"/1.0/profiles/{profile}", {"devices": {}})
    within(20, "it runs again", lambda: not starting.exists())
    within(10, "the disk has gone", lambda: guest.run("test ! -e /srv/shared/files/secret") == (0, ""))


def test_files_that_never_answer_hold_up_no_change_of_another_container(guest: Guest, profile: str, fuse: None) -> None:
    server, other = guest.server, Guest(guest.server, f"{guest.name}-later")
    server.lxc("copy", guest.name, other.name)
    try:
        server.lxc("start", guest.name, other.name)
        with deaf_files(guest, mounts(guest), "/srv"):
            server.lxc("profile", "device", "remove", profile, "files")
            assert other.run("test ! -e /srv/shared/files/secret") == (0, "")
            server.lxc("profile", "device", "add", profile, "zero", "unix-char", "source=/dev/zero", "path=/next")
            assert other.run("test -c /next") == (0, "")
    finally:
        server.lxc("delete", "--force", other.name)
