"""A first member whose own key is the cluster's, as older versions have left it: all other members have that key."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.node.wire import keypair
from tests.cluster.conftest import POOL, PREFIX, host_of
from tests.harness.daemons import Cluster, within

pytestmark = pytest.mark.slow

_OLDER = """
from lxdnode.node import cli
from lxdnode.node.server.endpoints import Endpoints
async def nothing(*_arguments):
    pass
Endpoints.replace_own = Endpoints.keep_key_apart = nothing
cli.main()
"""
_ASK = """
import http.client, json, ssl, sys
context = ssl._create_unverified_context()
context.load_cert_chain(sys.argv[2] + "/cluster.crt", sys.argv[2] + "/cluster.key")
connection = http.client.HTTPSConnection(sys.argv[1], context=context)
connection.request("GET", "/1.0")
print(json.load(connection.getresponse())["metadata"]["auth"])
"""


@pytest.fixture
def two(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """The first has just been upgraded. The second is away, so that the first cannot take another key."""
    made = Cluster(directory / tmp_path.name[-8:], 2, PREFIX + "k")
    first, program = made[1], made[1].program
    first.program = [sys.executable, "-c", _OLDER]
    try:
        made.start().form(storage_pools=[POOL])
        made[2].end()
        first.end()
        first.program = program
        first.start().wait_ready()
        within(10, "it has tried", lambda: "own key is still the cluster's" in first.output())
        yield made
    finally:
        made.stop()


def _second_is(two: Cluster) -> str:
    """What the first says to the second, which shows the key that it has got as the cluster's."""
    return subprocess.check_output(
        [*host_of(two[2]).enter, sys.executable, "-c", _ASK, two[1].address, two[2].directory], text=True
    ).strip()


def test_who_is_removed_by_force_cannot_pose_as_it(two: Cluster) -> None:
    """The cluster got another key by that, and so the first member took its own for a secret."""
    two[1].delete("/1.0/cluster/members/m2?force=1")
    within(10, "the removed one is a stranger", lambda: _second_is(two) == "untrusted")


def test_it_takes_another_key_after_the_cluster_has(two: Cluster) -> None:
    first, pair = two[1], keypair.make()
    body = {"cluster_certificate": pair.certificate, "cluster_certificate_key": pair.key}
    first.put("/1.0/cluster/certificate", body)
    first.end()
    first.start().wait_ready()
    first.delete("/1.0/cluster/members/m2?force=1")
    within(10, "the removed one is a stranger", lambda: _second_is(two) == "untrusted")
