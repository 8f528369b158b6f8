"""Whoever gives an image or a backup chooses names, and how much is said of it."""

import json
import tarfile

import pytest

from lxdnode.raft.transaction import TRANSACTION_LIMIT
from tests.escape.conftest import Guest
from tests.escape.test_backups import HEADERS, URL, files, forged
from tests.escape.test_images import member, tarball
from tests.harness.daemons import ApiError, Daemon

__all__ = ["files"]
pytestmark = pytest.mark.slow
NIC = {"type": "nic", "network": "lxdbr0", "name": "hidden"}


def import_image(server: Daemon, properties: dict[str, str]) -> str:
    """The fingerprint of an image without files."""
    text = json.dumps({"architecture": "x86_64", "creation_date": 1, "properties": properties}).encode()
    content = tarball([member("metadata.yaml", content=text), member("rootfs", kind=tarfile.DIRTYPE)])
    before = set(server.get("/1.0/images"))
    server.ask("POST", "/1.0/images", content, HEADERS)
    return str((set(server.get("/1.0/images")) - before).pop().rpartition("/")[2])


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


def test_the_largest_image_that_is_taken_can_be_deleted(server: Daemon) -> None:
    """Its deletion is a larger change than its import."""
    taken, refused = 0, TRANSACTION_LIMIT
    while refused - taken > 1:
        size = (taken + refused) // 2
        try:
            fingerprint = import_image(server, {"description": "x" * size})
        except ApiError:
            refused = size
        else:
            server.lxc("image", "alias", "create", "large", fingerprint)
            server.delete(f"/1.0/images/{fingerprint}")
            taken = size
    assert taken > 100_000
