"""Image transfers between LXD 5.0.2 and lxd-node in both directions."""

import json
from pathlib import Path

import pytest

from scripts.lib import busybox
from tests.harness.daemons import PASSWORD, ApiError
from tests.harness.lxd import InteropPair

pytestmark = pytest.mark.slow

IMAGES = "/1.0/images"


@pytest.mark.release
@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")], ids=["from LXD", "to LXD"])
@pytest.mark.parametrize("kind", ["unified", "split", "private"])
def test_image_is_downloaded(neighbours: InteropPair, tmp_path: Path, source: str, target: str, kind: str) -> None:
    servers = neighbours.servers
    one, other, parts = servers[source], servers[target], busybox.assemble(busybox.find_busybox())
    halves = busybox.split(parts, squashfs=True) if kind == "split" else (busybox.unified(parts),)
    files = [tmp_path / str(number) for number in range(len(halves))]
    for file, half in zip(files, halves, strict=True):
        file.write_bytes(half)
    public = [] if kind == "private" else ["--public"]
    one.lxc("image", "import", *map(str, files), "--alias", "bb", "note=x", *public)
    fingerprint = one.get(f"{IMAGES}/aliases/bb")["target"]
    reported = one.get("/1.0")["environment"]
    wanted = {
        "type": "image",
        "mode": "pull",
        "protocol": "lxd",
        "server": f"https://{reported['addresses'][0]}",
        "certificate": reported["certificate"],
        "alias": "bb",
    }
    if kind == "private":
        with pytest.raises(ApiError, match="(?i)not found"):
            other.post(IMAGES, {"source": wanted})
        _status, _headers, body = one.request("POST", f"{IMAGES}/{fingerprint}/secret")
        secret = json.loads(body)["metadata"]["metadata"]["secret"]
        wanted |= {"alias": "", "fingerprint": fingerprint, "secret": secret}
    assert other.post(IMAGES, {"source": wanted})["metadata"]["fingerprint"] == fingerprint
    info, here = other.get(f"{IMAGES}/{fingerprint}"), one.get(f"{IMAGES}/{fingerprint}")
    same = ("size", "architecture", "properties", "created_at", "expires_at", "filename")
    assert {name: info[name] for name in same} == {name: here[name] for name in same}
    assert info.get("update_source", {}).get("alias", "bb") == "bb" and not info["public"]
    for server in (one, other):
        server.delete(f"{IMAGES}/{fingerprint}")


@pytest.mark.extension("images_push_relay")
@pytest.mark.parametrize("mode", ["push", "relay"])
@pytest.mark.parametrize("kind", ["split", "unified"])
@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")], ids=["from LXD", "to LXD"])
@pytest.mark.ci_cases("from LXD-split-push", "from LXD-unified-relay", "to LXD-split-relay", "to LXD-unified-push")
def test_image_is_pushed(
    neighbours: InteropPair, tmp_path: Path, source: str, target: str, kind: str, mode: str
) -> None:
    one, other, parts = neighbours.servers[source], neighbours.servers[target], busybox.assemble(busybox.find_busybox())
    halves = busybox.split(parts) if kind == "split" else (busybox.unified(parts),)
    files = [tmp_path / name for name in ("metadata", "rootfs")[: len(halves)]]
    for file, content in zip(files, halves, strict=True):
        file.write_bytes(content)
    one.lxc("image", "import", *map(str, files), "--alias", "bb", "note=x")
    client = neighbours.lxd_node
    client.lxc("remote", "remove", "target", check=False)
    client.lxc("remote", "remove", "source", check=False)
    arguments = ("--accept-certificate", "--password", PASSWORD)
    client.lxc("remote", "add", "target", f"https://{neighbours.addresses[target]}", *arguments)
    client.lxc("remote", "add", "source", f"unix://{one.socket}")
    client.lxc("image", "copy", "source:bb", "target:", "--copy-aliases", "--mode", mode)
    fingerprint = other.get(f"{IMAGES}/aliases/bb")["target"]
    reported = other.get(f"{IMAGES}/{fingerprint}")["properties"]
    assert "os" in reported and (
        mode == "relay" or reported["note"] == "x"
    )  # In relay mode the client copies only the files.
    for server in (one, other):
        server.delete(f"{IMAGES}/{fingerprint}")
