"""Registries for the tests of application containers. The default project is logged in."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon
from tests.harness.registry import Registry, running_registry


@pytest.fixture(scope="module")
def registry(directory: Path, server: Daemon) -> Iterator[Registry]:
    """An empty registry for the standalone server."""
    with running_registry(directory / "registry", server) as running:
        yield running


@pytest.fixture(scope="module")
def cluster_registry(directory: Path, cluster: Cluster) -> Iterator[Registry]:
    """An empty registry for the cluster."""
    with running_registry(directory / "cluster-registry", cluster[1]) as running:
        yield running
