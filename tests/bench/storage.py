"""`scripts/bench storage`: time container operations on lxd-node and LXD 5.0.2, alternating on the same disk."""

import argparse
import hashlib
import os
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import Daemon
from tests.harness.lxd import InteropPair

DRIVERS = ("btrfs", "dir")
AT_ONCE = 8
CONTAINERS = "/1.0/containers"
Times = dict[tuple[str, str], list[float]]
"""The durations in milliseconds, by table row and server."""


def main() -> int:
    options = _parse()
    directory = Path(tempfile.mkdtemp(prefix="lxdn-storage-"))
    directory.chmod(0o711)
    neighbours = InteropPair(directory, f"ls{os.getpid():x}", "10.94.0")
    times: Times = defaultdict(list)
    try:
        neighbours.start()
        for driver in DRIVERS:
            _measure(driver, neighbours.servers, options, times)
    finally:
        neighbours.stop()
        shutil.rmtree(directory, ignore_errors=True)
    _show(times)
    return 0


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench storage")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--image", type=int, default=500, metavar="MIB", help="size of the large image")
    parser.add_argument("--crowd", type=int, default=50, help="containers in the populated pool")
    return parser.parse_args()


def _measure(driver: str, servers: dict[str, Daemon], options: argparse.Namespace, times: Times) -> None:
    small, large = (unified(assemble(find_busybox(), padding=size)) for size in (0, options.image))
    pools = {name: Pool(server, driver) for name, server in servers.items()}

    def rounds(what: str, image: bytes) -> None:
        fingerprint = hashlib.sha256(image).hexdigest()
        for _ in range(options.rounds):
            for name, pool in pools.items():
                for row, milliseconds in pool.lives(fingerprint).items():
                    times[f"{driver}, {what}: {row}", name].append(milliseconds)

    for what, image in (("small image", small), (f"{options.image} MiB", large)):
        for pool in pools.values():
            pool.take(image)
        rounds(what, image)
    for pool in pools.values():
        for number in range(options.crowd):
            pool.create(hashlib.sha256(small).hexdigest(), f"other{number}")
    rounds(f"{options.crowd} others", small)
    for pool in pools.values():
        pool.empty()


class Pool:
    """A pool on one server, named after its driver."""

    def __init__(self, server: Daemon, driver: str) -> None:
        self._server = server
        self._driver = driver
        config = {} if driver == "dir" else {"size": "16GiB"}
        server.post("/1.0/storage-pools", {"name": driver, "driver": driver, "config": config})

    def take(self, image: bytes) -> None:
        """Import an image and create a first container from it, which may unpack the image."""
        self._server.call("POST", "/1.0/images", image)
        self.create(hashlib.sha256(image).hexdigest(), "first")
        self._server.delete(f"{CONTAINERS}/first")

    def create(self, fingerprint: str, name: str) -> None:
        """Create a container from an image."""
        root = {"type": "disk", "path": "/", "pool": self._driver}
        source = {"type": "image", "fingerprint": fingerprint}
        self._server.post(CONTAINERS, {"name": name, "source": source, "devices": {"root": root}})

    def lives(self, fingerprint: str) -> dict[str, float]:
        """Time each step in the life cycle of one container, and of several at once, in milliseconds."""
        server, url = self._server, f"{CONTAINERS}/c1"
        names = [f"c{number}" for number in range(2, 2 + AT_ONCE)]
        copy = {"name": names[0], "source": {"type": "copy", "source": "c1"}}
        with ThreadPoolExecutor(AT_ONCE) as clients:
            return {
                "create": timed(lambda: self.create(fingerprint, "c1")),
                "snapshot": timed(lambda: server.post(f"{url}/snapshots", {"name": "s1"})),
                "copy": timed(lambda: server.post(CONTAINERS, copy)),
                "restore": timed(lambda: server.put(url, {"restore": "s1"})),
                "delete": timed(lambda: server.delete(url)),
                "delete the copy": timed(lambda: server.delete(f"{CONTAINERS}/{names[0]}")),
                f"create {AT_ONCE} at once": timed(
                    lambda: list(clients.map(lambda name: self.create(fingerprint, name), names))
                ),
                f"delete {AT_ONCE} at once": timed(
                    lambda: list(clients.map(lambda name: server.delete(f"{CONTAINERS}/{name}"), names))
                ),
            }

    def empty(self) -> None:
        """Delete the pool and all containers and images."""
        for url in self._server.get(CONTAINERS):
            self._server.delete(url)
        for url in self._server.get("/1.0/images"):
            self._server.delete(url)
        self._server.delete(f"/1.0/storage-pools/{self._driver}")


def timed(work: Callable[[], object]) -> float:
    """Sync all file systems, run `work` and return its duration in milliseconds.

    LXD leaves its files in the page cache. Without the sync, lxd-node's next sync would write them, and deleting them
    would cost LXD no disk I/O.
    """
    os.sync()
    started = time.perf_counter()
    work()
    return (time.perf_counter() - started) * 1000


def _show(times: Times) -> None:
    print("| what | LXD 5.0.2, ms | lxd-node, ms | times as fast |\n|---|---|---|---|")
    for row in dict.fromkeys(row for row, _server in times):
        lxd, ours = (median(times[row, server]) for server in ("lxd", "lxd-node"))
        print(f"| {row} | {lxd:.0f} | {ours:.0f} | {lxd / ours:.1f} |")
    print(f"\nLoad average at the end: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    sys.exit(main())
