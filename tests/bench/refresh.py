"""`scripts/bench refresh`: time `lxc copy --refresh` of a large container after a 4 MiB change, beside LXD 5.0.2.

Each program has two servers. The container is refreshed within its pool, and into the same kind of pool on the other
server. The programs take turns in every round.
"""

import argparse
import os
import shutil
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import Daemon
from tests.harness.lxd import InteropPair

CHANGE, SMALL_FILE = 4 << 20, 16 << 10
"""Size of the large files, of which one changes, and of the small ones."""
TARGETS = {"same pool": ("copy",), "other server": ("other:copy", "--mode", "relay")}


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench refresh")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--size", type=int, default=2000, metavar="MIB", help="size of the container's data")
    parser.add_argument("--files", type=int, default=20_000, help="number of small files, as in a distribution")
    parser.add_argument("--drivers", nargs="+", default=["dir", "btrfs"])
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(tempfile.mkdtemp(prefix="lxdn-refresh-", dir="/tmp"))
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        directory.chmod(0o711)
        here, there = (InteropPair(directory / side, f"lr{os.getpid():x}{side}", "10.91.0") for side in "ab")
        for pair in (here, there):
            stack.callback(pair.stop)
            pair.start()
        for program, server in here.servers.items():
            done = server.call("POST", "/1.0/images", unified(assemble(find_busybox())))
            server.post("/1.0/images/aliases", {"name": "bb", "target": done["metadata"]["fingerprint"]})
            server.lxc("remote", "add", "other", f"unix://{there.servers[program].socket}")
        print("| pool | target | LXD, s | lxd-node, s | ratio |\n|---|---|---|---|---|")
        for driver in options.drivers:
            seconds = _measure(here, there, driver, options.size << 20, options.files, options.rounds)
            for target in TARGETS:
                theirs, ours = (median(seconds[program, target]) for program in ("lxd", "lxd-node"))
                print(f"| {driver} | {target} | {theirs:.2f} | {ours:.2f} | {ours / theirs:.2f} |", flush=True)
    return 0


def _measure(
    here: InteropPair, there: InteropPair, driver: str, size: int, files: int, rounds: int
) -> dict[tuple[str, str], list[float]]:
    """Return the durations of the refreshes in seconds, by program and target."""
    seconds = defaultdict(list)
    for pair in (here, there):
        for server in pair.servers.values():
            server.lxc("storage", "create", "bench", driver, *([] if driver == "dir" else [f"size={4 * size}"]))
    for server in here.servers.values():
        server.lxc("init", "bb", "source", "--storage", "bench")
        _fill(_data(server), size, files)
        for arguments in TARGETS.values():
            server.lxc("copy", "source", *arguments, timeout=1800)
    for _ in range(rounds):
        for target, arguments in TARGETS.items():
            for program, server in here.servers.items():
                (_data(server) / "large0").write_bytes(os.urandom(CHANGE))
                os.sync()
                started = time.monotonic()
                server.lxc("copy", "source", *arguments, "--refresh", timeout=1800)
                seconds[program, target].append(time.monotonic() - started)
    for server in here.servers.values():
        server.lxc("delete", "source", "copy", "other:copy", timeout=600)
        for pool in ("bench", "other:bench"):
            server.lxc("storage", "delete", pool, timeout=600)
    return seconds


def _data(server: Daemon) -> Path:
    return server.mounted / "storage-pools/bench/containers/source/rootfs/root"


def _fill(directory: Path, size: int, files: int) -> None:
    small_files = min(files, size // SMALL_FILE // 2)
    for number in range(small_files):
        (parent := directory / str(number // 20)).mkdir(exist_ok=True)
        (parent / str(number)).write_bytes(os.urandom(SMALL_FILE))
    for number in range((size - small_files * SMALL_FILE) // CHANGE):
        (directory / f"large{number}").write_bytes(os.urandom(CHANGE))


if __name__ == "__main__":
    raise SystemExit(main())
