"""A managed network with a real bridge, nftables and dnsmasq in one namespace, and a client in another."""

import ipaddress
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import addresses, interfaces, leases
from lxdnode.drivers.network.dnsmasq import StaticLease
from lxdnode.drivers.network.firewall import table
from lxdnode.drivers.network.network import Network
from tests.harness.daemons import within
from tests.harness.namespaces import run
from tests.harness.run_in_netns import run_in_netns

HWADDR = "00:16:3e:01:02:03"
_LEASE_SCRIPT = '#!/bin/sh\n[ "$1" != bound ] || echo "$ip $router $dns $domain" >"$OUT"\n'


@dataclass(frozen=True)
class Lab:
    """A host network namespace with a state directory, and a client namespace to attach to its bridge."""

    host: str
    client: str
    state: Path

    def network(self, **config: str) -> Network:
        keys = {key.replace("__", "."): value for key, value in config.items()}
        return Network(self.state, "br0", keys)

    def start(self, network: Network, *hosts: StaticLease) -> None:
        run_in_netns(self.host, network.start, hosts)

    def addresses(self, device: str = "br0") -> set[str]:
        (link,) = json.loads(run("ip", "-j", "-n", self.host, "addr", "show", device))
        return {f"{entry['local']}/{entry['prefixlen']}" for entry in link["addr_info"] if entry["scope"] == "global"}

    def rules(self) -> str:
        return run("nsenter", f"--net=/run/netns/{self.host}", "nft", "list", "ruleset")

    def attach(self) -> None:
        """Attach the client's eth0 to the bridge."""
        run("ip", "-n", self.host, "link", "add", "veth0", "type", "veth", "peer", "name", "eth0",
            "address", HWADDR, "netns", self.client)  # fmt: skip
        run("ip", "-n", self.host, "link", "set", "veth0", "master", "br0", "up")
        run("ip", "-n", self.client, "link", "set", "eth0", "up")

    def lease(self) -> list[str]:
        """Request a DHCP lease and return the address, gateway, DNS server and domain."""
        script, out = self.state / "lease", self.state / "lease.out"
        script.write_text(_LEASE_SCRIPT)
        script.chmod(0o755)
        os.environ["OUT"] = str(out)
        run("nsenter", f"--net=/run/netns/{self.client}", "busybox", "udhcpc", "-i", "eth0", "-f", "-q", "-n",
            "-t", "30", "-T", "1", "-s", str(script), "-x", "hostname:guest")  # fmt: skip
        return out.read_text().split()

    def dnsmasq(self) -> int:
        return int((self.state / "networks/br0/dnsmasq.pid").read_text())


@pytest.fixture
def lab() -> Iterator[Lab]:
    if os.getuid() != 0 or not shutil.which("dnsmasq") or not shutil.which("nft"):
        pytest.skip("needs root, dnsmasq and nft")
    names = f"wnh{os.getpid()}", f"wnc{os.getpid()}"
    state = Path(tempfile.mkdtemp(prefix="lxd-node-test-"))
    state.chmod(0o711)  # dnsmasq runs as nobody and reads its files here.
    for name in names:
        run("ip", "netns", "add", name)
        run("ip", "-n", name, "link", "set", "lo", "up")
    lab = Lab(*names, state)
    yield lab
    run_in_netns(lab.host, lab.network().delete)
    for name in names:
        run("ip", "netns", "del", name)
    shutil.rmtree(state)


def is_alive(pid: int) -> bool:
    try:
        return "Z" not in Path(f"/proc/{pid}/stat").read_text().split()[2]
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_client_gets_lease_dns_name_and_gateway(lab: Lab) -> None:
    lab.start(lab.network(ipv4__address="10.99.1.1/24", ipv4__nat="true"))
    lab.attach()
    address, gateway, server, domain = lab.lease()
    assert ipaddress.ip_address(address) in ipaddress.ip_network("10.99.1.0/24")
    assert (gateway, server, domain) == ("10.99.1.1", "10.99.1.1", "lxd")
    (lease,) = leases.read(lab.state / "networks/br0")
    assert (lease.hwaddr, lease.address, lease.hostname) == (HWADDR, address, "guest")
    run("ip", "-n", lab.client, "addr", "add", f"{address}/24", "dev", "eth0")
    run("ip", "netns", "exec", lab.client, "ping", "-c1", "-W2", "10.99.1.1")
    gateway = run("ip", "netns", "exec", lab.client, "busybox", "nslookup", "-type=a", "_gateway.lxd", "10.99.1.1")
    assert "_gateway.lxd\nAddress: 10.99.1.1" in gateway
    result = run("ip", "netns", "exec", lab.client, "busybox", "nslookup", "guest.lxd", "10.99.1.1")
    assert address in result


def test_static_lease_changes_without_dnsmasq_restart(lab: Lab) -> None:
    network = lab.network(ipv4__address="10.99.1.1/24")
    lab.start(network, StaticLease("c1", HWADDR, "10.99.1.50"))
    lab.attach()
    assert lab.lease()[0] == "10.99.1.50"
    pid = lab.dnsmasq()
    lab.start(network, StaticLease("c1", HWADDR, "10.99.1.60"))
    assert lab.dnsmasq() == pid
    # The client requests its previous address, which is no longer assigned to it.
    assert lab.lease()[0] == "10.99.1.60"
    lab.start(network)
    assert not list((lab.state / "networks/br0/dnsmasq.hosts").iterdir())


def test_repeated_start_repairs_without_interruption(lab: Lab) -> None:
    network = lab.network(ipv4__address="10.99.1.1/24", ipv6__address="fd42:1::1/64", ipv4__routes="10.98.0.0/16")
    lab.start(network)
    (before,) = json.loads(run("ip", "-j", "-n", lab.host, "link", "show", "br0"))
    pid = lab.dnsmasq()
    run("ip", "-n", lab.host, "addr", "flush", "dev", "br0", "scope", "global")
    run("ip", "-n", lab.host, "addr", "add", "10.1.1.1/24", "dev", "br0")
    run("nsenter", f"--net=/run/netns/{lab.host}", "nft", "delete", "table", "inet", table("br0"))
    lab.start(network)
    (after,) = json.loads(run("ip", "-j", "-n", lab.host, "link", "show", "br0"))
    assert (after["ifindex"], after["address"]) == (before["ifindex"], before["address"])
    assert lab.addresses() == {"10.99.1.1/24", "fd42:1::1/64"}
    assert "10.98.0.0/16" in run("ip", "-n", lab.host, "route", "show", "proto", "static")
    assert table("br0") in lab.rules()
    assert lab.dnsmasq() == pid and is_alive(pid)


_DOCKER = """
table ip filter {
  chain USER { %s }
  chain INPUT { type filter hook input priority 0; policy drop; jump USER; }
  chain FORWARD { type filter hook forward priority 0; policy drop; ct state established accept; jump USER; }
}
"""
_FIREWALLD = """
table inet firewalld {
  chain input { type filter hook input priority 10; policy accept; iif lo accept; reject; }
  chain forward { type filter hook forward priority 10; policy accept; ct state established accept; drop; }
}
"""


def load_firewall(lab: Lab, firewall: str) -> str:
    """Load another firewall's rules on the host and return the resulting ruleset."""
    (lab.state / "fence").write_text(firewall)
    run("nsenter", f"--net=/run/netns/{lab.host}", "nft", "-f", str(lab.state / "fence"))
    return lab.rules()


@pytest.mark.parametrize("firewall", [_DOCKER % "", _FIREWALLD], ids=["docker", "firewalld"])
def test_network_opens_foreign_firewall_and_cleans_up(lab: Lab, outside: str, firewall: str) -> None:
    before = load_firewall(lab, firewall)
    network = lab.network(ipv4__address="10.99.1.1/24", ipv4__nat="true")
    lab.start(network)
    run_in_netns(lab.host, network.open_firewalls)
    lab.attach()
    address, gateway, *_ = lab.lease()
    run("ip", "-n", lab.client, "addr", "add", f"{address}/24", "dev", "eth0")
    run("ip", "-n", lab.client, "route", "add", "default", "via", gateway)
    assert reaches(lab, outside)
    run_in_netns(lab.host, network.open_firewalls)
    assert lab.rules().count('comment "lxd-node-br0"') == 5
    run_in_netns(lab.host, network.delete)
    assert lab.rules() == before


def test_foreign_firewall_with_rules_for_bridge_is_unchanged(lab: Lab) -> None:
    before = load_firewall(lab, _DOCKER % 'iifname "br0" drop;')
    run_in_netns(lab.host, lab.network(ipv4__address="10.99.1.1/24").open_firewalls)
    assert lab.rules() == before


def test_owned_firewall_table_error_suggests_command(lab: Lab) -> None:
    owner = subprocess.Popen(["nsenter", f"--net=/run/netns/{lab.host}", "nft", "-i"], stdin=subprocess.PIPE, text=True)
    assert owner.stdin is not None
    with owner:
        owner.stdin.write("add table inet firewalld { flags owner; }\n")
        owner.stdin.write("add chain inet firewalld input { type filter hook input priority 10; policy drop; }\n")
        owner.stdin.flush()
        within(20, "the policy is set", lambda: "policy drop" in lab.rules())
        with pytest.raises(DriverError, match="network manually: firewall-cmd --permanent --zone=trusted .*=br0 &&"):
            run_in_netns(lab.host, lab.network(ipv4__address="10.99.1.1/24").open_firewalls)
        owner.stdin.close()


def test_dead_dnsmasq_is_restarted_and_stale_pid_is_ignored(lab: Lab) -> None:
    network = lab.network(ipv4__address="10.99.1.1/24")
    lab.start(network)
    first = lab.dnsmasq()
    os.kill(first, signal.SIGKILL)
    within(20, "dnsmasq has exited", lambda: not is_alive(first))
    (lab.state / "networks/br0/dnsmasq.pid").write_text(str(os.getpid()))  # The PID now belongs to another process.
    lab.start(network)
    assert lab.dnsmasq() not in (first, os.getpid()) and is_alive(lab.dnsmasq())


def test_delete_leaves_nothing_behind(lab: Lab) -> None:
    network = lab.network(
        ipv4__address="10.99.1.1/24", ipv4__nat="true", tunnel__one__protocol="vxlan",
        tunnel__one__local="10.99.1.1", tunnel__one__remote="10.99.1.2",
    )  # fmt: skip
    lab.start(network)
    pid = lab.dnsmasq()
    (tunnel,) = json.loads(run("ip", "-j", "-n", lab.host, "link", "show", "br0-one"))
    assert (tunnel["master"], tunnel["mtu"]) == ("br0", 1400)
    run_in_netns(lab.host, network.delete)
    assert not is_alive(pid)
    assert lab.rules() == ""
    assert "br0" not in run("ip", "-n", lab.host, "link")
    assert not network.directory.exists()
    run_in_netns(lab.host, network.delete)


def test_tunnel_is_recreated_only_when_its_config_changes(lab: Lab) -> None:
    def index(link: str) -> int:
        (result,) = json.loads(run("ip", "-j", "-n", lab.host, "link", "show", link))
        return int(result["ifindex"])

    tunnel = {"protocol": "vxlan", "local": "10.99.1.1", "remote": "10.99.1.2"}
    config = {"ipv4.address": "10.99.1.1/24", **{f"tunnel.one.{key}": value for key, value in tunnel.items()}}
    lab.start(Network(lab.state, "br0", config))
    neighbour = Network(lab.state, "br0-b", config | {"ipv4.address": "10.99.2.1/24", "tunnel.one.id": "7"})
    lab.start(neighbour)
    own, neighbours = index("br0-one"), index("br0-b-one")
    lab.start(Network(lab.state, "br0", config | {"ipv4.nat": "true"}))
    assert (index("br0-one"), index("br0-b-one")) == (own, neighbours)
    lab.start(Network(lab.state, "br0", config | {"tunnel.one.remote": "10.99.1.3"}))
    assert index("br0-one") != own and index("br0-b-one") == neighbours
    run_in_netns(lab.host, Network(lab.state, "br0", config).delete)
    assert index("br0-b-one") == neighbours
    run_in_netns(lab.host, neighbour.delete)


def test_external_interface_is_attached_and_released(lab: Lab) -> None:
    run("ip", "-n", lab.host, "link", "add", "ext0", "type", "veth", "peer", "name", "far0", "netns", lab.client)
    before = lab.network(bridge__external_interfaces="ext0, later0")
    lab.start(before)
    assert json.loads(run("ip", "-j", "-n", lab.host, "link", "show", "ext0"))[0]["master"] == "br0"
    lab.start(lab.network())
    assert "master" not in json.loads(run("ip", "-j", "-n", lab.host, "link", "show", "ext0"))[0]
    run("ip", "-n", lab.host, "addr", "add", "192.0.2.1/24", "dev", "ext0")
    with pytest.raises(DriverError, match="Only unconfigured network interfaces can be bridged"):
        lab.start(before)


@pytest.fixture
def outside(lab: Lab) -> Iterator[str]:
    """An address beyond the host that has no route back to the bridge's subnet."""
    name = f"wno{os.getpid()}"
    run("ip", "netns", "add", name)
    run("ip", "-n", lab.host, "link", "add", "up0", "type", "veth", "peer", "name", "eth0", "netns", name)
    for namespace, device, address in ((lab.host, "up0", "198.51.100.1"), (name, "eth0", "198.51.100.2")):
        run("ip", "-n", namespace, "addr", "add", f"{address}/24", "dev", device)
        run("ip", "-n", namespace, "link", "set", device, "up")
    yield "198.51.100.2"
    run("ip", "netns", "del", name)


def reaches(lab: Lab, address: str) -> bool:
    """Return whether the client on the bridge can ping an address."""
    run("ip", "-n", lab.client, "addr", "replace", "10.99.1.20/24", "dev", "eth0")
    run("ip", "-n", lab.client, "route", "replace", "default", "via", "10.99.1.1")
    reported = run("nsenter", f"--net=/run/netns/{lab.client}", "ping", "-c1", "-W1", address, check=False)
    return "1 received" in reported


def test_nat_and_routing_follow_config(lab: Lab, outside: str) -> None:
    subnet = {"ipv4__address": "10.99.1.1/24"}
    lab.start(lab.network(**subnet, ipv4__nat="true"))
    lab.attach()
    within(20, "the kernel has activated the new link", lambda: reaches(lab, outside))
    lab.start(lab.network(**subnet, ipv4__nat="true", ipv4__nat__order="after"))
    assert reaches(lab, outside)
    lab.start(lab.network(**subnet, ipv4__nat="true", ipv4__firewall="false"))
    assert reaches(lab, outside)
    lab.start(lab.network(**subnet))
    assert not reaches(lab, outside)
    lab.start(lab.network(**subnet, ipv4__nat="true", ipv4__routing="false"))
    assert not reaches(lab, outside)


def test_bridge_mtu_and_hwaddr_survive_adding_a_port(lab: Lab) -> None:
    lab.start(lab.network(bridge__mtu="1280", bridge__hwaddr="00:16:3e:ff:ff:fe", ipv4__address="10.99.1.1/24"))
    lab.attach()
    link = run_in_netns(lab.host, interfaces.get_interface, "br0")
    assert (link.mtu, link.hwaddr, link.type, link.kind) == (1280, "00:16:3e:ff:ff:fe", "bridge", "broadcast")
    assert [address.address for address in link.addresses if address.scope == "global"] == ["10.99.1.1"]


def test_ipv6_addresses_are_advertised(lab: Lab) -> None:
    lab.start(lab.network(ipv6__address="fd42:1::1/64"))
    lab.attach()
    show = ("ip", "-n", lab.client, "-6", "addr", "show", "eth0", "scope", "global")
    within(30, "the client has an IPv6 address", lambda: "fd42:1:" in run(*show))


def test_automatic_subnet_avoids_existing_routes(lab: Lab) -> None:
    lab.start(lab.network(ipv4__address="10.99.1.1/24", ipv4__routes="10.0.0.0/9"))

    def choose() -> object:
        return addresses.choose_subnet(4, interfaces.routed_subnets())

    for _ in range(5):
        chosen = ipaddress.ip_interface(run_in_netns(lab.host, choose))
        assert chosen.ip == chosen.network[1]
        assert not chosen.network.overlaps(ipaddress.ip_network("10.0.0.0/9"))
    run("ip", "-n", lab.host, "route", "add", "10.128.0.0/9", "dev", "br0")
    with pytest.raises(DriverError, match="Failed to automatically find an unused IPv4 subnet"):
        run_in_netns(lab.host, choose)


def test_missing_openvswitch_error_suggests_remedy(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    network = lab.network(bridge__driver="openvswitch")
    monkeypatch.setenv("OVS_RUNDIR", str(lab.state))
    with pytest.raises(DriverError, match="Open vSwitch is not responding: start the openvswitch-switch service"):
        lab.start(network)
    tools = [Path(shutil.which(tool) or "") for tool in ("nft", "dnsmasq")]
    for tool in tools:
        (lab.state / tool.name).symlink_to(tool)
    monkeypatch.setenv("PATH", str(lab.state))
    with pytest.raises(DriverError, match=r"Open vSwitch isn't installed .*: install the package openvswitch-switch"):
        lab.start(network)
    monkeypatch.undo()


def test_error_names_missing_interface(lab: Lab) -> None:
    with pytest.raises(DriverError, match="Interface 'br0' not found"):
        run_in_netns(lab.host, interfaces.get_interface, "br0")


async def test_interfaces_can_be_read_concurrently() -> None:
    async with trio.open_nursery() as nursery:
        for _ in range(16):
            nursery.start_soon(trio.to_thread.run_sync, interfaces.routed_subnets)
            nursery.start_soon(trio.to_thread.run_sync, interfaces.get_interface, "lo")


def test_interface_list_is_cached_until_a_change(lab: Lab) -> None:
    async def look() -> list[bool]:
        listing = interfaces.InterfaceCache()
        first = await listing.read()
        same = await listing.read() is first
        run("ip", "link", "add", "added", "type", "bridge")
        added = [one.name for one in await listing.read()]
        run("ip", "link", "del", "added")
        return [same, "added" in added, "added" in [one.name for one in await listing.read()]]

    assert run_in_netns(lab.host, look) == [True, True, False]
