"""Validation of the keys of NICs."""

import pytest

from lxdnode.drivers.devices.nic import keys
from lxdnode.drivers.devices.registry import validate_devices

ROUTED = {"type": "nic", "nictype": "routed"}
IPVLAN = {"type": "nic", "nictype": "ipvlan", "parent": "eth0"}
BRIDGED = {"type": "nic", "network": "lxdbr0"}


@pytest.mark.parametrize(
    ("nic", "message"),
    [
        (ROUTED | {"ipv4.address": "10.0.0.1,fd00::1"}, 'Not an IPv4 address "fd00::1"'),
        (ROUTED | {"ipv4.address": "10.0.0.1/24"}, "Not an IPv4 address"),
        (ROUTED | {"ipv6.address": "fd00::1, fd00::0:1"}, 'Duplicate address "fd00::1"'),
        (ROUTED | {"ipv4.routes": "10.0.0.0/24"}, "ipv4.routes requires ipv4.address"),
        (ROUTED | {"ipv4.gateway": "10.0.0.1"}, r"not one of \[auto none\]"),
        (ROUTED | {"vlan": "5"}, "only be used when combined with a parent"),
        (ROUTED | {"gvrp": "true"}, "GVRP is not supported"),
        (IPVLAN | {"mode": "l2", "ipv4.gateway": "auto"}, "Not an IPv4 address"),
        (IPVLAN | {"mode": "l2", "ipv4.host_table": "5"}, "cannot be used in l2 mode"),
        (IPVLAN | {"hwaddr": "00:16:3e:00:00:01"}, '"hwaddr" has no effect'),
        (IPVLAN | {"vlan": "none"}, "Invalid VLAN ID"),
        (BRIDGED | {"ipv4.address": "10.0.0.1,10.0.0.2"}, "Not an IP address"),
        (BRIDGED | {"ipv4.routes": "10.0.0.1/33"}, "invalid CIDR address"),
        (BRIDGED | {"ipv6.routes": "fd00::%x\n/64"}, "invalid CIDR address"),
        (BRIDGED | {"ipv4.routes.external": "10.0.0.0/24"}, "BGP is not supported"),
        (BRIDGED | {"vlan": "3", "vlan.tagged": "2-4"}, "cannot be the same as untagged"),
        (BRIDGED | {"vlan": "3", "security.ipv4_filtering": "true"}, "IP filtering cannot be used with VLAN"),
        *((BRIDGED | {"vlan.tagged": value}, "VLAN ID") for value in ("-1", "4095", "4-3", "1,2,-3-4", "3-", "x")),
        ({"type": "nic", "nictype": "ovn"}, "OVN is not supported"),
    ],
)
def test_invalid_nic_is_rejected(nic: dict[str, str], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        validate_devices({"eth0": nic})


def test_only_one_nic_provides_each_default_route() -> None:
    first, second = ROUTED | {"ipv4.address": "10.0.0.1"}, IPVLAN | {"ipv4.address": "10.0.0.2"}
    keys.check_gateways({"eth0": first, "eth1": second | {"ipv4.gateway": "none", "ipv6.address": "fd00::1"}})
    with pytest.raises(ValueError, match='Existing NIC "eth0" already uses "ipv4.gateway" in auto mode'):
        keys.check_gateways({"eth0": first, "eth1": second})
