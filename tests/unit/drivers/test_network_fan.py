"""Addresses, DHCP ranges, MTU and NAT rules of fan networks."""

from ipaddress import IPv4Address
from pathlib import Path

import pytest

from lxdnode.drivers.network import fan
from lxdnode.drivers.network.dnsmasq import command_line
from lxdnode.drivers.network.firewall import ruleset


def flat(overlay: str, underlay: str, host: str, mtu: int = 1500, **more: str) -> dict[str, str]:
    config = {"bridge.mode": "fan", "fan.overlay_subnet": overlay, "fan.underlay_subnet": underlay, **more}
    return fan.to_standard_config(config, IPv4Address(host), mtu)


@pytest.mark.parametrize(
    "overlay, underlay, host, bridge, leases",
    [
        ("240.0.0.0/8", "192.0.2.0/24", "192.0.2.7", "240.7.0.1/8", "240.7.0.2,240.7.0.254"),
        ("240.0.0.0/8", "172.16.0.0/16", "172.16.3.4", "240.3.4.1/8", "240.3.4.2,240.3.4.254"),
        ("10.66.0.0/16", "192.0.2.0/24", "192.0.2.7", "10.66.7.1/16", "10.66.7.2,10.66.7.254"),
    ],
)
def test_overlay_subnet_is_derived_from_host_address(
    overlay: str, underlay: str, host: str, bridge: str, leases: str
) -> None:
    result = flat(overlay, underlay, host)
    assert result["ipv4.address"] == bridge
    line = " ".join(command_line("fan0", Path("/d"), result))
    assert f"--listen-address={bridge.split('/')[0]} " in line and f"--dhcp-range {leases},1h -s lxd -S /lxd/" in line
    assert f"ip saddr {overlay} ip daddr != {overlay} masquerade" in ruleset("fan0", result)


def test_bridge_mtu_fits_underlay() -> None:
    overlay, underlay, host = "240.0.0.0/8", "192.0.2.0/24", "192.0.2.7"
    assert flat(overlay, underlay, host)["bridge.mtu"] == "1450"
    assert flat(overlay, underlay, host, 1400)["bridge.mtu"] == "1350"
    assert flat(overlay, underlay, host, 1500, **{"bridge.mtu": "1300"})["bridge.mtu"] == "1300"


@pytest.mark.parametrize(
    "overlay, underlay, message",
    [
        ("240.0.0.0/8", "10.0.0.0/8", "Only /16 or /24 underlays are supported at this time"),
        ("240.0.0.0/12", "10.0.0.0/16", "Only /8 or /16 overlays are supported at this time"),
        ("10.66.0.0/16", "10.0.0.0/16", "Underlay or overlay networks too large to accommodate the FAN"),
    ],
)
def test_unsupported_subnet_sizes_are_rejected(overlay: str, underlay: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        flat(overlay, underlay, "10.0.0.1")
