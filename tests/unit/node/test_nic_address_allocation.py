"""Address allocation for NICs with IP filtering."""

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network.allocation import DhcpServer
from lxdnode.drivers.network.leases import Lease
from lxdnode.node.errors import NodeError
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.addresses import ip_allocations
from lxdnode.node.records.instances import expand
from tests.harness.fakes.container_db import ContainerDatabase

MAC = "00:16:3e:00:00:01"
NIC = {"type": "nic", "network": "br0", "hwaddr": MAC}
FILTERED = NIC | {"security.ipv4_filtering": "true", "security.ipv6_filtering": "true"}
IPV4 = {"ipv4.address": "10.0.0.1/24"}
IPV6 = {"ipv6.address": "fd42::1/64"}


def allocate(world: ContainerDatabase, config: dict[str, str], *leases: Lease, in_use: bool = False) -> tuple[str, str]:
    servers = {"br0": DhcpServer("br0", config, leases)}
    world.transact(lambda draft: ip_allocations.allocate(draft, "c1", servers, in_use=in_use))
    nic = expand(world.view, "c1").effective_devices["eth0"]
    return nic["ipv4.address"], nic["ipv6.address"]


@pytest.fixture
def world() -> ContainerDatabase:
    created = ContainerDatabase()
    created.create("c1", devices={"eth0": FILTERED})
    return created


@pytest.mark.parametrize(
    ("config", "addresses"),
    [
        (IPV4, ("10.0.0.2", "none")),
        (IPV4 | {"ipv4.dhcp.ranges": "10.0.0.1-10.0.0.1, 10.0.0.50-10.0.0.60"}, ("10.0.0.50", "none")),
        (IPV4 | IPV6 | {"ipv4.dhcp": "false"}, ("none", "fd42::216:3eff:fe00:1")),
        (IPV6 | {"ipv6.dhcp.stateful": "true"}, ("none", "fd42::2")),
    ],
)
def test_allocation_follows_network_config(
    world: ContainerDatabase, config: dict[str, str], addresses: tuple[str, str]
) -> None:
    assert allocate(world, config) == addresses
    world.transact(lambda draft: instance_db.delete_records(draft, "c1"))
    assert not world.remaining_records()


def test_address_is_replaced_only_when_unusable(world: ContainerDatabase) -> None:
    own, foreign = Lease("c1", MAC, "10.0.0.7", "dynamic"), Lease("c2", "00:16:3e:00:00:02", "10.0.0.7", "dynamic")
    assert allocate(world, IPV4, own)[0] == "10.0.0.7"
    assert allocate(world, IPV4)[0] == "10.0.0.7"
    assert allocate(world, IPV4, foreign, in_use=True)[0] == "10.0.0.7"
    assert allocate(world, IPV4, foreign)[0] == "10.0.0.2"
    assert allocate(world, {"ipv4.address": "10.1.0.1/24"}, in_use=True)[0] == "10.1.0.2"


def test_exhausted_dhcp_range_is_an_error(world: ContainerDatabase) -> None:
    world.create("c2", devices={"eth0": NIC | {"ipv4.address": "10.0.0.2"}})
    with pytest.raises(DriverError, match='network "br0": its DHCP ranges are full'):
        allocate(world, {"ipv4.address": "10.0.0.1/30"})


@pytest.mark.parametrize(
    ("nic", "message"),
    [
        (NIC | {"ipv4.address": "none"}, "Cannot have ipv4.address as none unless using security.ipv4_filtering"),
        (FILTERED | {"ipv6.address": "10.0.0.2"}, "Not an IPv6 address"),
        (FILTERED | {"network": "", "nictype": "macvlan", "parent": "eth0"}, '"security.ipv4_filtering" has no effect'),
    ],
)
def test_invalid_ip_filtering_config_is_rejected(world: ContainerDatabase, nic: dict[str, str], message: str) -> None:
    with pytest.raises(NodeError, match=message):
        world.update("c1", devices={"eth0": nic})
