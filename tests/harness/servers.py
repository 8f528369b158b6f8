"""Standard servers and clusters for tests, with their pool, bridge, profile and image."""

import os
import uuid
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import PASSWORD, Cluster, Daemon
from tests.harness.hidden_programs import without_programs
from tests.harness.namespaces import Host

PREFIX = f"lt{os.getpid():x}"
"""Prefix of the network namespace names. The PID keeps concurrent test runs apart."""
POOL = {"name": "default", "driver": "dir"}
BRIDGE = {
    "name": "lxdbr0",
    "type": "bridge",
    "config": {"ipv4.address": "10.95.0.1/24", "ipv4.nat": "true", "ipv6.address": "none"},
}
PROFILE: dict[str, Any] = {
    "name": "default",
    "devices": {
        "root": {"type": "disk", "path": "/", "pool": "default"},
        "eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"},
    },
}
ROOT_ALONE = {"name": "default", "devices": {"root": PROFILE["devices"]["root"]}}


def cluster_with_program(program: list[str], directory: Path, letter: str) -> Generator[Cluster, None, None]:
    """Yield a three-member cluster with a pool and no network, running `program` as the daemon."""
    created = Cluster(directory / letter, 3, PREFIX + letter)
    for member in created.members:
        member.program = program
    try:
        profile = {"name": "default", "devices": {"root": PROFILE["devices"]["root"]}}
        yield created.start().form(storage_pools=[POOL], profiles=[profile])
    finally:
        created.stop()


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """A three-member cluster with a pool, a bridge and the default profile."""
    created = Cluster(directory / "c", 3, PREFIX + "c")
    try:
        yield created.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
    finally:
        created.stop()


@pytest.fixture(scope="module")
def server(directory: Path) -> Iterator[Daemon]:
    """A standalone server in its own namespace, with a pool, a bridge and the default profile."""
    created = Cluster(directory / "s", 1, PREFIX + "s", "10.96.0")
    try:
        created.start()
        member = created[1]
        member.patch("/1.0", {"config": {"core.https_address": member.address, "core.trust_password": PASSWORD}})
        member.post("/1.0/storage-pools", POOL)
        member.post("/1.0/networks", BRIDGE)
        member.put("/1.0/profiles/default", PROFILE)
        yield member
    finally:
        created.stop()


@pytest.fixture(scope="session")
def image() -> bytes:
    """The busybox image as a unified tarball."""
    return unified(assemble(find_busybox()))


@pytest.fixture(scope="module")
def fingerprint(server: Daemon, image: bytes) -> str:
    """Fingerprint of the busybox image, imported into the standalone server."""
    return _import_image(server, image)


@pytest.fixture(scope="module")
def cluster_fingerprint(cluster: Cluster, image: bytes) -> str:
    """Fingerprint of the busybox image, imported into the cluster."""
    return _import_image(cluster[1], image)


def _import_image(member: Daemon, image: bytes) -> str:
    result: str = member.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    return result


def host_of(member: Daemon) -> Host:
    """Return the network namespace of a member."""
    assert member.host is not None
    return member.host


@contextmanager
def server_pair(directory: Path, image: bytes, environment: dict[str, str]) -> Iterator[tuple[Daemon, Daemon]]:
    """Yield two standalone servers. The first has the image alias `bb` and the remotes `this` and `other`."""
    created = Cluster(directory / "p", 2, PREFIX + "p", "10.98.0")
    for member in created.members:
        member.extra |= environment
    try:
        created.start()
        for member in created.members:
            member.patch("/1.0", {"config": {"core.https_address": member.address, "core.trust_password": PASSWORD}})
            member.post("/1.0/storage-pools", POOL)
            member.post("/1.0/networks", BRIDGE)
            member.put("/1.0/profiles/default", PROFILE)
        first, other = created.members
        done = first.call("POST", "/1.0/images", image)
        first.post("/1.0/images/aliases", {"name": "bb", "target": done["metadata"]["fingerprint"]})
        first.lxc(
            "remote", "add", "other", f"https://{other.address}", "--accept-certificate", f"--password={PASSWORD}"
        )
        # In pull mode the sink connects to the first server, so the client needs a remote with a network address.
        first.lxc("remote", "add", "this", f"https://{first.address}", "--accept-certificate", f"--password={PASSWORD}")
        yield first, other
    finally:
        created.stop()


@pytest.fixture(scope="module")
def pair(directory: Path, image: bytes) -> Iterator[tuple[Daemon, Daemon]]:
    """Two servers without CRIU."""
    with server_pair(directory, image, without_programs("criu", directory)) as created:
        yield created


def settled_dnsmasq(server: Daemon) -> Path:
    """Return the PID file of the dnsmasq of `BRIDGE`, once the daemon has no reason to restart that process.

    The daemon restarts dnsmasq in the background to release the lease of a deleted container, such as the previous
    test's. A change of the network waits for such a restart, and makes a pending one unnecessary.
    """
    server.patch("/1.0/networks/lxdbr0", {"config": {"raw.dnsmasq": f"# {uuid.uuid4()}"}})
    server.patch("/1.0/networks/lxdbr0", {"config": {"raw.dnsmasq": ""}})
    return server.directory / "networks/lxdbr0/dnsmasq.pid"
