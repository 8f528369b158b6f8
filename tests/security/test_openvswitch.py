"""Attacks by container root on an Open vSwitch bridge, whose userspace datapath also passes frames to the host."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.attacks.forged_frames import (
    BRIDGED_NIC,
    BROADCAST,
    PAST_BRIDGE,
    enter_command,
    ethernet_frame,
    firewalled,
    received_by_host,
    service_addresses,
    udp_datagram,
)
from tests.harness.attacks.guest import Guest
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.openvswitch import OpenVSwitch
from tests.harness.servers import POOL, PREFIX, PROFILE, host_of

pytestmark = [pytest.mark.lab, pytest.mark.slow]
_CONFIG = {"bridge.driver": "openvswitch", "ipv4.address": "10.95.0.1/24", "ipv6.address": "none"}


@pytest.fixture(scope="module")
def server(directory: Path) -> Iterator[Daemon]:
    """A server whose network uses Open vSwitch."""
    created = Cluster(directory / "w", 1, PREFIX + "w", "10.97.0")
    created[1].extra = {"OVS_RUNDIR": str(directory / "ovs")}
    switch = None
    try:
        created.start()
        switch = OpenVSwitch(directory / "ovs", host_of(created[1]).enter)
        created[1].post("/1.0/storage-pools", POOL)
        created[1].post("/1.0/networks", {"name": "lxdbr0", "config": _CONFIG})
        created[1].put("/1.0/profiles/default", PROFILE)
        yield created[1]
    finally:
        created.stop()
        if switch:
            switch.stop()


@pytest.mark.parametrize("moment", ["from the start", "plugged"])
def test_container_cannot_bypass_vlan_or_bridge_firewall(guest: Guest, moment: str) -> None:
    nic = BRIDGED_NIC | {"vlan": "7"}
    guest.add_devices(eth0=nic if moment == "from the start" else {"type": "none"})
    guest.power("start")
    guest.add_devices(eth0=nic)
    packets = [udp_datagram(*service_addresses(guest), b"four"), udp_datagram("fe80::bad", "ff02::1", b"six")]
    with firewalled(guest):
        assert received_by_host(guest, *(ethernet_frame(BROADCAST, one) for one in packets)) == []


def test_port_filter_is_restored_after_switch_to_native_bridge(guest: Guest) -> None:
    """Open vSwitch removes the filters of its ports."""
    guest.add_devices(eth0=BRIDGED_NIC)
    guest.power("start")
    nobody = udp_datagram("0.0.0.0", "255.255.255.255", b"nobody")
    guest.server.lxc("network", "set", "lxdbr0", "bridge.driver", "native")
    try:
        within(
            20,
            "the port is attached to the bridge",
            lambda: run(*enter_command(guest), "ip", "link", "show", "master", "lxdbr0"),
        )
        assert received_by_host(guest, ethernet_frame(BROADCAST, nobody)) == ["nobody"]
        with firewalled(guest):
            assert received_by_host(guest, ethernet_frame(PAST_BRIDGE, nobody)) == []
    finally:
        guest.server.lxc("network", "set", "lxdbr0", "bridge.driver", "openvswitch")
