"""Managed networks: the bridge, dnsmasq and firewall rules on each member."""

import ipaddress
import json
from pathlib import Path
from typing import Any

import pytest

from tests.harness.api_paths import NETWORKS
from tests.harness.bridges import QUIET, inside, links
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.servers import settled_dnsmasq


def addresses(member: Daemon, name: str) -> set[str]:
    (link,) = json.loads(inside(member, "ip", "-j", "addr", "show", name))
    return {f"{one['local']}/{one['prefixlen']}" for one in link["addr_info"] if one["scope"] == "global"}


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({}, "No name provided"),
        ({"name": "a"}, r"Network interface is too short \(minimum 2 characters\)"),
        ({"name": "a" * 16}, r"Network interface is too long \(maximum 15 characters\)"),
        ({"name": "a b"}, "Network interface contains invalid characters"),
        ({"name": "br1", "type": "ovn"}, 'Network type "ovn" is not supported'),
        ({"name": "br1", "type": "macvlan"}, 'requires the key "parent"'),
        ({"name": "lxdbr0"}, "The network already exists"),
        ({"name": "eth0"}, "The network already exists"),
        ({"name": "br1", "config": {"x": "y"}}, 'Invalid option for network "br1" option "x"'),
        ({"name": "br1", "config": {"ipv4.address": "10.1.0.0/24"}}, 'Not a usable IPv4 address "10.1.0.0/24"'),
    ],
)
def test_invalid_network_fails_with_lxd_error_message(server: Daemon, body: object, message: str) -> None:
    with pytest.raises(ApiError, match=message) as refused:
        server.post(NETWORKS, body)
    assert refused.value.code == 400
    assert links(server) == {"lo", "eth0", "lxdbr0"}


def test_new_network_gets_free_subnets_and_nat(server: Daemon) -> None:
    server.post(NETWORKS, {"name": "br1"})
    info = server.get(f"{NETWORKS}/br1")
    subnet = ipaddress.ip_interface(info["config"]["ipv4.address"])
    assert subnet in ipaddress.ip_network("10.0.0.0/8") and subnet.network.prefixlen == 24
    assert info["config"]["ipv4.nat"] == "true" and info["config"]["ipv6.address"].startswith("fd42:")
    assert (info["status"], info["locations"], info["managed"]) == ("Created", ["none"], True)
    assert addresses(server, "br1") == {info["config"]["ipv4.address"], info["config"]["ipv6.address"]}
    assert f"ip saddr {subnet.network} ip daddr != {subnet.network} masquerade" in inside(
        server, "nft", "list", "ruleset"
    )
    server.delete(f"{NETWORKS}/br1")
    assert "br1" not in links(server) and "br1" not in inside(server, "nft", "list", "ruleset")


def test_network_that_fails_to_start_leaves_nothing(server: Daemon) -> None:
    config = {**QUIET, "ipv4.address": "10.77.0.1/24", "raw.dnsmasq": "no-such-option"}
    with pytest.raises(ApiError, match="dnsmasq"):
        server.post(NETWORKS, {"name": "br2", "config": config})
    within(5, "the bridge is deleted", lambda: "br2" not in links(server))
    assert f"{NETWORKS}/br2" not in server.get(NETWORKS)


def test_unmanaged_interfaces_are_listed(server: Daemon) -> None:
    assert server.get(NETWORKS) == [f"{NETWORKS}/{name}" for name in ("lxdbr0", "eth0", "lo")]
    info = {one["name"]: one for one in server.get(f"{NETWORKS}?recursion=1")}
    assert (info["lo"]["type"], info["lo"]["managed"], info["lo"]["locations"]) == ("loopback", False, None)
    assert (info["lxdbr0"]["type"], info["lxdbr0"]["managed"]) == ("bridge", True)
    assert server.get(f"{NETWORKS}/eth0")["config"] == {}
    for missing in (f"{NETWORKS}/nothing", f"{NETWORKS}/nothing/state", f"{NETWORKS}/eth0/leases"):
        with pytest.raises(ApiError) as refused:
            server.get(missing)
        assert refused.value.code == 404


@pytest.mark.extension("network_state")
def test_network_state(cluster: Cluster) -> None:
    state = cluster[2].get(f"{NETWORKS}/lxdbr0/state")
    assert (state["mtu"], state["state"], state["type"]) == (1500, "up", "broadcast")
    assert {"family": "inet", "address": "10.95.0.1", "netmask": "24", "scope": "global"} in state["addresses"]
    assert set(state["counters"]) == {"bytes_received", "bytes_sent", "packets_received", "packets_sent"}
    own = cluster[2].get(f"{NETWORKS}/eth0/state")
    assert own["counters"]["bytes_received"] > 0 and own["hwaddr"]
    with pytest.raises(ApiError, match='Network interface "nothing" not found') as missing:
        cluster[2].get(f"{NETWORKS}/nothing/state")
    assert missing.value.code == 404


def test_update_applies_live_and_failed_update_is_rolled_back(server: Daemon) -> None:
    server.post(NETWORKS, {"name": "br3", "config": {**QUIET, "ipv4.address": "10.78.0.1/24"}})
    url = f"{NETWORKS}/br3"
    _status, headers, _body = server.request("GET", url)
    server.patch(url, {"config": {"bridge.mtu": "1300", "ipv4.routes": "10.79.0.0/16"}, "description": "d"})
    assert server.get(f"{url}/state")["mtu"] == 1300
    assert "10.79.0.0/16" in inside(server, "ip", "route", "show", "proto", "static")
    assert server.get(url)["description"] == "d"
    body = json.dumps({"config": {}}).encode()
    assert server.request("PUT", url, body, {"If-Match": headers["etag"]})[0] == 412
    with pytest.raises(ApiError, match='Invalid MTU "large"'):
        server.patch(url, {"config": {"bridge.mtu": "large"}})
    with pytest.raises(ApiError, match="invalid CIDR address"):
        server.patch(url, {"config": {"ipv4.routes": "nowhere"}})
    with pytest.raises(ApiError, match="bad option"):  # Only the host finds this error.
        server.patch(url, {"config": {"ipv4.routes": "10.80.0.0/16", "raw.dnsmasq": "nowhere"}})
    assert server.get(url)["config"]["ipv4.routes"] == "10.79.0.0/16"
    within(5, "the old route is restored", lambda: "10.79.0.0/16" in inside(server, "ip", "route"))
    server.put(url, {"config": {"ipv4.address": "10.78.1.1/24"}})
    assert addresses(server, "br3") == {"10.78.1.1/24"}
    assert server.get(url)["description"] == ""
    for address, is_disabled in (("fd78::1/64", "0"), ("none", "1")):
        server.patch(url, {"config": {"ipv6.address": address}})
        assert inside(server, "cat", "/proc/sys/net/ipv6/conf/br3/disable_ipv6").strip() == is_disabled
    assert "inet6" not in inside(server, "ip", "address", "show", "br3"), "the link-local address is gone too"
    server.delete(url)


def test_network_rename(server: Daemon) -> None:
    server.post(NETWORKS, {"name": "br4", "config": {**QUIET, "ipv4.address": "10.80.0.1/24"}})
    with pytest.raises(ApiError, match='Network "eth0" already exists') as taken:
        server.post(f"{NETWORKS}/br4", {"name": "eth0"})
    assert taken.value.code == 409
    server.post(f"{NETWORKS}/br4", {"name": "br5"})
    assert {"br4", "br5"} & links(server) == {"br5"} and addresses(server, "br5") == {"10.80.0.1/24"}
    server.delete(f"{NETWORKS}/br5")


def test_daemon_restart_keeps_bridge_and_dnsmasq(server: Daemon) -> None:
    before = inside(server, "ip", "-j", "link", "show", "lxdbr0")
    pid_file = settled_dnsmasq(server)
    pid = pid_file.read_text()
    server.kill()
    inside(server, "ip", "link", "set", "lxdbr0", "mtu", "1400")
    server.start().wait_ready()
    within(5, "the MTU is restored", lambda: server.get(f"{NETWORKS}/lxdbr0/state")["mtu"] == 1500)
    after = inside(server, "ip", "-j", "link", "show", "lxdbr0")
    assert json.loads(after)[0]["ifindex"] == json.loads(before)[0]["ifindex"]
    assert pid_file.read_text() == pid


@pytest.mark.extension("network_leases")
def test_containers_get_leases_and_mark_network_in_use(cluster: Cluster, image: bytes) -> None:
    fingerprint = cluster[1].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    source = {"type": "image", "fingerprint": fingerprint}
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "ipv4.address": "10.95.0.77"}
    body: dict[str, Any] = {"name": "leased", "source": source, "devices": {"eth0": nic}}
    cluster[1].post("/1.0/containers?target=m2", body)
    hosts = cluster[2].directory / "networks/lxdbr0/dnsmasq.hosts"
    within(5, "the static lease is written", lambda: "10.95.0.77,leased" in (hosts / "leased").read_text())
    for last in range(80, 90):  # Each lease is written before its request returns.
        address = f"10.95.0.{last}"
        cluster[1].patch("/1.0/containers/leased", {"devices": {"eth0": nic | {"ipv4.address": address}}})
        assert f"{address},leased" in (hosts / "leased").read_text()
    with pytest.raises(ApiError, match='for "eth0": Device IP address "10.99.0.7" not within network "lxdbr0" subnet$'):
        cluster[1].patch("/1.0/containers/leased", {"devices": {"eth0": nic | {"ipv4.address": "10.99.0.7"}}})
    with pytest.raises(ApiError, match='for "eth1": IP address "10.95.0.89" already defined on another NIC$'):
        cluster[1].patch("/1.0/containers/leased", {"devices": {"eth1": nic | {"ipv4.address": "10.95.0.89"}}})
    with pytest.raises(ApiError, match='Cannot specify "ipv6.address" when DHCP or "ipv6.dhcp.stateful" are disabled'):
        cluster[1].patch("/1.0/containers/leased", {"devices": {"eth0": nic | {"ipv6.address": "fd42::7"}}})
    with pytest.raises(ApiError, match="ipv4.address when using unmanaged parent bridge"):
        cluster[1].patch("/1.0/containers/leased", {"devices": {"eth0": nic | {"parent": "unmanaged"}}})
    cluster[1].patch("/1.0/containers/leased", {"devices": {"eth0": nic}})
    gateway, *leases = cluster[1].get(f"{NETWORKS}/lxdbr0/leases")
    assert (gateway["hostname"], gateway["address"], gateway["type"]) == ("lxdbr0.gw", "10.95.0.1", "gateway")
    assert [(one["hostname"], one["address"], one["type"]) for one in leases] == [("leased", "10.95.0.77", "static")]
    cluster[3].put("/1.0/containers/leased/state", {"action": "start"})
    within(15, "the container has its address", lambda: "10.95.0.77" in _addresses_of(cluster[3], "leased"))
    assert cluster[3].get(f"{NETWORKS}/lxdbr0")["used_by"] == ["/1.0/instances/leased", "/1.0/profiles/default"]
    with pytest.raises(ApiError, match="The network is currently in use"):
        cluster[1].delete(f"{NETWORKS}/lxdbr0")
    cluster[3].put("/1.0/containers/leased/state", {"action": "stop", "force": True})
    cluster[1].delete("/1.0/containers/leased")
    within(5, "the static lease is deleted", lambda: not (hosts / "leased").exists())
    within(5, "the dynamic lease is released", lambda: cluster[2].get(f"{NETWORKS}/lxdbr0/leases") == [gateway])
    with pytest.raises(ApiError, match="The network is currently in use"):  # By the default profile.
        cluster[1].delete(f"{NETWORKS}/lxdbr0")
    cluster[1].delete(f"/1.0/images/{fingerprint}")


def _addresses_of(member: Daemon, container: str) -> str:
    return json.dumps(member.get(f"/1.0/containers/{container}/state")["network"] or {})


# In a cluster.


@pytest.mark.extension("network")
def test_network_is_created_on_all_members_in_one_request(cluster: Cluster) -> None:
    cluster[2].post(NETWORKS, {"name": "one", "config": {**QUIET, "ipv4.address": "auto"}})
    chosen = cluster[1].get(f"{NETWORKS}/one")["config"]["ipv4.address"]
    for member in cluster.members:
        assert addresses(member, "one") == {chosen}
        info = member.get(f"{NETWORKS}/one")
        assert (info["status"], info["locations"]) == ("Created", ["m1", "m2", "m3"])
    cluster[3].patch(f"{NETWORKS}/one", {"config": {"bridge.mtu": "1280"}})
    assert [member.get(f"{NETWORKS}/one/state")["mtu"] for member in cluster.members] == [1280] * 3
    with pytest.raises(ApiError, match="Renaming a network not supported in LXD clusters"):
        cluster[1].post(f"{NETWORKS}/one", {"name": "two"})
    cluster[1].delete(f"{NETWORKS}/one")
    assert not any("one" in links(member) for member in cluster.members)


def test_network_cannot_overlap_member_subnet(cluster: Cluster) -> None:
    """Regression: members would route their peers' addresses into their own bridge and lose contact."""
    taken = {**QUIET, "ipv4.address": f"{cluster[1].address.partition(':')[0]}/24"}
    with pytest.raises(ApiError, match=r"ipv4.address of network near must not be in the subnet of member m1 \("):
        cluster[2].post(NETWORKS, {"name": "near", "config": taken})
    cluster[2].post(NETWORKS, {"name": "near", "config": QUIET})
    with pytest.raises(ApiError, match="must not be in the subnet of member m1"):
        cluster[2].patch(f"{NETWORKS}/near", {"config": taken})
    cluster[2].delete(f"{NETWORKS}/near")


@pytest.mark.release
def test_unusable_static_address_fails_container_start(cluster: Cluster, cluster_fingerprint: str) -> None:
    cluster[1].post(NETWORKS, {"name": "still", "config": QUIET | {"ipv4.address": "10.97.1.1/24"}})
    nic = {"type": "nic", "nictype": "bridged", "parent": "still", "ipv4.address": "10.97.1.7"}
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    for name in ("first", "second"):
        body = {"name": name, "source": source, "devices": {"eth0": nic}}
        cluster[1].post("/1.0/containers?target=m2", body)
    cluster[1].put("/1.0/containers/first/state", {"action": "start"})
    with pytest.raises(
        ApiError, match='^Failed start .* "eth0": IP address "10.97.1.7" already defined .* of first. St'
    ):
        cluster[1].put("/1.0/containers/second/state", {"action": "start"})
    cluster[1].patch(f"{NETWORKS}/still", {"config": {"ipv4.address": "10.97.2.1/24"}})
    with pytest.raises(ApiError, match='not within network "still" subnet'):
        cluster[1].put("/1.0/containers/first/state", {"action": "restart", "force": True})
    assert cluster[1].get("/1.0/containers/first")["status"] == "Running"
    cluster[1].put("/1.0/containers/first/state", {"action": "stop", "force": True})
    with pytest.raises(ApiError, match='Device IP address "10.97.1.7" not within network "still" subnet'):
        cluster[1].put("/1.0/containers/second/state", {"action": "start"})
    for name in ("first", "second"):
        cluster[1].delete(f"/1.0/containers/{name}")
    cluster[1].delete(f"{NETWORKS}/still")


def test_network_is_defined_per_member_and_then_created(cluster: Cluster) -> None:
    def define(target: str, **config: str) -> None:
        cluster[1].post(f"{NETWORKS}?target={target}", {"name": "two", "config": config})

    with pytest.raises(ApiError, match='Config key "ipv4.address" may not be used as member-specific key'):
        define("m1", **{"ipv4.address": "auto"})
    inside(cluster[2], "ip", "link", "add", "ext0", "type", "veth", "peer", "name", "ext1")
    define("m1")
    define("m2", **{"bridge.external_interfaces": "ext0"})
    with pytest.raises(ApiError, match='The network is already defined on member "m2"'):
        define("m2")
    with pytest.raises(ApiError, match="Network not defined on nodes: m3"):
        cluster[1].post(NETWORKS, {"name": "two", "config": QUIET})
    assert cluster[1].get(f"{NETWORKS}/two")["status"] == "Pending"
    define("m3")
    with pytest.raises(ApiError, match=r"Config key 'bridge.external_interfaces' is node-specific"):
        cluster[1].post(NETWORKS, {"name": "two", "config": {"bridge.external_interfaces": "eth9"}})
    cluster[3].post(NETWORKS, {"name": "two", "config": QUIET, "description": "d"})
    assert "bridge.external_interfaces" not in cluster[1].get(f"{NETWORKS}/two")["config"]
    assert cluster[1].get(f"{NETWORKS}/two?target=m2")["config"]["bridge.external_interfaces"] == "ext0"
    assert cluster[1].get(f"{NETWORKS}/two")["description"] == "d"
    assert json.loads(inside(cluster[2], "ip", "-j", "link", "show", "ext0"))[0]["master"] == "two"
    inside(cluster[2], "ip", "link", "del", "ext0")
    inside(cluster[2], "ip", "link", "add", "ext0", "type", "veth", "peer", "name", "ext1")
    within(5, "ext0 rejoins the bridge", lambda: "master two" in inside(cluster[2], "ip", "link", "show", "ext0"))
    with pytest.raises(ApiError, match="node-specific config key bridge.external_interfaces can't be changed"):
        cluster[1].patch(f"{NETWORKS}/two", {"config": {"bridge.external_interfaces": ""}})
    with pytest.raises(ApiError, match="Only node-specific config keys can be changed with a target"):
        cluster[1].patch(f"{NETWORKS}/two?target=m2", {"config": {"ipv4.nat": "true"}})
    cluster[1].patch(f"{NETWORKS}/two?target=m2", {"config": {"bridge.external_interfaces": ""}})
    assert "master" not in inside(cluster[2], "ip", "link", "show", "ext0")
    inside(cluster[2], "ip", "addr", "add", "192.0.2.9/24", "dev", "ext0")
    with pytest.raises(ApiError, match="Only unconfigured network interfaces can be bridged"):
        cluster[1].patch(f"{NETWORKS}/two?target=m2", {"config": {"bridge.external_interfaces": "ext0"}})
    assert "bridge.external_interfaces" not in cluster[1].get(f"{NETWORKS}/two?target=m2")["config"]
    cluster[1].delete(f"{NETWORKS}/two")
    inside(cluster[2], "ip", "link", "del", "ext0")


@pytest.mark.extension("network_routes")
@pytest.mark.extension("network_dhcp_expiry")
@pytest.mark.extension("network_dhcp_gateway")
@pytest.mark.extension("network_firewall_filtering")
def test_network_keys_apply_on_every_member(cluster: Cluster, tmp_path: Path) -> None:
    config = {**QUIET, "ipv4.address": "10.83.0.1/24", "ipv4.dhcp.expiry": "2m", "ipv4.dhcp.gateway": "10.83.0.9"}
    cluster[1].post(NETWORKS, {"name": "keys", "config": config})
    assert _lease(cluster[3], "keys", tmp_path) == "120 10.83.0.9"
    assert 'iifname "keys"' in inside(cluster[3], "nft", "list", "ruleset")
    cluster[1].patch(f"{NETWORKS}/keys", {"config": {"ipv4.routes": "10.84.0.0/16", "ipv4.firewall": "false"}})
    assert "10.84.0.0/16" in inside(cluster[3], "ip", "route", "show", "dev", "keys")
    assert 'iifname "keys"' not in inside(cluster[3], "nft", "list", "ruleset")
    cluster[2].delete(f"{NETWORKS}/keys")


def _lease(member: Daemon, bridge: str, folder: Path) -> str:
    """Return the lease time and gateway that a DHCP client on a bridge receives."""
    script = folder / "script"
    script.write_text(f'#!/bin/sh\n[ "$1" != bound ] || echo "$lease $router" >{folder}/lease\n')
    script.chmod(0o755)
    inside(member, "ip", "link", "add", "client0", "type", "veth", "peer", "name", "port0")
    inside(member, "ip", "link", "set", "port0", "master", bridge, "up")
    inside(member, "ip", "link", "set", "client0", "up")
    inside(member, "busybox", "udhcpc", "-i", "client0", "-f", "-q", "-n", "-t", "30", "-T", "1", "-s", str(script))
    inside(member, "ip", "link", "del", "client0")
    return (folder / "lease").read_text().strip()


def test_failing_member_is_named_and_keeps_its_interface(cluster: Cluster) -> None:
    inside(cluster[3], "ip", "link", "add", "three", "type", "bridge")
    with pytest.raises(ApiError, match="member m3: interface 'three' already exists on this host"):
        cluster[1].post(NETWORKS, {"name": "three", "config": QUIET})
    within(5, "m1 and m2 delete the bridge", lambda: "three" not in links(cluster[1]) | links(cluster[2]))
    assert "three" in links(cluster[3])
    inside(cluster[3], "ip", "link", "del", "three")


@pytest.mark.release
def test_offline_member_catches_up_on_networks(cluster: Cluster) -> None:
    cluster[1].post(NETWORKS, {"name": "old", "config": QUIET})
    cluster[2].kill()
    cluster[1].post(NETWORKS, {"name": "new", "config": QUIET})
    cluster[3].delete(f"{NETWORKS}/old")
    assert cluster[3].get(f"{NETWORKS}/new")["status"] == "Created"
    assert "old" in links(cluster[2])
    cluster[2].start().wait_ready()
    within(10, "m2 has caught up", lambda: {"old", "new"} & links(cluster[2]) == {"new"})
    cluster[2].delete(f"{NETWORKS}/new")


@pytest.mark.extension("network_vxlan_interface")
@pytest.mark.slow
def test_vxlan_tunnel_connects_members_over_named_interface(cluster: Cluster) -> None:
    tunnel = {"protocol": "vxlan", "interface": "eth0", "id": "42", "group": "239.0.0.42"}
    cluster[1].post(NETWORKS, {"name": "wide", "config": QUIET | {f"tunnel.t.{key}": tunnel[key] for key in tunnel}})
    for number, member in enumerate(cluster.members, 1):
        (link,) = json.loads(inside(member, "ip", "-j", "-d", "link", "show", "wide-t"))
        result = link["linkinfo"]["info_data"]
        assert (link["master"], result["link"], result["id"], result["group"]) == ("wide", "eth0", 42, "239.0.0.42")
        inside(member, "ip", "address", "add", f"192.168.77.{number}/24", "dev", "wide")
    for target in ("192.168.77.2", "192.168.77.3"):
        inside(cluster[1], "ping", "-c", "1", "-w", "10", "-i", "0.2", target)
    with pytest.raises(ApiError, match="member m2: interface nosuch does not exist on this host"):
        cluster[1].patch(f"{NETWORKS}/wide", {"config": {"tunnel.t.interface": "nosuch"}})
    assert all("wide-t" in links(member) for member in cluster.members)  # The rollback precedes the error response.
    cluster[1].delete(f"{NETWORKS}/wide")
    assert not {"wide", "wide-t"} & links(cluster[3])
