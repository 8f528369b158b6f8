"""The traffic of overlay networks between real guests on three members."""

import os
import shutil
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

import pytest

from lxdnode.drivers.network.overlay.layout import GATEWAY_HWADDR
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.overlay_guests import (
    PATIENCE,
    PORT,
    Station,
    booted,
    deliver,
    expect_exchange,
    ip_packet,
    launch,
    mac,
    station_of,
    udp_packet,
)
from tests.harness.requirements import has_module
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE
from tests.harness.workloads.criu_counter import requires_criu

pytestmark = pytest.mark.slow
SUBNETS = {"ipv4.address": "10.7.0.1/24", "ipv6.address": "fd07::1/64"}
ENCRYPTION = "network.overlay.encryption"


@dataclass
class Site:
    """Guests of the overlay `red` on m1 (`here`, `beside`) and m2 (`there`), and a host outside the cluster.

    `stranger` is on m2 and on the overlay `blue`, which has the same subnets.
    """

    here: Station
    beside: Station
    there: Station
    stranger: Station
    outside: Station


@pytest.fixture(scope="module")
def site(cluster: Cluster, cluster_fingerprint: str) -> Site:
    hosts = [station_of(host) for host in cluster.switch.up(4)]
    for host in hosts:
        host.run(f"ip address add {host.ipv6}/64 dev eth0 nodad")
    for name in ("red", "blue"):
        _create(cluster[1], name)
    guests = {"here": (1, "red"), "beside": (1, "red"), "there": (2, "red"), "stranger": (2, "blue")}
    for name, (member, network) in guests.items():
        launch(cluster[member], cluster_fingerprint, name, network)
    return Site(**{name: booted(cluster[1], name) for name in guests}, outside=hosts[3])


def _create(member: Daemon, name: str) -> None:
    member.post("/1.0/networks", {"name": name, "type": "overlay", "config": SUBNETS})


def _router(member: Daemon) -> Station:
    """Return the namespace of the first overlay on a member."""
    return Station(str(member.mounted / "overlays/1/netns"), "")


def _lookup(guest: Station, name: str) -> str:
    return guest.run(f"busybox nslookup -timeout=2 {name} 10.7.0.1 || true")


def _expect_name(guest: Station, name: str, *answers: str) -> None:
    within(PATIENCE, f"{name} resolves to {answers}", lambda: all(one in _lookup(guest, name) for one in answers))


def _findings(member: Daemon) -> str:
    findings = member.get("/internal/doctor")["findings"]
    return "\n".join(f"{one['message']}. {one['remedy']}" for one in findings if one["check"] == "overlays")


@pytest.mark.lab
def test_guests_reach_each_other_and_the_outside(cluster: Cluster, site: Site) -> None:
    for server in (site.beside, site.there):
        assert expect_exchange(site.here, server, size=4000) == [site.here.ipv4, site.here.ipv6]
    assert expect_exchange(site.there, site.outside, size=4000) == ["10.94.0.2", "fd94::2"]
    _expect_name(site.here, "there.lxd", site.there.ipv4, site.there.ipv6)
    _expect_name(site.there, site.here.ipv4, "here.lxd")
    _expect_name(site.stranger, "here.lxd", "NXDOMAIN")
    ping = ("exec", "-T", "here", "--", "ping", "-c", "1", "there")  # With the resolver that DHCP has announced.
    within(PATIENCE, "a short name works", lambda: cluster[1].lxc(*ping, check=False).returncode == 0)
    nic = cluster[3].get("/1.0/instances/here/state")["network"]["eth0"]
    assert (nic["mtu"], nic["host_name"]) == (1450, "")
    state = cluster[3].get("/1.0/networks/red/state?target=m2")
    assert (state["mtu"], state["addresses"][0]["address"]) == (1450, "10.7.0.1")
    assert state["counters"]["bytes_received"] > 4000
    within(PATIENCE, "doctor finds nothing", lambda: not _findings(cluster[1]))
    for member in cluster.members:
        assert member.output().count("repairing an overlay") < 2, "an intact overlay keeps being repaired"


@pytest.mark.release
def test_other_names_go_to_a_resolver_on_the_loopback_interface(cluster: Cluster, site: Site, tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.53\n")
    assert cluster[1].process is not None
    inside = f"nsenter --mount -t {cluster[1].process.pid}"
    host = station_of(cluster[1].host)
    start = f"dnsmasq -C /dev/null -R -z -a 127.0.0.53 -x {tmp_path}/pid --address=/example.test/192.0.2.7"
    with (
        host.changed(start, f"kill $(cat {tmp_path}/pid)"),
        host.changed(
            f"{inside} mount --bind {tmp_path}/resolv.conf /etc/resolv.conf", f"{inside} umount -l /etc/resolv.conf"
        ),
    ):
        _kill_dnsmasq(cluster[1], "1/resolver")  # It notices an edit of the file, but not a mount.
        _expect_name(site.here, "example.test", "192.0.2.7")


def _kill_dnsmasq(member: Daemon, directory: str) -> None:
    os.kill(int((member.directory / "overlays" / directory / "dnsmasq.pid").read_text()), signal.SIGKILL)


def test_overlays_are_isolated(cluster: Cluster, site: Site, cluster_fingerprint: str) -> None:
    assert site.stranger.ipv4 == site.here.ipv4
    expect_exchange(site.stranger, site.outside)
    assert not deliver(site.stranger, site.there, site.there.ipv4)
    assert not deliver(site.there, site.stranger, site.stranger.ipv6)
    own, other = (station_of(member.host) for member in cluster.members[:2])
    for address in (own.ipv4, own.ipv6, "10.95.0.1", "169.254.64.2"):
        assert not deliver(site.here, own, address), address
    for address in (other.ipv4, other.ipv6):
        assert not deliver(site.here, other, address), address
    with own.changed("ip route add 10.7.0.0/24 via 169.254.64.3", "ip route del 10.7.0.0/24"):
        assert not deliver(own, site.here, site.here.ipv4)
    launch(cluster[1], cluster_fingerprint, "bridged", "lxdbr0")
    bridged = booted(cluster[1], "bridged", has_ipv6=False)
    expect_exchange(own, bridged)
    assert not deliver(site.here, bridged, bridged.ipv4)
    cluster[1].lxc("delete", "--force", "bridged")
    cluster[2].lxc("network", "set", "blue", "ipv4.nat=false")
    assert not deliver(site.stranger, site.outside, site.outside.ipv4)
    cluster[2].lxc("network", "unset", "blue", "ipv4.nat")


@contextmanager
def _guest(member: Daemon, image: str, devices: dict[str, dict[str, str]], address: str) -> Iterator[Station]:
    """Run a guest with some devices. It has `address` only if they configure it."""
    body = {"name": "visitor", "source": {"type": "image", "fingerprint": image}, "devices": devices}
    member.post(f"/1.0/instances?target={member.name}", body)
    try:
        member.lxc("start", "visitor")
        yield Station(f"/proc/{member.get('/1.0/instances/visitor/state')['pid']}/ns/net", address)
    finally:
        member.lxc("delete", "--force", "visitor")


@pytest.mark.release
def test_routed_nic_is_off_limits(cluster: Cluster, site: Site, cluster_fingerprint: str) -> None:
    nic = {"type": "nic", "nictype": "routed", "name": "lan", "ipv4.address": "192.0.2.9", "host_name": "custom"}
    with _guest(cluster[1], cluster_fingerprint, {"eth0": nic}, "192.0.2.9") as routed:
        expect_exchange(station_of(cluster[1].host), routed)
        assert not deliver(site.here, routed, routed.ipv4)


@pytest.mark.release
@pytest.mark.lab
def test_unmanaged_bridge_is_off_limits_unless_it_leads_to_a_lan(cluster: Cluster, site: Site) -> None:
    host = station_of(cluster[1].host)
    create = (
        "ip link add docker0 up type bridge; ip address add 172.17.0.1/24 dev docker0;"
        f"ip link add veth0 up master docker0 type veth peer far netns {site.outside.namespace}"
    )
    behind = Station(site.outside.namespace, "172.17.0.2")
    with host.changed(create, "ip link del docker0"), behind.changed("ip link set far up", "ip link del far"):
        behind.run("ip address add 172.17.0.2/24 dev far")
        expect_exchange(host, behind)
        assert not deliver(site.here, behind, behind.ipv4)
        host.run("ip link set veth0 down; ip link set veth0 name eno2; ip link set eno2 up")
        expect_exchange(site.here, behind)


@pytest.mark.release
def test_internal_connection_does_not_leave_after_a_change_of_the_subnet(
    cluster: Cluster, site: Site, cluster_fingerprint: str
) -> None:
    """It would skip NAT and the list of the members' addresses, with a source address of the tenant's choice."""
    config = {"ipv4.address": "10.94.0.201/24", "ipv6.address": "none"}
    cluster[1].post("/1.0/networks", {"name": "shifty", "type": "overlay", "config": config})
    nic = {"type": "nic", "network": "shifty", "name": "lan", "ipv4.address": "10.94.0.202"}
    victim = station_of(cluster[2].host)
    with ExitStack() as stack:
        stack.callback(cluster[1].delete, "/1.0/networks/shifty")
        hwaddrs = {"lan": "02:00:00:00:00:01", "twin": "02:00:00:00:00:02"}
        devices = {
            "eth0": nic | {"hwaddr": hwaddrs["lan"]},
            "twin": nic | {"hwaddr": hwaddrs["twin"], "name": "twin", "ipv4.address": victim.ipv4},
        }
        guest = stack.enter_context(_guest(cluster[1], cluster_fingerprint, devices, nic["ipv4.address"]))
        sock = stack.enter_context(guest.open(socket.AF_PACKET, socket.SOCK_RAW))

        def send(link: str, source: str, target: str, text: bytes) -> None:
            sock.sendto(mac(GATEWAY_HWADDR) + mac(hwaddrs[link]) + udp_packet(source, target, text), (link, 0))

        guest.run("ip link set lan up; ip link set twin up")
        send("lan", guest.ipv4, victim.ipv4, b"request")
        send("twin", victim.ipv4, guest.ipv4, b"reply")
        cluster[1].lxc("config", "device", "remove", "visitor", "twin")
        cluster[1].lxc("network", "set", "shifty", "ipv4.address=10.94.0.201/30")
        captured = stack.enter_context(station_of(cluster[1].host).capture())

        def has_left() -> bool:
            send("lan", guest.ipv4, victim.ipv4, b"forged")
            send("lan", guest.ipv4, site.outside.ipv4, b"honest")
            return any(b"honest" in frame for frame in captured())

        within(PATIENCE, "a new connection leaves", has_left)
        assert [frame for frame in captured() if b"forged" in frame] == []


@pytest.mark.lab
def test_spoofed_frames_are_dropped(site: Site) -> None:
    guest = site.here
    for victim, other in ((site.beside, site.there), (site.there, site.beside)):
        header = mac(victim.hwaddr) + mac(guest.hwaddr)
        claim = mac(guest.hwaddr) + ip_address(other.ipv4).packed + mac(victim.hwaddr) + ip_address(victim.ipv4).packed
        advertisement = b"\x88" + bytes(7) + ip_address(other.ipv6).packed + b"\2\1" + mac(guest.hwaddr) + b"forged"
        frames = [
            mac(victim.hwaddr) + mac(other.hwaddr) + udp_packet(other.ipv4, victim.ipv4, b"forged MAC"),
            header + udp_packet(other.ipv4, victim.ipv4, b"forged IPv4"),
            header + udp_packet(other.ipv6, victim.ipv6, b"forged IPv6"),
            header + b"\x81\0\0\0" + udp_packet(other.ipv4, victim.ipv4, b"forged in a VLAN"),
            header + udp_packet(guest.ipv4, victim.ipv4, b"forged DHCP", 68),
            header + udp_packet(guest.ipv6, victim.ipv6, b"forged DHCPv6", 546),
            header + bytes.fromhex("08060001080006040002") + claim + b"forged ARP",
            *(header + ip_packet(source, victim.ipv6, 58, advertisement) for source in (guest.ipv6, "fe80::7")),
            *(
                header + ip_packet(source, "ff02::1", 58, b"\x86" + bytes(15) + b"forged RA")
                for source in (guest.ipv6, "fe80::7")
            ),
            b"\xff" * 6 + mac(guest.hwaddr) + udp_packet(guest.ipv4, "10.7.0.255", b"honest"),
        ]
        expect_exchange(guest, victim)
        with victim.capture() as captured:
            for frame in frames:
                guest.send_frame(frame)
            within(PATIENCE, "the broadcast arrives", lambda: any(b"honest" in frame for frame in captured()))
            assert [frame for frame in captured() if b"forged" in frame] == []


@pytest.mark.lab
def test_tunnel_requires_the_address_of_a_member_and_a_tag(cluster: Cluster, site: Site) -> None:
    """A member's own socket stands for a proxy device, and for a macvlan guest that forges the member's address."""
    member = station_of(cluster[1].host)
    with member.capture() as captured:
        expect_exchange(site.here, site.there)
        sample = next(frame[42:] for frame in captured() if frame[50:56] == mac(site.there.hwaddr))
    tagged = sample[:20]
    transit = (int.from_bytes(sample[:8]) + 256).to_bytes(8)
    router = mac(_router(cluster[2]).run("ip -brief link show transit").split()[2])
    attempts = [
        (site.stranger, tagged, b"forged by a guest"),
        (site.outside, tagged, b"forged outside"),
        (member, sample[:14] + mac(site.here.hwaddr), b"forged without a tag"),
        (member, transit + router + mac(site.here.hwaddr), b"forged in transit"),
        (member, tagged, b"honest"),
    ]
    with site.there.capture() as captured:
        for sender, header, text in attempts:
            with sender.open(socket.AF_INET) as sock:
                sock.sendto(header + udp_packet(site.here.ipv4, site.there.ipv4, text), ("10.94.0.2", 4789))
        within(PATIENCE, "the tagged frame arrives", lambda: any(b"honest" in frame for frame in captured()))
        assert [frame for frame in captured() if b"forged" in frame] == []


@pytest.mark.release
@pytest.mark.parametrize("kind", ["bridged", "macvlan", "routed", "proxy"])
def test_guests_of_other_networks_cannot_inject(
    cluster: Cluster, site: Site, cluster_fingerprint: str, kind: str
) -> None:
    """Each knows the VXLAN identifier. It also knows a tag, unless it can send from a member's address."""
    member = station_of(cluster[1].host)
    with member.capture() as captured:
        expect_exchange(site.here, site.there)
        tagged = next(frame[42:62] for frame in captured() if frame[50:56] == mac(site.there.hwaddr))
    nic = {"type": "nic", "name": "lan", "nictype": kind}
    proxy = {"type": "proxy", "bind": "instance", "listen": "udp:127.0.0.1:4789", "connect": "udp:10.94.0.2:4789"}
    device, setup = {
        "bridged": (
            nic | {"parent": "lxdbr0"},
            "ip address add 10.95.0.9/24 dev lan; ip route add default via 10.95.0.1",
        ),
        "macvlan": (nic | {"parent": "eth0"}, "ip address add 10.94.0.77/24 dev lan"),
        "routed": (nic | {"ipv4.address": "192.0.2.9"}, "true"),
        "proxy": (proxy, "ip link set lo up"),
    }[kind]
    forged = udp_packet(site.here.ipv4, site.there.ipv4, b"forged")
    untagged = tagged[:14] + mac(site.here.hwaddr) + forged
    with (
        _guest(cluster[1], cluster_fingerprint, {"eth0": device}, "") as guest,
        site.there.capture() as captured,
        station_of(cluster[2].host).capture() as arrived,
        guest.open(socket.AF_INET) as plain,
        guest.open(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw,
    ):
        guest.run(setup)

        def has_tried() -> bool:
            if kind == "proxy":
                plain.sendto(untagged + b"last", ("127.0.0.1", 4789))
            else:
                plain.sendto(tagged + forged, ("10.94.0.2", 4789))
                raw.sendto(udp_packet("10.94.0.3", "10.94.0.2", untagged, 4789)[2:], ("10.94.0.2", 0))
                plain.sendto(b"forgedlast", ("10.94.0.2", PORT))
            return any(b"forgedlast" in frame for frame in arrived())

        within(PATIENCE, "the guest reaches the member", has_tried)
        expect_exchange(site.here, site.there)
        assert [frame for frame in captured() if b"forged" in frame] == []


@pytest.mark.release
@pytest.mark.lab
def test_guest_gives_up_addresses_that_it_has_made_up(site: Site) -> None:
    with site.here.changed("ip address add fd07::bad/64 dev eth0", "ip address del fd07::bad/64 dev eth0"):
        within(
            PATIENCE, "the address is a duplicate", lambda: "fd07::bad" in site.here.run("ip address show dadfailed")
        )
    with (
        site.here.changed("ip address add fe80::7/64 dev eth0 nodad", "ip address del fe80::7/64 dev eth0"),
        site.here.open() as sock,
    ):
        index = int(site.here.run("ip link show eth0").partition(":")[0])
        sock.bind(("fe80::7", 546, 0, index))
        solicit = bytes.fromhex("01000001 00010008 0002000000010203 0003000c") + bytes(12)

        def is_offered() -> bool:
            sock.sendto(solicit, ("ff02::1:2", 547, 0, index))
            return ip_address(site.here.ipv6).packed in sock.recv(1500)

        within(PATIENCE, "DHCPv6 offers the allocated address", is_offered)


@pytest.mark.lab
def test_acls_apply_between_instances(cluster: Cluster, site: Site) -> None:
    rule = {"action": "allow", "state": "enabled", "protocol": "udp", "destination_port": "7001"}
    cluster[1].post("/1.0/network-acls", {"name": "service", "ingress": [rule]})
    cluster[1].lxc("config", "device", "set", "here", "eth0", "security.acls=service")
    for client in (site.beside, site.there):
        expect_exchange(client, site.here, port=7001, size=4000)
        assert not deliver(site.here, client, client.ipv4, port=7002)
        for address in (site.here.ipv4, site.here.ipv6):
            assert not deliver(client, site.here, address, port=7002)
            with client.open(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM) as sock:
                sock.settimeout(PATIENCE)
                with pytest.raises(ConnectionRefusedError):
                    sock.connect((address, PORT))
        with site.here.capture() as captured:
            for port, text in ((7002, b"denied"), (7001, b"allowed")):
                client.send_frame(b"\xff" * 6 + mac(client.hwaddr) + udp_packet(client.ipv4, "10.7.0.255", text, port))
            within(PATIENCE, "the broadcast arrives", lambda: any(b"allowed" in frame for frame in captured()))
            assert not any(b"denied" in frame for frame in captured())
    assert not deliver(site.here, site.outside, site.outside.ipv4, port=7002)
    expect_exchange(site.there, site.beside)
    expect_exchange(_router(cluster[3]), site.here)  # Health probes.
    _expect_name(site.here, "there.lxd", site.there.ipv4)
    cluster[1].lxc("config", "device", "unset", "here", "eth0", "security.acls")
    cluster[2].lxc("network", "set", "red", "security.acls=service", "security.acls.default.egress.action=allow")
    expect_exchange(site.here, site.outside)
    assert not deliver(site.here, site.there, site.there.ipv4, port=7002)
    cluster[2].put("/1.0/network-acls/service", {"ingress": [rule | {"destination_port": "7002"}]})
    expect_exchange(site.here, site.there, port=7002)
    cluster[1].lxc("network", "unset", "red", "security.acls")
    expect_exchange(site.here, site.there)


@pytest.mark.release
def test_addresses_follow_an_instance(cluster: Cluster, site: Site, cluster_fingerprint: str) -> None:
    static = {"ipv4.address": "10.7.0.50"}
    launch(cluster[1], cluster_fingerprint, "mover", "red", static)
    before = booted(cluster[1], "mover")
    expect_exchange(site.there, before)
    with station_of(cluster[1].host).capture() as captured:
        expect_exchange(before, site.there)
        request = next(
            frame[42:]
            for frame in captured()
            if frame[50:56] == mac(site.there.hwaddr) and frame[76:80] == bytes([10, 7, 0, 50])
        )
    for command in ("stop --force mover", "move mover moved --target m3", "start moved"):
        cluster[1].lxc(*command.split())
    after = booted(cluster[1], "moved")
    assert (after.ipv4, after.ipv6) == (before.ipv4, before.ipv6)
    for client in (site.here, site.there):
        expect_exchange(client, after)
        _expect_name(client, "moved.lxd", after.ipv4)
        _expect_name(client, "mover.lxd", "NXDOMAIN")
    with site.there.capture() as captured, station_of(cluster[1].host).open(socket.AF_INET) as stale_copy:
        stale_copy.sendto(request[:20] + udp_packet(after.ipv4, site.there.ipv4, b"stale"), ("10.94.0.2", 4789))
        expect_exchange(site.there, after)
        assert not any(b"stale" in frame for frame in captured())
    cluster[1].lxc("delete", "--force", "moved")
    # The entry of a peer that has nothing to send. The kernel neither probes nor collects it.
    site.there.run(f"ip neigh replace {after.ipv4} lladdr {after.hwaddr} dev eth0 nud stale extern_learn")
    launch(cluster[3], cluster_fingerprint, "heir", "red", static)  # The address is still leased.
    heir = booted(cluster[1], "heir")
    assert heir.ipv4 == before.ipv4
    within(PATIENCE, "a peer learns the new owner", lambda: heir.hwaddr in site.there.run(f"ip neigh show {heir.ipv4}"))
    cluster[1].lxc("delete", "--force", "heir")
    _expect_name(site.here, "heir.lxd", "NXDOMAIN")


@pytest.mark.release
def test_nic_keys_take_effect_or_are_refused(cluster: Cluster, site: Site) -> None:
    member = cluster[2]
    nic = {"type": "nic", "network": "red", "name": "eth1", "ipv4.address": "10.7.0.60", "hwaddr": "00:16:3e:00:00:60"}
    refused = {"mtu": "1400", "vlan": "3", "host_name": "x0", "ipv4.routes": "10.8.0.0/24"}
    for key, value in (refused | {"security.port_isolation": "true", "security.mac_filtering": "false"}).items():
        with pytest.raises(ApiError, match=f'Cannot use "{key}"'):
            member.patch("/1.0/instances/stranger", {"devices": {"eth1": nic | {key: value}}})
    proxy = {"type": "proxy", "nat": "true", "listen": "tcp:10.94.0.2:80", "connect": "tcp:0.0.0.0:80"}
    with pytest.raises(ApiError, match="cannot use nat=true"):
        member.patch("/1.0/instances/stranger", {"devices": {"eth1": nic, "web": proxy}})
    member.patch("/1.0/instances/stranger", {"devices": {"eth1": nic | {"limits.ingress": "5Mbit"}}})
    assert "rate 5Mbit" in _router(member).run("tc class show dev nic00163e000060")
    assert "10.7.0.60" in site.stranger.run("busybox udhcpc -nq -t 30 -T 1 -s /bin/true -i eth1 2>&1")
    member.lxc("config", "device", "remove", "stranger", "eth1")
    assert "eth1" not in site.stranger.run("ip link")
    pid = member.get("/1.0/instances/stranger/state")["pid"]
    member.lxc("exec", "-T", "stranger", "--", "reboot", "-f", check=False)
    within(PATIENCE, "it has rebooted", lambda: 0 < member.get("/1.0/instances/stranger/state")["pid"] != pid)
    site.stranger = booted(member, "stranger")
    expect_exchange(site.stranger, site.outside)


@pytest.mark.release
@requires_criu
def test_checkpoints_keep_the_connection(cluster: Cluster, site: Site, cluster_fingerprint: str) -> None:
    launch(cluster[1], cluster_fingerprint, "live", "red")
    before = booted(cluster[1], "live")
    for commands in (("stop --stateful live", "start live"), ("move live --target m3",)):
        for command in commands:
            cluster[1].lxc(*command.split())
        after = booted(cluster[1], "live")
        assert expect_exchange(after, site.there) == [before.ipv4, before.ipv6]
    cluster[1].lxc("delete", "--force", "live")


@pytest.mark.release
def test_damage_is_repaired(cluster: Cluster, site: Site) -> None:
    host = station_of(cluster[2].host)
    router = _router(cluster[2])
    for station, damage in (
        (host, "nft flush ruleset"),
        (host, "ip link del lxdovl1"),
        (router, "ip link del br0"),
        (router, "nft flush ruleset"),
    ):
        station.run(damage)
        expect_exchange(site.there, site.outside)
        expect_exchange(site.there, site.here)
    policies = (
        f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; {rules} }};"
        for hook, rules in (("input", "iifname eth0 meta l4proto != udp accept;"), ("forward", ""))
    )
    with host.changed(f"nft 'table inet ufw {{ {' '.join(policies)} }}'", "nft delete table inet ufw"):
        expect_exchange(site.there, site.outside)
        expect_exchange(site.there, site.here)
    _expect_name(site.there, "here.lxd", site.here.ipv4)


@pytest.mark.release
def test_advice_for_iptables_legacy_covers_all_overlays(cluster: Cluster, site: Site) -> None:
    host = station_of(cluster[2].host)
    with host.changed("iptables-legacy -P FORWARD DROP", "iptables-legacy -P FORWARD ACCEPT; iptables-legacy -F"):
        advice = within(PATIENCE, "doctor advises", lambda: _findings(cluster[2]).partition("Run: ")[2])
        host.run(advice.splitlines()[0])
        for guest in (site.there, site.stranger):
            expect_exchange(guest, site.outside)
        within(PATIENCE, "doctor finds nothing", lambda: not _findings(cluster[2]))


@pytest.mark.release
def test_traffic_needs_no_daemon_and_a_restart_changes_nothing(cluster: Cluster, site: Site) -> None:
    def state() -> list[str]:
        listed = _router(cluster[1]).run(
            "ip link; ip route; ip neighbour show nud permanent; bridge fdb | grep -E 'static|dst'"
        )
        return [*sorted(listed.splitlines()), (cluster[1].directory / "overlays/1/dnsmasq.pid").read_text()]

    before = state()
    _router(cluster[1]).run("bridge fdb add 02:00:00:00:00:99 dev vx dst 10.94.0.3")  # As of a port that was deleted.
    for member in cluster.members:
        member.kill()
    try:
        site.here.run("ip neighbour flush all")
        expect_exchange(site.here, site.there)
        expect_exchange(site.here, site.outside)
        _expect_name(site.here, "there.lxd", site.there.ipv4)
        cluster[1].start().wait_ready_without_quorum(PATIENCE)
        within(PATIENCE, "the overlay is as it was", lambda: state() == before)
        expect_exchange(site.here, site.there)
    finally:
        for member in cluster.members[1:]:
            member.start()
        for member in cluster.members:
            member.wait_ready(PATIENCE)
        cluster.leader()


@pytest.mark.release
@pytest.mark.parametrize(
    ("match", "advice"), [("", "Allow UDP port 4789"), ("meta length gt 1400", "members to 1500 bytes")]
)
def test_doctor_tests_the_tunnels(cluster: Cluster, site: Site, match: str, advice: str) -> None:
    def blames_only_m3() -> bool:
        found = _findings(cluster[1])
        return advice in found and "member m3" in found and "member m2" not in found

    chain = f"chain input {{ type filter hook input priority 0; udp dport 4789 {match} drop; }};"
    with station_of(cluster[3].host).changed(f"nft 'table inet fault {{ {chain} }}'", "nft delete table inet fault"):
        within(2 * PATIENCE, advice, blames_only_m3)


@contextmanager
def _encrypted(cluster: Cluster) -> Iterator[None]:
    def switch(value: str, mtu: int) -> None:
        cluster[1].patch("/1.0", {"config": {ENCRYPTION: value}})
        paths = [f"/1.0/networks/{name}/state?target=m{number}" for name in ("red", "blue") for number in (1, 2, 3)]
        within(PATIENCE, f"the MTU is {mtu}", lambda: all(cluster[1].get(path)["mtu"] == mtu for path in paths))

    try:
        switch("true", 1390)
        yield
    finally:
        switch("", 1450)


@pytest.mark.lab
def test_encryption(cluster: Cluster, site: Site) -> None:
    if not shutil.which("wg") or not (has_module("wireguard") or shutil.which("wireguard-go")):
        pytest.skip("WireGuard is not installed")
    host = station_of(cluster[1].host)
    assert cluster[2].process is not None
    inside = f"nsenter --mount -t {cluster[2].process.pid}"
    with ExitStack() as stack:
        with host.changed(f"{inside} mount --bind /dev/null $(command -v wg)", f"{inside} umount -l $(command -v wg)"):
            with pytest.raises(ApiError, match="Install the package wireguard-tools"):
                cluster[2].patch("/1.0", {"config": {ENCRYPTION: "true"}})
            stack.enter_context(_encrypted(cluster))
            captured = stack.enter_context(host.capture())
            within(PATIENCE, "doctor names the package", lambda: "wireguard-tools" in _findings(cluster[2]))
            assert not deliver(site.there, site.here, site.here.ipv6)
        expect_exchange(site.here, site.there, size=1400)  # The guests still have the old MTU.
        within(PATIENCE, "doctor finds nothing", lambda: not _findings(cluster[1]))
        within(PATIENCE, "the VXLAN port is closed", lambda: ":4789 " not in host.run("ss -uln"))
        tunnel = Station(str(cluster[1].mounted / "overlays/wireguard/netns"), "")
        assert ("wireguard" in tunnel.run("ip -details link")) == has_module("wireguard")
        tunnel.run("ip link del $(ip link | grep -o 'lxdovlw[0-9a-f]*')")
        expect_exchange(site.here, site.there)
        assert any(frame[36:38] == (8474).to_bytes(2) for frame in captured())
        assert not any(ip_address(site.there.ipv6).packed in frame for frame in captured())
    assert len({(one.directory / "overlays/wireguard/private.key").read_bytes() for one in cluster.members}) == 3
    expect_exchange(site.here, site.there)


@pytest.mark.release
def test_overlay_of_a_standalone_server_spreads_to_members_that_join(directory: Path, image: bytes) -> None:
    pair = Cluster(directory / "j", 2, PREFIX + "j")
    try:
        first, second = pair.start().members
        first.post("/1.0/storage-pools", POOL)
        first.put("/1.0/profiles/default", ROOT_ALONE)
        first.lxc("network", "create", "red", "--type=overlay")
        fingerprint = first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
        launch(first, fingerprint, "old", "red")
        old = booted(first, "old")
        hosts = [station_of(member.host) for member in pair.members]
        for host in hosts:
            host.run(f"ip address add {host.ipv6}/64 dev eth0 nodad")
        first.lxc("config", "set", "core.https_address", f"[{hosts[0].ipv6}]:8443")
        first.lxc("cluster", "enable", "m1")
        second.command("cluster", "join", first.join_token("m2"), "--address", f"[{hosts[1].ipv6}]:8443")
        launch(second, fingerprint, "new", "red")
        expect_exchange(old, booted(second, "new"), size=1400)
        assert second.get("/1.0/networks/red/state")["mtu"] == 1430
        first.lxc("delete", "--force", "old", "new")
        first.lxc("network", "delete", "red")
        within(
            PATIENCE, "it is removed", lambda: not any((one.directory / "overlays/1").exists() for one in pair.members)
        )
        for host in hosts:
            assert "lxdovl" not in host.run("ip link; nft list ruleset")
        assert not run("pgrep", "-f", f"pid-file={directory}/j/", check=False)
    finally:
        pair.stop()
