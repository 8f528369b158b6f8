"""The rules for holding external addresses, their grant to projects, and the validation of load balancers."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
from msgspec.structs import replace

from lxdnode.drivers.network import forwards as driver
from lxdnode.drivers.network.external import balancing
from lxdnode.drivers.network.external.balancing import Backend, BalancedPort
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid
from lxdnode.node.networks import forwards, load_balancers
from lxdnode.node.networks.external import db
from lxdnode.node.networks.external.status import announcement_problem
from lxdnode.node.projects import admission, record_budget
from lxdnode.node.projects import db as project_db
from lxdnode.node.projects.keys import ADDRESS_LIMIT, parse_granted_subnet
from lxdnode.node.projects.keys import SUBNETS as GRANT
from lxdnode.node.records.external_addresses import HOLDINGS, REACH, Holding, LoadBalancer, Reach, holding_of
from lxdnode.node.records.failover import LEASES, Lease
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.networks import NETWORKS, OVERLAY, Forward, Network
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.records.settings import CLUSTER_EXTRA, SETTINGS, Setting
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.store.tables import Tx
from tests.harness.fakes.container_db import ContainerDatabase

ADDRESS = "192.0.2.100"
WEB = Backend("web", "", "10.0.0.2")


class Cluster(ContainerDatabase):
    """Three members with failover and active leases, and the forward `ADDRESS`, which nobody holds."""

    def __init__(self) -> None:
        super().__init__()
        self.transact(lambda tx: project_db.create(tx, "p", "", {"features.networks": "true", "restricted": "true"}))
        self.net = self.add_network("net")
        for number in (1, 2, 3):
            self._add_member(number)
        self.set_threshold(15)
        self.forward(ADDRESS)

    def transact(self, rule: Callable[[Tx], Any]) -> Any:
        def admitted(tx: Tx) -> None:
            rule(tx)
            admission.check_transaction(tx)

        super().transact(admitted)

    def add_network(self, name: str, project: str = "default", kind: str = OVERLAY) -> str:
        network = Network(
            name=name, project=project, type=kind, phase="created", config={"ipv4.address": "10.0.0.1/24"}
        )
        self.transact(lambda tx: tx.register_name(NETWORKS.kind, name, name, project=project))
        self.transact(lambda tx: tx.put(NETWORKS, name, network))
        return name

    def _add_member(self, number: int) -> None:
        member = Member(number=number, name=f"m{number}", address=f"192.0.2.{number}:8443")
        self.transact(lambda tx: tx.put(MEMBERS, str(number), member))
        self.set_lease(number, "active")

    def set_threshold(self, seconds: int) -> None:
        self.transact(lambda tx: tx.put(SETTINGS, HEALING_THRESHOLD, Setting(str(seconds)), CLUSTER_EXTRA))

    def set_lease(self, member: int, state: Any) -> None:
        self.transact(lambda tx: tx.put(LEASES, str(member), Lease("token", 15, 2, state=state)))

    def set_project(self, config: dict[str, str]) -> None:
        id, project = self.view.get_by_name(PROJECTS, "p")
        self.transact(lambda tx: tx.put(PROJECTS, id, replace(project, config=project.config | config)))

    def forward(self, address: str, network: str = "", member: int = 0) -> None:
        record = Forward(listen_address=address, member=member)
        self.transact(lambda tx: forwards.create(tx, network or self.net, record, str))

    def claim(self, member: int, is_leased: bool = True) -> bool:
        self.transact(lambda tx: db.claim(tx, ADDRESS, member, tx.revision(HOLDINGS, ADDRESS), is_leased))
        return self.holding.member == member

    @property
    def holding(self) -> Holding:
        return holding_of(self.view, ADDRESS)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.mark.parametrize("state", ["active", "revoked", "expired"])
@pytest.mark.parametrize("is_leased", [True, False])
@pytest.mark.parametrize("threshold", [0, 15])
def test_takeover_needs_an_expired_lease_that_covers_the_address(
    cluster: Cluster, state: str, is_leased: bool, threshold: int
) -> None:
    assert cluster.claim(1, is_leased)
    cluster.set_lease(1, state)
    cluster.set_threshold(threshold)
    assert cluster.claim(2) == (state == "expired" and is_leased and threshold > 0)


def test_claim_needs_an_active_lease(cluster: Cluster) -> None:
    cluster.set_lease(1, "revoked")
    assert not cluster.claim(1)


def test_repeated_claim_overrides_a_release_that_is_in_doubt(cluster: Cluster) -> None:
    assert cluster.claim(1)
    before = cluster.view.revision(HOLDINGS, ADDRESS)
    assert cluster.claim(1)
    assert cluster.view.revision(HOLDINGS, ADDRESS) > before


def test_time_of_a_reroute_outlives_later_moves(cluster: Cluster) -> None:
    assert cluster.claim(1)
    cluster.transact(lambda tx: db.release(tx, ADDRESS, 1, rerouted_at=7.0))
    assert cluster.claim(2)
    cluster.transact(lambda tx: db.release(tx, ADDRESS, 2))
    assert cluster.claim(3)
    assert cluster.holding.rerouted_at == 7.0


def test_recreated_address_stays_with_a_holder_that_has_not_withdrawn_it(cluster: Cluster) -> None:
    assert cluster.claim(1)
    cluster.transact(forwards.delete_external)
    cluster.transact(lambda tx: db.release(tx, ADDRESS, 2))
    cluster.forward(ADDRESS)
    assert not cluster.claim(2)
    cluster.transact(lambda tx: db.report(tx, 2, {ADDRESS: Reach()}))
    cluster.transact(forwards.delete_external)
    cluster.transact(lambda tx: db.release(tx, ADDRESS, 1))
    assert not cluster.view.get(HOLDINGS, ADDRESS) and not list(cluster.view.all(REACH, ADDRESS))


def test_restored_address_waits_for_the_lease_of_its_present_holder(cluster: Cluster) -> None:
    assert cluster.claim(1)
    restored = Tx(cluster.state)
    db.await_present_holders(restored, cluster.view, 1)
    assert restored.is_empty
    cluster.transact(lambda tx: db.release(tx, ADDRESS, 1))
    assert cluster.claim(2)
    db.await_present_holders(restored, cluster.view, 1)
    holding = holding_of(restored, ADDRESS)
    assert holding.member == 0 and holding.delay > 15


def test_address_of_a_removed_member_waits_for_its_lease(cluster: Cluster) -> None:
    def remove(tx: Tx) -> None:
        tx.delete(LEASES, "1")
        db.remove_member(tx, 1)

    assert cluster.claim(1)
    cluster.transact(remove)
    assert cluster.holding.member == 0 and cluster.holding.delay > 17


def test_address_that_one_host_has_is_announced_by_none(cluster: Cluster) -> None:
    cluster.transact(lambda tx: db.report(tx, 1, {ADDRESS: Reach()}))
    assert not announcement_problem(cluster.view, ADDRESS, 1)
    cluster.transact(lambda tx: db.report(tx, 2, {ADDRESS: Reach(is_own=True)}))
    assert "configured on m2" in announcement_problem(cluster.view, ADDRESS, 1)


def test_project_stays_within_its_grant_and_limit(cluster: Cluster) -> None:
    own = cluster.add_network("own", "p")
    with pytest.raises(Forbidden, match=GRANT):
        cluster.forward("192.0.2.9", own)
    cluster.set_project({GRANT: "UPLINK:192.0.2.0/25", ADDRESS_LIMIT: "1"})
    for address, error in (("192.0.2.200", Forbidden), ("192.0.2.2", Invalid), (ADDRESS, AlreadyExists)):
        with pytest.raises(error):
            cluster.forward(address, own)
    with pytest.raises(Forbidden, match="granted to another project"):
        cluster.forward("192.0.2.9")
    usage = record_budget.usage(cluster.view, "p")
    cluster.forward("192.0.2.9", own)
    assert record_budget.usage(cluster.view, "p") > usage
    with pytest.raises(Forbidden, match=ADDRESS_LIMIT):
        cluster.transact(lambda tx: load_balancers.create(tx, own, LoadBalancer(listen_address="192.0.2.10")))
    for key, value in ((GRANT, "192.0.2.64/26"), (ADDRESS_LIMIT, "0")):
        with pytest.raises(Invalid, match=key):
            cluster.set_project({key: value})


def test_bridge_cannot_forward_an_external_address(cluster: Cluster) -> None:
    with pytest.raises(AlreadyExists):
        cluster.forward(ADDRESS, cluster.add_network("lxdbr0", kind="bridge"), 1)


def test_ipv6_grant_is_not_mistaken_for_a_label() -> None:
    assert parse_granted_subnet("lan:2001:db8::/64") == parse_granted_subnet("2001:db8::/64")
    with pytest.raises(ValueError, match="Invalid subnet"):
        parse_granted_subnet("2001:db8:1::/32")


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"listen_address": "169.254.169.254"}, "link-local"),
        ({"config": {"healthcheck.interval": "0"}}, "range"),
        ({"config": {"target_address": "10.0.0.2"}}, "Invalid option"),
        ({"backends": [WEB, WEB]}, "name of its own"),
        ({"backends": [replace(WEB, target_address="192.0.2.1")]}, "not within"),
        ({"backends": [replace(WEB, target_address="10.0.0.0")]}, "network address of 10.0.0.0/24"),
        ({"backends": [replace(WEB, target_address="10.0.0.255")]}, "broadcast address of 10.0.0.0/24"),
        ({"backends": [replace(WEB, target_address="")]}, "Invalid target address"),
        ({"backends": [replace(WEB, target_port="80; flush ruleset")]}, "Invalid port"),
        ({"backends": [replace(WEB, target_port="80,81")]}, "as many ports"),
        ({"backends": []}, "no such backend"),
        ({"ports": [BalancedPort("", "tcp", "80")]}, "Missing target backend"),
        ({"ports": [BalancedPort("", "sctp", "80", ["web"])]}, "Invalid protocol"),
        ({"ports": [BalancedPort("", "tcp", "80", ["web"])] * 2}, "Duplicate listen port"),
        ({"ports": [BalancedPort("", "tcp", "80", ["web"] * 257)]}, "at most 256"),
        ({"ports": [BalancedPort("", "tcp", "1-257", ["web"])], "config": {"healthcheck": "true"}}, "at most 256"),
    ],
)
def test_invalid_load_balancer_is_refused(cluster: Cluster, fields: dict[str, Any], error: str) -> None:
    valid = LoadBalancer(listen_address="192.0.2.9", backends=[WEB], ports=[BalancedPort("", "tcp", "80", ["web"])])
    with pytest.raises(Invalid, match=error):
        cluster.transact(lambda tx: load_balancers.create(tx, cluster.net, replace(valid, **fields)))


@pytest.mark.parametrize(
    ("subnet", "target", "error"),
    [
        ("10.0.0.1/24", "10.0.0.0", "network address"),
        ("10.0.0.1/24", "10.0.0.255", "broadcast address"),
        ("10.0.0.1/23", "10.0.0.255", ""),
        ("10.0.0.0/31", "10.0.0.1", ""),
        ("fd00::1/120", "fd00::", "network address"),
        ("fd00::1/120", "fd00::ff", ""),
    ],
)
def test_target_must_be_the_address_of_a_host(subnet: str, target: str, error: str) -> None:
    listen, key = ("2001:db8::1", "ipv6.address") if ":" in subnet else (ADDRESS, "ipv4.address")
    port = driver.Port("", "tcp", "80", "", target)
    for forward in (driver.Forward(listen, target, ()), driver.Forward(listen, "", [port])):
        with pytest.raises(ValueError, match=error) if error else nullcontext():
            driver.check(forward, {key: subnet})


def test_ranges_are_probed_port_by_port() -> None:
    backends = [WEB, replace(WEB, name="one", target_port="9"), replace(WEB, name="each", target_port="7,5")]
    choices = balancing.choices_of([BalancedPort("", "tcp", "80-81", ["web", "one", "each"])], backends)
    split = {one[0].listen_port: [port.target_port for port in one] for one in balancing.by_single_port(choices)}
    assert split == {"80": ["80", "9", "7"], "81": ["81", "9", "5"]}
