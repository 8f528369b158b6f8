"""Whoever gives an image or a backup chooses names, and how much is said of it."""

import json
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from lxdnode.raft.transaction import TRANSACTION_LIMIT
from tests.escape.conftest import Guest
from tests.escape.test_backups import HEADERS, URL, files, forged
from tests.escape.test_images import member, tarball
from tests.harness.daemons import ApiError, Daemon

__all__ = ["files"]
pytestmark = pytest.mark.slow
NIC = {"type": "nic", "network": "lxdbr0", "name": "hidden"}


def empty_backup(name: str, config: dict[str, str], snapshots: list[dict[str, Any]]) -> bytes:
    """Of a container without files."""
    names = [one["name"] for one in snapshots]
    described = {"container": {"name": name, "profiles": ["default"], "config": config}, "snapshots": snapshots}
    index = json.dumps({"name": name, "pool": "default", "snapshots": names, "config": described}, ensure_ascii=False)
    tops = ["container", *(f"snapshots/{one}" for one in names)]
    roots = [member(f"backup/{top}/rootfs", kind=tarfile.DIRTYPE) for top in tops]
    return tarball([member("backup/index.yaml", content=index.encode()), *roots])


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


def test_a_nic_gets_no_name_that_the_kernel_would_change(server: Daemon, files: bytes) -> None:
    """The daemon would not find it again."""
    said = {"devices": {"net": {"type": "nic", "nictype": "p2p"}}, "config": {"volatile.net.name": "e%d"}}
    server.ask("POST", URL, forged(files, "misnamed", said), HEADERS)
    name = server.get(f"{URL}/misnamed")["config"]["volatile.net.name"]
    server.delete(f"{URL}/misnamed")
    assert name.startswith("eth")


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


def test_a_long_text_for_a_hardware_address_keeps_no_container_from_going(server: Daemon) -> None:
    """It was claimed. To give it back along with the names of the snapshots was too much for one change."""
    name = "c" * 63
    snapshots = [{"name": f"{number:03}" + "ä" * 126} for number in range(110)]
    server.ask("POST", URL, empty_backup(name, {"volatile.hwaddr": "x" * 170_000}, snapshots), HEADERS)
    server.delete(f"{URL}/{name}")
    assert server.request("GET", f"{URL}/{name}")[0] == 404


def test_the_daemon_answers_while_it_describes_a_container_of_many_keys(server: Daemon) -> None:
    """Each property of an image is a key of the container and of its snapshots, and stands twice in a backup."""
    fingerprint = import_image(server, {f"{number:x}": "x" for number in range(8000)})
    server.post(URL, {"name": "wordy", "source": {"type": "image", "fingerprint": fingerprint}})
    for _snapshot in range(3):
        server.post(f"{URL}/wordy/snapshots", {})
    waits = []
    with ThreadPoolExecutor() as threads:
        began, made = time.monotonic(), threads.submit(server.post, f"{URL}/wordy/backups", {"name": "b"})
        while not made.done():
            asked = time.monotonic()
            server.get(URL)
            waits.append(time.monotonic() - asked)
            time.sleep(0.05)
        made.result()
    assert max(waits) < (time.monotonic() - began) / 3
    server.delete(f"{URL}/wordy")
    server.delete(f"/1.0/images/{fingerprint}")


@pytest.mark.parametrize("parts", [2_000_000, 200_000])
def test_a_backup_brings_no_endless_list_of_processors(server: Daemon, parts: int) -> None:
    """The longer one held the daemon for seconds. The shorter one was kept, and read at each start of any container."""
    with pytest.raises(ApiError, match="A CPU limit lists at most 1024 processors or ranges"):
        server.ask("POST", URL, empty_backup("greedy", {"limits.cpu": ",".join("1" * parts)}, []), HEADERS)


def test_a_restore_that_no_change_can_hold_leaves_the_files(server: Daemon) -> None:
    """The container had the files of the snapshot then, with the rights and the id map of before."""
    nics = {f"n{number}": {"type": "nic", "nictype": "p2p"} for number in range(60)}
    snapshot = {"name": "old", "profiles": ["default"], "devices": nics, "description": "x" * 515_000}
    server.ask("POST", URL, empty_backup("mixed", {}, [snapshot]), HEADERS)
    guest = Guest(server, "mixed")
    (guest.rootfs / "own").touch()
    with pytest.raises(ApiError, match="too large"):
        server.put(guest.url, {"restore": "old"})
    assert (guest.rootfs / "own").exists()
    server.delete(guest.url)
