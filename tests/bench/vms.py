"""Measure the boot of a virtual machine against QEMU alone, and the pause of its live move."""

import argparse
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import trio

from lxdnode.drivers.qemu import vsock
from lxdnode.drivers.qemu.qmp import Monitor
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.qemu.guest import credentials
from lxdnode.node.instances.qemu.guest.agent import Agent
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.measure import Results
from tests.harness import failover, overlay_guests, vms
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.vm_writer import STATEFUL, Writer, volume_of

_NAME = "bench"
_URL = f"/1.0/instances/{_NAME}"
_ADDRESS = "10.77.0.10"
_POLL_INTERVAL = 0.1
_ECHO_INTERVAL = 0.01
_BOOT_TIMEOUT = 600


def _boot(member: Daemon) -> float:
    started = time.monotonic()
    member.put(f"{_URL}/state", {"action": "start"})
    while member.get(f"{_URL}/state")["processes"] <= 0:
        assert time.monotonic() - started < _BOOT_TIMEOUT
        time.sleep(_POLL_INTERVAL)
    return time.monotonic() - started


def _standalone_command(member: Daemon, directory: Path) -> list[str]:
    """Return the running machine's command, with paths for its descriptors and arguments for its disk and NIC."""
    process = Path(f"/proc/{member.get(f'{_URL}/state')['pid']}")
    volume = volume_of(member, _NAME)
    shutil.copytree(process / "root/config", directory / "config", symlinks=True)
    command = (process / "cmdline").read_text().rstrip("\0")
    for pattern, replacement in {
        r"-chardev\0socket,id=config,[^\0]*\0-device\0[^\0]*\0": "",  # The guest does not use virtiofs.
        r"id=vsock,fd=\d+": f"id=vsock,path={directory}/vhost",
        r"id=(\w+),fd=\d+": rf"id=\1,path={directory}/\1",
        r",vhostfd=\d+|-add-fd\0[^\0]*\0": "",
        r"/dev/fdset/\d+": f"{volume}/qemu.nvram",
        r"path=/config": f"path={directory}/config",
        r"\0-S\b": "",
    }.items():
        command = re.sub(pattern, replacement, command)
    return [
        *command.split("\0"),
        *("-drive", f"if=none,id=root,format=raw,file={volume}/root.img", "-device", "scsi-hd,drive=root,bootindex=1"),
        *("-netdev", "user,id=nic,restrict=on", "-device", "virtio-net-pci,netdev=nic,bus=port5,romfile="),
    ]


async def _boot_standalone(member: Daemon, command: list[str], directory: Path) -> float:
    cid = int(member.get(_URL)["config"]["volatile.vsock_id"])
    backend = member.get("/1.0")["config"].get("instances.vm.vsock_backend")
    transport = vsock.BackendTransport(directory) if backend else vsock.KernelTransport(cid)
    agent = Agent(transport, credentials.AgentTLS(credentials.load(volume_of(member, _NAME))), "")
    with ExitStack() as processes, trio.fail_after(_BOOT_TIMEOUT):

        def spawn(argv: Sequence[str]) -> subprocess.Popen[bytes]:
            process = processes.enter_context(subprocess.Popen(argv, cwd=directory, start_new_session=True))
            processes.callback(process.kill)
            return process

        if backend:
            spawn([backend, "--guest-cid", str(cid), "--socket", "vhost", "--uds-path", "vsock"])
            within(30, "the backend listens", (directory / "vhost").exists)
        started = time.monotonic()
        qemu = spawn(command)
        within(30, "QEMU listens", (directory / "monitor").exists)
        # As the daemon does, because a connection to a guest without its vsock driver can hang.
        with Monitor(directory / "monitor").events("VSERPORT_CHANGE") as signs_of_life:
            await signs_of_life.next()
        while qemu.poll() is None:
            with suppress(NodeError):
                await agent.request("GET", "/1.0/state")
                return time.monotonic() - started
            await trio.sleep(_POLL_INTERVAL)
    raise AssertionError("QEMU has exited")


def _measure_boots(member: Daemon, rounds: int, results: Results) -> None:
    _boot(member)  # The first boot also initializes the firmware's variables.
    managed = []
    standalone = []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as directory:
            command = _standalone_command(member, Path(directory))
            member.lxc("stop", "--force", _NAME)
            standalone.append(round(trio.run(_boot_standalone, member, command, Path(directory)), 2))
        managed.append(round(_boot(member), 2))
    results.add("boot_s", managed)
    results.add("qemu_boot_s", standalone)


def _move(api: Daemon, target: str, connection: socket.socket) -> tuple[float, float]:
    """Move the machine, and return the seconds that this took and those of the slowest echo."""
    started = time.monotonic()
    pause = 0.0
    with ThreadPoolExecutor() as threads:
        move = threads.submit(api.lxc, "move", _NAME, "--target", target, timeout=600)
        while not move.done():
            sent = time.monotonic()
            connection.sendall(b"!")
            assert connection.recv(1)
            pause = max(pause, time.monotonic() - sent)
            time.sleep(_ECHO_INTERVAL)
        move.result()
    return round(time.monotonic() - started, 2), round(pause, 2)


def _measure_moves(api: Daemon, rounds: int, results: Results) -> None:
    overlay_guests.launch(api, api.get("/1.0/images/aliases/bb")["target"], "client", "shared")
    client = overlay_guests.booted(api, "client", has_ipv6=False)
    vms.run(api, _NAME, "setsid nc -l -p 7 -e cat </dev/null >/dev/null 2>&1 &")
    writer = Writer(api, _NAME)
    writer.start()
    moves = []
    with client.open(socket.AF_INET, socket.SOCK_STREAM) as connection:
        connection.settimeout(120)
        within(60, "the guest listens", lambda: connection.connect_ex((_ADDRESS, 7)) == 0)
        for number in range(rounds):
            moves.append(_move(api, "m1" if number % 2 else "m2", connection))
            writer.check()
    results.add("move_s", [duration for duration, _pause in moves])
    results.add("pause_s", [pause for _duration, pause in moves])


def main() -> None:
    """Run the benchmark and print the figure of each round."""
    parser = argparse.ArgumentParser(prog="scripts/bench vms", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--out", type=Path, help="directory for vms.json")
    options = parser.parse_args()
    results = Results(lambda: 0.0)
    with tempfile.TemporaryDirectory(prefix="lxdn-bench-", dir="/tmp", ignore_cleanup_errors=True) as directory:
        Path(directory).chmod(0o711)
        cluster = Cluster(Path(directory), 3, f"lb{os.getpid():x}")
        with failover.failover_cluster(cluster, unified(assemble(find_busybox())), failover.PATIENT):
            vms.enable_vms(cluster)
            subnets = ("ipv4.address=10.77.0.1/24", "ipv6.address=none")
            cluster[1].lxc("network", "create", "shared", "--type=overlay", *subnets)
            nic = {"type": "nic", "network": "shared", "ipv4.address": _ADDRESS}
            vms.create(cluster[1], _NAME, STATEFUL, {"eth0": nic}, target="m1", fast=False)
            _measure_boots(cluster[1], options.rounds, results)
            _measure_moves(cluster[3], options.rounds, results)
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        results.save(options.out / "vms.json", options.out)


if __name__ == "__main__":
    main()
