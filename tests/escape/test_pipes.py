"""A container that runs exchanges a file for a pipe while a tool of the host copies it: who opens the pipe waits for a
writer that never comes."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lxdnode.drivers.host.cgroup import detect
from lxdnode.drivers.runtime.containers import Runtime
from lxdnode.drivers.runtime.process import Process, parent
from lxdnode.drivers.runtime.spawning import Spawner
from tests.cluster.conftest import host_of
from tests.escape.conftest import Guest, Outside
from tests.harness.daemons import Daemon, within


@pytest.fixture
def slow(server: Daemon) -> Iterator[None]:
    """The pool is copied slowly enough to see where the tool is."""
    server.patch("/1.0/storage-pools/default", {"config": {"rsync.bwlimit": "4MB"}})
    yield
    server.patch("/1.0/storage-pools/default", {"config": {"rsync.bwlimit": ""}})


@pytest.mark.usefixtures("slow")
def test_who_holds_up_a_snapshot_can_be_stopped_all_the_same(server: Daemon, guest: Guest) -> None:
    guest.power("start")
    (guest.rootfs / "1").write_bytes(os.urandom(4 << 20))
    (guest.rootfs / "2").write_text("soon a pipe")
    _, _, answer = server.request("POST", f"{guest.url}/snapshots", {"name": "held"})
    arriving = server.directory / "storage-pools/default/snapshots/evil/held/rootfs"
    within(10, "the first file arrives", lambda: list(arriving.glob(".1.*")))
    (guest.rootfs / "2").unlink()
    os.mkfifo(guest.rootfs / "2")
    operation = json.loads(answer)["operation"]
    held = server.get(f"{operation}/wait?timeout=2")
    assert held["status"] == "Running"
    guest.power("stop")
    assert server.get(f"{operation}/wait?timeout=10")["status"] == "Success"
    assert (arriving / "1").stat().st_size == 4 << 20 and (arriving / "2").is_fifo()


def test_who_holds_up_its_way_to_another_server_can_be_stopped_all_the_same(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("launch", "bb", "evil")
    rootfs = one.directory / "containers/evil/rootfs"
    (rootfs / "1").write_bytes(os.urandom(128 << 20))
    (rootfs / "2").write_text("soon a pipe")
    with ThreadPoolExecutor() as threads:
        copied = threads.submit(one.lxc, "copy", "this:evil", "other:evil", "--stateless", check=False)
        arriving = other.directory / "storage-pools/default/containers/evil/rootfs"
        within(10, "the first file arrives", lambda: list(arriving.glob(".1.*")))
        (rootfs / "2").unlink()
        os.mkfifo(rootfs / "2")
        one.lxc("stop", "--force", "evil", timeout=10)
        assert b"stopped by force while its files were sent" in copied.result(20).stderr
    within(10, "nothing is left", lambda: not arriving.parent.exists())
    one.lxc("delete", "evil")


def waits_at_pipe(guest: Guest) -> bool:
    runtime = Runtime(Spawner(), detect(), guest.server.directory / "containers")
    return any(
        Path(f"/proc/{init}/wchan").read_text() in ("wait_for_partner", "fifo_open") for _, init in runtime.scan()
    )


@pytest.mark.parametrize("action", ["start", "restart", "reboot"])
def test_who_holds_up_its_start_can_be_stopped_all_the_same(server: Daemon, guest: Guest, action: str) -> None:
    """liblxc opens each mount point. Nobody could stop, change or delete the container any more."""
    subprocess.run([*host_of(server).enter, "ip", "link", "add", action, "type", "veth"], check=True)
    guest.plug(lent={"type": "nic", "nictype": "physical", "parent": action, "name": "lent"})
    guest.power("start")
    assert guest.run("umount -l /sys && rmdir /sys && mkfifo /sys") == (0, "")
    if action == "start":
        guest.power("stop")
    if action == "reboot":
        guest.run("reboot -f")
    else:
        server.request("PUT", f"{guest.url}/state", {"action": action, "force": True})
    try:
        within(20, "it waits", lambda: waits_at_pipe(guest))
        server.lxc("stop", "--force", guest.name, timeout=15)
        assert server.get(guest.url)["status"] == "Stopped"
    finally:
        with open(guest.rootfs / "sys", "r+b", buffering=0):
            (guest.rootfs / "sys").unlink()
    guest.power("start")  # The host has its interface back.


def test_a_start_that_outlasts_its_daemon_is_ended(server: Daemon, guest: Guest, outside: Outside) -> None:
    """The next one took it for a container that runs. Its init still had the host's root."""
    subprocess.run([*host_of(server).enter, "ip", "link", "add", "outlasts", "type", "veth"], check=True)
    guest.plug(lent={"type": "nic", "nictype": "physical", "parent": "outlasts", "name": "lent"})
    server.patch(guest.url, {"config": {"boot.autostart": "false"}})
    guest.power("start")
    guest.run("umount -l /sys && rmdir /sys && mkfifo /sys && reboot -f")
    try:
        within(20, "it waits", lambda: waits_at_pipe(guest))
        server.signal(signal.SIGTERM)
        assert server.process is not None and server.process.wait(20) == 0
        server.start().wait_ready(20)
        assert server.lxc("file", "pull", f"evil{outside.path}/secret", "-", check=False).stdout == b""
        assert not waits_at_pipe(guest)
    finally:
        with open(guest.rootfs / "sys", "r+b", buffering=0):
            (guest.rootfs / "sys").unlink()
    guest.power("start")  # The host has its interface back.


def test_a_start_whose_init_has_died_is_ended_by_the_next_daemon(server: Daemon, guest: Guest) -> None:
    """Its monitor waited for ever, and no container of that name started. A backup can have init die that early, by a
    small `limits.kernel.stack`."""
    (guest.rootfs / "sys").rmdir()
    os.mkfifo(guest.rootfs / "sys")
    server.request("PUT", f"{guest.url}/state", {"action": "start"})
    within(20, "it waits", lambda: waits_at_pipe(guest))
    [(_, init)] = Runtime(Spawner(), detect(), server.directory / "containers").scan()
    monitor = Process.open(parent(init) or 0)
    assert monitor is not None
    try:
        os.kill(init, signal.SIGKILL)
        (guest.rootfs / "sys").unlink()
        server.kill()
        server.start().wait_ready(20)
        server.lxc("start", guest.name, timeout=15)
        assert not monitor.alive
    finally:
        monitor.signal(signal.SIGKILL)
