"""`scripts/bench migration`: measure the transfer of a container with snapshots to another server's btrfs pool.

The container is copied as btrfs streams from a btrfs pool, and with rsync from a dir pool. The servers then form a
cluster, and the container moves from btrfs to btrfs, and back after a small change.
"""

import argparse
import os
import shutil
import tempfile
import time
from pathlib import Path
from statistics import median

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import PASSWORD, Cluster, Daemon

POOLS = {"streams": "btrfs", "rsync": "dir"}
SNAPSHOTS, FILE = 3, 4 << 20
PATH = "/1.0/containers/c/files?path=/root"


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench migration")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--size", type=int, default=200, metavar="MIB", help="size of the container's data")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="lxdn-migration-", dir="/tmp"))
    directory.chmod(0o711)
    cluster = Cluster(directory, 2, f"lg{os.getpid():x}", "10.91.0")
    try:
        _join(cluster.start())
        result: dict[str, list[tuple[float, ...]]] = {way: [] for way in POOLS}
        for _ in range(options.rounds):
            for way, driver in POOLS.items():
                result[way].append(_measure(cluster, driver, (options.size << 20) // FILE))
        cluster.form(storage_pools=[{"name": "to", "driver": "btrfs"}])
        for _ in range(options.rounds):
            for way, figures in _move(cluster, (options.size << 20) // FILE).items():
                result.setdefault(way, []).append(figures)
        print("| way | seconds | MiB sent | MiB taken there |\n|---|---|---|---|")
        for way, rounds in result.items():
            seconds, sent, taken = (median(column) for column in zip(*rounds, strict=True))
            print(f"| {way} | {seconds:.1f} | {sent / (1 << 20):.0f} | {taken / (1 << 20):.0f} |")
        return 0
    finally:
        cluster.stop()
        shutil.rmtree(directory, ignore_errors=True)


def _join(cluster: Cluster) -> None:
    """Add both servers as remotes of the first one's client, and import an image."""
    one = cluster[1]
    for server in cluster.members:
        server.patch("/1.0", {"config": {"core.https_address": server.address, "core.trust_password": PASSWORD}})
        address = f"https://{server.address}"
        one.lxc("remote", "add", server.name, address, "--accept-certificate", f"--password={PASSWORD}")
    done = one.call("POST", "/1.0/images", unified(assemble(find_busybox())))
    one.post("/1.0/images/aliases", {"name": "bb", "target": done["metadata"]["fingerprint"]})


def _measure(cluster: Cluster, driver: str, files: int) -> tuple[float, ...]:
    one, other = cluster.members
    one.lxc("storage", "create", "from", driver)
    other.lxc("storage", "create", "to", "btrfs")
    one.lxc("init", "bb", "c", "--storage", "from")
    _fill(one, files)
    figures = _timed(cluster, other, "copy", f"{one.name}:c", f"{other.name}:c", "--storage", "to")
    for server, pool in ((one, "from"), (other, "to")):
        server.lxc("delete", "c")
        server.lxc("storage", "delete", pool)
    return figures


def _move(cluster: Cluster, files: int) -> dict[str, tuple[float, ...]]:
    one, other = cluster.members
    one.lxc("init", "bb", "c", "--storage", "to", "--target", one.name)
    _fill(one, files)
    present = _timed(cluster, other, "move", "c", "--target", other.name)
    _write(one, 0)
    back = _timed(cluster, one, "move", "c", "--target", one.name)
    one.lxc("delete", "c")
    return {"move to a member": present, f"move back, {FILE >> 20} MiB changed": back}


def _fill(server: Daemon, files: int) -> None:
    """Write the files and take the snapshots, rewriting 5% of the files after each snapshot."""
    for number in range(files):
        _write(server, number)
    for snapshot in range(SNAPSHOTS):
        server.lxc("snapshot", "c", f"s{snapshot}")
        for number in range(files // 20):
            _write(server, number)


def _timed(cluster: Cluster, target: Daemon, *arguments: str) -> tuple[float, ...]:
    """Run an `lxc` command and return its duration in seconds, the bytes sent and the bytes used on the target."""
    before, started = cluster.switch.bytes_transferred(1), time.monotonic()
    cluster[1].lxc(*arguments, timeout=600)
    seconds, sent = time.monotonic() - started, cluster.switch.bytes_transferred(1) - before
    return seconds, sent, target.get("/1.0/storage-pools/to/resources")["space"]["used"]


def _write(server: Daemon, number: int) -> None:
    server.call("POST", f"{PATH}/file{number}", os.urandom(FILE))


if __name__ == "__main__":
    raise SystemExit(main())
