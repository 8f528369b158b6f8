"""Whoever gives an image or a backup chooses names, and how much is said of it."""

import pytest

from tests.escape.conftest import Guest
from tests.escape.test_backups import HEADERS, URL, files, forged
from tests.harness.daemons import ApiError, Daemon

__all__ = ["files"]
pytestmark = pytest.mark.slow
NIC = {"type": "nic", "network": "lxdbr0", "name": "hidden"}


def test_a_nic_goes_whatever_its_name(server: Daemon, files: bytes) -> None:
    """With a slash in front it stayed in the container that ran, and nothing said so."""
    server.ask("POST", URL, forged(files, "clinging", {"devices": {"/net": NIC}}), HEADERS)
    guest = Guest(server, "clinging")
    try:
        guest.power("start")
        assert "hidden" in guest.run("cat /proc/net/dev")[1]
        server.lxc("config", "device", "remove", "clinging", "/net")
        assert "hidden" not in guest.run("cat /proc/net/dev")[1]
    finally:
        server.lxc("delete", "--force", "clinging")


@pytest.mark.parametrize("name", ["/dev/lxd", "/var/lib/lxcfs"])
def test_no_device_has_the_name_of_what_each_container_gets(server: Daemon, files: bytes, name: str) -> None:
    """No change of the container that ran succeeded then, not even the end of its protection."""
    with pytest.raises(ApiError, match="is reserved"):
        server.ask("POST", URL, forged(files, f"twin{len(name)}", {"devices": {name: NIC}}), HEADERS)
