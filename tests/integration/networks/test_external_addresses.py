"""Forwards and load balancers on overlays, with real guests and a client beside the cluster."""

import errno
import select
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness import failover
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.external_addresses import ADDRESSES, SEGMENT6, AnswerObserver, Neighbor, move, status, wait_status
from tests.harness.metrics import scrape
from tests.harness.namespaces import run
from tests.harness.receivers import receivers
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX, host_of

FORWARDS = "/1.0/networks/front/forwards"
BALANCERS = "/1.0/networks/front/load-balancers"
PUBLIC = {4: "10.94.0.100", 6: f"{SEGMENT6}100"}
UP_METRIC = "lxd_node_external_address_up"
VACANT = "Fixed address has a target without an instance"
BOTH = pytest.mark.parametrize("version", [4, 6])


def open_socket(namespace: str, address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
    with network_namespace(namespace):
        opened = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    opened.settimeout(scaled_timeout(10))
    return opened


@dataclass
class Guest:
    namespace: str
    addresses: dict[int, str]

    def listen(self, version: int, port: int, kind: int = socket.SOCK_STREAM) -> socket.socket:
        listener = open_socket(self.namespace, self.addresses[version], kind)
        listener.bind(("", port))
        if kind == socket.SOCK_STREAM:
            listener.listen(1024)
        return listener


@dataclass
class Site:
    """The guests `one` on m1 and `two` on m2 of the overlay `front`, and `other` on m1 of another with that subnet.

    The forwards `PUBLIC` lead from port 80 to port 8080 of `one`. m3 has no guests, so tests can break it.
    """

    cluster: Cluster
    api: Daemon
    outside: Neighbor
    one: Guest
    two: Guest
    other: Guest

    @contextmanager
    def connection(self, address: str, client: str = "") -> Iterator[tuple[socket.socket, socket.socket]]:
        """Yield both ends of a connection through a forward, from a namespace or else from outside."""
        with (
            self.one.listen(6 if ":" in address else 4, 8080) as listener,
            open_socket(client or self.outside.namespace, address) as near,
        ):
            near.connect((address, 80))
            with listener.accept()[0] as far:
                far.settimeout(scaled_timeout(10))
                yield near, far

    def seen_source(self, address: str, client: str = "") -> str:
        with self.connection(address, client) as (near, far):
            exchange(near, far)
            return str(far.getpeername()[0])

    def forward(self, address: str) -> None:
        target = self.one.addresses[6 if ":" in address else 4]
        self.api.lxc("network", "forward", "create", "front", address)
        self.api.lxc("network", "forward", "port", "add", "front", address, "tcp", "80", target, "8080")

    def hold_on_m3(self, threshold: int) -> Daemon:
        failover.wait_for_voters(self.cluster)
        failover.set_threshold(self.api, threshold)
        for address in PUBLIC.values():
            move(self.api, address, "m3")
            wait_status(self.api, address, "Protected" if threshold else "Unprotected")
        fence = Fence(self.cluster[3].directory)
        within(20, "the fence knows what is leased", lambda: bool(fence.addresses()) == bool(threshold))
        return self.cluster[3]

    def doctor(self) -> str:
        return self.api.command("doctor", check=False).stdout.decode()

    def wait_answering(self, address: str, *members: str) -> None:
        within(40, f"{members} answer for {address}", lambda: self.outside.answering(address) == set(members))


def exchange(near: socket.socket, far: socket.socket) -> None:
    for sender, receiver in ((near, far), (far, near)):
        sender.sendall(bytes(5000))
        with receiver.makefile("rb") as stream:
            assert stream.read(5000) == bytes(5000)


@contextmanager
def checking(cluster: Cluster) -> Iterator[None]:
    """Have the members that are up run their diagnostic checks again and again during a block."""
    done = threading.Event()

    def repeat(member: Daemon) -> None:
        while not done.wait(1):
            with suppress(OSError, ApiError, HTTPException):
                member.get("/internal/doctor")

    with ThreadPoolExecutor() as pool:
        pool.map(repeat, cluster.members)
        try:
            yield
        finally:
            done.set()


def launch(api: Daemon, name: str, network: str, member: str) -> Guest:
    api.lxc("launch", "bb", name, "--network", network, "--target", member)
    namespace = f"/proc/{api.get(f'/1.0/instances/{name}/state')['pid']}/ns/net"
    leases = [one["address"] for one in api.get(f"/1.0/networks/{network}/leases") if one["hostname"] == name]

    def is_configured() -> bool:
        shown = run("nsenter", f"--net={namespace}", "sh", "-c", "ip address show -tentative; ip route; ip -6 route")
        return all(f" {address}/" in shown for address in leases) and shown.count("default via") >= 2

    within(40, f"{name} has its addresses and routes", is_configured)
    return Guest(namespace, {6 if ":" in address else 4: address for address in leases})


@pytest.fixture(scope="module")
def shared_site(directory: Path, image: bytes) -> Iterator[Site]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "x"), image, 0) as cluster:
        api = cluster[2]
        outside = Neighbor(cluster)
        for name in ("front", "back"):
            api.lxc("network", "create", name, "--type=overlay", "ipv4.address=10.96.0.1/24", "ipv6.address=fd96::1/64")
        places = (("one", "front", "m1"), ("two", "front", "m2"), ("other", "back", "m1"))
        created = Site(cluster, api, outside, *(launch(api, *place) for place in places))
        for address in PUBLIC.values():
            created.forward(address)
        yield created


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    with AnswerObserver(shared_site.outside, *PUBLIC.values()) as observer:
        yield shared_site
    assert not observer.overlaps


@BOTH
@pytest.mark.parametrize("holder", ["m1", "m3"])
def test_forward_works_from_everywhere_and_shows_the_client(site: Site, version: int, holder: str) -> None:
    address = PUBLIC[version]
    move(site.api, address, holder)
    site.wait_answering(address, holder)
    assert site.api.get(f"{FORWARDS}/{address}")["location"] == holder
    assert site.seen_source(address) == (site.outside.host.address if version == 4 else site.outside.address6)
    hosts = [f"/run/netns/{host_of(member).namespace}" for member in site.cluster.members]
    for client in (*hosts, site.one.namespace, site.two.namespace, site.other.namespace):
        assert site.seen_source(address, client)
    with open_socket(site.outside.namespace, address) as stray, pytest.raises(ConnectionRefusedError):
        stray.connect((address, 8443))


def test_bound_forward_follows_its_instance(site: Site) -> None:
    api = site.api
    address = "10.94.0.104"
    launch(api, "web", "front", "m1")
    port = {"protocol": "tcp", "listen_port": "80", "target_instance": "web"}
    api.post(FORWARDS, {"listen_address": address, "ports": [port]})
    api.lxc("network", "forward", "set", "front", address, "target_instance=two")  # lxc does not know the port's field.

    def reaches(name: str) -> bool:
        guest = Guest(f"/proc/{api.get(f'/1.0/instances/{name}/state')['pid']}/ns/net", {4: ""})
        with guest.listen(4, 80), open_socket(site.outside.namespace, address) as client:
            client.settimeout(1)
            client.connect((address, 80))
        return True

    def listed() -> Any:
        return next(row for row in api.get(ADDRESSES) if row["address"] == address)

    api.lxc("config", "device", "set", "web", "eth0", "ipv4.address=10.96.0.60")
    api.lxc("restart", "--force", "web")
    within(40, "the static address is reached", lambda: reaches("web"))

    api.lxc("stop", "--force", "web")
    api.lxc("export", "web", str(exported := site.cluster[1].directory / "web.tar.gz"))
    api.lxc("delete", "web")
    assert "web, which has been deleted" in listed()["message"]

    def is_refused() -> bool:
        with suppress(ConnectionRefusedError):
            return not reaches("two")
        return True

    within(20, "the port does not fall to the default target", is_refused)
    api.lxc("import", str(exported))
    api.put(f"{FORWARDS}/{address}", api.get(f"{FORWARDS}/{address}") | {"config": {}})
    api.lxc("config", "device", "set", "web", "eth0", "network=back")
    api.lxc("start", "web")
    within(40, "the restored instance is reached on its new overlay", lambda: reaches("web"))
    assert (listed()["network"], listed()["instances"]) == ("back", ["web"])
    api.lxc("delete", "--force", "web")
    assert listed()["status"] == "Down"
    api.lxc("network", "forward", "delete", "back", address)


@BOTH
def test_connection_survives_a_move_between_other_members(site: Site, version: int) -> None:
    address = PUBLIC[version]
    move(site.api, address, "m2")
    with site.connection(address) as ends:
        exchange(*ends)
        site.api.command("address", "move", address, "--target", "m3")
        site.wait_answering(address, "m3")
        exchange(*ends)


@BOTH
@pytest.mark.lab
def test_new_holder_updates_its_neighbours(site: Site, version: int) -> None:
    address = PUBLIC[version]
    neighbors = (*host_of(site.cluster[1]).enter, "ip", "neighbour")
    outdated = "02:00:00:00:00:99"
    move(site.api, address, "m2")
    run(*neighbors, "replace", address, "lladdr", outdated, "dev", "eth0", "nud", "stale")
    move(site.api, address, "m3")
    hwaddr = site.cluster[3].get("/1.0/networks/eth0/state")["hwaddr"]
    within(10, "the entry is updated without traffic", lambda: hwaddr in run(*neighbors, "show", address))


@pytest.mark.parametrize(("old", "new"), [("m1", "m3"), ("m3", "m1")])
def test_connection_does_not_hang_after_a_move_from_or_to_its_instance(site: Site, old: str, new: str) -> None:
    move(site.api, PUBLIC[4], old)
    with site.connection(PUBLIC[4]) as (near, far):
        move(site.api, PUBLIC[4], new)
        near.sendall(b"x")
        events = select.poll()
        for end in (near, far):
            events.register(end, select.POLLIN)
        within(20, "the data arrives, or the client is reset", lambda: events.poll(0))


@pytest.mark.lab
def test_guest_with_an_outdated_mtu_can_reply_through_another_member(site: Site) -> None:
    site.api.lxc("network", "set", "front", "bridge.mtu=1300")
    try:
        for address in PUBLIC.values():
            move(site.api, address, "m3")
            assert site.seen_source(address)
    finally:
        site.api.lxc("network", "unset", "front", "bridge.mtu")


@pytest.mark.lab
def test_rejection_by_an_acl_reaches_the_client_through_another_member(site: Site) -> None:
    site.api.post("/1.0/network-acls", {"name": "closed"})
    site.cluster[1].lxc("network", "set", "front", "security.acls=closed")  # Others do not wait for a stalled m1.
    try:
        for address in PUBLIC.values():
            move(site.api, address, "m3")
            with pytest.raises(ConnectionRefusedError), site.connection(address):
                pass
    finally:
        site.cluster[1].lxc("network", "unset", "front", "security.acls")


def test_removed_port_resets_its_connections_and_deletion_withdraws_the_address(site: Site) -> None:
    site.forward(address := "10.94.0.101")
    with site.connection(address) as ends:
        site.api.put(f"{FORWARDS}/{address}", {})
        ends[0].sendall(b"x")
        with pytest.raises(ConnectionResetError):
            ends[0].recv(1)
    site.api.delete(f"{FORWARDS}/{address}")
    site.wait_answering(address)


def test_addresses_of_other_machines_are_refused(site: Site) -> None:
    for address, error in (
        ("10.94.0.1", "belongs to a cluster member"),
        (f"{SEGMENT6}2", "in use by a machine"),
        (PUBLIC[4], "already exists"),
    ):
        with pytest.raises(ApiError, match=error):
            site.api.post("/1.0/networks/back/load-balancers", {"listen_address": address})


def test_routed_address_has_a_host_route_on_its_holder_only(site: Site) -> None:
    site.forward(address := "198.51.100.7")
    for holder in (site.cluster[3], site.cluster[2]):
        move(site.api, address, holder.name)
        routes = {
            one.name: run(*host_of(one).enter, "ip", "route", "show", "proto", "76") for one in site.cluster.members
        }
        assert [name for name, shown in routes.items() if address in shown] == [holder.name]
        run(*site.outside.host.enter, "ip", "route", "replace", address, "via", host_of(holder).address)
        assert site.seen_source(address) == site.outside.host.address
    site.api.delete(f"{FORWARDS}/{address}")


@pytest.mark.slow
def test_load_balancer_skips_an_unhealthy_instance(site: Site) -> None:
    address = "10.94.0.119"
    guests = {"one": site.one, "two": site.two}
    backends = [{"name": name, "target_address": guest.addresses[4]} for name, guest in guests.items()]
    port = {"protocol": "tcp", "listen_port": "9100", "target_backend": list(guests)}
    check = {"healthcheck.command": "test ! -e /ill", "healthcheck.interval": "1", "healthcheck.failure_count": "1"}

    def reached() -> set[str]:
        with site.one.listen(4, 9100) as one, site.two.listen(4, 9100) as two:
            for _ in range(40):
                with open_socket(site.outside.namespace, address) as client:
                    client.connect((address, 9100))
            pending = select.poll()
            pending.register(one, select.POLLIN)
            pending.register(two, select.POLLIN)
            return {"one" if descriptor == one.fileno() else "two" for descriptor, _events in pending.poll(0)}

    site.api.post(BALANCERS, {"listen_address": address, "backends": backends, "ports": [port]})
    try:
        move(site.api, address, "m3")
        site.api.patch("/1.0/instances/one", {"config": check})
        within(30, "it is healthy", lambda: site.api.get("/1.0/instances/one/state")["health"]["status"] == "healthy")
        site.api.lxc("exec", "one", "touch", "/ill")
        within(30, "it is unhealthy", lambda: site.api.get("/1.0/instances/one/state")["health"]["status"] != "healthy")
        within(30, "it is skipped", lambda: reached() == {"two"})
        site.api.lxc("exec", "one", "rm", "/ill")
        within(30, "it is used again", lambda: reached() == {"one", "two"})
    finally:
        site.api.patch("/1.0/instances/one", {"config": dict.fromkeys(check, "")})
        site.api.delete(f"{BALANCERS}/{address}")


@pytest.mark.extension("network_load_balancer")
@pytest.mark.extension("network_load_balancer_health_check")
@pytest.mark.extension("network_load_balancer_state")
@BOTH
@pytest.mark.lab
def test_load_balancer_spreads_connections_and_skips_dead_backends(site: Site, version: int) -> None:
    address = {4: "10.94.0.102", 6: f"{SEGMENT6}102"}[version]
    guests = {"one": site.one, "two": site.two}

    def command(verb: str, *arguments: str) -> None:
        site.api.command("load-balancer", *verb.split(), "front", address, *arguments)

    def health() -> dict[str, list[str]]:
        backends = site.api.get(f"{BALANCERS}/{address}/state")["backend_health"]
        return {name: [port["status"] for port in backend["ports"]] for name, backend in backends.items()}

    def connect_many() -> bool:
        for _ in range(40):
            with open_socket(site.outside.namespace, address) as client:
                client.connect((address, 80))
        return True

    def is_refused() -> bool:
        with open_socket(site.outside.namespace, address) as client:
            return client.connect_ex((address, 80)) == errno.ECONNREFUSED

    command("create")
    for name, guest in guests.items():
        command("backend add", name, guest.addresses[version], "9000")
    for protocol in ("tcp", "udp"):
        command("port add", protocol, "80", "one,two")
    move(site.api, address, "m1")
    with ExitStack() as stack:
        listeners = [stack.enter_context(guest.listen(version, 9000)) for guest in guests.values()]
        pending = select.poll()
        for listener in listeners:
            pending.register(listener, select.POLLIN)
        datagrams = stack.enter_context(site.two.listen(version, 9000, socket.SOCK_DGRAM))
        within(10, "both get connections", lambda: connect_many() and len(pending.poll(0)) == 2)
        counts = ("healthcheck.failure_count=1", "healthcheck.success_count=2")
        command("set", "healthcheck=true", "healthcheck.interval=1", *counts)
        within(20, "all are probed", lambda: health() == {"one": ["online", "offline"], "two": ["online", "online"]})
        listeners[0].close()
        within(20, "the dead backend is skipped", connect_many)
        assert health()["one"][0] == "offline"
        with open_socket(site.outside.namespace, address, socket.SOCK_DGRAM) as client:
            within(20, "a datagram arrives", lambda: client.sendto(b"x", (address, 80)) and datagrams.recv(1))
    within(20, "all are dead", lambda: health()["two"][0] == "offline" and is_refused())
    with site.one.listen(version, 9000):
        within(20, "the backend is used again", connect_many)
    allocations = site.api.get("/1.0/network-allocations")
    assert [one["used_by"] for one in allocations if one["type"] == "network-load-balancer"] == [
        f"{BALANCERS}/{address}"
    ]
    command("delete")


def test_tenant_manages_only_its_own_addresses(site: Site, directory: Path) -> None:
    config = {"features.networks": "true", "restricted": "true", "restricted.networks.subnets": "10.94.0.112/29"}
    site.api.post("/1.0/projects", {"name": "shop", "config": config})
    tenant = Client.generate(directory / "tenant").trust(site.cluster.members, ["shop"])

    def call(method: str, path: str, body: object = None) -> object:
        return tenant.call(site.api, method, f"{path}?project=shop", body)

    call("POST", "/1.0/networks", {"name": "front", "type": "overlay"})
    for collection, address in ((FORWARDS, "10.94.0.112"), (BALANCERS, "10.94.0.113")):
        assert call("GET", collection) == []
        with pytest.raises(ApiError, match=r"not in restricted\.networks\.subnets"):
            call("POST", collection, {"listen_address": PUBLIC[4]})
        call("POST", collection, {"listen_address": address})
        site.wait_answering(address, status(site.api, address)["location"])
    with pytest.raises(ApiError, match="not found"):
        call("DELETE", f"{FORWARDS}/{PUBLIC[4]}")
    call("DELETE", "/1.0/networks/front")
    tenant.close()
    for address in ("10.94.0.112", "10.94.0.113"):
        site.wait_answering(address)


def test_failover_list_names_the_addresses_that_would_stay(site: Site) -> None:
    site.hold_on_m3(0)
    devices = {
        "eth1": {"type": "nic", "network": "lxdbr0"},
        "eth2": {"type": "nic", "network": "front", "ipv4.address": "10.96.0.50"},
        "web": {"type": "proxy", "listen": "tcp:0.0.0.0:81", "connect": "tcp:127.0.0.1:80"},
    }
    config = {"cluster.failover": "true", "cluster.failover.standby": "m2"}
    body = {"name": "db", "source": {"type": "none"}, "config": config, "devices": devices}
    site.api.post("/1.0/instances?target=m1", body)
    site.api.post(FORWARDS, {"listen_address": "10.94.0.103", "config": {"target_address": "10.96.0.50"}})
    listed = site.api.command("failover", "list").stdout.decode()
    for phrase in ("eth1 on the bridge lxdbr0", "listens on tcp:0.0.0.0:81", "the forward 10.94.0.103"):
        assert phrase in listed
    assert "eth2" not in listed
    failover.set_threshold(site.api, failover.PATIENT)
    within(
        30,
        "the forward would follow",
        lambda: "10.94.0.103" not in str(failover.status(site.api, "db")["bound_addresses"]),
    )
    assert "leads to" not in site.doctor()
    site.api.lxc("delete", "db")
    within(30, "doctor misses the instance", lambda: "10.94.0.103 leads to 10.96.0.50" in site.doctor())
    site.api.delete(f"{FORWARDS}/10.94.0.103")


@pytest.mark.release
@pytest.mark.parametrize("threshold", [0, failover.PATIENT])
def test_evacuation_ends_when_the_addresses_have_left(site: Site, threshold: int) -> None:
    site.hold_on_m3(threshold)
    planned = site.api.get("/1.0/cluster/members/m3/evacuation")["addresses"]
    assert {one["address"] for one in planned} == set(PUBLIC.values())
    site.api.lxc("cluster", "evacuate", "--force", "m3")
    for address in PUBLIC.values():
        assert status(site.api, address)["location"] in ("m1", "m2")
        assert site.seen_source(address)
    with pytest.raises(ApiError, match="m3 is evacuated"):
        site.api.post(f"{ADDRESSES}/{PUBLIC[4]}", {"target": "m3"})
    site.api.lxc("cluster", "restore", "--force", "m3")


@pytest.mark.release
def test_restart_keeps_the_address_and_shutdown_hands_it_over(site: Site) -> None:
    holder = site.hold_on_m3(failover.PATIENT)
    with site.connection(PUBLIC[4]) as ends:
        holder.terminate()
        exchange(*ends)
        holder.start().wait_ready()
        assert wait_status(site.api, PUBLIC[4], "Protected")["location"] == "m3"
        exchange(*ends)
    site.hold_on_m3(failover.PATIENT)
    holder.command("shutdown")
    for address in PUBLIC.values():
        wait_status(site.api, address, "Protected", not_on="m3")
        assert site.seen_source(address)
    holder.terminate()
    holder.start().wait_ready()


@pytest.mark.slow
def test_fence_withdraws_the_addresses_of_a_hung_daemon(site: Site) -> None:
    holder = site.hold_on_m3(failover.PATIENT)
    failover.shorten_lease(site.api, holder)
    holder.signal(signal.SIGSTOP)
    try:
        for address in PUBLIC.values():
            wait_status(site.api, address, "Protected", not_on="m3")
        within(30, "the lease is long", lambda: failover.set_threshold(site.api, failover.PATIENT))
        for address in PUBLIC.values():
            within(30, "clients connect", partial(site.seen_source, address))
            assert "m3" not in site.outside.answering(address)
    finally:
        holder.signal(signal.SIGCONT)


@pytest.mark.release
def test_without_failover_a_dead_holder_needs_force_and_does_not_take_the_address_back(site: Site) -> None:
    holder = site.hold_on_m3(0)
    failover.power_off(holder)
    assert "m3 does not respond" in wait_status(site.api, PUBLIC[4], "Down")["message"]
    within(30, "doctor reports it", lambda: f"Fixed address {PUBLIC[4]}" in site.doctor())
    within(20, "the metric", lambda: scrape(site.cluster.leader()).value(UP_METRIC, address=PUBLIC[4]) == 0)

    def moved(*options: str) -> str:
        return site.api.command("address", "move", PUBLIC[4], *options, check=False).stderr.decode()

    within(30, "the move is refused", lambda: "may still answer for the address" in moved())
    within(30, "the move is forced", lambda: "Error" not in moved("--force", "--target", "m2"))
    holder.start().wait_ready()
    site.wait_answering(PUBLIC[6], "m3")
    site.wait_answering(PUBLIC[4], "m2")
    for address in PUBLIC.values():
        within(30, "clients connect", partial(site.seen_source, address))


@pytest.mark.release
def test_holder_that_loses_the_subnet_passes_the_address_on(site: Site) -> None:
    enter = host_of(site.hold_on_m3(failover.PATIENT)).enter
    run(*enter, "ip", "address", "delete", f"{SEGMENT6}3/64", "dev", "eth0")
    try:
        wait_status(site.api, PUBLIC[6], "Protected", not_on="m3")
        assert site.seen_source(PUBLIC[6])
        with pytest.raises(ApiError, match="m3 has no interface in the subnet"):
            site.api.post(f"{ADDRESSES}/{PUBLIC[6]}", {"target": "m3"})
    finally:
        run(*enter, "ip", "address", "add", f"{SEGMENT6}3/64", "dev", "eth0", "nodad")


@contextmanager
def served(site: Site, guest: Guest, holder: str, *addresses: str) -> Iterator[Callable[[], bool]]:
    """Forward new addresses to a guest, and yield whether the outside client is served through all of them.

    They are new because an address moves away from a holder that is cut off only once in five minutes.
    """

    def is_served() -> bool:
        for address in addresses:
            with guest.listen(6 if ":" in address else 4, 80), open_socket(site.outside.namespace, address) as client:
                client.settimeout(1)
                client.connect((address, 80))
        return True

    failover.wait_for_voters(site.cluster)
    failover.set_threshold(site.api, failover.PATIENT)
    with ExitStack() as stack:
        for address in addresses:
            config = {"target_address": guest.addresses[6 if ":" in address else 4]}
            site.api.post(FORWARDS, {"listen_address": address, "config": config})
            stack.callback(site.api.delete, f"{FORWARDS}/{address}")
            move(site.api, address, holder)
            wait_status(site.api, address, "Protected")
        within(30, "the client is served", is_served)
        observer = stack.enter_context(AnswerObserver(site.outside, *addresses))
        yield is_served
    assert not observer.overlaps


@pytest.mark.slow
def test_address_leaves_a_holder_that_keeps_its_carrier_but_loses_the_lan(site: Site) -> None:
    addresses = ("10.94.0.105", f"{SEGMENT6}105")
    with served(site, site.one, "m3", *addresses) as is_served, ExitStack() as faults:
        faults.callback(site.outside.cut_off(site.cluster[3]))
        assert "m3 does not reach the gateway" in wait_status(site.api, addresses[0], "Down")["message"]
        within(25, "the client is served again", is_served)  # The probes have taken five seconds.
        for address in addresses:
            wait_status(site.api, address, "Protected", not_on="m3")
        with pytest.raises(ApiError, match="m3 does not reach the gateway"):
            site.api.post(f"{ADDRESSES}/{addresses[0]}", {"target": "m3"})


@pytest.mark.slow
def test_address_leaves_a_holder_that_reaches_the_leader_but_not_the_backend(site: Site) -> None:
    addresses = ("10.94.0.106", f"{SEGMENT6}106")
    backend, holder = (number for number in (1, 2, 3) if site.cluster[number] is not site.cluster.leader())
    with served(site, site.one if backend == 1 else site.two, f"m{holder}", *addresses) as is_served:
        heal = site.cluster.switch.separate(holder, backend)
        try:
            assert f"not reach the backends on m{backend}" in wait_status(site.api, addresses[0], "Down")["message"]
            within(25, "the client is served again", is_served)  # The probes have taken five seconds.
            wait_status(site.api, addresses[0], "Protected", not_on=f"m{holder}")
        finally:
            heal()


@pytest.mark.release
def test_address_that_is_cut_off_again_stays_and_is_reported_as_down(site: Site) -> None:
    address = "10.94.0.107"
    with served(site, site.one, "m3", address):
        with ExitStack() as faults:
            faults.callback(site.outside.cut_off(site.cluster[3]))
            holder = wait_status(site.api, address, "Protected", not_on="m3")["location"]
        with ExitStack() as faults:
            faults.callback(site.outside.cut_off(site.cluster[int(holder[1])]))
            within(40, "it is reported", lambda: "in the last five minutes" in site.doctor())
        assert wait_status(site.api, address, "Protected")["location"] == holder


@pytest.mark.release
def test_gateway_that_answers_no_member_is_only_reported_and_probes_write_nothing(site: Site) -> None:
    site.hold_on_m3(failover.PATIENT)
    site.cluster.switch.cut(4)
    try:
        within(60, "it is reported", lambda: "the gateway of the LAN answers no member" in site.doctor())
        latest = site.api.get("/internal/history?limit=1")["entries"][0]
        assert time.time() - datetime.fromisoformat(latest["at"]).timestamp() > 10, latest
        assert status(site.api, PUBLIC[4])["status"] == "Unprotected"
    finally:
        site.cluster.switch.heal(4)
    assert wait_status(site.api, PUBLIC[4], "Protected")["location"] == "m3"


@pytest.mark.release
@pytest.mark.own_cluster
def test_upgrade_and_rolling_reboot_send_no_false_message(site: Site, directory: Path) -> None:
    api = site.api
    address = "10.94.0.108"
    api.lxc("delete", "--force", "one", "two", "other")
    for public in PUBLIC.values():
        api.delete(f"{FORWARDS}/{public}")
    api.lxc("init", "bb", "db", "--network=front", "--target=m1", "--config=cluster.failover=true")
    api.lxc("config", "device", "set", "db", "eth0", "ipv4.address=10.96.0.50")
    api.lxc("storage", "volume", "create", "default", "data", "--target=m1")
    api.lxc("storage", "volume", "attach", "default", "data", "db", "/data")
    failover.set_threshold(api, 30)
    api.post(FORWARDS, {"listen_address": address, "config": {"target_address": "10.96.0.50"}})
    failover.wait_protected(api, "db")
    api.lxc("start", "db")
    move(api, address, "m1")
    warnings = api.get("/1.0/warnings?recursion=1")
    of_this_host = {one["type"] for one in warnings if one["status"] == "new" and not one["entity_url"]}

    def settle() -> None:
        failover.wait_for_voters(site.cluster)
        failover.wait_running(api, "db")
        failover.wait_protected(api, "db", 60)
        wait_status(api, address, "Protected")

    @contextmanager
    def inbox(name: str) -> Iterator[list[Any]]:
        """Yield a list that has the block's notifications afterwards. Checks run at every moment, as for `status`."""
        config = {"webhook.url": remote.url(name), "interval": "0", "ignore": ",".join(of_this_host)}
        api.post("/1.0/notification-channels", {"name": name, "type": "webhook", "config": config})
        items: list[Any] = []
        with checking(site.cluster):
            yield items
            # A true problem comes last. Once it has arrived, so have all before it.
            api.post(FORWARDS, {"listen_address": "10.94.0.109", "config": {"target_address": "10.96.0.51"}})
            remote.wait(name, VACANT)
        api.delete(f"/1.0/notification-channels/{name}")
        api.delete(f"{FORWARDS}/10.94.0.109")
        items += [one for message in remote.messages(name) for one in message["body"]["items"] if one["type"] != VACANT]

    with receivers(directory / "receivers", site.outside.host) as remote:
        settle()
        with inbox("upgrade") as upgrade:
            for member in site.cluster.members:
                member.terminate()
                member.start().wait_ready()
                settle()
        assert (failover.status(api, "db")["location"], status(api, address)["location"]) == ("m1", "m1")
        with inbox("reboot") as reboot:
            for member in site.cluster.members:
                member.command("shutdown")
                member.start().wait_ready()
                settle()
    # Under load, a member may really be away for longer than the offline threshold.
    false = [
        one for one in upgrade + reboot if one["type"] not in ("Offline cluster member", "Instance has failed over")
    ]
    assert not false, "\n".join(f"{one in upgrade} {one['type']}: {one['message']}" for one in false)
    assert "Instance has failed over" not in str(upgrade)
    handovers = [one["message"] for one in reboot if one["type"] == "Instance has failed over"]
    assert handovers and all("its host was shut down. No data was lost" in message for message in handovers)


@pytest.mark.release
@pytest.mark.own_cluster
def test_removed_member_hands_its_addresses_over_and_holds_its_own_when_standalone(site: Site) -> None:
    site.hold_on_m3(failover.PATIENT)
    site.api.lxc("cluster", "remove", "m3")
    for address in PUBLIC.values():
        site.wait_answering(address, wait_status(site.api, address, "Unprotected", not_on="m3")["location"])
        assert site.seen_source(address)
    alone = site.cluster[3]
    within(30, "m3 is standalone", lambda: not alone.get("/1.0/cluster")["enabled"])
    within(30, "its overlays are gone", lambda: not any(alone.directory.glob("overlays/[0-9]*")))
    alone.lxc("network", "create", "front", "--type=overlay", "ipv4.address=10.96.0.1/24")
    alone.lxc("network", "forward", "create", "front", "10.94.0.104")
    site.wait_answering("10.94.0.104", "m3")
