"""Publishing containers and snapshots as images."""

import hashlib
import io
import tarfile
from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Daemon

pytestmark = pytest.mark.slow

IMAGES = "/1.0/images"


@pytest.fixture(scope="module")
def container(server: Daemon, image: bytes) -> Iterator[str]:
    """A stopped container whose `/root/mark` contains `second`, and `first` in its snapshot `before`."""
    done = server.call("POST", IMAGES, image)
    source = {"type": "image", "fingerprint": done["metadata"]["fingerprint"]}
    server.post("/1.0/containers", {"name": "c1", "source": source})
    server.call("POST", "/1.0/containers/c1/files?path=/root/mark", b"first")
    server.post("/1.0/containers/c1/snapshots", {"name": "before"})
    server.call("POST", "/1.0/containers/c1/files?path=/root/mark", b"second")
    yield "c1"
    server.lxc("delete", "--force", "c1")


@pytest.fixture
def published(server: Daemon, container: str) -> Iterator[Any]:
    """A function that publishes an image and returns its fingerprint. The images are deleted afterwards."""
    created: list[str] = []

    def publish(kind: str, name: str, **fields: object) -> str:
        done = server.post(IMAGES, {"source": {"type": kind, "name": name}} | fields)
        created.append(done["metadata"]["fingerprint"])
        assert done["metadata"]["size"] == str(len(export(server, created[-1])))
        return created[-1]

    yield publish
    for fingerprint in created:
        server.lxc("image", "delete", fingerprint, check=False)


def export(server: Daemon, fingerprint: str) -> bytes:
    """Download an image."""
    return server.request("GET", f"{IMAGES}/{fingerprint}/export")[2]


def mark(server: Daemon, fingerprint: str) -> str:
    """Read the marker file in an image."""
    with tarfile.open(fileobj=io.BytesIO(export(server, fingerprint))) as archive:
        file = archive.extractfile("rootfs/root/mark")
        assert file is not None
        return file.read().decode()


def test_container_and_snapshot_are_published(server: Daemon, container: str, published: Any) -> None:
    assert mark(server, published("container", container)) == "second"
    fingerprint = published("snapshot", f"{container}/before", properties={"os": "Then"}, public=True)
    assert mark(server, fingerprint) == "first"
    info = server.get(f"{IMAGES}/{fingerprint}")
    assert (info["properties"], info["public"]) == ({"os": "Then"}, True)
    assert info["expires_at"] == "0001-01-01T00:00:00Z" and info["created_at"][:10] == info["uploaded_at"][:10]
    assert hashlib.sha256(export(server, fingerprint)).hexdigest() == fingerprint


@pytest.mark.release
def test_snapshot_of_running_container_is_published(server: Daemon, container: str, published: Any) -> None:
    server.put(f"/1.0/containers/{container}/state", {"action": "start"})
    with pytest.raises(ApiError, match="^Cannot export a running instance as an image"):
        published("container", container)
    server.lxc("publish", f"{container}/before", "--alias", "then", "os=Then")
    fingerprint = server.get(f"{IMAGES}/aliases/then")["target"]
    assert mark(server, fingerprint) == "first"
    server.put(f"/1.0/containers/{container}/state", {"action": "stop", "force": True})
    server.delete(f"{IMAGES}/{fingerprint}")


@pytest.mark.extension("image_compression_algorithm")
def test_compression_comes_from_request_or_server_config(server: Daemon, container: str, published: Any) -> None:
    heads = {"none": b"metadata.yaml", "xz": b"\xfd7zXZ", "bzip2": b"BZh", "gzip -9": b"\x1f\x8b", "zstd": b"\x28\xb5"}
    for algorithm, head in heads.items():
        fingerprint = published("container", container, compression_algorithm=algorithm)
        assert export(server, fingerprint).startswith(head)
        again = {"source": {"type": "container", "name": container}, "compression_algorithm": algorithm}
        with pytest.raises(ApiError, match=f"^The image already exists: {fingerprint}$"):  # Equal content, equal hash.
            server.post(IMAGES, again)
    server.patch("/1.0", {"config": {"images.compression_algorithm": "xz"}})
    fingerprint = published("snapshot", f"{container}/before")
    assert export(server, fingerprint).startswith(b"\xfd7zXZ")
    server.patch("/1.0", {"config": {"images.compression_algorithm": ""}})
    with pytest.raises(ApiError, match='^Invalid compression algorithm "no-such"$'):
        published("container", container, compression_algorithm="no-such")


@pytest.mark.release
def test_invalid_publish_fails_with_lxd_error_message(server: Daemon, container: str, published: Any) -> None:
    for kind, name, message in [
        ("container", "", "No source provided"),
        ("snapshot", "", "No source provided"),
        ("snapshot", container, "Not a snapshot"),
        ("container", f"{container}/before", "This is a snapshot"),
        ("snapshot", f"{container}/nobody", 'Failed to fetch snapshot "nobody" of instance'),
        ("container", "nobody", "Instance not found"),
    ]:
        with pytest.raises(ApiError) as refusal:
            published(kind, name)
        assert str(refusal.value).startswith(message)


@pytest.mark.release
def test_metadata_with_yaml_aliases_is_rejected(server: Daemon, container: str, published: Any) -> None:
    file = server.directory / "containers" / container / "metadata.yaml"
    before = file.read_bytes()
    file.write_bytes(before + b"\na: &a {x: y}\nb: *a\n")
    with pytest.raises(ApiError, match="Could not parse metadata.yaml: YAML aliases are not supported"):
        published("container", container, properties={"os": "Mine"})
    file.write_bytes(before)
