"""Fan networks, which connect the containers of all members."""

import socket
from collections.abc import Iterator

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

NETWORKS = "/1.0/networks"
FAN = {"bridge.mode": "fan", "fan.underlay_subnet": "10.94.0.0/24"}


@pytest.fixture
def fan(cluster: Cluster) -> Iterator[None]:
    """The fan network `fan0` on all members."""
    cluster[1].post(NETWORKS, {"name": "fan0", "config": FAN})
    yield
    cluster[1].delete(f"{NETWORKS}/fan0")
    for member in cluster.members:
        assert "fan0" not in run(*host_of(member).enter, "ip", "link")
        served = f"--interface=fan0 .*{member.directory}/"
        assert not run("pgrep", "-f", served, check=False), "the fan's dnsmasq is still running"


@pytest.mark.extension("network")
@pytest.mark.extension("network_leases_location")
def test_fan_connects_containers_across_members(cluster: Cluster, fan: None, cluster_fingerprint: str) -> None:
    devices = {"eth0": {"type": "nic", "nictype": "bridged", "parent": "fan0", "name": "eth0"}}
    names = ("here", "beside", "there")
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    result = {}
    for name, member in zip(names, ("m1", "m1", "m2"), strict=True):
        cluster[3].post(f"/1.0/containers?target={member}", {"name": name, "source": source, "devices": devices})
        cluster[3].put(f"/1.0/containers/{name}/state", {"action": "start"})
    for name, part in zip(names, ("240.1.0.", "240.1.0.", "240.2.0."), strict=True):

        def address(name: str = name, part: str = part) -> str:
            info = cluster[3].get(f"/1.0/containers/{name}/state")["network"]["eth0"]["addresses"]
            return next((str(one["address"]) for one in info if one["address"].startswith(part)), "")

        result[name] = within(20, f"{name} has an address in its member's subnet", address)
    for name, target in (("here", result["beside"]), ("here", result["there"]), ("there", result["here"])):
        cluster[3].lxc("exec", "-T", name, "--", "ping", "-c", "2", "-w", "5", target)
    cluster[3].lxc("exec", "-T", "here", "--", "ping", "-c", "1", "-w", "5", host_of(cluster[3]).address)
    assert cluster[1].get(f"{NETWORKS}/fan0/state")["mtu"] == 1450
    leases = cluster[3].get(f"{NETWORKS}/fan0/leases")
    expected = {(name, result[name], member) for name, member in zip(names, ("m1", "m1", "m2"), strict=True)}
    assert {(one["hostname"], one["address"], one["location"]) for one in leases} == expected
    _check_forward(cluster, result)
    _check_names(cluster, result)
    cluster[3].lxc("delete", "--force", *names)
    within(30, "the names are gone", lambda: not _remote_names(cluster[3]))


def _check_forward(cluster: Cluster, addresses: dict[str, str]) -> None:
    """Check that a forward on m1 leads from another host to a container there, and to one on m2."""
    listen = host_of(cluster[1]).address
    client = host_of(cluster[3])
    cluster[3].lxc("network", "forward", "create", "fan0", listen, "--target", "m1")
    for name, port, source in (("here", 8001, client.address), ("there", 8002, "240.1.0.1")):
        cluster[3].lxc("network", "forward", "port", "add", "fan0", listen, "tcp", str(port), addresses[name])
        with network_namespace(f"/proc/{cluster[3].get(f'/1.0/containers/{name}/state')['pid']}/ns/net"):
            server = socket.create_server(("", port))
        with server, network_namespace(f"/run/netns/{client.namespace}"):
            socket.create_connection((listen, port), scaled_timeout(10)).close()
            with server.accept()[0] as accepted:
                assert accepted.getpeername()[0] == source


def _remote_names(member: Daemon) -> str:
    return (member.directory / "networks/fan0/dnsmasq.remote").read_text()


def _check_names(cluster: Cluster, addresses: dict[str, str]) -> None:
    """Check that names resolve across members, without the daemon of the name's member, and after a move."""

    def resolves(client: str, query: str, expected: str) -> None:
        command = ("exec", "-T", client, "--", "nslookup", query)
        within(
            30,
            f"{query} resolves to {expected} in {client}",
            lambda: expected in cluster[1].lxc(*command, check=False).stdout.decode(),
        )

    resolves("there", "here.lxd", addresses["here"])
    resolves("here", addresses["there"], "there.lxd")
    cluster[1].lxc("exec", "-T", "here", "--", "ping", "-c", "1", "-w", "5", "there")
    cluster[1].lxc("config", "device", "set", "beside", "eth0", "dns.aliases=my_db")
    for client in ("here", "there"):
        resolves(client, "my_db.lxd", addresses["beside"])
    cluster[1].lxc("stop", "--force", "beside")
    cluster[1].lxc("move", "beside", "--target", "m3")
    cluster[1].lxc("start", "beside")
    for client in ("here", "there"):
        resolves(client, "beside.lxd", "240.3.0.")
        resolves(client, "my_db.lxd", "240.3.0.")
    within(
        30,
        "the old lease is released",
        lambda: (
            [one["location"] for one in cluster[1].get(f"{NETWORKS}/fan0/leases") if one["hostname"] == "beside"]
            == ["m3"]
        ),
    )
    cluster[2].kill()
    try:
        resolves("here", "there.lxd", addresses["there"])
        cluster[1].lxc("exec", "-T", "here", "--", "ping", "-c", "1", "-w", "5", "beside.lxd")
    finally:
        cluster[2].start().wait_ready()


@pytest.mark.release
def test_invalid_fan_is_rejected_without_leftovers(cluster: Cluster, fan: None) -> None:
    def refuse(message: str, **config: str) -> None:
        given = {key.replace("__", "."): value for key, value in config.items()}
        with pytest.raises(ApiError, match=message):
            cluster[1].post(NETWORKS, {"name": "fan1", "config": given})
        within(
            10,
            "fan1 is deleted",
            lambda: "fan1" not in [one["name"] for one in cluster[1].get(f"{NETWORKS}?recursion=1")],
        )

    underlay = {"bridge__mode": "fan", "fan__underlay_subnet": "10.94.0.0/24"}
    refuse("No default gateway for IPv4", bridge__mode="fan")
    refuse("Only /16 or /24 underlays", bridge__mode="fan", fan__underlay_subnet="10.0.0.0/8")
    refuse(r"No address found in subnet 10\.1\.0\.0/16", bridge__mode="fan", fan__underlay_subnet="10.1.0.0/16")
    refuse("fan.type=ipip requires a kernel patch that only Ubuntu has", fan__type="ipip", **underlay)
    taken = "has the same name, or the same port and ID, as another interface .* cannot both use port 8472"
    refuse(f"fan1-fan {taken}", fan__overlay_subnet="10.66.0.0/16", **underlay)
    tunnel = {"tunnel__t__protocol": "vxlan", "tunnel__t__interface": "eth0"}
    refuse(f"fan1-t {taken}", ipv4__address="none", ipv6__address="none", **tunnel)
