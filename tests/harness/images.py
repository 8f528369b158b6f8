"""An image server and a two-member cluster that downloads from it, for image download tests."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from scripts.lib import busybox
from tests.harness.daemons import PASSWORD, Cluster, Daemon

IMAGES = "/1.0/images"
CONTAINERS = "/1.0/containers"


@contextmanager
def cluster_with_image_server(made: Cluster, **preseed: Any) -> Iterator[Cluster]:
    """Run the first of three daemons as an image server and the others as a cluster with the remote "other".

    `preseed` gives the cluster's pools, networks and profiles.
    """
    for member in made.members:
        member.extra["NO_PROXY"] = "*"  # Bypass any proxy configured on this machine.
    try:
        made.start()
        other, first, second = made.members
        other.patch("/1.0", {"config": {"core.https_address": other.address, "core.trust_password": PASSWORD}})
        first.bootstrap(**preseed)
        made.join(second, through=first)
        first.lxc(
            "remote", "add", "other", f"https://{other.address}", "--accept-certificate", f"--password={PASSWORD}"
        )
        yield made
    finally:
        made.stop()


@contextmanager
def with_cleanup(cluster: Cluster) -> Iterator[Daemon]:
    """Yield the cluster's first member. On exit, check for partial downloads and delete containers and images."""
    yield cluster[2]
    for member in cluster.members[1:]:
        assert not list((member.directory / "images").glob(".incoming-*"))
    for url in cluster[2].get(CONTAINERS):
        cluster[2].delete(url)
    for server in cluster.members[:2]:
        for url in server.get(IMAGES):
            server.delete(url)


def unique_image(seed: int) -> bytes:
    """Return a busybox image whose fingerprint depends on `seed`."""
    return busybox.unified(busybox.assemble(busybox.find_busybox(), padding=1, seed=seed))


def start_operation(member: Daemon, url: str, body: object) -> str:
    """Start an operation and return its URL."""
    return str(json.loads(member.request("POST", url, body)[2])["operation"])
