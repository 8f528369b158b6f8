"""The author of an image or backup controls its names and the size of its metadata."""

import json
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from lxdnode.raft.fsm.transaction import TRANSACTION_LIMIT
from tests.harness.attacks.forged_backups import HEADERS, URL, files, forged
from tests.harness.attacks.forged_images import member, tarball
from tests.harness.attacks.guest import Guest
from tests.harness.daemons import ApiError, Daemon

__all__ = ["files"]
pytestmark = pytest.mark.slow
NIC = {"type": "nic", "network": "lxdbr0", "name": "hidden"}


def empty_backup(name: str, config: dict[str, str], snapshots: list[dict[str, Any]]) -> bytes:
    """Return a backup of a container that has no files."""
    names = [one["name"] for one in snapshots]
    described = {"container": {"name": name, "profiles": ["default"], "config": config}, "snapshots": snapshots}
    index = json.dumps({"name": name, "pool": "default", "snapshots": names, "config": described}, ensure_ascii=False)
    tops = ["container", *(f"snapshots/{one}" for one in names)]
    roots = [member(f"backup/{top}/rootfs", kind=tarfile.DIRTYPE) for top in tops]
    return tarball([member("backup/index.yaml", content=index.encode()), *roots])


def import_image(server: Daemon, properties: dict[str, str]) -> str:
    """Import an image that has no files and return its fingerprint."""
    text = json.dumps({"architecture": "x86_64", "creation_date": 1, "properties": properties}).encode()
    content = tarball([member("metadata.yaml", content=text), member("rootfs", kind=tarfile.DIRTYPE)])
    before = set(server.get("/1.0/images"))
    server.call("POST", "/1.0/images", content, HEADERS)
    return str((set(server.get("/1.0/images")) - before).pop().rpartition("/")[2])


def test_nic_with_leading_slash_in_name_can_be_removed(server: Daemon, files: bytes) -> None:
    """Regression: the NIC silently stayed in the running container."""
    server.call("POST", URL, forged(files, "clinging", {"devices": {"/net": NIC}}), HEADERS)
    guest = Guest(server, "clinging")
    try:
        guest.power("start")
        assert "hidden" in guest.run("cat /proc/net/dev")[1]
        server.lxc("config", "device", "remove", "clinging", "/net")
        assert "hidden" not in guest.run("cat /proc/net/dev")[1]
    finally:
        server.lxc("delete", "--force", "clinging")


def test_nic_name_with_kernel_template_is_replaced(server: Daemon, files: bytes) -> None:
    """The kernel would expand `%d`, and the daemon would not find the interface again."""
    output = {"devices": {"net": {"type": "nic", "nictype": "p2p"}}, "config": {"volatile.net.name": "e%d"}}
    server.call("POST", URL, forged(files, "misnamed", output), HEADERS)
    name = server.get(f"{URL}/misnamed")["config"]["volatile.net.name"]
    server.delete(f"{URL}/misnamed")
    assert name.startswith("eth")


@pytest.mark.parametrize("name", ["/dev/lxd", "/var/lib/lxcfs"])
def test_reserved_device_names_are_rejected(server: Daemon, files: bytes, name: str) -> None:
    """With such a name, every update of the running container failed, even removing its delete protection."""
    with pytest.raises(ApiError, match="is reserved"):
        server.call("POST", URL, forged(files, f"twin{len(name)}", {"devices": {name: NIC}}), HEADERS)


def test_largest_accepted_image_can_be_deleted(server: Daemon) -> None:
    """Deleting an image takes a larger transaction than importing it."""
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


def test_oversized_hwaddr_does_not_prevent_deletion(server: Daemon) -> None:
    """Regression: releasing the address together with the snapshot names exceeded the transaction limit."""
    name = "c" * 63
    snapshots = [{"name": f"{number:03}" + "ä" * 126} for number in range(110)]
    server.call("POST", URL, empty_backup(name, {"volatile.hwaddr": "x" * 170_000}, snapshots), HEADERS)
    server.delete(f"{URL}/{name}")
    assert server.request("GET", f"{URL}/{name}")[0] == 404


def test_backup_of_container_with_many_keys_does_not_block_daemon(server: Daemon) -> None:
    """Each image property is a key of the container and of its snapshots, and appears twice in a backup."""
    fingerprint = import_image(server, {f"{number:x}": "x" for number in range(8000)})
    server.post(URL, {"name": "wordy", "source": {"type": "image", "fingerprint": fingerprint}})
    for _snapshot in range(3):
        server.post(f"{URL}/wordy/snapshots", {})
    waits = []
    with ThreadPoolExecutor() as threads:
        started, created = time.monotonic(), threads.submit(server.post, f"{URL}/wordy/backups", {"name": "b"})
        while not created.done():
            asked = time.monotonic()
            server.get(URL)
            waits.append(time.monotonic() - asked)
            time.sleep(0.05)
        created.result()
    assert max(waits) < (time.monotonic() - started) / 3
    server.delete(f"{URL}/wordy")
    server.delete(f"/1.0/images/{fingerprint}")


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        (2_000_000, "characters of configuration, but at most"),
        (200_000, "A CPU limit can list at most 1024 CPUs or ranges"),
    ],
)
def test_import_rejects_oversized_cpu_list(server: Daemon, parts: int, message: str) -> None:
    """The longer list would block the daemon for seconds; the shorter one would be parsed at every start."""
    with pytest.raises(ApiError, match=message):
        server.call("POST", URL, empty_backup("greedy", {"limits.cpu": ",".join("1" * parts)}, []), HEADERS)


def test_restore_too_large_to_commit_leaves_files_unchanged(server: Daemon) -> None:
    """Regression: the container got the snapshot's files but kept its old privileges and ID map."""
    nics = {f"n{number}": {"type": "nic", "nictype": "p2p"} for number in range(60)}
    snapshot = {"name": "old", "profiles": ["default"], "devices": nics, "description": "x" * 515_000}
    server.call("POST", URL, empty_backup("mixed", {}, [snapshot]), HEADERS)
    guest = Guest(server, "mixed")
    (guest.rootfs / "own").touch()
    with pytest.raises(ApiError, match="too large"):
        server.put(guest.url, {"restore": "old"})
    assert (guest.rootfs / "own").exists()
    server.delete(guest.url)
