"""Macvlan and physical networks, and the bridge keys for NAT, search domains and tunnels."""

import json
import socket
from pathlib import Path

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.api_paths import NETWORKS
from tests.harness.bridges import QUIET, configure, inside, links, namespace_of, wait_until_reachable
from tests.harness.containers import ContainerFactory
from tests.harness.daemons import TIMEOUT_FACTOR, ApiError, Cluster, Daemon, within
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

NO_NIC = {"eth0": {"type": "none"}}


def netns(member: Daemon) -> str:
    return f"/run/netns/{host_of(member).namespace}"


def define(cluster: Cluster, name: str, kind: str, *parents: str) -> None:
    """Define a pending network with one parent for each member."""
    for member, parent in zip(cluster.members, parents, strict=True):
        cluster[2].post(f"{NETWORKS}?target={member.name}", {"name": name, "type": kind, "config": {"parent": parent}})


@pytest.mark.extension("network_type_macvlan")
@pytest.mark.extension("instance_nic_network")
def test_nic_inherits_settings_of_macvlan_network(cluster: Cluster, make: ContainerFactory) -> None:
    url, nic = f"{NETWORKS}/direct", {"type": "nic", "network": "direct", "name": "lan0"}
    with pytest.raises(ApiError, match='requires the key "parent" on member m1: set it with --target'):
        cluster[2].post(NETWORKS, {"name": "direct", "type": "macvlan"})
    define(cluster, "direct", "macvlan", "eth0", "lxdbr0", "lxdbr0")
    with pytest.raises(ApiError, match="is pending with the type macvlan, not bridge"):
        cluster[2].post(NETWORKS, {"name": "direct", "type": "bridge", "config": QUIET})
    cluster[2].post(NETWORKS, {"name": "direct", "type": "macvlan", "config": {"mtu": "1400"}})
    info = cluster[3].get(f"{url}?target=m1")
    assert (info["type"], info["status"], info["config"]) == ("macvlan", "Created", {"mtu": "1400", "parent": "eth0"})
    assert "direct" not in links(cluster[1])
    with pytest.raises(ApiError, match='Parent interface "missing" not found'):
        cluster[2].patch(f"{url}?target=m3", {"config": {"parent": "missing"}})

    with pytest.raises(ApiError, match='Network driver "macvlan" does not support forwards'):
        cluster[2].post(f"{url}/forwards?target=m1", {"listen_address": "192.0.2.1"})

    box = make(devices=NO_NIC | {"lan": nic})
    configure(namespace_of(box), "address add 10.94.0.200/24 dev lan0")
    wait_until_reachable(netns(cluster[3]), "10.94.0.200")
    assert box.network()["lan0"]["mtu"] == 1400
    assert [used.rpartition("/")[2] for used in cluster[3].get(url)["used_by"]] == [box.name]
    with pytest.raises(ApiError, match="currently in use"):
        cluster[3].delete(url)
    with pytest.raises(ApiError, match='Cannot use "security.mac_filtering" with network "direct" of type macvlan'):
        box.add_devices(lan=nic | {"security.mac_filtering": "true"})
    for device, message in (
        (nic | {"ipv4.routes": "10.0.0.0/8"}, 'Cannot use "ipv4.routes" with network "direct"'),
        (nic | {"network": "lxdbr0", "ipv4.address": "10.1.0.2"}, 'not within network "lxdbr0" subnet'),
    ):
        with pytest.raises(ApiError, match=message):
            cluster[2].post("/1.0/profiles", {"name": "unfit", "devices": {"lan": device}})
    with pytest.raises(ApiError, match='Failed to load network "eth0"'):
        box.add_devices(lan=nic | {"network": "eth0"})

    cluster[2].patch(url, {"config": {"mtu": "1300"}})
    box.add_devices(more=nic | {"name": "lan1"})
    assert [box.network()[name]["mtu"] for name in ("lan0", "lan1")] == [1400, 1300]
    box.remove_devices("lan", "more")
    cluster[3].delete(url)


@pytest.mark.extension("network_type_physical")
def test_physical_network_passes_its_parent_to_a_nic(cluster: Cluster, make: ContainerFactory) -> None:
    url, box = f"{NETWORKS}/uplink", make(devices=NO_NIC)
    configure(netns(cluster[1]), "link add wire up type veth peer card0", "address add 10.76.0.1/24 dev wire")
    define(cluster, "uplink", "physical", "card0", "eth0", "eth0")
    cluster[2].post(NETWORKS, {"name": "uplink", "config": {"mtu": "1400", "ipv4.gateway": "10.76.0.1/24"}})
    define(cluster, "second", "physical", "card0", "lxdbr0", "lxdbr0")
    with pytest.raises(ApiError, match='Parent interface "card0" in use by another network'):
        cluster[2].post(NETWORKS, {"name": "second", "type": "physical"})
    cluster[2].delete(f"{NETWORKS}/second")

    box.add_devices(lan={"type": "nic", "network": "uplink", "name": "lan0"})
    configure(namespace_of(box), "address add 10.76.0.2/24 dev lan0")
    wait_until_reachable(netns(cluster[1]), "10.76.0.2")
    assert box.network()["lan0"]["mtu"] == 1400 and "card0" not in links(cluster[1])
    cluster[2].patch(url, {"config": {"dns.nameservers": "10.76.0.1"}})  # Although the parent is not on the host.
    box.remove_devices("lan")
    assert cluster[3].get(f"{url}/state?target=m1")["mtu"] == 1500
    cluster[3].delete(url)
    inside(cluster[1], "ip", "link", "del", "card0")


@pytest.mark.extension("network_nat_address")
@pytest.mark.extension("network_nat_order")
def test_nat_address_and_order_decide_the_source_address(cluster: Cluster, make: ContainerFactory) -> None:
    url, remote = f"{NETWORKS}/natted", netns(cluster[3])
    config = {"ipv4.address": "10.77.0.1/24", "ipv4.nat": "true", "ipv4.nat.address": "10.94.0.77"}
    config |= {"ipv6.address": "fd77::1/64", "ipv6.nat": "true", "ipv6.nat.address": "fd94::77"}
    cluster[2].post(NETWORKS, {"name": "natted", "config": config})
    box = make(devices=NO_NIC | {"lan": {"type": "nic", "network": "natted", "name": "lan0"}})
    guest = namespace_of(box)
    configure(guest, "address add 10.77.0.2/24 dev lan0", "address add fd77::2/64 dev lan0 nodad")
    configure(guest, "route add default via 10.77.0.1", "route add fd94::/64 via fd77::1")
    configure(netns(cluster[1]), "address add fd94::1/64 dev eth0 nodad")
    configure(remote, "address add fd94::3/64 dev eth0 nodad")

    def source(address: str) -> str:
        """Return the source address with which a datagram from the guest arrives on the third member."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with network_namespace(remote):
            receiver = socket.socket(family, socket.SOCK_DGRAM)
        with network_namespace(guest):
            sender = socket.socket(family, socket.SOCK_DGRAM)
        with receiver, sender:
            receiver.bind((address, 0))
            receiver.settimeout(TIMEOUT_FACTOR)
            sender.sendto(b"hello", receiver.getsockname())
            return str(receiver.recvfrom(16)[1][0])

    def arrives_from(address: str) -> str:
        return str(within(30, "a datagram arrives", lambda: source(address)))

    ipv4 = host_of(cluster[3]).address
    assert (arrives_from(ipv4), arrives_from("fd94::3")) == ("10.94.0.77", "fd94::77")
    own = "chain nat { type nat hook postrouting priority srcnat; ip saddr 10.77.0.2 snat to 10.94.0.78; }"
    inside(cluster[1], "nft", f"table ip own {{ {own}; }}")
    assert arrives_from(ipv4) == "10.94.0.77"
    cluster[2].patch(url, {"config": {"ipv4.nat.order": "after"}})
    assert arrives_from(ipv4) == "10.94.0.78"
    inside(cluster[1], "nft", "delete table ip own")
    box.remove_devices("lan")
    cluster[2].delete(url)


@pytest.mark.extension("network_dns_search", "network_dns_nameservers")
@pytest.mark.extension("network_hwaddr")
@pytest.mark.extension("network_state_bond_bridge")
@pytest.mark.extension("network_vxlan_ttl")
def test_bridge_keys_reach_dhcp_clients_and_the_kernel(cluster: Cluster, tmp_path: Path) -> None:
    member, script = cluster[3], tmp_path / "script"
    config = {"ipv4.address": "10.78.0.1/24", "ipv6.address": "fd78::1/64", "dns.search": "one.example, two.example"}
    config |= {"bridge.hwaddr": "00:16:3e:00:00:78", "tunnel.t.protocol": "vxlan", "tunnel.t.ttl": "7"}
    config |= {"tunnel.t.local": "192.0.2.1", "tunnel.t.remote": "192.0.2.2"}
    config |= {"dns.nameservers": "192.0.2.53, 2001:db8::53,192.0.2.54"}
    cluster[2].post(NETWORKS, {"name": "keys", "config": config})
    configure(netns(member), "link add client0 up type veth peer port0", "link set port0 master keys up")
    script.write_text('#!/bin/sh\n[ "$1" != bound ] || echo "search $search, servers $dns."\n')
    script.chmod(0o755)
    lease = inside(member, "busybox", "udhcpc", "-i", "client0", "-fqn", "-t", "60", "-T", "1", "-s", str(script))
    assert "search one.example two.example, servers 192.0.2.53 192.0.2.54." in lease
    (tunnel,) = json.loads(inside(member, "ip", "-j", "-d", "link", "show", "keys-t"))
    assert tunnel["linkinfo"]["info_data"]["ttl"] == 7

    state = cluster[1].get(f"{NETWORKS}/keys/state?target=m3")
    assert (state["hwaddr"], state["bond"], state["vlan"]) == ("00:16:3e:00:00:78", None, None)
    expected = {"id": "8000.00163e000078", "stp": False, "forward_delay": 1500, "upper_devices": ["keys-t", "port0"]}
    assert state["bridge"].items() >= expected.items()
    inside(member, "ip", "link", "del", "client0")
    cluster[2].delete(f"{NETWORKS}/keys")


@pytest.mark.release
def test_fan_nat_can_be_turned_off(cluster: Cluster) -> None:
    def has_nat() -> bool:
        return "masquerade" in inside(cluster[3], "nft", "list", "table", "inet", "lxd-node-fan0")

    config = {"bridge.mode": "fan", "fan.underlay_subnet": "10.94.0.0/24", "ipv4.dhcp.expiry": "5m"}
    cluster[2].post(NETWORKS, {"name": "fan0", "config": config})
    assert has_nat()
    cluster[2].patch(f"{NETWORKS}/fan0", {"config": {"ipv4.nat": "false"}})
    assert not has_nat()
    cluster[2].delete(f"{NETWORKS}/fan0")
