"""Bridge VLANs, ipvlan NICs and the state of bonds and VLANs, which need kernel features that many hosts lack."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.api_paths import NETWORKS
from tests.harness.bridges import QUIET, configure, inside, links, namespace_of, reaches, wait_until_reachable
from tests.harness.containers import ContainerFactory
from tests.harness.daemons import ApiError, Cluster
from tests.harness.servers import POOL, PREFIX, host_of

NO_NIC = {"eth0": {"type": "none"}}


def _is_supported() -> bool:
    script = """
        ip link add br0 type bridge vlan_filtering 1
        ip link add link br0 name vlan0 type vlan id 2
        ip link add bond0 type bond || test -e /proc/net/bonding/bond0
        ip link add link vlan0 name ipvlan0 type ipvlan mode l3s
    """
    return subprocess.run(["unshare", "--net", "sh", "-ec", script], capture_output=True).returncode == 0


pytestmark = [
    pytest.mark.lab,
    pytest.mark.skipif(not _is_supported(), reason="this kernel lacks VLANs, bridge VLAN filtering, bonds or ipvlan"),
]


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """A cluster of one member without a bridge. Three members lose their quorum in the emulated lab."""
    created = Cluster(directory / "c", 1, PREFIX + "c")
    profile = {"name": "default", "devices": {"root": {"type": "disk", "path": "/", "pool": POOL["name"]}}}
    try:
        yield created.start().form(storage_pools=[POOL], profiles=[profile])
    finally:
        created.stop()


@pytest.fixture
def host(cluster: Cluster) -> str:
    """The network namespace of the first member."""
    return f"/run/netns/{host_of(cluster[1]).namespace}"


@pytest.fixture
def lan(cluster: Cluster, host: str, make: ContainerFactory) -> Iterator[str]:
    """The namespace of a machine that is wired to the host's `card0`, untagged and in VLAN 7."""
    configure(host, "link add card0 up type veth peer wire", "address add 10.61.0.1/24 dev card0")
    configure(host, "address add fd61::1/64 dev card0 nodad")
    inside(cluster[1], "sysctl", "net.ipv4.conf.card0.forwarding=1", "net.ipv6.conf.all.forwarding=1")
    inside(cluster[1], "sysctl", "net.ipv6.conf.card0.proxy_ndp=1", "net.ipv6.conf.all.proxy_ndp=1")
    wire = {"type": "nic", "nictype": "physical", "parent": "wire", "name": "wire"}
    namespace = namespace_of(make(devices=NO_NIC | {"wire": wire}))
    configure(namespace, "address add 10.61.0.9/24 dev wire", "address add fd61::9/64 dev wire nodad")
    configure(namespace, "link add link wire name seven up type vlan id 7", "address add 10.67.0.9/24 dev seven")
    yield namespace
    configure(host, "link del card0")


@pytest.mark.extension("instance_nic_bridged_vlan")
def test_bridged_nics_reach_only_their_vlans(cluster: Cluster, make: ContainerFactory, host: str) -> None:
    cluster[1].post(NETWORKS, {"name": "trunk", "config": QUIET})
    nic = {"type": "nic", "network": "trunk", "name": "lan0"}
    first = make(devices=NO_NIC | {"lan": nic | {"vlan": "2", "vlan.tagged": "3,5-7"}})
    second, one = make(devices=NO_NIC), namespace_of(first)
    configure(one, "address add 10.62.0.1/24 dev lan0")
    for vlan in (4, 6):
        configure(
            one, f"link add link lan0 name v{vlan} up type vlan id {vlan}", f"address add 10.6{vlan}.0.1/24 dev v{vlan}"
        )

    def plug(address: str, **keys: str) -> str:
        second.add_devices(lan=nic | keys)
        configure(other := namespace_of(second), f"address add {address}/24 dev lan0")
        return other

    wait_until_reachable(plug("10.62.0.2", vlan="2"), "10.62.0.1")
    wait_until_reachable(plug("10.66.0.2", vlan="6"), "10.66.0.1")
    assert not reaches(plug("10.64.0.2", vlan="4"), "10.64.0.1")
    assert not reaches(plug("10.62.0.2"), "10.62.0.1")
    other = plug("10.62.0.2", **{"vlan": "none", "vlan.tagged": "2"})
    assert not reaches(other, "10.62.0.1")
    configure(other, "address flush dev lan0", "link add link lan0 name v2 up type vlan id 2")
    configure(other, "address add 10.62.0.3/24 dev v2")
    wait_until_reachable(other, "10.62.0.1")
    configure(host, "link del trunk")  # The daemon recreates the bridge and its ports' VLANs.
    wait_until_reachable(other, "10.62.0.1")
    bridge = cluster[1].get(f"{NETWORKS}/trunk/state?target=m1")["bridge"]
    assert (bridge["vlan_filtering"], bridge["vlan_default"]) == (True, 1)

    configure(host, "link add own up type bridge")
    unmanaged = {"type": "nic", "nictype": "bridged", "parent": "own", "vlan": "2"}
    with pytest.raises(ApiError, match="VLAN filtering is not enabled on 'own'"):
        first.add_devices(own=unmanaged)
    configure(host, "link set own type bridge vlan_filtering 1")
    first.add_devices(own=unmanaged)


@pytest.mark.extension("container_nic_ipvlan")
@pytest.mark.extension("container_nic_ipvlan_gateway")
@pytest.mark.extension("container_nic_ipvlan_host_table")
@pytest.mark.extension("container_nic_ipvlan_mode")
def test_ipvlan_nic_joins_its_parents_network(cluster: Cluster, make: ContainerFactory, lan: str) -> None:
    def host_state() -> str:
        script = "ip -4 route show table all proto 108; ip -6 route show table all proto 108; ip neigh show proxy"
        return inside(cluster[1], "sh", "-c", script)

    nic = {"type": "nic", "nictype": "ipvlan", "parent": "card0", "name": "lan0", "mtu": "1400"}
    layer3 = nic | {"ipv4.address": "10.61.0.41,10.61.0.42", "ipv6.address": "fd61::41", "ipv4.host_table": "100"}
    layer2 = nic | {
        "mode": "l2",
        "ipv4.address": "10.61.0.43",
        "ipv4.gateway": "10.61.0.9",
        "ipv6.address": "fd61::43/64",
    }
    box = make(devices=NO_NIC)
    for device, addresses, route in (
        (layer3, ("10.61.0.41", "10.61.0.42", "fd61::41"), "default dev lan0"),
        (layer2, ("10.61.0.43", "fd61::43"), "default via 10.61.0.9 dev lan0"),
    ):
        box.add_devices(lan=device)
        for is_restarted in (False, True):
            if is_restarted:
                box.restart()
            wait_until_reachable(lan, *addresses)
            assert route in box.run("ip", "route") and box.network()["lan0"]["mtu"] == 1400
            assert ("10.61.0.42 dev lo table 100" in host_state()) == (device is layer3)
    assert not reaches(lan, "10.61.0.41")
    box.add_devices(lan=layer3 | {"ipv4.gateway": "none"})
    assert "default" not in box.run("ip", "route")
    box.api.lxc("stop", "--force", box.name)
    assert host_state() == ""


@pytest.mark.extension("network_state_vlan")
def test_nics_create_and_share_the_vlan_of_their_parent(cluster: Cluster, make: ContainerFactory, lan: str) -> None:
    nic = {"type": "nic", "parent": "card0", "vlan": "7", "name": "lan0"}
    box = make(
        devices=NO_NIC | {"lan": nic | {"nictype": "routed", "ipv4.address": "10.67.0.41", "ipv6.address": "fd67::41"}}
    )
    inside(cluster[1], "ip", "route", "add", "10.67.0.0/24", "dev", "card0.7")
    wait_until_reachable(lan, "10.67.0.41")
    assert cluster[1].get(f"{NETWORKS}/card0.7/state?target=m1")["vlan"] == {"lower_device": "card0", "vid": 7}
    box.add_devices(lan=nic | {"nictype": "ipvlan", "mode": "l2", "ipv4.address": "10.67.0.42"})
    wait_until_reachable(lan, "10.67.0.42")
    box.remove_devices("lan")
    assert "card0.7" not in links(cluster[1])


def test_state_describes_a_bond(cluster: Cluster, host: str) -> None:
    bond = "link add team type bond mode balance-xor xmit_hash_policy layer2+3 miimon 100 updelay 200"
    configure(host, bond, "link add leg0 type veth peer leg1", "link set leg0 master team")
    assert cluster[1].get(f"{NETWORKS}/team/state?target=m1")["bond"] == {
        "mode": "balance-xor",
        "transmit_policy": "layer2+3",
        "up_delay": 200,
        "down_delay": 0,
        "mii_frequency": 100,
        "mii_state": "down",
        "lower_devices": ["leg0"],
    }
