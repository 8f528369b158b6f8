"""The conventions of the incus client that no API extension announces. `scripts/checks/clients` runs the client."""

from urllib.parse import quote

import pytest

from tests.harness.daemons import PASSWORD, Daemon

INCUS = {"User-Agent": "Incus 6.0.4 (Linux; x86_64)"}


@pytest.mark.extension("instance_create_start")
def test_launch_list_and_files(server: Daemon, fingerprint: str) -> None:
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/instances", {"name": "web1", "source": source, "start": True})
    server.post("/1.0/instances", {"name": "aweb", "source": {"type": "none"}})
    listed = server.get(f"/1.0/instances?recursion=1&filter={quote('name eq (^web$|^web.*)')}")
    assert [(one["name"], one["status"]) for one in listed] == [("web1", "Running")]
    url = "/1.0/instances/web1/files?path=/made"
    server.call("POST", url, b"", {"X-Incus-type": "directory", "X-Incus-uid": "7", "X-Incus-mode": "0700"})
    headers = server.request("GET", url)[1]
    assert [headers[f"x-incus-{name}"] for name in ("type", "uid", "mode")] == ["directory", "7", "0700"]


def test_trust_password_is_a_string_and_survives_an_update(server: Daemon) -> None:
    config = server.call("GET", "/1.0", headers=INCUS)["config"]
    assert config["core.trust_password"] == "true"
    server.call("PUT", "/1.0", {"config": config | {"images.auto_update_interval": "12"}}, INCUS)
    server.lxc("remote", "add", "itself", server.address, "--accept-certificate", "--password", PASSWORD)


@pytest.mark.extension("storage_volumes_all")
def test_volumes_of_all_pools_and_the_name_of_a_new_snapshot(server: Daemon) -> None:
    url = "/1.0/storage-pools/default/volumes/custom"
    server.post(url, {"name": "data"})
    operation = server.post(f"{url}/data/snapshots", {})
    assert operation["resources"]["storage_volume_snapshots"] == [f"{url}/data/snapshots/snap0"]
    server.post("/1.0/storage-pools", {"name": "second", "driver": "dir"})
    server.post("/1.0/storage-pools/second/volumes/custom", {"name": "more"})
    listed = server.get("/1.0/storage-volumes/custom?recursion=1")
    assert [(one["pool"], one["name"]) for one in listed if "/" not in one["name"]] == [
        ("default", "data"),
        ("second", "more"),
    ]
    assert "/1.0/storage-pools/second/volumes/custom/more" in server.get("/1.0/storage-volumes")
