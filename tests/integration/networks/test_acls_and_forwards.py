"""Network ACLs and forwards, tested with real connections between containers, their host and another host."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

NETWORK, ACLS = "/1.0/networks/guarded", "/1.0/network-acls"
FORWARDS = f"{NETWORK}/forwards"
PUBLIC, PUBLIC6 = "198.51.100.1", "2001:db8::1"
NIC = {"type": "nic", "network": "guarded", "name": "lan0"}
"""Not named eth0, whose addresses the DHCP client of the image would replace."""


@dataclass
class Place:
    """A network namespace, with its IPv4 and IPv6 address."""

    namespace: str
    address: str
    address6: str = ""

    def socket(self, host: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
        with network_namespace(self.namespace):
            opened = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        opened.settimeout(scaled_timeout(10))
        return opened

    def run(self, script: str) -> str:
        return run("nsenter", f"--net={self.namespace}", "sh", "-ec", script)

    def connect(self, server: "Place", host: str, port: int, listening: int = 0, patience: float = 0) -> str:
        """Connect to an address at which `server` listens, and return "accepted", "rejected" or "dropped".

        Args:
            listening: The server's port, if it differs.
            patience: Seconds to wait, if a drop is expected.
        """
        with server.socket(host) as listener, self.socket(host) as client:
            listener.bind(("", listening or port))
            listener.listen()
            client.settimeout(patience or scaled_timeout(10))
            try:
                client.connect((host, port))
            except TimeoutError:
                return "dropped"
            except (ConnectionError, PermissionError):
                return "rejected"
            listener.accept()[0].close()
            return "accepted"


@dataclass
class Site:
    """Two containers on m1's bridge `guarded`, that host, another host that routes through it, and another member."""

    api: Daemon
    holder: Daemon
    one: Place
    two: Place
    host: Place
    outside: Place


@pytest.fixture(scope="module")
def site(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Site]:
    api, holder = cluster[2], cluster[1]
    config = {"ipv4.address": "10.97.0.1/24", "ipv6.address": "fd97::1/64", "ipv4.nat": "false"}
    api.post("/1.0/networks", {"name": "guarded", "config": config})
    guests = []
    for number in (2, 3):
        body = {"name": f"g{number}", "source": {"type": "image", "fingerprint": cluster_fingerprint}, "start": True}
        api.post("/1.0/instances?target=m1", body | {"devices": {"eth0": NIC}})
        pid = api.get(f"/1.0/instances/g{number}/state")["pid"]
        guests.append(guest := Place(f"/proc/{pid}/ns/net", f"10.97.0.{number}", f"fd97::{number}"))
        guest.run(
            f"ip link set lan0 up; ip address add {guest.address}/24 dev lan0; ip route replace default via 10.97.0.1;"
            f"ip address add {guest.address6}/64 dev lan0 nodad; ip route replace default via fd97::1"
        )
    host = Place(f"/run/netns/{host_of(holder).namespace}", "10.97.0.1", "fd97::1")
    outside = Place(f"/run/netns/{host_of(cluster[3]).namespace}", host_of(cluster[3]).address)
    for address in (PUBLIC, *(guest.address for guest in guests)):
        outside.run(f"ip route add {address} via {host_of(holder).address}")
    host.run(f"ip route add {PUBLIC} dev guarded; ip route add {PUBLIC6} dev guarded")
    within(10, "the bridge's IPv6 address is usable", lambda: not host.run("ip address show guarded tentative"))
    yield Site(api, holder, guests[0], guests[1], host, outside)
    api.lxc("delete", "--force", "g2", "g3")


def rule(action: str, **fields: str) -> dict[str, str]:
    return {"action": action, "state": "enabled", **fields}


@pytest.mark.extension("network_acl", "network_bridge_acl", "firewall_driver")
def test_acls_filter_traffic_into_and_out_of_the_bridge(site: Site) -> None:
    api, one, host, outside = site.api, site.one, site.host, site.outside
    ingress = [
        rule("allow", protocol="tcp", destination_port="80, 8000-8010,8005"),
        rule("allow", protocol="tcp", destination_port="81") | {"state": "disabled"},
    ]
    egress = [rule("allow", destination=f"{outside.address},10.94.0.2-10.94.0.9,fd97::/64", protocol="tcp")]
    api.post(ACLS, {"name": "web", "ingress": ingress, "egress": egress})
    api.post(ACLS, {"name": "deny", "ingress": [rule("drop", source=outside.address) | {"state": "logged"}]})
    assert outside.connect(one, one.address, 81) == "accepted"
    api.patch(NETWORK, {"config": {"security.acls": "web"}})
    assert [outside.connect(one, one.address, port) for port in (80, 8010, 81)] == ["accepted", "accepted", "rejected"]
    assert [host.connect(one, one.address6, port) for port in (80, 81)] == ["accepted", "rejected"]
    assert one.connect(outside, outside.address, 90) == one.connect(host, host.address6, 90) == "accepted"
    assert one.connect(host, host.address, 90) == "rejected"
    assert one.connect(site.two, site.two.address, 90) == "accepted"  # Within the bridge.
    assert b"obtained" in api.lxc("exec", "g3", "--", "sh", "-c", "udhcpc -i lan0 -nqft9 -s /bin/true 2>&1").stdout

    # A drop precedes the permissions of all ACLs, and the rules are restored after a flush.
    api.patch(NETWORK, {"config": {"security.acls": "web, deny", "security.acls.default.egress.action": "allow"}})
    assert one.connect(host, host.address, 90) == host.connect(one, one.address, 80) == "accepted"
    assert outside.connect(one, one.address, 80, patience=0.3) == "dropped"
    assert api.get("/1.0")["environment"]["firewall"] == "nftables"
    host.run("nft flush ruleset")
    within(20, "the rules are back", lambda: "guarded-ingress-drop" in host.run("nft list ruleset"))
    api.put(f"{ACLS}/deny", {})
    assert outside.connect(one, one.address, 80) == "accepted"

    assert api.get(f"{ACLS}/web")["used_by"] == [NETWORK]
    for method in ("DELETE", "POST"):
        with pytest.raises(ApiError, match=r"in use.*guarded"):
            api.call(method, f"{ACLS}/web", {"name": "other"})
    with pytest.raises(ApiError, match='"missing" does not exist'):
        api.patch(NETWORK, {"config": {"security.acls": "missing"}})
    api.patch(NETWORK, {"config": {"security.acls": ""}})
    assert outside.connect(one, one.address, 81) == "accepted"
    api.lxc("network", "acl", "rename", "web", "other")
    api.lxc("network", "acl", "delete", "deny")
    assert api.get(ACLS) == [f"{ACLS}/other"]


@pytest.mark.extension("network_bridge_acl_devices")
@pytest.mark.lab
def test_nic_acls_filter_traffic_between_containers_too(site: Site) -> None:
    api = site.api
    one = site.one
    two = site.two
    url = "/1.0/instances/g2"
    nic = NIC | {"ipv4.address": one.address, "ipv6.address": one.address6, "security.acls": "db"}
    site.host.run("sysctl -qew net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0")
    with pytest.raises(ApiError, match='"db" does not exist'):
        api.patch(url, {"devices": {"eth0": nic}})
    api.post(ACLS, {"name": "db", "ingress": [rule("allow", protocol="tcp", destination_port="80")]})
    with pytest.raises(ApiError, match="managed bridge or an overlay"):
        api.patch(url, {"devices": {"eth1": {"type": "nic", "nictype": "p2p", "security.acls": "db"}}})
    api.patch(url, {"devices": {"eth0": nic}})
    try:
        for client, address in (
            (two, one.address),
            (two, one.address6),
            (site.host, one.address),
            (site.outside, one.address),
        ):
            assert [client.connect(one, address, port) for port in (80, 81)] == ["accepted", "rejected"], address
        assert one.connect(two, two.address, 80) == one.connect(site.host, site.host.address, 80) == "rejected"
        assert two.connect(site.host, site.host.address, 80) == "accepted"
        assert b"obtained" in api.lxc("exec", "g2", "--", "sh", "-c", "udhcpc -i lan0 -nqft9 -s /bin/true 2>&1").stdout

        api.put(f"{ACLS}/db", {"ingress": [rule("allow", destination=one.address)], "egress": [rule("allow")]})
        within(30, "the new rules apply", lambda: one.connect(two, two.address, 80) == "accepted")
        with one.socket("", socket.SOCK_DGRAM) as server, two.socket("", socket.SOCK_DGRAM) as sender:
            server.bind(("", 82))
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sender.sendto(b"broadcast", ("10.97.0.255", 82))
            sender.sendto(b"allowed", (one.address, 82))
            assert server.recv(99) == b"allowed"
        assert api.get(f"{ACLS}/db")["used_by"] == [url]
        assert ("10.97.0.2/32", url) in [
            (row["addresses"], row["used_by"]) for row in api.get("/1.0/network-allocations")
        ]
    finally:
        api.patch(url, {"devices": {"eth0": NIC}})
        api.delete(f"{ACLS}/db")
    assert two.connect(one, one.address6, 81) == "accepted"


def ports(target: str, listen: str, to: str = "", protocol: str = "tcp") -> dict[str, str]:
    return {"protocol": protocol, "listen_port": listen, "target_address": target, "target_port": to}


@pytest.mark.extension("network_forward")
def test_forwards_translate_addresses_and_ports(site: Site) -> None:
    api, one, two, outside = site.api, site.one, site.two, site.outside
    listed = [ports(two.address, "80-81"), ports(two.address, "82,84", "90"), ports(two.address, "85-86", "96,95")]
    forward: dict[str, Any] = {"listen_address": PUBLIC, "config": {"target_address": one.address}, "ports": listed}
    api.post(f"{FORWARDS}?target=m1", forward)
    api.post(f"{FORWARDS}?target=m1", {"listen_address": "2001:DB8:0::1", "ports": [ports(one.address6, "80", "88")]})
    for port, server, listening in ((81, two, 81), (84, two, 90), (86, two, 95), (83, one, 83)):
        assert outside.connect(server, PUBLIC, port, listening) == "accepted"
    assert site.host.connect(two, PUBLIC, 80) == one.connect(two, PUBLIC, 80) == "accepted"
    assert site.host.connect(one, PUBLIC6, 80, 88) == two.connect(one, PUBLIC6, 80, 88) == "accepted"
    within(20, "a container reaches itself", lambda: two.connect(two, PUBLIC, 80, patience=0.5) == "accepted")

    # A UDP flow follows a change of its target, although the kernel has remembered the old one.
    with ExitStack() as stack:
        sender, first, second = (stack.enter_context(at.socket("", socket.SOCK_DGRAM)) for at in (outside, one, two))
        for receiver in (first, second):
            receiver.bind(("", 5000))
        sender.sendto(b"first", (PUBLIC, 5000))
        assert first.recv(10) == b"first"
        api.put(f"{FORWARDS}/{PUBLIC}", {"ports": [ports(two.address, "5000", protocol="udp")]})
        sender.sendto(b"second", (PUBLIC, 5000))
        assert second.recv(10) == b"second"

    assert [(item["listen_address"], item["location"]) for item in api.get(f"{FORWARDS}?recursion=1")] == [
        (PUBLIC, "m1"),
        (PUBLIC6, "m1"),
    ]
    with pytest.raises(ApiError, match=f"delete the network forward {PUBLIC} first"):
        api.patch(NETWORK, {"config": {"ipv4.address": "10.97.1.1/24"}})
    api.lxc("network", "forward", "delete", "guarded", PUBLIC)
    api.lxc("network", "forward", "delete", "guarded", PUBLIC6)
    with suppress(OSError):  # The host may report that the address is unreachable.
        assert outside.connect(two, PUBLIC, 80, patience=0.3) == "dropped"


def test_invalid_forwards_are_refused(site: Site) -> None:
    api, own = site.api, host_of(site.holder).address
    api.post(FORWARDS, {"listen_address": own, "ports": [ports("10.97.0.2", "80")]})
    for body, status, message in (
        ({"listen_address": own}, 409, "already exists"),
        ({"listen_address": "10.95.0.9"}, 400, 'subnet of the network "lxdbr0"'),
        ({"listen_address": "0.0.0.0"}, 400, "Invalid listen address"),
        ({"listen_address": PUBLIC, "config": {"target_address": "10.1.1.1"}}, 400, "not within"),
        ({"listen_address": PUBLIC, "config": {"other": "1"}}, 400, "Invalid option"),
    ):
        with pytest.raises(ApiError, match=message) as refusal:
            api.post(FORWARDS, body)
        assert refusal.value.code == status
    with pytest.raises(ApiError, match="the address of member m1"):
        api.patch(f"{FORWARDS}/{own}", {"config": {"target_address": "10.97.0.3"}})
    api.post(f"{FORWARDS}?target=m3", {"listen_address": own})
    with pytest.raises(ApiError, match="more than one cluster member"):
        api.delete(f"{FORWARDS}/{own}")
    for member in ("m2", "m3"):
        api.delete(f"{FORWARDS}/{own}?target={member}")
