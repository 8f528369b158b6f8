"""Fixtures of the integration tests: daemons in network namespaces and a test image."""

from collections.abc import Generator, Iterator

import pytest

from tests.harness.containers import ContainerFactory, RunningContainer, container_factory
from tests.harness.daemons import Cluster, Daemon
from tests.harness.servers import cluster, cluster_fingerprint, fingerprint, image, server

__all__ = ["cluster", "cluster_fingerprint", "fingerprint", "image", "server"]


_LOG_TAIL_LENGTH = 2500
"""Number of characters of a daemon's log to include in a failure report."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the tail of each daemon's log to a failure report, because teardown deletes the logs."""
    report = yield
    if report.failed:
        fixtures = getattr(item, "funcargs", {}).values()
        clusters = [member for one in fixtures if isinstance(one, Cluster) for member in one.members]
        for member in clusters or [one for one in fixtures if isinstance(one, Daemon)]:
            report.sections.append((f"log of {member.name}", member.output()[-_LOG_TAIL_LENGTH:]))
    return report


@pytest.fixture
def make(cluster: Cluster, cluster_fingerprint: str) -> Iterator[ContainerFactory]:
    """A factory of running containers for device tests."""
    with container_factory(cluster, cluster_fingerprint) as create:
        yield create


@pytest.fixture(params=[False, True], ids=["unprivileged", "privileged"])
def either(request: pytest.FixtureRequest, make: ContainerFactory) -> RunningContainer:
    """A running container, once unprivileged and once privileged."""
    return make(config={"security.privileged": str(request.param).lower()})
