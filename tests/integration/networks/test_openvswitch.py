"""Open vSwitch bridges, with the kernel datapath if available and the userspace one otherwise."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.bridges import namespace_of
from tests.harness.containers import ContainerFactory, RunningContainer, container_factory
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.openvswitch import OpenVSwitch
from tests.harness.requirements import has_module
from tests.harness.servers import POOL, PREFIX, PROFILE, host_of

pytestmark = [pytest.mark.slow, pytest.mark.lab]
NETWORK = "/1.0/networks/lxdbr0"
CONFIG = {
    "bridge.driver": "openvswitch",
    "ipv4.address": "10.95.0.1/24",
    "ipv4.nat": "true",
    "ipv6.address": "none",
}
PRIVILEGED = {"security.privileged": "true"}
TUNNEL = {"tunnel.t.protocol": "vxlan", "tunnel.t.interface": "eth0", "tunnel.t.group": "239.0.0.43"}


@pytest.fixture(scope="module")
def switches(directory: Path) -> Iterator[list[OpenVSwitch]]:
    """The members' Open vSwitch instances, in member order."""
    subprocess.run(["modprobe", "openvswitch"], capture_output=True)  # Not every kernel has it.
    created: list[OpenVSwitch] = []
    yield created
    for switch in created:
        switch.stop()


@pytest.fixture(scope="module")
def cluster(directory: Path, switches: list[OpenVSwitch]) -> Iterator[Cluster]:
    """Two members, each with its own Open vSwitch."""
    created = Cluster(directory / "o", 2, PREFIX + "o", "10.97.0")
    try:
        for member in created.members:
            member.extra = {"OVS_RUNDIR": str(directory / f"ovs-{member.name}")}
        created.start()
        switches += [OpenVSwitch(directory / f"ovs-{one.name}", host_of(one).enter) for one in created.members]
        yield created.form(storage_pools=[POOL], networks=[{"name": "lxdbr0", "config": CONFIG}], profiles=[PROFILE])
    finally:
        created.stop()


@pytest.fixture
def make(cluster: Cluster, cluster_fingerprint: str) -> Iterator[ContainerFactory]:
    """A factory of running containers on the first member."""
    with container_factory(cluster, cluster_fingerprint) as create:
        yield create


def inside(member: Daemon, *command: str) -> str:
    return run(*host_of(member).enter, *command)


def ports(box: RunningContainer) -> set[str]:
    """Return the host-side names of a container's interfaces."""
    return {str(one["host_name"]) for one in box.network().values() if one["host_name"]}


def gets_a_lease(box: RunningContainer, interface: str = "eth0") -> str:
    """Wait for a DHCP lease and return the address."""
    line = f"ip -4 -o addr show {interface} | grep -o '10[.]95[0-9.]*' | head -1"
    return str(within(20, "the container has a DHCP lease", lambda: box.run("sh", "-c", line).strip()))


@pytest.mark.extension("network")
def test_containers_get_dhcp_dns_and_nat(cluster: Cluster, make: ContainerFactory, switches: list[OpenVSwitch]) -> None:
    one, other = make(), make()
    address = gets_a_lease(one)
    gets_a_lease(other)
    assert address in other.run("nslookup", f"{one.name}.lxd", "10.95.0.1")
    one.run("sh", "-c", "echo hello | nc -l -p 7000 >/dev/null &")
    within(10, "the listener answers", lambda: other.run("nc", "-w", "5", one.name, "7000") == "hello\n")
    other.run("ping", "-c", "1", "-w", "5", host_of(cluster[2]).address)
    assert set(switches[0].vsctl("list-ports", "lxdbr0").split()) == ports(one) | ports(other)
    assert cluster[2].get(NETWORK)["type"] == "bridge"


@pytest.mark.release
def test_detached_nics_leave_no_ports(cluster: Cluster, make: ContainerFactory, switches: list[OpenVSwitch]) -> None:
    box, nic = make(), {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}
    box.add_devices(more=nic | {"name": "eth1", "limits.ingress": "2Mbit"})
    box.run("sh", "-c", "ip link set eth0 down; udhcpc -i eth1 -n -q")
    assert len(ports(box)) == 2 and set(switches[0].vsctl("list-ports", "lxdbr0").split()) == ports(box)
    with pytest.raises(ApiError, match="security.mac_filtering on nic 'odd': 'lxdbr0' is an Open vSwitch bridge"):
        box.add_devices(odd=nic | {"security.mac_filtering": "true"})
    box.add_devices(third=nic)  # This makes the switch reconfigure all its ports.
    limited = box.network()["eth1"]["host_name"]
    assert "rate 2Mbit" in inside(cluster[1], "tc", "class", "show", "dev", limited)
    box.remove_devices("more", "third")
    assert set(switches[0].vsctl("list-ports", "lxdbr0").split()) == ports(box)
    box.add_devices(more=nic | {"name": "eth1"})
    pid = box.holder.get(f"{box.url}/state")["pid"]
    os.kill(pid, signal.SIGKILL)
    within(10, "no port is left", lambda: switches[0].vsctl("list-ports", "lxdbr0").split() == [])


@pytest.mark.release
def test_recreated_bridge_reconnects_containers(
    cluster: Cluster, make: ContainerFactory, switches: list[OpenVSwitch]
) -> None:
    def reaches_the_host() -> bool:
        # Not -w, with which busybox still waits ten seconds for the reply to a lost packet.
        return not box.fails("ping", "-c", "1", "-W", "1", "10.95.0.1")

    box = make()
    gets_a_lease(box)
    switches[0].vsctl("del-br", "lxdbr0")
    within(15, "the bridge is recreated", lambda: "lxdbr0" in switches[0].vsctl("list-br"))
    within(
        15,
        "the bridge ports are restored",
        lambda: switches[0].vsctl("list-ports", "lxdbr0").split() == list(ports(box)),
    )
    box.run("ip", "neigh", "flush", "dev", "eth0")  # The new bridge has another MAC address.
    within(15, "the container reaches the host", reaches_the_host)
    for driver, present in (("native", ""), ("openvswitch", "lxdbr0")):
        cluster[2].patch(NETWORK, {"config": {"bridge.driver": driver}})
        assert [switch.vsctl("list-br").strip() for switch in switches] == [present] * 2
        within(15, f"the container reaches the host with driver {driver}", reaches_the_host)


@pytest.mark.release
def test_tunnels_and_external_interfaces_become_ports(
    cluster: Cluster, make: ContainerFactory, switches: list[OpenVSwitch]
) -> None:
    inside(cluster[1], "ip", "link", "add", "ext0", "type", "veth", "peer", "name", "far0")
    inside(cluster[1], "ip", "link", "set", "far0", "up")
    try:
        cluster[1].patch(f"{NETWORK}?target=m1", {"config": {"bridge.external_interfaces": "ext0"}})
        cluster[1].patch(NETWORK, {"config": TUNNEL})
        assert set(switches[0].vsctl("list-ports", "lxdbr0").split()) == {"ext0", "lxdbr0-t"}
        # Both members have the same address on the bridge: another one is reached through the tunnel.
        inside(cluster[2], "ip", "addr", "add", "192.168.78.2/24", "dev", "lxdbr0")
        inside(cluster[1], "ip", "addr", "add", "192.168.78.1/24", "dev", "lxdbr0")
        inside(cluster[1], "ping", "-c", "1", "-w", "10", "-i", "0.2", "192.168.78.2")
        assert cluster[1].get(f"{NETWORK}/state")["mtu"] == 1400
        cluster[1].patch(f"{NETWORK}?target=m1", {"config": {"bridge.external_interfaces": ""}})
        cluster[1].put(NETWORK, {"config": CONFIG})
        assert switches[0].vsctl("list-ports", "lxdbr0").split() == []
    finally:
        inside(cluster[1], "ip", "link", "del", "ext0")


@pytest.mark.release
def test_nic_vlan_applies_by_hotplug_and_at_start(make: ContainerFactory) -> None:
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth1"}
    one, two, other = make(), make(), make()
    for number, (box, vlan) in enumerate(((one, "7"), (two, "7"), (other, "8")), 1):
        box.add_devices(tagged=nic | {"vlan": vlan})
        if box is two:
            box.restart()
        box.run("sh", "-c", f"ip addr add 192.168.80.{number}/24 dev eth1; ip link set eth1 up")
    one.run("ping", "-c", "1", "-w", "5", "192.168.80.2")
    assert one.fails("ping", "-c", "1", "-W", "1", "192.168.80.3")

    isolated = nic | {"vlan": "7", "security.port_isolation": "true"}
    one.add_devices(tagged=isolated)
    one.run("ping", "-c", "1", "-w", "30", "192.168.80.2")
    two.add_devices(tagged=isolated)
    within(30, "isolated ports are separated", lambda: one.fails("ping", "-c", "1", "-W", "1", "192.168.80.2"))

    # The trunk receives the ARP requests of VLAN 7, which needs no VLAN interface in the guest.
    other.add_devices(tagged=nic | {"vlan": "none", "vlan.tagged": "7,9"})
    with network_namespace(namespace_of(other)):
        trunk = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with trunk:
        trunk.bind(("eth1", 3))  # ETH_P_ALL
        trunk.settimeout(scaled_timeout(30))
        assert one.fails("ping", "-c", "1", "-W", "1", "192.168.80.77")
        while socket.inet_aton("192.168.80.77") not in trunk.recv(2000):
            pass


@pytest.mark.release
@pytest.mark.skipif(not has_module("8021q"), reason="this kernel has no VLANs")
def test_tagged_frames_pass_between_containers(make: ContainerFactory) -> None:
    for number, box in enumerate((one := make(config=PRIVILEGED), make(config=PRIVILEGED)), 1):
        box.run("ip", "link", "add", "link", "eth0", "name", "eth0.5", "type", "vlan", "id", "5")
        box.run("sh", "-c", f"ip addr add 192.168.79.{number}/24 dev eth0.5; ip link set eth0.5 up")
    one.run("ping", "-c", "1", "-w", "5", "192.168.79.2")


@pytest.mark.release
def test_start_fails_fast_when_switch_is_down(make: ContainerFactory, switches: list[OpenVSwitch]) -> None:
    box = make()
    switches[0].crash()
    try:
        with pytest.raises(ApiError, match="Open vSwitch is not responding: start the openvswitch-switch service$"):
            box.restart()
    finally:
        switches[0].start()
    box.api.put(f"{box.url}/state", {"action": "start"})
    gets_a_lease(box)


@pytest.mark.release
def test_network_delete_removes_bridge(cluster: Cluster, switches: list[OpenVSwitch]) -> None:
    cluster[1].post("/1.0/networks", {"name": "short", "config": {"bridge.driver": "openvswitch"}})
    assert "short" in switches[1].vsctl("list-br").split()
    cluster[1].delete("/1.0/networks/short")
    assert "short" not in switches[1].vsctl("list-br").split()
