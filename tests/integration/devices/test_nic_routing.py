"""Routed NICs, the host's routes to NICs, and port isolation, tested with real packets."""

import os
import signal
from collections.abc import Iterator

import pytest

from tests.harness.api_paths import NETWORKS
from tests.harness.bridges import configure, echo_requests, inside, namespace_of, reaches, wait_until_reachable
from tests.harness.containers import ContainerFactory, RunningContainer
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

NO_NIC = {"eth0": {"type": "none"}}
BRIDGED = {"type": "nic", "network": "lan", "name": "lan0"}
ROUTED = {
    "type": "nic",
    "nictype": "routed",
    "name": "wan0",
    "parent": "lan",
    "ipv4.address": "10.71.0.41, 10.71.0.42",
    "ipv6.address": "fd71::41",
    "ipv4.routes": "10.72.0.0/24",
    "ipv6.routes": "fd72::/64",
    "ipv4.host_table": "100",
    "ipv6.host_table": "1001",
}


@pytest.fixture(scope="module")
def host(cluster: Cluster) -> Iterator[str]:
    """The first member's network namespace, with the managed bridge `lan`."""
    config = {"ipv4.address": "10.71.0.1/24", "ipv6.address": "fd71::1/64", "bridge.mtu": "1450"}
    cluster[1].post(NETWORKS, {"name": "lan", "config": config})
    inside(cluster[1], "sysctl", "net.ipv6.conf.all.proxy_ndp=1", "net.ipv6.conf.lan.proxy_ndp=1")
    inside(cluster[1], "sysctl", "net.ipv4.neigh.lan.proxy_delay=0", "net.ipv6.neigh.lan.proxy_delay=0")
    yield f"/run/netns/{host_of(cluster[1]).namespace}"
    cluster[1].delete(f"{NETWORKS}/lan")


def host_state(member: Daemon) -> list[str]:
    """Return the routes, neighbour proxy entries and nftables tables that NICs have on a host."""
    script = "for v in 4 6; do ip -$v route show table all proto 108; done; ip neigh show proxy; nft list tables"
    # The kernel clears this flag up to a second after a bridge gets its first port.
    lines = inside(member, "sh", "-c", script).replace("linkdown ", "").splitlines()
    return [line for line in lines if "table inet" not in line or "-nic-" in line]


def on_lan(make: ContainerFactory, number: int, **keys: str) -> tuple[RunningContainer, str]:
    """Start a container with static addresses on `lan`, and return it with its network namespace."""
    box = make(devices=NO_NIC | {"lan": BRIDGED | keys})
    namespace = namespace_of(box)
    configure(namespace, f"address add 10.71.0.{number}/24 dev lan0", f"address add fd71::{number}/64 dev lan0 nodad")
    return box, namespace


@pytest.mark.extension("container_nic_routed")
@pytest.mark.extension("container_nic_routed_gateway")
@pytest.mark.extension("container_nic_routed_host_address")
@pytest.mark.extension("container_nic_routed_host_table")
@pytest.mark.extension("container_nic_routed_limits")
def test_routed_nic_joins_its_parents_network(make: ContainerFactory, host: str) -> None:
    _, neighbour = on_lan(make, 9)
    box = make(devices=NO_NIC | {"wan": ROUTED})

    def check(gateway: str) -> str:
        guest = namespace_of(box)
        wait_until_reachable(neighbour, "10.71.0.41", "10.71.0.42", "fd71::41")
        configure(guest, "address add 10.72.0.5/32 dev wan0", "address add fd72::5/128 dev wan0 nodad")
        wait_until_reachable(host, "10.72.0.5", "fd72::5")
        assert f"default via {gateway} " in box.run("ip", "route")
        assert "10.71.0.42" in inside(box.holder, "ip", "route", "show", "table", "100")
        assert "fd71::41" in inside(box.holder, "ip", "-6", "route", "show", "table", "1001")
        return guest

    guest = check("169.254.0.1")
    assert box.network()["wan0"]["mtu"] == 1450
    configure(guest, "address add 10.71.0.66/32 dev wan0", "address add fd71::66/128 dev wan0 nodad")
    inside(box.holder, "sysctl", "net.ipv4.conf.all.rp_filter=2")
    before = echo_requests(neighbour)
    assert not reaches(guest, "10.71.0.9", "10.71.0.66") and not reaches(guest, "fd71::9", "fd71::66")
    assert echo_requests(neighbour) == before, "packets from foreign addresses are dropped"

    host_end = box.network()["wan0"]["host_name"]
    assert box.api.get(box.url)["config"]["volatile.wan.host_name"] == host_end
    box.add_devices(wan=ROUTED | {"limits.ingress": "3Mbit", "ipv4.routes": "10.73.0.0/24"})
    assert "rate 3Mbit" in inside(box.holder, "tc", "class", "show", "dev", host_end)
    routes = inside(box.holder, "ip", "route", "show", "dev", host_end)
    assert "10.73.0.0/24 via 10.71.0.41" in routes and "10.72.0.0" not in routes

    box.add_devices(wan=ROUTED | {"ipv4.host_address": "169.254.0.2"})  # This replaces the interface.
    check("169.254.0.2")
    assert box.api.get(box.url)["config"]["volatile.wan.host_name"] == box.network()["wan0"]["host_name"] != host_end
    box.add_devices(wan=ROUTED | {"ipv4.address": "10.71.0.43", "ipv4.gateway": "none"})
    assert "10.71.0.43/32" in box.run("ip", "address") and "default" not in box.run("ip", "route")
    assert not any("10.71.0.41" in line for line in host_state(box.holder))
    box.remove_devices("wan")
    assert host_state(box.holder) == []


@pytest.mark.extension("instance_nic_routed_neighbor_probe")
def test_routed_nic_that_cannot_work_is_refused(make: ContainerFactory, host: str) -> None:
    (other, _), box = on_lan(make, 9), make(devices=NO_NIC)
    nic = {"type": "nic", "nictype": "routed", "parent": "lan"}
    wait_until_reachable(host, "10.71.0.9", "fd71::9")

    def is_refused(key: str, address: str) -> bool:
        try:
            box.add_devices(wan=nic | {key: address})
        except ApiError as error:
            return f'IP address "{address}" in use on parent network "lan"' in str(error)
        box.remove_devices("wan")  # On a busy host, the answer can come too late.
        return False

    within(30, "the IPv4 address is found", lambda: is_refused("ipv4.address", "10.71.0.9"))
    within(30, "the IPv6 address is found", lambda: is_refused("ipv6.address", "fd71::9"))
    with pytest.raises(ApiError, match=r"Routed mode requires sysctl net\.ipv6\.conf\.eth0\.proxy_ndp=1"):
        box.add_devices(wan=nic | {"parent": "eth0", "ipv6.address": "fd71::8"})
    with pytest.raises(ApiError, match="Failed to add the host route 10.71.0.0/24 to .*: File exists"):
        box.add_devices(wan=nic | {"ipv4.address": "10.71.0.8", "ipv4.routes": "10.71.0.0/24"})
    assert host_state(box.holder) == []

    unprobed = nic | {"ipv4.address": "10.71.0.9", "ipv4.neighbor_probe": "false"}
    box.add_devices(wan=unprobed)
    installed = host_state(box.holder)
    with pytest.raises(ApiError, match="Cannot route 10.71.0.9/32 to the NIC: it is already routed to another NIC"):
        other.add_devices(wan=unprobed)
    assert host_state(box.holder) == installed != []


@pytest.mark.extension("container_nic_routes")
def test_host_routes_lead_to_bridged_and_p2p_nics(make: ContainerFactory, host: str) -> None:
    routes = {"ipv4.routes": "10.74.0.0/24", "ipv6.routes": "fd74::/64"}
    filters = {"security.ipv4_filtering": "true", "security.ipv6_filtering": "true"}
    box, guest = on_lan(make, 9, **routes, **filters)
    configure(guest, "address add 10.74.0.5/32 dev lan0", "address add fd74::5/128 dev lan0 nodad")
    wait_until_reachable(host, "10.74.0.5", "fd74::5")
    box.add_devices(lan=BRIDGED | filters | {"ipv4.routes": "10.75.0.0/24"})
    assert not reaches(host, "10.74.0.5") and not reaches(host, "fd74::5")
    assert [line.split()[0] for line in host_state(box.holder) if "dev lan" in line] == ["10.75.0.0/24"]

    box.add_devices(lan={"type": "nic", "nictype": "p2p", "name": "pp0"} | routes)
    box.restart()
    configure(namespace_of(box), "address add 10.74.0.5/32 dev pp0", "route add default dev pp0")
    wait_until_reachable(host, "10.74.0.5")
    box.api.lxc("stop", "--force", box.name)
    assert host_state(box.holder) == [] and "volatile.lan.host_name" not in box.api.get(box.url)["config"]


@pytest.mark.extension("instance_nic_bridged_port_isolation")
def test_isolated_ports_reach_only_other_ports(make: ContainerFactory, host: str) -> None:
    isolated = {"security.port_isolation": "true"}
    (_, first), (box, second), _ = on_lan(make, 7, **isolated), on_lan(make, 8), on_lan(make, 9)
    wait_until_reachable(first, "10.71.0.8")
    box.add_devices(lan=BRIDGED | isolated)
    wait_until_reachable(second, "10.71.0.1", "10.71.0.9")
    assert not reaches(first, "10.71.0.8") and not reaches(second, "fd71::7")
    box.add_devices(lan=BRIDGED)
    wait_until_reachable(first, "10.71.0.8")


@pytest.mark.release
def test_host_state_is_restored_and_cleaned_up_after_faults(make: ContainerFactory, host: str) -> None:
    bridged, neighbour = on_lan(make, 9, **{"ipv4.routes": "10.74.0.0/24", "security.port_isolation": "true"})
    box = make(devices=NO_NIC | {"wan": ROUTED}, config={"boot.autostart": "false"})
    member, complete = box.holder, set(host_state(box.holder))
    member.kill()
    inside(member, "ip", "link", "del", "lan")
    member.start().wait_ready()
    within(30, "the routes and proxy entries are back", lambda: set(host_state(member)) == complete)
    wait_until_reachable(neighbour, "10.71.0.41", "fd71::41")
    assert "isolated on" in inside(
        member, "bridge", "-d", "link", "show", "dev", bridged.network()["lan0"]["host_name"]
    )

    for address in ("none", "10.71.0.1/24"):  # The kernel drops the routes with the last address.
        box.api.patch(f"{NETWORKS}/lan", {"config": {"ipv4.address": address}})
    within(30, "the routes are back", lambda: set(host_state(member)) == complete)

    os.kill(bridged.api.get(f"{bridged.url}/state")["pid"], signal.SIGKILL)
    within(30, "the route is removed", lambda: not any("10.74.0.0" in line for line in host_state(member)))
    pid = box.api.get(f"{box.url}/state")["pid"]
    member.kill()
    os.kill(pid, signal.SIGKILL)
    member.start().wait_ready()
    within(30, "the host is clean", lambda: host_state(member) == [])
