"""Concurrent updates of one object through different members."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.harness.daemons import Cluster, UnixConnection

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes"
OBJECTS = pytest.mark.parametrize(
    "kind", ["network", "pool", "image", "profile", "container", "root volume", "custom volume"]
)


@pytest.fixture(scope="module")
def paths(cluster: Cluster, cluster_fingerprint: str) -> dict[str, str]:
    cluster[1].post("/1.0/containers", {"name": "both", "source": {"type": "none"}})
    cluster[1].post(VOLUMES, {"name": "both", "type": "custom"})
    return {
        "network": "/1.0/networks/lxdbr0",
        "pool": "/1.0/storage-pools/default",
        "image": f"/1.0/images/{cluster_fingerprint}",
        "profile": "/1.0/profiles/default",
        "container": "/1.0/containers/both",
        "root volume": f"{VOLUMES}/container/both",
        "custom volume": f"{VOLUMES}/custom/both",
    }


def _patch_concurrently(cluster: Cluster, path: str, field: str, keys: list[str], headers: dict[str, str]) -> list[str]:
    """Set each key in a separate concurrent request and return the keys that were acknowledged."""

    def patch(number: int) -> int:
        return cluster[number % 3 + 1].request("PATCH", path, {field: {keys[number]: "set"}}, headers)[0]

    with ThreadPoolExecutor(len(keys)) as threads:
        return [key for key, status in zip(keys, threads.map(patch, range(len(keys))), strict=True) if status == 200]


@OBJECTS
def test_concurrent_patches_lose_no_update(cluster: Cluster, paths: dict[str, str], kind: str) -> None:
    field = "properties" if kind == "image" else "config"
    done = _patch_concurrently(cluster, paths[kind], field, [f"user.all{one}" for one in range(6)], {})
    assert done and set(done) <= set(cluster[1].get(paths[kind])[field])


@OBJECTS
def test_only_one_update_succeeds_per_etag(cluster: Cluster, paths: dict[str, str], kind: str) -> None:
    field = "properties" if kind == "image" else "config"
    read = {"If-Match": cluster[1].request("GET", paths[kind])[1]["etag"]}
    assert len(_patch_concurrently(cluster, paths[kind], field, [f"user.one{one}" for one in range(6)], read)) == 1


def test_only_one_server_update_succeeds_per_etag(cluster: Cluster) -> None:
    """Each member has its own ETag, with which `lxc config set` sends all keys back."""
    etags = [{"If-Match": member.request("GET", "/1.0")[1]["etag"]} for member in cluster.members]

    def patch(number: int) -> int:
        body = {"config": {"images.remote_cache_expiry": str(20 + number)}}
        return cluster[number % 3 + 1].request("PATCH", "/1.0", body, etags[number % 3])[0]

    with ThreadPoolExecutor(6) as threads:
        assert sorted(threads.map(patch, range(6))) == [200] + [412] * 5


def test_concurrent_alias_patches_lose_no_update(cluster: Cluster, cluster_fingerprint: str) -> None:
    path, body = "/1.0/images/aliases/both", json.dumps({"target": cluster_fingerprint}).encode()
    cluster[1].post("/1.0/images/aliases", {"name": "both", "target": cluster_fingerprint})
    with closing(UnixConnection(str(cluster[1].socket), 30)) as slow:
        slow.request("PATCH", path, headers={"Content-Length": str(len(body)), "Expect": "100-continue"})
        assert b" 100 " in slow.sock.recv(4096)
        cluster[2].patch(path, {"description": "meanwhile"})
        slow.send(body)
        assert slow.getresponse().status == 200
    assert cluster[1].get(path)["description"] == "meanwhile"
