"""The daemon under systemd's protocols: socket activation, readiness notification and the journal.

scripts/checks/test-package tests the units with a real systemd.
"""

import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import LXD_NODE, Cluster, UnixConnection, processes_of, scaled_timeout, short_name, within
from tests.harness.programs import isolated, python_call
from tests.harness.servers import PREFIX

pytestmark = [pytest.mark.slow, pytest.mark.real_exec]

# Executes a command as systemd does. It gets the socket from the test, because `Daemon` passes no descriptors.


@pytest.fixture
def servers(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Two servers that have not been started."""
    made = Cluster(directory / short_name(tmp_path), 2, PREFIX + "s", "10.97.0")
    try:
        made.switch.down()
        made.switch.up(2)
        yield made
    finally:
        made.stop()


@pytest.fixture
def notifications(servers: Cluster) -> Iterator[socket.socket]:
    """The socket on which the first server, which is socket-activated, reports its state."""
    member = servers[1]
    member.directory.mkdir(mode=0o711, parents=True)
    path = member.directory.with_name("notify")
    with socket.socket(socket.AF_UNIX) as listening, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        listening.bind(str(member.socket))
        listening.listen()
        receiver.bind(str(path))
        receiver.settimeout(scaled_timeout(60))
        member.program = [*python_call(isolated.activate_by_socket, os.getpid(), listening.fileno()), str(LXD_NODE)]
        member.extra = {"NOTIFY_SOCKET": str(path)}
        yield receiver


def _wait_for(notifications: socket.socket, assignment: str) -> None:
    while assignment not in notifications.recv(4096).decode().splitlines():
        pass


def test_request_sent_before_the_start_is_served(servers: Cluster, notifications: socket.socket) -> None:
    member = servers[1]
    inode = member.socket.stat().st_ino
    connection = UnixConnection(str(member.socket), scaled_timeout(60))
    try:
        connection.request("GET", "/1.0")
        member.start()
        environment = json.loads(connection.getresponse().read())["metadata"]["environment"]
    finally:
        connection.close()
    assert member.process is not None and environment["server_pid"] == member.process.pid
    _wait_for(notifications, "STATUS=Running")

    # dnsmasq outlives the daemon, and must hold neither its socket nor its right to report.
    member.command("init", "--minimal")
    dnsmasq = int(within(30, "dnsmasq runs", (member.directory / "networks/lxdbr0/dnsmasq.pid").read_text))
    assert dnsmasq in processes_of(member.directory)
    assert b"NOTIFY_SOCKET" not in Path(f"/proc/{dnsmasq}/environ").read_bytes()
    assert b"LISTEN_FDS" not in Path(f"/proc/{dnsmasq}/environ").read_bytes()

    member.command("shutdown", "--timeout", str(scaled_timeout(60)))
    assert member.process.poll() == 0
    _wait_for(notifications, "STOPPING=1")
    assert member.socket.stat().st_ino == inode


@pytest.mark.release
def test_daemon_is_activated_only_if_it_has_work(servers: Cluster) -> None:
    member = servers[1]

    def decision() -> str:
        return member.command("activateifneeded").stdout.decode()

    assert "not needed" in decision()
    member.start().wait_ready()
    member.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
    root = {"type": "disk", "path": "/", "pool": "default"}
    member.post("/1.0/instances", {"name": "c1", "source": {"type": "none"}, "devices": {"root": root}})
    assert "not needed" in decision()
    volumes = "/1.0/storage-pools/default/volumes/custom"
    member.post(volumes, {"name": "data", "config": {"snapshots.schedule": "@yearly"}})
    assert "has scheduled volume snapshots" in decision()
    member.patch("/1.0/instances/c1", {"config": {"boot.autostart": "true"}})
    member.kill()
    member.socket.unlink()
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(member.socket))
        listening.listen()
        listening.setblocking(False)
        assert "has auto-started instances" in decision()
        listening.accept()[0].close()


@pytest.mark.release
def test_member_without_quorum_is_ready_and_logs_with_priorities(
    servers: Cluster, notifications: socket.socket
) -> None:
    member, leader = servers[1].start(), servers[2].start().wait_ready()
    leader.bootstrap()
    servers.join(member.wait_ready(), through=leader)
    member.terminate()
    _wait_for(notifications, "STOPPING=1")
    leader.kill()

    member.start()
    _wait_for(notifications, "READY=1")
    assert member.request("GET", "/internal/ready")[0] == 503
    assert "<6>received shutdown signal" in member.output()
    within(60, "a warning is logged", lambda: "<4>cannot record the daemon start" in member.output())
    member.kill()


@pytest.mark.release
def test_socket_of_another_state_directory_is_refused(servers: Cluster, notifications: socket.socket) -> None:
    member = servers[1].start("--dir", str(servers[1].directory.with_name("other")))
    assert member.process is not None and member.process.wait(scaled_timeout(60)) == 1
    assert "Cannot use the sockets passed by systemd" in member.output()
