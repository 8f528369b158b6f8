"""Overlays and their external addresses with a witness, and in a recovery of the cluster."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.fence.control import Fence
from tests.harness import failover
from tests.harness.daemons import Cluster, within
from tests.harness.external_addresses import Neighbor, move, wait_status
from tests.harness.overlay_guests import PATIENCE, Station, booted, deliver, expect_exchange, launch, station_of
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = pytest.mark.release
FORWARDS = "/1.0/networks/red/forwards"
ADDRESS = "10.94.0.100"
WITNESS = "10.94.0.33"
"""An address of the witness other than its cluster address."""


@pytest.fixture(scope="module")
def servers(directory: Path, image: bytes) -> Iterator[Cluster]:
    """The guest `web` on m1 and the overlay `red`, an empty instance on m2, and the witness m3."""
    created = Cluster(directory / "r", 3, PREFIX + "r")
    try:
        first = created.start()[1]
        station_of(created[3].host).run(f"ip address add {WITNESS}/24 dev eth0")
        first.bootstrap(config={"core.https_address": first.address}, storage_pools=[POOL], profiles=[ROOT_ALONE])
        created.join_with_token(created[2])
        created.join_with_token(created[3], "--witness")
        failover.wait_for_voters(created)
        first.lxc("network", "create", "red", "--type=overlay", "ipv4.address=10.7.0.1/24", "ipv6.address=none")
        launch(first, first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"], "web", "red")
        first.lxc("init", "--empty", "kept", "--target", "m2")
        yield created
    finally:
        created.stop()
        for member in created.members:
            Fence(member.directory).stop()
            shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)


def test_witness_is_off_limits_and_has_no_tunnel(servers: Cluster) -> None:
    web = booted(servers[1], "web", has_ipv6=False)
    witness = Station(station_of(servers[3].host).namespace, WITNESS)
    router = Station(str(servers[1].mounted / "overlays/1/netns"), "")
    expect_exchange(station_of(servers[1].host), witness)
    within(PATIENCE, "m1 knows the address", lambda: WITNESS in router.run("nft list ruleset"))
    assert not deliver(web, witness, WITNESS)
    assert "10.94.0.3" not in router.run("bridge fdb")


@pytest.mark.own_cluster
def test_address_has_one_holder_after_recover_leave_and_restore(servers: Cluster, tmp_path: Path) -> None:
    first, second, witness = servers.members
    neighbor = Neighbor(servers)
    web = booted(first, "web", has_ipv6=False)

    def expect_only(name: str) -> None:
        within(PATIENCE, f"only {name} answers", lambda: neighbor.answering(ADDRESS) == {name})
        within(PATIENCE, "it is forwarded", lambda: deliver(station_of(neighbor.host), web, ADDRESS, reply=True))

    first.post(FORWARDS, {"listen_address": ADDRESS, "config": {"target_address": web.ipv4}})
    move(first, ADDRESS, "m2")
    expect_only("m2")
    first.command("cluster", "backup", str(tmp_path / "backup"))
    second.kill()
    witness.kill()
    within(PATIENCE, "quorum is lost", lambda: first.get("/internal/cluster/status")["missing"])
    within(
        PATIENCE, "m1 is recovered", lambda: not first.command("cluster", "recover", "--yes", check=False).returncode
    )
    wait_status(first, ADDRESS, "Unprotected", not_on="m2")
    second.start()
    expect_only("m1")
    within(PATIENCE, "m2 leaves", lambda: not second.command("cluster", "leave", check=False).returncode)
    assert second.wait_ready().get(FORWARDS) == []
    expect_only("m1")
    first.post(FORWARDS, {"listen_address": "10.94.0.101"})
    first.command("cluster", "restore", "--yes", str(tmp_path / "backup"))
    wait_status(first, ADDRESS, "Unprotected", not_on="m2")
    expect_only("m1")
    within(PATIENCE, "the later address is withdrawn", lambda: not neighbor.answering("10.94.0.101"))
