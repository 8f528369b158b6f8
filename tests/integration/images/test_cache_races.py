"""Concurrent changes to a cached image while a transaction on it is pending."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.images import CONTAINERS, IMAGES, unique_image
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, PREFIX, PROFILE

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def servers(directory: Path) -> Iterator[Cluster]:
    """An image server, and a server with fast expiry whose image transactions can be paused."""
    created = Cluster(directory / "w", 2, PREFIX + "w")
    created[2].program = patched_daemon(faults.hold_image_transactions)
    try:
        created.start()
        created[1].patch("/1.0", {"config": {"core.https_address": created[1].address}})
        created[2].post("/1.0/storage-pools", POOL)
        created[2].put("/1.0/profiles/default", {"devices": {"root": PROFILE["devices"]["root"]}})
        yield created
    finally:
        created.stop()


def _cached(servers: Cluster, seed: int) -> dict[str, str]:
    """Cache an image on the second server, with expiry disabled, and return its source."""
    done = servers[1].call("POST", IMAGES, unique_image(seed), {"X-LXD-public": "true"})
    source = {
        "type": "image",
        "server": f"https://{servers[1].address}",
        "certificate": (servers[1].directory / "server.crt").read_text(),
        "fingerprint": done["metadata"]["fingerprint"],
    }
    servers[2].patch("/1.0", {"config": {"images.remote_cache_expiry": "0"}})
    servers[2].post(CONTAINERS, {"name": f"c{seed}", "source": source})
    return source


@contextmanager
def _held(server: Daemon, verb: str, fingerprint: str) -> Iterator[str]:
    """Pause one image transaction during the block and yield the log text that shows it is waiting."""
    flag, request = Path(f"{server.directory}.{verb}"), f"{verb} image {fingerprint[:12]}"
    flag.touch()
    try:
        yield f"waits: {request}"
    finally:
        flag.unlink()
    within(10, "the paused transaction finishes", lambda: f"ended: {request}" in server.output())


def test_image_copied_during_expiry_is_kept(servers: Cluster) -> None:
    server, source = servers[2], _cached(servers, 1)
    with _held(server, "delete", source["fingerprint"]) as message:
        server.patch("/1.0", {"config": {"images.remote_cache_expiry": "1"}})
        within(10, "the expiry is paused", lambda: message in server.output())
        server.post(IMAGES, {"source": source})
    assert not server.get(f"{IMAGES}/{source['fingerprint']}")["cached"]


def test_copy_keeps_concurrent_image_update(servers: Cluster) -> None:
    server, source = servers[2], _cached(servers, 2)
    path = f"{IMAGES}/{source['fingerprint']}"
    with ThreadPoolExecutor() as threads, _held(server, "keep", source["fingerprint"]) as message:
        copy = threads.submit(server.post, IMAGES, {"source": source})
        within(10, "the copy is paused", lambda: message in server.output())
        server.patch(path, {"properties": {"mine": "yes"}})
    copy.result()
    result = server.get(path)
    assert (result["cached"], result["properties"].get("mine")) == (False, "yes")
