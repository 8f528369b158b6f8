"""Fixtures of the tests with virtual machines."""

import pytest

from tests.harness.daemons import Cluster, Daemon
from tests.harness.vms import enable_vms


def pytest_itemcollected(item: pytest.Item) -> None:
    """Allow for the first test's building of the image, and for boots under emulation on a busy host."""
    if not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(1800))


@pytest.fixture(scope="module")
def vm_server(server: Daemon) -> Daemon:
    """The standalone server, able to run virtual machines and with their image."""
    enable_vms(server)
    return server


@pytest.fixture(scope="module")
def vm_cluster(cluster: Cluster) -> Cluster:
    """The three-member cluster, able to run virtual machines and with their image."""
    enable_vms(cluster)
    return cluster
