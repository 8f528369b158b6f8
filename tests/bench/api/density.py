"""Benchmark of one daemon with many running containers on a managed bridge."""

import argparse
import asyncio
import contextlib
import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.client import Client
from tests.bench.api.measure import Results
from tests.bench.api.server import (
    ROOT_DISK,
    STORAGE_PRESEED,
    Server,
    change_state,
    create_container,
    image_fingerprint,
    import_image,
    seconds_since,
)

BRIDGE = {"name": "br0", "type": "bridge", "config": {"ipv4.address": "10.77.0.1/20", "ipv6.address": "none"}}
NIC = {"type": "nic", "nictype": "bridged", "parent": "br0", "name": "eth0"}


def _per_host_process(read: Callable[[int], float]) -> dict[int, float]:
    """Return a figure for the daemon and each of its helpers, by PID. Container processes are left out."""
    namespace, figures = Path("/proc/self/ns/pid").readlink(), {}
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):
            if pid != os.getpid() and Path(f"/proc/{pid}/ns/pid").readlink() == namespace:
                figures[pid] = read(pid)
    return figures


def _host_mib() -> float:
    """Return the proportional set size of the daemon and its helpers."""
    return sum(_per_host_process(lambda pid: psutil.Process(pid).memory_full_info().pss).values()) / 2**20


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process with all its threads in nanosecond resolution, plus that of reaped children."""
    clock = ~pid << 3 | 2  # What clock_getcpuclockid(3) returns.
    return time.clock_gettime(clock) + sum(psutil.Process(pid).cpu_times()[2:4])


async def _idle_cpu_percent(seconds: float) -> float:
    """Return the share of one core that the daemon and its helpers use while nothing is requested."""
    before, started = _per_host_process(_cpu_seconds), time.perf_counter()
    await asyncio.sleep(seconds)
    elapsed, after = time.perf_counter() - started, _per_host_process(_cpu_seconds)
    return 100 * sum(used - before.get(pid, 0) for pid, used in after.items()) / elapsed


async def run(options: argparse.Namespace) -> None:
    """Fill the daemon, then measure its footprint, proxy devices, a restart and stopping all containers."""
    server, count = Server(options.program, options.dir / "state"), options.containers
    results, client = Results(server.cpu_seconds), Client(server.endpoint)
    results.add("cold_start_empty_s", await server.start_and_wait())
    profile = {"name": "default", "devices": {"root": ROOT_DISK, "eth0": NIC}}
    server.preseed({**STORAGE_PRESEED, "networks": [BRIDGE], "profiles": [profile]})
    image = unified(assemble(find_busybox()))
    fingerprint = image_fingerprint(image)
    await import_image(client, image)
    empty = _host_mib()

    async def launch(number: int) -> None:
        await create_container(client, f"c{number}", fingerprint)
        await change_state(client, f"c{number}", "start")

    def timed(name: str, command: str) -> None:
        started = time.perf_counter()
        server.run(*command.split())
        results.add(name, seconds_since(started))

    sample = min(20, count // 2)
    await results.measure("launch_first", launch, sample, timeout=600)
    for number in range(sample, count - sample):
        await launch(number)
    await results.measure("launch_last", lambda i: launch(count - sample + i), sample, timeout=600)
    await asyncio.sleep(5)
    full = _host_mib()
    results.add("idle_cpu_percent", round(await _idle_cpu_percent(options.idle), 2))
    results.add("empty_MiB", round(empty))
    results.add("MiB_per_container", round((full - empty) / count, 2))
    await results.measure("list_with_state", lambda _: client.call("GET", "/1.0/instances?recursion=2"), 3)
    listed = await client.call("GET", "/1.0/instances?recursion=2")
    results.add("listed_without_network", sum(not (row["state"] or {}).get("network") for row in listed))
    timed("profile_change_s", "lxc profile set default limits.memory 200MB")

    before = _host_mib()
    for number in range(sample):
        addresses = f"listen=tcp:127.0.0.1:{7000 + number}", "connect=tcp:127.0.0.1:5201"
        server.run("lxc", "config", "device", "add", f"c{number}", "iperf", "proxy", *addresses)
    results.add("MiB_per_proxy", round((_host_mib() - before) / sample, 1))
    pid = (await client.call("GET", "/1.0/instances/c0/state"))["pid"]
    server.run("nsenter", "-n", "-t", str(pid), "sh", "-c", "iperf3 -s -1 -D; sleep 1")
    report = json.loads(server.run(*"iperf3 -c 127.0.0.1 -p 7000 -t 3 -J".split()))
    results.add("proxy_Gbit_per_s", round(report["end"]["sum_received"]["bits_per_second"] / 1e9, 1))

    server.stop(kill=True)
    server.start()
    timed("daemon_restart_s", f"{server.program} waitready --timeout 300")
    results.add("running_after_restart", server.run("lxc", "list", "-cs", "-fcsv").count("RUNNING"))
    started = time.perf_counter()
    try:
        server.run("lxc", "stop", "--force", "--all")
    except RuntimeError as error:  # LXD 5.0.2 gives up on some containers after 30 seconds.
        results.add("stop_all.failed", str(error))
    results.add("stop_all_s", seconds_since(started))
    results.add("running_after_stop_all", server.run("lxc", "list", "-cs", "-fcsv").count("RUNNING"))
    server.stop()
    results.save(options.out, options.dir)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help='"lxd", or the path of tests/bench/incus or of an lxd-node executable')
    parser.add_argument("dir", type=Path, help="empty working directory")
    parser.add_argument("out", type=Path, help="JSON file for the results")
    parser.add_argument("--containers", type=int, default=300, help="number of containers (at least 2)")
    parser.add_argument("--idle", type=float, default=60, help="seconds over which idle CPU is measured")
    asyncio.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
