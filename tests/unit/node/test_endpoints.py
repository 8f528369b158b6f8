"""Where clients outside of the cluster reach an instance."""

import msgspec
import pytest

from lxdnode.drivers.network.external.balancing import Backend, BalancedPort
from lxdnode.drivers.network.forwards import Port
from lxdnode.node.cli import status as status_command
from lxdnode.node.cli.output import endpoint_cells
from lxdnode.node.diagnostics.status import ReachedInstance
from lxdnode.node.instances import endpoints
from lxdnode.node.networks import forwards, load_balancers
from lxdnode.node.records.external_addresses import LoadBalancer
from lxdnode.node.records.instances import expand
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.networks import FORWARDS, Forward
from tests.harness import failover_database
from tests.harness.fakes.overlay_db import Database, nic


def described(site: Database, id: str) -> list[str]:
    return [f"{found.type} {found.description}" for found in endpoints.of_instance(site.view, expand(site.view, id))]


def test_overlay_address_is_no_endpoint_until_a_forward_or_load_balancer_leads_to_it() -> None:
    site = Database()
    site.set_profile(nic())
    site.create("web")
    site.create("db")
    before = endpoints.dependencies(site.view, "web")
    assert described(site, "web") == []
    sql = Port(protocol="tcp", listen_port="15432", target_port="5432", target_address=site.port("db").ipv4)
    forward = Forward(listen_address="192.0.2.1", config={"target_instance": "web"}, ports=[sql])
    site.transact(lambda tx: forwards.create(tx, site.net, forward, lambda _name: "web"))
    backends = [Backend("web", target_address=site.port("web").ipv6)]
    balancer = LoadBalancer("2001:db8::1", backends=backends, ports=[BalancedPort("", "udp", "53", ["web"])])
    site.transact(lambda tx: load_balancers.create(tx, site.net, balancer))
    assert described(site, "web") == ["fixed 192.0.2.1", "fixed [2001:db8::1]:53->53/udp"]
    assert described(site, "db") == ["fixed 192.0.2.1:15432->5432/tcp"]
    assert endpoints.dependencies(site.view, "web") != before


def test_forward_on_a_bridge_leads_to_a_static_address() -> None:
    site = Database()
    bridge = site.add_network("br", {"ipv4.address": "10.9.0.1/24"}, kind="bridge")
    site.set_profile({"eth0": {"type": "nic", "network": "br", "ipv4.address": "10.9.0.5"}})
    site.create("web")
    before = endpoints.dependencies(site.view, "web")
    assert described(site, "web") == []
    forward = Forward(listen_address="192.0.2.1", member=1, config={"target_address": "10.9.0.5"})
    site.transact(lambda tx: tx.put(FORWARDS, forward.key, forward, bridge))
    assert described(site, "web") == ["member 192.0.2.1"]
    assert endpoints.dependencies(site.view, "web") != before


def proxy(listen: str, **keys: str) -> dict[str, str]:
    return {"type": "proxy", "listen": listen, "connect": "tcp:127.0.0.1:80", **keys}


@pytest.mark.parametrize(
    ("device", "expected"),
    [
        (proxy("tcp:0.0.0.0:8080"), [("member", "198.51.100.1:8080->80/tcp", False)]),
        (proxy("tcp:127.0.0.1:8080"), [("local", "127.0.0.1:8080->80/tcp", False)]),
        (proxy("tcp:0.0.0.0:8080", bind="instance"), []),
        (proxy("unix:/run/web"), []),
        ({"type": "nic", "nictype": "macvlan", "parent": "eno1"}, [("interface", "the DHCP address of eth0", True)]),
        (
            {"type": "nic", "nictype": "routed", "parent": "eno1", "ipv4.address": "192.0.2.7"},
            [("interface", "192.0.2.7", True)],
        ),
        ({"type": "nic", "nictype": "routed", "ipv4.address": "192.0.2.7"}, [("interface", "192.0.2.7", False)]),
        ({"type": "nic", "nictype": "p2p"}, []),
    ],
)
@pytest.mark.parametrize("is_protected", [False, True])
def test_endpoint_survives_if_it_follows_a_protected_instance(
    device: dict[str, str], expected: list[tuple[str, str, bool]], is_protected: bool
) -> None:
    cluster = failover_database.Database({"a": ""}, "a" * is_protected)
    cluster.commit(lambda tx: tx.put(MEMBERS, "1", Member(number=1, name="m1", address="198.51.100.1:8443")))
    cluster.change("a", devices={"eth0": device})
    found = endpoints.of_instance(cluster.view, cluster["a"])
    assert [(endpoint.type, endpoint.description, endpoint.survives_failover) for endpoint in found] == [
        (type, description, follows and is_protected) for type, description, follows in expected
    ]


@pytest.mark.parametrize(
    ("given", "verdict"),
    [
        ("", None),
        ("fixed:80 local:22", True),
        ("member:80", False),
        ("fixed:80 member:80", True),
        ("fixed: member:80", True),
        ("fixed:80 member:22", "PARTLY"),
    ],
)
def test_table_says_whether_all_ports_survive(given: str, verdict: object) -> None:
    found = [
        endpoints.Endpoint(type, "", ports and "tcp", ports, ports, survives_failover=type == "fixed")  # type: ignore[arg-type]
        for type, _, ports in (word.partition(":") for word in given.split())
    ]
    assert endpoint_cells({"endpoints": msgspec.to_builtins(found)})["survives_failover"] == verdict


def test_status_marks_a_service_whose_member_does_not_respond(capsys: pytest.CaptureFixture[str]) -> None:
    reached = [endpoints.Endpoint("fixed", "192.0.2.1", survives_failover=True, description="192.0.2.1")]
    services = [
        ReachedInstance("shop", "default", "", "m1", reached),
        ReachedInstance("wiki", "default", "", "m2", reached, member_responds=False),
    ]
    status_command._print_services(msgspec.to_builtins(services))
    output = capsys.readouterr().out
    assert "m2 (does not respond)" in output and output.count("does not respond") == 1
