"""Validation of network names and configuration, with LXD's error messages."""

import msgspec
import pytest

from lxdnode.drivers.config import InvalidKey
from lxdnode.drivers.network import keys
from lxdnode.node.history.queries import decode_redacted
from lxdnode.node.records.networks import ENDPOINTS, OverlayEndpoint

_TUNNEL = {"tunnel.one.protocol": "vxlan"}
_FAN = {"bridge.mode": "fan"}


@pytest.mark.parametrize(
    ("name", "config", "message"),
    [
        ("br0", {"ipv4.adress": "x"}, 'Invalid option for network "br0" option "ipv4.adress"'),
        ("br0", {"tunnel.one": "x"}, 'Invalid option for network "br0" option "tunnel.one"'),
        ("br0", {"tunnel.a.b.protocol": "gre"}, 'Invalid option for network "br0" option "tunnel.a.b.protocol"'),
        ("br0", {"tunnel.one.colour": "x"}, 'Invalid option for network "br0" option "tunnel.one.colour"'),
        ("br0", {"tunnel.one.port": "65536"}, 'Invalid port number "65536"'),
        ("br0", {"bridge.external_interfaces": "eth0,e"}, "Invalid interface name 'e'"),
        ("br0", {"bridge.driver": "ovs"}, r'Invalid value "ovs" \(not one of \[native openvswitch\]\)'),
        ("br0", {"bridge.mtu": "large"}, 'Invalid MTU "large"'),
        ("br0", {"ipv4.address": "10.0.0.1"}, "invalid CIDR address: 10.0.0.1"),
        ("br0", {"ipv4.address": "10.0.0.0/24"}, 'Not a usable IPv4 address "10.0.0.0/24"'),
        ("br0", {"ipv4.address": "fd42::1/64"}, 'Not an IPv4 address "fd42::1/64"'),
        ("br0", {"ipv6.address": "fd42::/64"}, 'Not a usable IPv6 address "fd42::/64"'),
        ("br0", {"ipv4.nat": "maybe"}, 'Invalid value for a boolean "maybe"'),
        ("br0", {"ipv4.nat.address": "fd42::1"}, "Not an IPv4 address"),
        ("br0", {"bridge.hwaddr": "01:00:00:00:00:01"}, "it is a multicast address"),
        ("br0", {"dns.search": "a.example,b example"}, 'Invalid domain name "b example"'),
        ("br0", {"tunnel.one.ttl": "256"}, "Out of TTL range"),
        ("br0", {"bgp.peers.a.address": "10.0.0.1"}, "BGP is not supported"),
        ("br0", {"dns.zone.forward": "a.example"}, "network zones feature is not supported"),
        ("br0", {"ipv4.ovn.ranges": "10.0.0.2"}, "IP range must contain start and end"),
        ("br0", {"parent": "eth0"}, 'Invalid option for network "br0" option "parent"'),
        ("br0", {"bridge.mtu": "1000", "ipv6.address": "auto"}, "The minimum MTU for an IPv6 network is 1280"),
        ("br0", {"bridge.mtu": "60", "ipv4.address": "auto"}, "The minimum MTU for an IPv4 network is 68"),
        (
            "a-long-name",
            _TUNNEL | {"tunnel.four.id": "2"},
            "too long for tunnel interface: a-long-name-four",
        ),
        ("a-longer-name", _FAN, "Network name too long to use with the FAN"),
        ("br0", _FAN | {"ipv4.dhcp": "true"}, "IPv4 configuration may not be set when in 'fan' mode"),
        ("br0", _FAN | {"ipv6.address": "auto"}, "IPv6 configuration may not be set when in 'fan' mode"),
        ("br0", {"fan.type": "ipip"}, "FAN configuration may only be set when in 'fan' mode"),
        ("br0", _FAN | {"fan.type": "ipip", "bridge.mtu": "1500"}, "Maximum MTU for an IPIP FAN bridge is 1480"),
        ("br0", _FAN | {"bridge.mtu": "1500"}, "Maximum MTU for a VXLAN FAN bridge is 1450"),
        ("br0", _FAN | {"fan.underlay_subnet": "10.0.0.1/16"}, 'Not an IPv4 network address "10.0.0.1/16"'),
    ],
)
def test_invalid_config_is_rejected(name: str, config: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidKey, match=message):
        keys.check(name, config)


def test_valid_config_is_accepted() -> None:
    keys.check("br0", {"ipv4.address": "auto", "ipv6.address": "none", "bridge.mtu": "9000", "user.x": "y"})
    keys.check("br0", _TUNNEL | {"tunnel.one.port": "4789", "bridge.external_interfaces": "eth0, eth1"})
    keys.check("br0", _FAN | {"fan.underlay_subnet": "auto"})


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("", "No name provided"),
        ("a", "Network interface is too short"),
        ("a" * 16, "Network interface is too long"),
        ("a/b", "Network interface contains invalid characters"),
        ("..", "Network interface contains invalid characters"),
    ],
)
def test_invalid_name_is_rejected(name: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        keys.check_name(name)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(("ipv4.address", one) for one in ("169.254.64.1/24", "160.0.0.1/3", "127.0.0.2/8", "10.0.0.255/24")),
        *(("ipv6.address", one) for one in ("fd6c:7864:6f76::1/64", "fe80::1/64", "fd00::1/48", "fd00::1%a\nb/64")),
        ("dns.domain", "a/192.0.2.1"),
        ("dns.search", "a\nb"),
        ("raw.dnsmasq", "dhcp-script=/bin/sh"),
        ("bridge.external_interfaces", "eth0"),
    ],
)
def test_overlay_refuses_hostile_settings(key: str, value: str) -> None:
    with pytest.raises(InvalidKey, match=key):
        keys.check("net", {key: value}, "overlay")


def test_history_hides_the_secret_of_an_overlay_endpoint() -> None:
    stored = msgspec.msgpack.encode(OverlayEndpoint(secret="0123abcd"))
    assert "0123abcd" not in str(decode_redacted(ENDPOINTS.name, "1", stored))
