"""What a service sees of the clients of its published ports, and what instances can reach through them.

The tests open their sockets in the network namespaces of the containers. That takes the rights of a container's root
user, and no program of its image.
"""

import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.drivers.network.overlay.layout import Uplink
from tests.harness import failover
from tests.harness.application_runs import addresses
from tests.harness.compose import compose, write_stack
from tests.harness.daemons import Cluster, Daemon, scaled_timeout, within
from tests.harness.external_addresses import SEGMENT6, Neighbor
from tests.harness.namespaces import run
from tests.harness.oci_images import shell
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX, PROFILE, host_of

pytestmark = pytest.mark.slow

TCP = socket.SOCK_STREAM
UDP = socket.SOCK_DGRAM
SECOND_ADDRESS = "198.51.100.7"
"""A further address of the member that runs the stack."""


def open_socket(namespace: str, address: str, kind: int, seconds: float = 10) -> socket.socket:
    with network_namespace(namespace):
        opened = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    opened.settimeout(scaled_timeout(seconds))
    return opened


def listen(namespace: str, port: int, kind: int = TCP, address: str = "::") -> socket.socket:
    listener = open_socket(namespace, address, kind)
    listener.bind((address, port))
    if kind == TCP:
        listener.listen()
    return listener


def seen_source(listener: socket.socket, client: str, address: str, port: int, source_port: int = 0) -> str:
    """Exchange data between a client's namespace and a listener, and return the address that the listener sees."""
    with open_socket(client, address, listener.type) as near:
        near.bind(("", source_port))
        near.connect((address, port))
        near.sendall(b"ping")
        if listener.type == TCP:
            far, peer = listener.accept()
            with far:
                far.sendall(far.recv(4))
        else:
            data, peer = listener.recvfrom(4)
            listener.sendto(data, peer)
        assert near.recv(4) == b"ping"
    return str(peer[0]).removeprefix("::ffff:")


def connects(client: str, address: str, port: int) -> bool:
    with open_socket(client, address, TCP, seconds=1) as near:
        return near.connect_ex((address, port)) == 0


def namespace_of(api: Daemon, name: str, project: str = "default") -> str:
    return f"/proc/{api.get(f'/1.0/instances/{name}/state?project={project}')['pid']}/ns/net"


def host_namespace(member: Daemon) -> str:
    return f"/run/netns/{host_of(member).namespace}"


def ruleset(member: Daemon) -> str:
    """Return the rules of a member and of its overlays."""
    namespaces = [host_namespace(member), *member.mounted.glob("overlays/*/netns")]
    return "".join(run("nsenter", f"--net={namespace}", "nft", "list", "ruleset") for namespace in namespaces)


@dataclass
class Site:
    """The stack `shop`, whose service `web` has IPv6 and whose service `old` has not. Both publish ports."""

    cluster: Cluster
    outside: Neighbor
    service: dict[str, Any]

    @property
    def api(self) -> Daemon:
        return self.cluster[1]

    @property
    def member(self) -> Daemon:
        return self.cluster[int(self.api.get("/1.0/instances/shop-web")["location"][1:])]

    @property
    def address(self) -> str:
        return host_of(self.member).address

    @property
    def address6(self) -> str:
        return f"{SEGMENT6}{self.member.name[1:]}"

    def namespace(self, service: str) -> str:
        return namespace_of(self.api, f"shop-{service}")

    def network(self, service: str) -> str:
        return str(self.api.get(f"/1.0/instances/shop-{service}")["devices"]["eth0"]["network"])

    def keeps_source(self) -> bool:
        with listen(self.namespace("web"), 81) as listener, suppress(OSError):
            return seen_source(listener, self.outside.namespace, self.address, 8081) == self.outside.host.address
        return False

    def launch(self, name: str, *options: str, check: bool = True) -> str:
        """Launch an application on the stack's member, and return the errors."""
        argv = ("launch", self.service["image"], name, f"--target={self.member.name}", *options)
        return self.api.command(*argv, check=check).stderr.decode()


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "p"), image, failover.PATIENT) as created:
        yield created


@pytest.fixture(scope="module")
def site(cluster: Cluster, cluster_registry: Registry, directory: Path) -> Site:
    cluster_registry.push("shell:1", shell())
    created = Site(cluster, Neighbor(cluster), {"image": f"{cluster_registry.address}/shell:1", "init": True})
    ports = ["8081:81", "8081:81/udp", "127.0.0.1:8082:81"]
    services = {
        "web": created.service | {"ports": ports, "networks": ["dual"]},
        "old": created.service | {"ports": ["9000-9001:9000-9001"]},
    }
    document = {"services": services, "networks": {"dual": {"enable_ipv6": True}}}
    compose(cluster[2], write_stack(directory / "shop", document), "up", "--protect")
    return created


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
def test_service_sees_the_address_of_its_client(site: Site, kind: int) -> None:
    outside = site.outside
    with listen(site.namespace("web"), 81, kind) as listener:
        assert seen_source(listener, outside.namespace, site.address, 8081) == outside.host.address
        assert seen_source(listener, outside.namespace, site.address6, 8081) == outside.address6


def test_host_and_ipv6_clients_of_an_ipv4_service_are_relayed(site: Site) -> None:
    host = host_namespace(site.member)
    with listen(site.namespace("old"), 9001, address="0.0.0.0") as listener:
        assert seen_source(listener, site.outside.namespace, site.address, 9001) == site.outside.host.address
        for client, address in ((site.outside.namespace, site.address6), (host, "127.0.0.1"), (host, site.address)):
            assert [seen_source(listener, client, address, 9001)] == addresses(site.api, "shop-old")
    assert connects(host, "127.0.0.1", 8082)
    assert not connects(site.outside.namespace, site.address, 8082)


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
def test_instances_reach_the_published_ports_of_their_host(site: Site, kind: int) -> None:
    with listen(site.namespace("web"), 81, kind) as listener:
        for client, address in (("web", site.address), ("web", site.address6), ("old", site.address)):
            source = seen_source(listener, site.namespace(client), address, 8081)
            assert source.startswith(("169.254.", "fd6c:7864:6f76:"))


def test_instance_reaches_nothing_else_on_the_members(site: Site) -> None:
    other = next(member for member in site.cluster.members if member is not site.member)
    uplinks = [Uplink(int(path.name)) for path in (site.member.directory / "overlays").glob("[0-9]*")]
    forbidden = [(site.address, 8082), (site.address, 8443), (site.address, 7000), (host_of(other).address, 8081)]
    forbidden += [(one.published_address(4), 8081) for one in uplinks]
    forbidden += [(one.published_peer(4), port) for one in uplinks for port in (7000, 8081)]
    forbidden += [(addresses(site.api, "shop-web")[0], 81)]
    with (
        listen(host_namespace(site.member), 7000),
        listen(host_namespace(other), 8081),
        listen(site.namespace("web"), 81),
    ):
        assert [target for target in forbidden if connects(site.namespace("old"), *target)] == []
    # The host has this UDP port, although an instance has published the TCP port of the same number.
    with listen(host_namespace(site.member), 9000, UDP) as private:
        with open_socket(site.namespace("old"), site.address, UDP) as attacker:
            attacker.sendto(b"evil", (site.address, 9000))
        assert seen_source(private, site.outside.namespace, site.address, 9000) == site.outside.host.address


def test_nobody_can_appear_as_a_trusted_client(site: Site) -> None:
    inside = addresses(site.api, "shop-web")[0].rpartition(".")[0] + ".99"
    forgeries = [(site.namespace("old"), site.outside.host.address), (site.namespace("old"), inside)]
    forgeries += [(site.outside.namespace, inside)]
    with listen(site.namespace("web"), 81, UDP) as listener:
        for namespace, source in forgeries:
            with open_socket(namespace, source, UDP) as attacker:
                attacker.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
                attacker.bind((source, 0))
                attacker.sendto(b"evil", (site.address, 8081))
        assert seen_source(listener, site.outside.namespace, site.address, 8081) == site.outside.host.address


def test_neighbor_on_the_overlay_cannot_intercept_a_client(site: Site) -> None:
    site.launch("spy", f"--network={site.network('web')}")
    client = site.outside.host.address
    with listen(namespace_of(site.api, "spy"), 8081, UDP, "0.0.0.0") as spy:
        with listen(site.outside.namespace, 5555, UDP) as victim:
            spy.sendto(b"evil", (client, 5555))
            victim.recv(4)
        run(*host_of(site.member).enter, "conntrack", "--delete", "--proto", "udp", "--orig-port-dst", "5555")
        with listen(site.namespace("web"), 81, UDP) as listener:
            assert seen_source(listener, site.outside.namespace, site.address, 8081, source_port=5555) == client
    site.api.lxc("delete", "--force", "spy")


def test_port_that_is_in_use_is_refused(site: Site) -> None:
    with listen(host_namespace(site.member), 123, UDP):
        for port in ("8081:80", "8443:80", "123:123/udp"):
            assert "Address already in use" in site.launch("late", f"--publish={port}", check=False)
    assert site.keeps_source()


def test_two_addresses_have_the_same_port_until_the_devices_are_removed(site: Site) -> None:
    run(*host_of(site.member).enter, "ip", "address", "replace", f"{SECOND_ADDRESS}/32", "dev", "eth0")
    run(*site.outside.host.enter, "ip", "route", "replace", SECOND_ADDRESS, "via", site.address)
    site.launch("twice", f"--network={site.network('old')}")
    published = {82: site.address, 83: SECOND_ADDRESS}
    for port, address in published.items():
        keys = (f"listen=udp:{address}:7777", f"connect=udp:0.0.0.0:{port}", "keep_source=ipv4")
        with open_socket(site.outside.namespace, address, UDP) as early:
            early.bind(("", 5556))
            early.sendto(b"soon", (address, 7777))
        site.api.lxc("config", "device", "add", "twice", f"udp{port}", "proxy", *keys)
    for port, address in published.items():
        with listen(namespace_of(site.api, "twice"), port, UDP) as listener:
            assert seen_source(listener, site.outside.namespace, address, 7777, 5556) == site.outside.host.address
    site.api.lxc("config", "device", "remove", "twice", "udp82", "udp83")
    within(30, "the rules are gone", lambda: "7777" not in ruleset(site.member))
    with listen(host_namespace(site.member), 7777, UDP) as listener:
        assert seen_source(listener, site.outside.namespace, site.address, 7777, 5556)
    site.api.lxc("delete", "--force", "twice")


def test_range_is_mapped_and_takes_over_a_client_that_was_already_sending(site: Site) -> None:
    with open_socket(site.outside.namespace, site.address6, UDP) as early:
        early.bind(("", 5557))
        early.sendto(b"soon", (site.address6, 20499))
    keys = ("listen=udp:0.0.0.0:20000-20499", "connect=udp:0.0.0.0:21000-21499", "keep_source=ipv4,ipv6")
    site.api.lxc("config", "device", "add", "shop-web", "media", "proxy", *keys)
    with listen(site.namespace("web"), 21499, UDP) as listener:
        assert seen_source(listener, site.outside.namespace, site.address6, 20499, 5557) == site.outside.address6
    site.api.lxc("config", "device", "remove", "shop-web", "media")


def test_application_on_a_bridge_sees_its_client(site: Site) -> None:
    site.launch("bridged", "--network=lxdbr0", "--publish=8083:81")
    own = namespace_of(site.api, "bridged")
    with listen(own, 81) as listener:
        assert seen_source(listener, site.outside.namespace, site.address, 8083) == site.outside.host.address
        for client in (own, site.namespace("old")):
            # `within` has called the lambda before the loop goes on, so B023 does not apply.
            within(30, "an instance reaches the port", lambda: seen_source(listener, client, site.address, 8083))  # noqa: B023
    with listen(site.namespace("web"), 81) as listener:
        assert seen_source(listener, own, site.address, 8081)

    # The port follows the first NIC to another network.
    site.api.lxc("config", "device", "set", "bridged", "eth0", f"network={site.network('old')}")
    with listen(own, 81) as listener:
        assert seen_source(listener, site.outside.namespace, site.address, 8083) == site.outside.host.address
    site.api.lxc("delete", "--force", "bridged")


def test_restricted_project_reaches_only_its_own_ports(site: Site, cluster_registry: Registry) -> None:
    config = {"restricted": "true", "features.networks": "true", "restricted.cluster.target": "allow"}
    site.api.post("/1.0/projects", {"name": "tenant", "config": config})
    site.api.put("/1.0/profiles/default?project=tenant", {"devices": {"root": PROFILE["devices"]["root"]}})
    site.api.post("/1.0/networks?project=tenant", {"name": "own", "type": "overlay"})
    cluster_registry.login(site.api, "tenant")
    options = ("--project=tenant", "--network=own", "--publish=8084:80")
    assert "Proxy devices are forbidden" in site.launch("guest", *options, check=False)
    site.api.lxc("project", "set", "tenant", "restricted.devices.proxy=allow")
    site.launch("guest", *options)
    guest = namespace_of(site.api, "guest", "tenant")
    within(30, "it reaches its own port", lambda: connects(guest, site.address, 8084))
    with listen(site.namespace("web"), 81):
        assert not connects(guest, site.address, 8081)
    site.api.lxc("delete", "--force", "--project=tenant", "guest")


def test_port_survives_a_flush_of_the_rules_and_a_restart_of_the_daemon(site: Site) -> None:
    member = site.member
    run(*host_of(member).enter, "nft", "flush", "ruleset")
    within(60, "the rules are back", site.keeps_source)
    web = site.namespace("web")
    old = site.namespace("old")
    address = site.address
    member.terminate()
    try:
        with listen(web, 81) as listener:
            assert seen_source(listener, site.outside.namespace, address, 8081) == site.outside.host.address
            run(*host_of(member).enter, "nft", "flush", "ruleset")
            assert not connects(old, address, 8443)
    finally:
        member.start().wait_ready()
    within(60, "the rules are back again", site.keeps_source)
    with listen(web, 81) as listener:
        within(30, "instances reach the port", lambda: seen_source(listener, old, address, 8081))


def test_port_follows_a_failover_and_leaves_no_rules(site: Site) -> None:
    before = site.member
    within(60, "it has a replica", lambda: site.api.command("failover", "replicate", "shop-web"))
    site.api.command("failover", "force", "shop-web", "--yes")
    within(60, "the port is on the other member", lambda: site.member is not before and site.keeps_source())
    within(30, "the rules are gone", lambda: "8081" not in ruleset(before))
