"""A client outside the cluster writes to PostgreSQL through one address, during maintenance and a host's death."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import external_addresses, failover
from tests.harness.daemons import Cluster
from tests.harness.servers import PREFIX
from tests.harness.workloads.service import ADDRESS, NAME, Service

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.fixture
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "s"), image, failover.PATIENT) as created:
        yield created


def test_service_keeps_its_address_and_rows(cluster: Cluster) -> None:
    with Service(cluster) as service:
        for member, api in zip(cluster.members, [cluster[2], cluster[3], cluster[1]], strict=True):
            service.wait_for_rows()
            if member is not cluster[1]:  # Give every member the database and the address.
                api.lxc("move", NAME, "--target", member.name, "--stateless", timeout=300)
            external_addresses.move(api, ADDRESS, member.name)
            service.wait_for_rows()
            api.lxc("cluster", "evacuate", member.name, "--force", timeout=300)
            assert api.get(f"/1.0/instances/{NAME}")["location"] != member.name
            assert api.get("/1.0/cluster/addresses")[0]["location"] != member.name
            service.wait_for_rows()
            api.lxc("cluster", "restore", member.name, "--force", timeout=300)
            assert api.get(f"/1.0/instances/{NAME}")["location"] == member.name
        assert not service.lost_rows(service.wait_for_rows())

        api = cluster[1]
        external_addresses.move(api, ADDRESS, "m3")
        replicated_until = service.wait_for_rows()
        api.command("failover", "replicate", NAME)
        failover.wait_protected(api, NAME)
        failover.shorten_lease(api, cluster[3])
        cluster.switch.cut(3)
        failover.power_off(cluster[3])
        failover.wait_running(api, NAME, not_on=cluster[3])
        failover.set_threshold(api, failover.PATIENT)
        service.wait_for_rows()
        assert not service.lost_rows(replicated_until)
    api.lxc("stop", "--force", NAME)
