"""Images are unpacked once into a volume on a btrfs pool and cloned from there."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.crash.paused_steps import kill_after_tar
from tests.harness.daemons import Cluster, Daemon, within

pytestmark = pytest.mark.slow

POOL = "/1.0/storage-pools/fast"
VOLUMES = f"{POOL}/volumes"


@pytest.fixture
def large(pool: Daemon) -> Iterator[str]:
    """Fingerprint of an image that is slow to unpack."""
    done = pool.call("POST", "/1.0/images", unified(assemble(find_busybox(), padding=48)))
    fingerprint: str = done["metadata"]["fingerprint"]
    yield fingerprint
    pool.request("DELETE", f"/1.0/images/{fingerprint}")


@pytest.fixture
def pool(server: Daemon) -> Iterator[Daemon]:
    server.post("/1.0/storage-pools", {"name": "fast", "driver": "btrfs", "config": {"size": "2GiB"}})
    yield server
    for name in server.lxc("list", "--format", "csv", "--columns", "n").stdout.decode().split():
        server.lxc("delete", "--force", name)
    server.delete(POOL)


def _body(name: str, fingerprint: str) -> dict[str, Any]:
    devices = {"root": {"type": "disk", "path": "/", "pool": "fast"}}
    return {"name": name, "source": {"type": "image", "fingerprint": fingerprint}, "devices": devices}


def _on_host(server: Daemon, *command: str) -> str:
    """Run a command in the pool's directory, in the server's mount namespace, and return its output."""
    assert server.process is not None
    enter = ["nsenter", "-t", str(server.process.pid), "--mount", "env", "-C", f"{server.directory}/storage-pools/fast"]
    return subprocess.run([*enter, *command], capture_output=True, text=True).stdout


@pytest.mark.release
def test_concurrent_creates_unpack_image_once(pool: Daemon, large: str) -> None:
    names = [f"c{number}" for number in range(20)]
    with ThreadPoolExecutor(len(names)) as clients:
        list(clients.map(lambda name: pool.post("/1.0/containers", _body(name, large)), names))
    files = [f"{place}/rootfs/var/padding" for place in (f"images/{large}", *(f"containers/{one}" for one in names))]
    created = _on_host(pool, "stat", "--format=%z", *files).splitlines()
    assert len(created) == 21 and len(set(created)) == 1  # A clone keeps the file's ctime.
    pool.put("/1.0/containers/c7/state", {"action": "start"})
    assert pool.lxc("exec", "c7", "--", "cat", "/etc/hostname").stdout == b"c7\n"
    pool.delete(f"/1.0/images/{large}")
    within(5, "the image volume is deleted", lambda: _on_host(pool, "ls", "images") == "")


@pytest.mark.release
def test_half_unpacked_image_is_discarded_after_crash(pool: Daemon, large: str) -> None:
    kill_after_tar(pool, lambda: pool.request("POST", "/1.0/containers", _body("c1", large)))
    within(5, "the partial image volume is deleted", lambda: _on_host(pool, "find", ".", "-mindepth", "2") == "")
    assert pool.get(VOLUMES) == []
    pool.post("/1.0/containers", _body("c1", large))
    assert _on_host(pool, "stat", "--format=%s", "containers/c1/rootfs/var/padding") == f"{48 << 20}\n"


@pytest.mark.extension("storage_images_delete")
def test_image_volume_is_shown_and_deleted(cluster: Cluster, image: bytes) -> None:
    for number in (1, 2, 3):
        cluster[1].lxc("storage", "create", "fast", "btrfs", "size=200MiB", "--target", f"m{number}")
    cluster[1].lxc("storage", "create", "fast", "btrfs")
    fingerprint = cluster[1].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    volume = f"{VOLUMES}/image/{fingerprint}"
    cluster[1].post("/1.0/containers?target=m2", _body("c1", fingerprint))
    info = cluster[3].get(volume)
    assert (info["type"], info["location"], info["used_by"]) == ("image", "m2", [f"/1.0/images/{fingerprint}"])
    assert f"{volume}?target=m2" in cluster[3].get(VOLUMES)
    assert f"/1.0/images/{fingerprint}" in cluster[2].get(POOL)["used_by"]
    cluster[3].lxc("storage", "volume", "delete", "fast", f"image/{fingerprint}")
    assert cluster[1].request("GET", volume)[0] == 404
    assert _on_host(cluster[2], "ls", "images", "containers").split() == ["containers:", "c1", "images:"]
    cluster[3].post("/1.0/containers?target=m2", _body("c2", fingerprint))  # The image itself still exists.
    assert cluster[1].get(volume)["location"] == "m2"
    for name in ("c1", "c2"):
        cluster[1].delete(f"/1.0/containers/{name}")
    cluster[1].delete(POOL)
    cluster[1].delete(f"/1.0/images/{fingerprint}")
