"""DNS at 127.0.0.11, which the nginx configurations of published Compose files name."""

import socket
from pathlib import Path

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.drivers.linux.process import start_time
from tests.harness.application_runs import addresses, run_in
from tests.harness.compose import compose, write_stack
from tests.harness.daemons import Daemon, scaled_timeout, within
from tests.harness.oci_images import shell
from tests.harness.registry import Registry

pytestmark = pytest.mark.slow


def ask(server: Daemon, instance: str, name: str, kind: int, record_type: int = 1) -> tuple[int, str]:
    """Query 127.0.0.11 in an instance. Return the response code, and the IPv4 address of the last answer or ""."""
    query = bytes.fromhex("000101000001000000000000") + bytes([len(name), *name.encode(), 0, 0, record_type, 0, 1])
    prefix = len(query).to_bytes(2) if kind == socket.SOCK_STREAM else b""
    with network_namespace(f"/proc/{server.get(f'/1.0/instances/{instance}/state')['pid']}/ns/net"):
        client = socket.socket(type=kind)
    with client:
        client.settimeout(scaled_timeout(10))
        client.connect(("127.0.0.11", 53))
        client.sendall(prefix + query)
        size = int.from_bytes(client.recv(2, socket.MSG_WAITALL)) if prefix else 512
        response = client.recv(size, socket.MSG_WAITALL)
    return response[3] & 0xF, socket.inet_ntoa(response[-4:]) if response[7] else ""


def test_services_resolve_each_other_at_the_address_of_docker(
    server: Daemon, registry: Registry, tmp_path: Path
) -> None:
    registry.push("shell:1", shell())
    base = {"image": f"{registry.address}/shell:1", "init": True, "cap_drop": ["ALL"], "read_only": True}
    services = {
        "front": base | {"networks": ["a"]},
        "app": base | {"networks": ["a", "b"]},
        "db": base | {"networks": ["b"]},
    }
    path = write_stack(tmp_path / "dns", {"services": services, "networks": {"a": None, "b": {"internal": True}}})
    compose(server, path, "up")
    server.lxc("init", f"local:{server.get('/1.0/instances/dns-db')['config']['volatile.base_image']}", "later")
    network = server.get("/1.0/instances/dns-front")["devices"]["eth0"]["network"]
    server.lxc("config", "device", "add", "later", "eth0", "nic", f"network={network}")
    for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
        for client, name in (("front", "app"), ("app", "front"), ("app", "db"), ("db", "db")):
            assert ask(server, f"dns-{client}", name, kind) == (0, addresses(server, f"dns-{name}")[0])
            assert ask(server, f"dns-{client}", f"dns-{name}", kind, record_type=28) == (0, "")
            assert ask(server, f"dns-{client}", name, kind, record_type=28) == (0, "")  # nginx also asks for IPv6.
    within(30, "a name outside of the file resolves", lambda: ask(server, "dns-app", "later", socket.SOCK_DGRAM)[1])
    for name in ("front", "app"):
        run_in(server, f"dns-{name}", "httpd -p 53")
        assert ask(server, f"dns-{name}", "front", socket.SOCK_STREAM)[1]

    (pid_file,) = server.directory.glob("devices/*/resolver..pid")
    pid, started = map(int, pid_file.read_text().split())
    server.lxc("delete", "later")
    compose(server, path, "down", "--volumes")
    within(30, "its dnsmasq has ended", lambda: start_time(pid) != started)
