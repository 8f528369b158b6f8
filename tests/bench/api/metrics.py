"""Benchmark of an uncached scrape of /1.0/metrics with many running containers."""

import argparse
import asyncio
import time
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.client import Client
from tests.bench.api.density import BRIDGE, NIC
from tests.bench.api.measure import Results, summarize
from tests.bench.api.server import (
    ROOT_DISK,
    STORAGE_PRESEED,
    Server,
    change_state,
    create_container,
    image_fingerprint,
    import_image,
)

_CACHE_SECONDS = 8.5
"""Pause before each scrape. LXD caches its response for eight seconds."""


async def run(options: argparse.Namespace) -> None:
    """Launch the containers, each with one NIC, and time the scrapes."""
    server = Server(options.program, options.dir / "state")
    results, client = Results(server.cpu_seconds), Client(server.endpoint)
    await server.start_and_wait()
    profile = {"name": "default", "devices": {"root": ROOT_DISK, "eth0": NIC}}
    server.preseed({**STORAGE_PRESEED, "networks": [BRIDGE], "profiles": [profile]})
    await import_image(client, image := unified(assemble(find_busybox())))
    fingerprint = image_fingerprint(image)

    async def launch(number: int) -> None:
        await create_container(client, f"c{number}", fingerprint)
        await change_state(client, f"c{number}", "start")

    await results.measure("launch", launch, options.containers, concurrency=2, timeout=1800)
    durations, cpu, lines = [], 0.0, []
    for _ in range(options.scrapes):
        await asyncio.sleep(_CACHE_SECONDS)
        started, cpu_before = time.perf_counter(), server.cpu_seconds()
        response = await client.request("GET", "/1.0/metrics", timeout=300)
        durations.append(time.perf_counter() - started)
        cpu += server.cpu_seconds() - cpu_before
        lines = response.body.splitlines()
    cpu_per_scrape = round(cpu * 1e3 / options.scrapes, 1)
    results.add("scrape", summarize(durations, sum(durations)) | {"daemon_cpu_ms_per_op": cpu_per_scrape})
    results.add("containers_in_scrape", sum(line.startswith(b"lxd_procs_total") for line in lines))
    results.add("samples", sum(not line.startswith(b"#") for line in lines))
    results.save(options.out, options.dir)
    for number in range(options.containers):  # Killing them would leave their cgroups behind.
        await change_state(client, f"c{number}", "stop", force=True)
    server.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help='"lxd", or the path of an lxd-node executable')
    parser.add_argument("dir", type=Path, help="empty working directory")
    parser.add_argument("out", type=Path, help="JSON file for the results")
    parser.add_argument("--containers", type=int, default=300, help="number of containers (default: 300)")
    parser.add_argument("--scrapes", type=int, default=5, help="number of scrapes (default: 5)")
    asyncio.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
