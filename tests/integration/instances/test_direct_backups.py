"""Backups that are streamed in the response, through a member that does not have the data."""

import gzip
import json
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPResponse, IncompleteRead
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.projects import create, read_note, write_note
from tests.harness.restricted import Client
from tests.harness.servers import PROFILE

pytestmark = pytest.mark.slow

ACCEPT = {"Accept": "application/octet-stream"}
BIG = "/1.0/instances/big"
VOLUMES = "/1.0/storage-pools/{pool}/volumes/custom"


@pytest.fixture(scope="module")
def big(cluster: Cluster) -> None:
    """A stopped container on m1 in project `shop`, which is larger than all buffers on the way to a client."""
    cluster[1].post("/1.0/projects", {"name": "shop", "config": {"features.images": "false"}})
    cluster[1].put("/1.0/profiles/default?project=shop", PROFILE)
    create(cluster[1], "shop", "big", target="m1")
    (cluster[1].mounted / "storage-pools/default/containers/shop_big/data").write_bytes(os.urandom(48 << 20))


def stream(member: Daemon, url: str, body: object = None) -> bytes:
    status, headers, data = member.request("POST", url, body or {}, ACCEPT, timeout=60)
    assert (status, headers["content-type"]) == (200, "application/octet-stream"), data
    return data


@contextmanager
def begun(connection: socket.socket, compressor: str = "none") -> Iterator[HTTPResponse]:
    """Request the backup of `big`, and yield the response with its body unread."""
    body = json.dumps({"compression_algorithm": compressor})
    head = f"POST {BIG}/backups?project=shop HTTP/1.1\r\nHost: x\r\nAccept: application/octet-stream\r\n"
    with connection, closing(HTTPResponse(connection)) as response:
        connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        response.begin()
        assert response.status == 200, response.read()
        yield response


def connect(member: Daemon) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(scaled_timeout(60))
    connection.connect(str(member.socket))
    return connection


def outcome(member: Daemon, response: HTTPResponse) -> Any:
    url = f"{response.headers['X-LXD-Node-Operation']}/wait?project=shop"
    return json.loads(member.request("GET", url, timeout=60)[2])


def assert_nothing_stored(member: Daemon) -> None:
    assert list(member.directory.glob("backups/*")) == []


@pytest.mark.extension("direct_backup")
@pytest.mark.parametrize("driver", ["dir", pytest.param("btrfs", marks=pytest.mark.slow)])
def test_streams_are_imported_and_started(
    cluster: Cluster, cluster_fingerprint: str, driver: str, tmp_path: Path
) -> None:
    api = cluster[2]
    volumes = VOLUMES.format(pool=driver)
    file = tmp_path / "backup"
    api.post("/1.0/storage-pools", {"name": driver, "driver": driver})
    api.post(f"{volumes}?target=m1", {"name": "data"})
    api.lxc("launch", cluster_fingerprint, "web", "--target=m1", f"--storage={driver}", "-c", "security.nesting=true")
    api.lxc("storage", "volume", "attach", driver, "data", "web", "/data")
    write_note(api, "default", "web", "in the root")
    write_note(api, "default", "web", "in the volume", "/data/note")
    api.lxc("snapshot", "web", "kept")
    api.lxc("storage", "volume", "snapshot", driver, "data", "kept")

    options = {"optimized_storage": True}  # A pool without streams ignores it.
    instance = stream(api, "/1.0/instances/web/backups", options)
    volume = stream(api, f"{volumes}/data/backups", options | {"compression_algorithm": "none"})
    assert (b"backup/container.bin" in gzip.decompress(instance)) == (driver == "btrfs")
    assert api.get("/1.0/instances/web/backups") == api.get(f"{volumes}/data/backups") == []
    assert_nothing_stored(cluster[1])
    api.lxc("delete", "--force", "web")
    api.delete(f"{volumes}/data")

    file.write_bytes(volume)
    api.lxc("storage", "volume", "import", driver, str(file))
    file.write_bytes(instance)
    api.lxc("import", str(file))
    api.lxc("start", "web")
    assert api.lxc("exec", "web", "--", "cat", "/data/note").stdout == b"in the volume"
    assert read_note(api, "default", "web") == "in the root"
    assert len(api.get("/1.0/instances/web/snapshots")) == len(api.get(f"{volumes}/data/snapshots")) == 1
    api.lxc("delete", "--force", "web")
    api.delete(f"{volumes}/data")
    api.delete(f"/1.0/storage-pools/{driver}")


@pytest.mark.release
@pytest.mark.usefixtures("big")
def test_failure_of_tar_leaves_the_response_and_the_gzip_stream_unfinished(cluster: Cluster) -> None:
    assert cluster[1].process is not None
    daemon = psutil.Process(cluster[1].process.pid)

    def tars() -> list[psutil.Process]:
        with suppress(psutil.NoSuchProcess):
            return [one for one in daemon.children(recursive=True) if one.name() == "tar"]
        return []

    with begun(connect(cluster[2]), "gzip") as response:
        [tar] = within(30, "tar runs", tars)
        tar.send_signal(signal.SIGKILL)
        with pytest.raises(IncompleteRead) as caught:
            response.read()
    with pytest.raises(EOFError):
        gzip.decompress(caught.value.partial)
    assert "tar" in str(outcome(cluster[3], response))
    assert "Traceback" not in cluster[1].output() + cluster[2].output()


@pytest.mark.release
@pytest.mark.usefixtures("big")
def test_client_that_leaves_or_cancels_unlocks_the_instance(cluster: Cluster) -> None:
    with begun(connect(cluster[2])) as response:
        status, _headers, text = cluster[3].request("POST", f"{BIG}/backups?project=shop", {}, ACCEPT)
        assert (status, json.loads(text)["error"]) == (500, 'Instance is busy running a "backup" operation')
    assert "has stopped reading" in str(outcome(cluster[3], response))
    with begun(connect(cluster[1])) as response:
        cluster[3].delete(f"{response.headers['X-LXD-Node-Operation']}?project=shop")
        assert "cancelled" in str(outcome(cluster[3], response))
        with pytest.raises(IncompleteRead):
            response.read()
    assert len(stream(cluster[2], f"{BIG}/backups?project=shop", {"compression_algorithm": "none"})) > 48 << 20
    assert_nothing_stored(cluster[1])


@pytest.mark.release
@pytest.mark.usefixtures("big")
def test_requests_that_cannot_be_streamed_are_refused(cluster: Cluster) -> None:
    for body, error in (({"name": "nightly"}, "has no name"), ({"compression_algorithm": "squashfs"}, "squashfs")):
        with pytest.raises(ApiError, match=error) as caught:
            cluster[2].call("POST", f"{BIG}/backups?project=shop", body, ACCEPT)
        assert caught.value.code == 400
    with connect(cluster[2]) as connection:
        connection.sendall(f"POST {BIG}/backups?project=shop HTTP/1.0\r\nAccept: {ACCEPT['Accept']}\r\n\r\n".encode())
        assert b"over HTTP/1.0" in connection.makefile("rb").read()


@pytest.mark.usefixtures("big")
def test_tenant_needs_the_permission_of_its_project_and_keeps_no_stream_when_revoked(
    cluster: Cluster, tmp_path: Path
) -> None:
    admin = cluster[1]
    volumes = VOLUMES.format(pool="default")
    admin.post(f"{volumes}?project=shop&target=m1", {"name": "own"})
    admin.patch("/1.0/projects/shop", {"config": {"restricted": "true", "restricted.devices.nic": "allow"}})
    tenant = Client.generate(tmp_path / "tenant").trust(cluster.members, ["shop"])
    for url in (BIG, f"{volumes}/own"):
        status, text = tenant.request(cluster[2], "POST", f"{url}/backups?project=shop", {}, ACCEPT)
        assert status == 403, text
        assert "restricted.backups" in text
    admin.patch("/1.0/projects/shop", {"config": {"restricted.backups": "allow"}})
    expensive = {"compression_algorithm": "xz -9"}
    assert tenant.request(cluster[2], "POST", f"{BIG}/backups?project=shop", expensive, ACCEPT)[0] == 403

    with begun(tenant.connect(cluster[2])) as response:
        admin.delete(tenant.url)
        within(30, "m2 knows", lambda: cluster[2].request("GET", tenant.url)[0] == 404)
        with pytest.raises((IncompleteRead, OSError)):
            response.read()
    assert "has stopped reading" in str(outcome(admin, response))


@pytest.mark.release
@pytest.mark.usefixtures("big")
def test_killed_owner_breaks_the_response(cluster: Cluster) -> None:
    with begun(connect(cluster[2])) as response:
        cluster[1].kill()
        try:
            with pytest.raises(IncompleteRead):
                response.read()
        finally:
            cluster[1].start().wait_ready()
    assert_nothing_stored(cluster[1])
    assert "Traceback" not in cluster[2].output()
