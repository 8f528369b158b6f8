"""Proxy devices, configured through a member that does not host the container."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.echo import serve, talk
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow


class Box:
    """A running container on m1. `inside` and `outside` enter its and its host's network namespace."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.api = cluster[2]
        self.name = name
        self.url = f"/1.0/containers/{name}"
        self.outside = host_of(cluster[1]).enter
        self.directory = cluster[1].directory

    @property
    def pid(self) -> int:
        result: int = self.api.get(f"{self.url}/state")["pid"]
        return result

    @property
    def inside(self) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.pid}/ns/net", "--"]

    @property
    def root(self) -> int:
        """The host UID of container root."""
        return int(Path(f"/proc/{self.pid}/uid_map").read_text().split()[1])

    def path(self, path: str) -> str:
        """Translate a container path to a host path."""
        return f"/proc/{self.pid}/root{path}"

    def plug(self, listen: str, connect: str, **more: str) -> None:
        more = {key.replace("_", "."): value for key, value in more.items()}
        device = {"type": "proxy", "listen": listen, "connect": connect}
        self.api.patch(self.url, {"devices": {"px": device | more}})

    def unplug(self) -> None:
        self.api.patch(self.url, {"devices": {"px": {"type": "none"}}})

    def processes(self) -> list[str]:
        return [path.name for path in (self.directory / "devices" / self.name).glob("proxy.*")]


@pytest.fixture(scope="module")
def shared_box(cluster: Cluster, image: bytes) -> Iterator[Box]:
    fingerprint = cluster[1].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    body = {"name": "px", "source": {"type": "image", "fingerprint": fingerprint}}
    cluster[2].post("/1.0/containers?target=m1", body)
    cluster[2].put("/1.0/containers/px/state", {"action": "start"})
    yield Box(cluster, "px")
    cluster[2].lxc("delete", "--force", "px")


@pytest.fixture
def box(shared_box: Box) -> Iterator[Box]:
    """The shared container. Its proxy is removed afterwards."""
    yield shared_box
    shared_box.unplug()
    assert shared_box.processes() == []


@pytest.mark.extension("proxy")
def test_host_port_is_proxied_while_container_runs(box: Box) -> None:
    box.plug("tcp:127.0.0.1:8080", "tcp:127.0.0.1:80")
    with serve(box.inside, "tcp:127.0.0.1:80"):
        assert talk(box.outside, "tcp:127.0.0.1:8080", "hello") == "tcp:127.0.0.1:80 hello"
        box.plug("tcp:127.0.0.1:8081", "tcp:127.0.0.1:80")
        assert talk(box.outside, "tcp:127.0.0.1:8081", "again") == "tcp:127.0.0.1:80 again"
        with pytest.raises(AssertionError, match="refused"):
            talk(box.outside, "tcp:127.0.0.1:8080", "hello")
    box.api.put(f"{box.url}/state", {"action": "stop", "force": True})
    with pytest.raises(AssertionError, match="refused"):
        talk(box.outside, "tcp:127.0.0.1:8081", "hello")
    box.api.put(f"{box.url}/state", {"action": "start"})
    with serve(box.inside, "tcp:127.0.0.1:80"):
        assert talk(box.outside, "tcp:127.0.0.1:8081", "anew") == "tcp:127.0.0.1:80 anew"


@pytest.mark.extension("proxy")
def test_container_port_is_proxied_to_host(box: Box) -> None:
    box.plug("tcp:127.0.0.1:8080", "tcp:127.0.0.1:8090", bind="instance")
    with serve(box.outside, "tcp:127.0.0.1:8090"):
        assert talk(box.inside, "tcp:127.0.0.1:8080", "hello") == "tcp:127.0.0.1:8090 hello"


@pytest.mark.extension("proxy")
def test_port_in_use_and_invalid_config_are_rejected(box: Box) -> None:
    with serve(box.outside, "tcp:127.0.0.1:8099"):
        message = "^Error when starting proxy device 'px' for container px: .*Address already in use"
        with pytest.raises(ApiError, match=message):
            box.plug("tcp:127.0.0.1:8099", "tcp:127.0.0.1:80")
    for listen, connect, more, message in [
        ("", "tcp:1.1.1.1:1", {}, 'Proxy device entry is missing the required "listen" property.'),
        ("tcp:1.1.1.1:1", "", {}, 'Proxy device entry is missing the required "connect" property.'),
        ("sctp:1.1.1.1:1", "tcp:1.1.1.1:1", {}, "Unknown connection type 'sctp'"),
        ("tcp:1.1.1.1:1", "tcp:1.1.1.1:1-2", {}, "Cannot map a single port to multiple ports"),
        ("tcp:1.1.1.1:5-2", "tcp:1.1.1.1:1", {}, "Invalid port range 5-2"),
        (
            "tcp:1.1.1.1:1",
            "tcp:localhost:80",
            {},
            'Invalid value for device option "connect": Not an IP address "localhost"',
        ),
        (
            "udp:host:1",
            "udp:1.1.1.1:80",
            {},
            'Invalid value for device option "listen": Not an IP address "host"',
        ),
        (
            "tcp:1.1.1.1:1",
            "tcp:1.1.1.1:1",
            {"mode": "0700"},
            "Only proxy devices for non-abstract unix sockets can carry uid, gid, or mode properties",
        ),
        (
            "tcp:1.1.1.1:1",
            "tcp:1.1.1.1:1",
            {"bind": "moon"},
            'Invalid binding side given. Must be "host" or "instance"',
        ),
    ]:
        with pytest.raises(ApiError) as refused:
            box.plug(listen, connect, **more)
        assert str(refused.value).endswith(f": {message}")


@pytest.mark.extension("proxy_tcp_udp_multi_port_handling")
def test_port_ranges_map_by_position_or_to_one_port(box: Box) -> None:
    box.plug("tcp:127.0.0.1:8000-8001,8005", "tcp:127.0.0.1:9000,9002-9003")
    for outer, inner in ((8000, 9000), (8001, 9002), (8005, 9003)):
        with serve(box.inside, f"tcp:127.0.0.1:{inner}"):
            assert talk(box.outside, f"tcp:127.0.0.1:{outer}", "x") == f"tcp:127.0.0.1:{inner} x"
    box.plug("tcp:127.0.0.1:8000-8002", "tcp:127.0.0.1:9000")
    with serve(box.inside, "tcp:127.0.0.1:9000"):
        assert {talk(box.outside, f"tcp:127.0.0.1:{port}", "x") for port in (8000, 8001, 8002)} == {
            "tcp:127.0.0.1:9000 x"
        }


@pytest.mark.extension("proxy_tcp_udp_multi_port_handling")
def test_proxy_handles_thousands_of_ports(box: Box) -> None:
    box.plug("tcp:127.0.0.1:20000-24999", "tcp:127.0.0.1:30000-34999")
    with serve(box.inside, "tcp:127.0.0.1:34999"):
        assert talk(box.outside, "tcp:127.0.0.1:24999", "x") == "tcp:127.0.0.1:34999 x"


@pytest.mark.release
def test_udp_proxy_survives_unreachable_target(box: Box) -> None:
    address, route = "203.0.113.7/32", [*box.inside, "ip", "route"]
    subprocess.run([*route, "add", "unreachable", address], check=True)
    box.plug("udp:127.0.0.1:8053", "udp:203.0.113.7:53")
    lose = "import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'lost', ('127.0.0.1', 8053))"
    subprocess.run([*box.outside, sys.executable, "-c", lose], check=True)
    subprocess.run([*route, "del", "unreachable", address], check=True)
    subprocess.run([*box.inside, "ip", "address", "add", address, "dev", "lo"], check=True)
    with serve(box.inside, "udp:203.0.113.7:53"):
        assert talk(box.outside, "udp:127.0.0.1:8053", "found") == "udp:203.0.113.7:53 found"


CROWD = """
import socket, sys
clients = [socket.create_connection(("127.0.0.1", 8080)) for _ in range(100)]
print("all", flush=True)
sys.stdin.read()
"""


def test_proxy_survives_descriptor_exhaustion(box: Box) -> None:
    box.plug("tcp:127.0.0.1:8080", "tcp:127.0.0.1:80")
    (note,) = (box.directory / "devices" / box.name).glob("proxy.*")
    limit = ["prlimit", "--nofile=128:128", "--pid", note.read_text().split()[0]]
    # Simulate a host with a low descriptor limit.
    subprocess.run(limit, check=True, user=65534, group=65534, extra_groups=[])
    with serve(box.inside, "tcp:127.0.0.1:80"):
        crowd = [*box.outside, sys.executable, "-c", CROWD]
        with subprocess.Popen(crowd, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as clients:
            assert clients.stdout is not None
            assert clients.stdout.readline() == b"all\n"
            within(
                10, "the proxy is out of descriptors", lambda: len(list(Path("/proc", limit[-1], "fd").iterdir())) > 120
            )
            clients.communicate(b"")
        within(10, "the sessions are closed", lambda: len(list(Path("/proc", limit[-1], "fd").iterdir())) < 20)
        assert talk(box.outside, "tcp:127.0.0.1:8080", "after") == "tcp:127.0.0.1:80 after"


@pytest.mark.release
def test_dead_proxy_is_restarted_and_logged(box: Box, cluster: Cluster, tmp_path: Path) -> None:
    box.plug(f"unix:{tmp_path}/s", "tcp:127.0.0.1:80")
    (note,) = (box.directory / "devices" / box.name).glob("proxy.*")

    def reached() -> bool:
        return talk(box.outside, f"unix:{tmp_path}/s", "x") == "tcp:127.0.0.1:80 x"

    with serve(box.inside, "tcp:127.0.0.1:80"):
        assert reached()
        for _ in range(2):
            old = note.read_text()
            os.kill(int(old.split()[0]), signal.SIGKILL)  # Its child may answer for a moment longer.
            within(10, "the proxy is restarted", lambda old=old: note.read_text() != old and reached())
        cluster[1].kill()
        os.kill(int(note.read_text().split()[0]), signal.SIGKILL)
        cluster[1].start().wait_ready()
        within(10, "the new daemon restarts the proxy", reached)
    assert cluster[1].output().count("proxy process died, restarting it") == 3


@pytest.mark.extension("proxy_udp")
def test_udp_is_proxied_both_ways(box: Box) -> None:
    box.plug("udp:127.0.0.1:8053", "udp:127.0.0.1:53")
    with serve(box.inside, "udp:127.0.0.1:53"):
        for message in ("one", "two"):
            assert talk(box.outside, "udp:127.0.0.1:8053", message) == f"udp:127.0.0.1:53 {message}"
        box.plug("tcp:127.0.0.1:8054", "udp:127.0.0.1:53")
        assert talk(box.outside, "tcp:127.0.0.1:8054", "three") == "udp:127.0.0.1:53 three"
    with pytest.raises(ApiError, match="Proxying from udp to non-udp protocol is not supported"):
        box.plug("udp:127.0.0.1:8053", "tcp:127.0.0.1:53")


@pytest.mark.extension("proxy_unix")
def test_unix_sockets_and_passed_descriptors_are_proxied(box: Box, tmp_path: Path) -> None:
    listen = str(tmp_path / "s")
    box.plug(f"unix:{listen}", "tcp:127.0.0.1:80")
    with serve(box.inside, "tcp:127.0.0.1:80"):
        assert talk(box.outside, f"unix:{listen}", "x") == "tcp:127.0.0.1:80 x"
    box.plug("tcp:127.0.0.1:8080", "unix:/root/inner")
    with serve([], "unix:inner", user=box.root, directory=box.path("/root")):
        assert talk(box.outside, "tcp:127.0.0.1:8080", "x").endswith(" x")
        box.plug(f"unix:{listen}", "unix:/root/inner")
        hostname = Path("/etc/hostname").read_text()
        assert talk(box.outside, f"unix:{listen}", "FD").endswith(f"FD {hostname}")
    box.plug("unix:/root/outer", "unix:@proxied", bind="guest")
    with serve(box.outside, "unix:@proxied"):
        assert talk(box.inside, f"unix:{box.path('/root/outer')}", "x").endswith(" x")
    box.unplug()
    assert not Path(listen).exists() and not Path(box.path("/root/outer")).exists()


@pytest.mark.extension("proxy_unix_dac_properties")
def test_proxy_socket_has_configured_owner_and_mode(box: Box, tmp_path: Path) -> None:
    box.plug(f"unix:{tmp_path}/s", "tcp:127.0.0.1:80", uid="1000", gid="1001", mode="0640")
    result = (tmp_path / "s").stat()
    assert (result.st_uid, result.st_gid, result.st_mode & 0o777) == (1000, 1001, 0o640)
    box.plug("unix:/tmp/s", "tcp:127.0.0.1:80", bind="container", uid="5", mode="0600")
    info = box.api.lxc("exec", "-T", box.name, "--", "stat", "-c", "%u %g %a", "/tmp/s").stdout
    assert info == b"5 0 600\n"


@pytest.mark.extension("unix_priv_drop")
def test_proxy_drops_privileges(box: Box, directory: Path) -> None:
    target = f"unix:{directory}/socket"
    with serve(box.outside, target):
        box.plug("tcp:127.0.0.1:8080", target, bind="container", security_uid="1000", security_gid="1000")
        assert talk(box.inside, "tcp:127.0.0.1:8080", "x") == f"{target}<1000> x"


def test_proxy_survives_daemon_restart_and_can_be_removed(box: Box, cluster: Cluster) -> None:
    box.plug("tcp:127.0.0.1:8080", "tcp:127.0.0.1:80")
    pid = box.pid
    cluster[1].kill()
    inside = ["nsenter", f"--net=/proc/{pid}/ns/net", "--"]
    with serve(inside, "tcp:127.0.0.1:80"):
        assert talk(box.outside, "tcp:127.0.0.1:8080", "alone") == "tcp:127.0.0.1:80 alone"
    cluster[1].start().wait_ready()
    within(10, "the daemon reports the same PID", lambda: box.api.get(f"{box.url}/state")["pid"] == pid)
    box.unplug()
    with pytest.raises(AssertionError, match="refused"):
        talk(box.outside, "tcp:127.0.0.1:8080", "hello")


@pytest.mark.extension("proxy_nat")
def test_nat_proxy_forwards_to_static_address(box: Box, cluster: Cluster) -> None:
    host, more = cluster[1].address.partition(":")[0], {"nat": "true"}
    with pytest.raises(ApiError, match="^Invalid devices: NIC IP doesn't match proxy target IP"):
        box.plug(f"tcp:{host}:8100-8101", "tcp:10.95.0.50:80", **more)
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0", "ipv4.address": "10.95.0.50"}
    box.api.patch(box.url, {"devices": {"eth0": nic}})
    box.api.put(f"{box.url}/state", {"action": "restart", "force": True})
    routes = [*box.inside, "ip", "route"]
    within(20, "the container has a DHCP lease", lambda: "src 10.95.0.50" in subprocess.check_output(routes, text=True))
    box.plug(f"tcp:{host}:8100-8101", "tcp:10.95.0.50:80", **more)
    with serve(box.inside, "tcp:10.95.0.50:80"):
        for enter in (host_of(cluster[2]).enter, box.outside):
            assert talk(enter, f"tcp:{host}:8101", "hello") == "tcp:10.95.0.50:80 hello"
        subprocess.run([*box.outside, "nft", "flush", "ruleset"], check=True)
        within(20, "the NAT rules are restored", lambda: "lxd-node-proxy-" in tables(box))
        assert talk(host_of(cluster[2]).enter, f"tcp:{host}:8100", "again") == "tcp:10.95.0.50:80 again"
    box.plug("tcp:0.0.0.0:8100", "tcp:0.0.0.0:80", **more)
    with serve(box.inside, "tcp:10.95.0.50:80"), serve(box.outside, "tcp:127.0.0.1:8100"):
        assert talk(host_of(cluster[2]).enter, f"tcp:{host}:8100", "all") == "tcp:10.95.0.50:80 all"
        assert talk(box.outside, "tcp:127.0.0.1:8100", "own") == "tcp:127.0.0.1:8100 own"
    box.unplug()
    assert "lxd-node-proxy-" not in tables(box)


def tables(box: Box) -> str:
    return subprocess.run([*box.outside, "nft", "list", "tables"], check=True, capture_output=True, text=True).stdout


@pytest.mark.release
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
def test_wildcard_address_listens_on_ipv4_and_ipv6(box: Box, protocol: str, wildcard: str) -> None:
    target = f"{protocol}:127.0.0.1:7000"
    with serve(box.inside, target):
        box.plug(f"{protocol}:{wildcard}:17007", target)
        for host in ("127.0.0.1", "[::1]"):
            assert talk(box.outside, f"{protocol}:{host}:17007", "hello") == f"{target} hello"


@pytest.mark.extension("proxy_haproxy_protocol")
@pytest.mark.parametrize(("host", "header"), [("127.0.0.1", "TCP4 127.0.0.1 127.0.0.1"), ("[::1]", "TCP6 ::1 ::1")])
def test_proxy_header_has_the_ip_version_of_the_client(box: Box, host: str, header: str) -> None:
    target = "tcp:127.0.0.1:7000"
    device = {"type": "proxy", "listen": "tcp:0.0.0.0:17007", "connect": target, "proxy_protocol": "true"}
    with serve(box.inside, target):
        box.api.patch(box.url, {"devices": {"px": device}})
        assert talk(box.outside, f"tcp:{host}:17007", "hello").startswith(f"{target} PROXY {header} ")
