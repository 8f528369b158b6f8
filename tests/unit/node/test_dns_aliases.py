"""Which DNS aliases a NIC can have, and the names and addresses that are published for them."""

from pathlib import Path

import pytest

from lxdnode.drivers.network import dns_aliases
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.drivers.network.overlay.services import Services
from lxdnode.drivers.network.overlay.spec import Mesh, Port, Spec
from lxdnode.node.networks.nic_aliases import AliasedNic, addresses_of
from lxdnode.node.records.networks import Network, alias_error

SUBNET = {"ipv4.address": "10.0.0.1/24"}
BRIDGE = Network(name="net", config=SUBNET)
INTERNAL = Network(name="net", config=SUBNET | {"dns.domain": "internal"})
OWN = Network(name="net", type="overlay", project="blue", config=SUBNET)


@pytest.mark.parametrize(
    "value",
    [
        *(
            "a b",
            "a\nb",
            "a#",
            "a/b",
            "*.a",
            "a..b",
            "a.",
            "-a",
            "a,,b",
            "\u212a",
            "10.0.0.1",
            "a" * 64,
            "a." * 64 + "a",
        ),
        *("_gateway", "_Gateway.lxd", "localhost", "a.localhost", ",".join(f"a{n}" for n in range(17))),
    ],
)
def test_invalid_value_is_refused(value: str) -> None:
    with pytest.raises(ValueError, match="alias"):
        dns_aliases.validate(value)


@pytest.mark.parametrize(
    ("network", "project", "nic", "message"),
    [
        (BRIDGE, "default", {"dns.aliases": "my_db, db.default.internal"}, ""),
        (OWN, "blue", {"dns.aliases": "auth.example.com"}, ""),
        (BRIDGE, "blue", {"dns.aliases": "db.shop.blue.internal"}, ""),
        (BRIDGE, "blue", {"dns.aliases": "db"}, "End it with .blue.internal"),
        (BRIDGE, "blue", {"dns.aliases": "db.red.internal"}, "End it with .blue.internal"),
        (BRIDGE, "shop.blue", {"dns.aliases": "db.shop.blue.internal"}, "Use an overlay"),
        (BRIDGE, "default", {"dns.aliases": "db.blue.internal"}, "End it with .default.internal"),
        (INTERNAL, "org", {"dns.aliases": "deb.debian.org.internal"}, "public name"),
        (BRIDGE, "default", {"dns.aliases": "deb.debian.org"}, "public name"),
        (BRIDGE, "default", {"dns.aliases": "db", "vlan": "5"}, "VLAN"),
        (None, "default", {"dns.aliases": "db"}, "managed bridge or an overlay"),
        (Network(name="net", type="macvlan"), "default", {"dns.aliases": "db"}, "managed bridge or an overlay"),
        (Network(name="net"), "default", {"dns.aliases": "db"}, "has a subnet"),
        (
            Network(name="net", config=SUBNET | {"dns.mode": "dynamic"}),
            "default",
            {"dns.aliases": "db"},
            "dns.mode=managed",
        ),
    ],
)
def test_only_the_owner_of_a_network_adds_names(
    network: Network | None, project: str, nic: dict[str, str], message: str
) -> None:
    dns_aliases.validate(nic["dns.aliases"])
    error = alias_error(network, project, nic)
    assert message in error if message else not error


@pytest.mark.parametrize(
    ("configured", "leased", "expected"),
    [
        ({}, [], ["fd00::216:3eff:fe00:1"]),
        ({"ipv4.address": "10.0.0.7", "ipv6.address": "none"}, ["10.0.0.5"], ["10.0.0.5"]),
        ({"ipv4.address": "10.0.0.7/24", "ipv6.address": "fd00::7%a b"}, ["10.0.0.5"], ["10.0.0.7", "fd00::7"]),
        ({"ipv6.address": "none"}, ["10.9.0.5"], []),
    ],
)
def test_addresses_on_a_bridge(configured: dict[str, str], leased: list[str], expected: list[str]) -> None:
    nic = AliasedNic("net", 1, "web", "00:16:3e:00:00:01", ["db"], configured)
    assert list(addresses_of(nic, SUBNET | {"ipv6.address": "fd00::1/64"}, leased)) == expected


def test_instance_hides_an_alias_on_an_overlay_while_it_exists(tmp_path: Path) -> None:
    def lines() -> set[str]:
        return {line for path in (tmp_path / "names").iterdir() for line in path.read_text().splitlines()}

    services = Services(Namespace(tmp_path / "netns"))
    spec = Spec(1, 1, SUBNET, Mesh(1, {}))
    victim = Port("00:16:3e:00:00:02", 1, "blue_Web", "10.0.0.3", "")
    services.replace_names(spec, [Port("00:16:3e:00:00:01", 1, "a", "10.0.0.2", "", ("blue_web", "blue_web.lxd"))])
    alone = {"10.0.0.2 a.lxd a blue_web.lxd blue_web"}
    assert lines() == alone
    services.update_names(spec, [], [victim])
    assert lines() == {"10.0.0.2 a.lxd a", "10.0.0.3 blue_Web.lxd blue_Web"}
    services.update_names(spec, [victim], [])
    assert lines() == alone
