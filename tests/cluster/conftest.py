"""Fixtures of the cluster tests: daemons in network namespaces, and an image for them.

A module shares one server or cluster, since making one takes seconds; each test names what it makes after itself."""

import os
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from scripts.busybox import assemble, find_busybox, unified
from tests.harness.boxes import Box, Make, boxes
from tests.harness.daemons import PASSWORD, Cluster, Daemon
from tests.harness.namespaces import Host

PREFIX = f"lt{os.getpid():x}"
"""Of the namespaces: two runs of the tests at a time do not meet."""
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


_LAST_WORDS = 2500
"""Characters of a daemon's log in the report of a test that failed."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds what the daemons said last to the report of a test that failed: they are gone when somebody reads it."""
    report = yield
    if report.failed:
        fixtures = getattr(item, "funcargs", {}).values()
        clusters = [member for one in fixtures if isinstance(one, Cluster) for member in one.members]
        for member in clusters or [one for one in fixtures if isinstance(one, Daemon)]:
            report.sections.append((f"log of {member.name}", member.output()[-_LAST_WORDS:]))
    return report


def three_running(program: str, directory: Path, letter: str) -> Generator[Cluster, None, None]:
    """For a fixture: three members with a pool and no network, whose daemon is a program in Python."""
    made = Cluster(directory / letter, 3, PREFIX + letter)
    for member in made.members:
        member.program = [sys.executable, "-c", program]
    try:
        profile = {"name": "default", "devices": {"root": PROFILE["devices"]["root"]}}
        yield made.start().form(storage_pools=[POOL], profiles=[profile])
    finally:
        made.stop()


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Three members with a pool, a bridge and the default profile."""
    made = Cluster(directory / "c", 3, PREFIX + "c")
    try:
        yield made.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
    finally:
        made.stop()


@pytest.fixture(scope="module")
def server(directory: Path) -> Iterator[Daemon]:
    """One server that is not clustered, in a namespace of its own, with a pool, a bridge and the default profile."""
    made = Cluster(directory / "s", 1, PREFIX + "s", "10.96.0")
    try:
        made.start()
        member = made[1]
        member.patch("/1.0", {"config": {"core.https_address": member.address, "core.trust_password": PASSWORD}})
        member.post("/1.0/storage-pools", POOL)
        member.post("/1.0/networks", BRIDGE)
        member.put("/1.0/profiles/default", PROFILE)
        yield member
    finally:
        made.stop()


@pytest.fixture(scope="session")
def image() -> bytes:
    """The busybox image as one tarball."""
    return unified(assemble(find_busybox()))


@pytest.fixture(scope="module")
def fingerprint(server: Daemon, image: bytes) -> str:
    """The busybox image, on the server."""
    return _added(server, image)


@pytest.fixture(scope="module")
def cluster_fingerprint(cluster: Cluster, image: bytes) -> str:
    """The busybox image, in the cluster."""
    return _added(cluster[1], image)


def _added(member: Daemon, image: bytes) -> str:
    found: str = member.ask("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    return found


@pytest.fixture
def make(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Make]:
    """Makes running containers, whose devices come and go."""
    with boxes(cluster, cluster_fingerprint) as create:
        yield create


@pytest.fixture(params=[False, True], ids=["unprivileged", "privileged"])
def either(request: pytest.FixtureRequest, make: Make) -> Box:
    """Such a container, once of each kind."""
    return make(config={"security.privileged": str(request.param).lower()})


def host_of(member: Daemon) -> Host:
    """The namespace of a member."""
    assert member.host is not None
    return member.host


@contextmanager
def paired(directory: Path, image: bytes, environment: dict[str, str]) -> Iterator[tuple[Daemon, Daemon]]:
    """Two servers that are not clustered; the first one's client knows the second as `other`, and the image as `bb`."""
    made = Cluster(directory / "p", 2, PREFIX + "p", "10.98.0")
    for member in made.members:
        member.extra |= environment
    try:
        made.start()
        for member in made.members:
            member.patch("/1.0", {"config": {"core.https_address": member.address, "core.trust_password": PASSWORD}})
            member.post("/1.0/storage-pools", POOL)
            member.post("/1.0/networks", BRIDGE)
            member.put("/1.0/profiles/default", PROFILE)
        one, other = made.members
        done = one.ask("POST", "/1.0/images", image)
        one.post("/1.0/images/aliases", {"name": "bb", "target": done["metadata"]["fingerprint"]})
        one.lxc("remote", "add", "other", f"https://{other.address}", "--accept-certificate", f"--password={PASSWORD}")
        # Pull: the sink dials the first server, which the client reaches over a socket that has no address of its own.
        one.lxc("remote", "add", "this", f"https://{one.address}", "--accept-certificate", f"--password={PASSWORD}")
        yield one, other
    finally:
        made.stop()
