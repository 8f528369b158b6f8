"""The validation of `keep_source`, and the rules of published ports."""

import pytest
from msgspec.structs import replace

from lxdnode.drivers.devices.registry import validate_devices
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network.published_ports import Publication, matches, with_uplink_ports

WEB = Publication("default", "tcp", "", (80, 81, 443), ("10.0.0.2",), (80, 81, 443), overlay=1)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"keep_source": "true"}, "not one of"),
        ({"bind": "instance"}, "cannot be combined"),
        ({"nat": "true"}, "cannot be combined"),
        ({"proxy_protocol": "true"}, "cannot be combined"),
        ({"connect": "udp:0.0.0.0:80"}, "on both sides"),
        ({"connect": "tcp:10.0.0.9:80"}, "own address"),
        ({"listen": "tcp:127.0.0.1:80"}, "no effect"),
        ({"listen": "tcp:[fd00::1]:80"}, "no effect"),
        ({"listen": "tcp:[::ffff:127.0.0.1]:80", "keep_source": "ipv6"}, "no effect"),
        ({"listen": "tcp:[fe80::1%eth0]:80", "keep_source": "ipv6"}, "no effect"),
    ],
)
def test_keep_source_is_refused_where_it_cannot_work(keys: dict[str, str], message: str) -> None:
    device = {"type": "proxy", "listen": "tcp:0.0.0.0:80", "connect": "tcp:0.0.0.0:80", "keep_source": "ipv4"}
    validate_devices({"web": device})
    with pytest.raises(ValueError, match=message):
        validate_devices({"web": device | keys})


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (replace(WEB, uplink_ports=(81, 65535)), (80, 65534, 443)),
        (replace(WEB, uplink_ports=(81,), overlay=2), WEB.ports),
        (replace(WEB, uplink_ports=(81,), protocol="udp"), WEB.ports),
    ],
)
def test_uplink_ports_are_unique_on_an_overlay(other: Publication, expected: tuple[int, ...]) -> None:
    assert with_uplink_ports(WEB, [other]).uplink_ports == expected


def test_publication_is_refused_when_no_uplink_port_is_left() -> None:
    with pytest.raises(DriverError, match="at most 65535"):
        with_uplink_ports(WEB, [replace(WEB, uplink_ports=tuple(range(1, 65536)))])


@pytest.mark.parametrize(
    ("address", "expected"), [("", ["192.0.2.1, 192.0.2.2"]), ("192.0.2.2", ["192.0.2.2"]), ("192.0.2.3", [])]
)
def test_instances_may_reach_only_the_translated_addresses_and_ports(address: str, expected: list[str]) -> None:
    found = matches(replace(WEB, address=address), ["192.0.2.2", "192.0.2.1", "2001:db8::1"])
    assert list(found) == [(4, f"ip daddr {{ {listed} }} tcp dport {{ 80-81, 443 }}") for listed in expected]
