"""`scripts/bench backup`: off-site backups of a running Debian guest, against restic alone and LXD's `lxc export`."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from itertools import product
from pathlib import Path

from tests.bench.api.measure import Results
from tests.bench.guest import PROGRAMS, WAIT_UNTIL_READY, Benchmark, mount_new_file_system
from tests.bench.tables import backup_tables
from tests.harness.debian import debian

_LXD_NODE = Path(sys.executable).with_name("lxd-node")
_RESTIC = "restic --quiet --cache-dir=cache --password-file=key --repo=alone"


def _files(tree: Path) -> list[Path]:
    paths = (Path(parent, name) for parent, _directories, names in os.walk(tree) for name in names)
    return sorted(path for path in paths if not path.is_symlink() and path.is_file())


def _mebibytes(tree: Path) -> float:
    return sum(path.stat().st_size for path in _files(tree)) / 2**20


class BackupBenchmark(Benchmark):
    """The measurements of one program on one storage driver."""

    def create_guest(self, scale: int) -> None:
        """Start the database guest `db` with pgbench's `scale`."""
        self._run(f"lxc image import {debian()} --alias debian; lxc launch debian db; {WAIT_UNTIL_READY}")
        self._pgbench(f"-q -i -s {scale}")

    @property
    def _rootfs(self) -> Path:
        """The guest's files. LXD mounts its pools in a namespace of its own."""
        pid = json.loads(self._run("lxc query /1.0"))["environment"]["server_pid"]
        return Path(f"/proc/{pid}/root{self._directory}/local/storage-pools/default/containers/db/rootfs")

    def measure_export(self) -> None:
        self._change()
        self._time_uncached("lxd_export", "lxc export db db.tar.gz --instance-only")
        self._run("rm db.tar.gz")

    def measure_backups(self) -> None:
        """Run one round with new repositories."""
        vault = self._directory / "vault"
        self._run(
            f"""lxc config set backups.schedule @never
            {_LXD_NODE} backup target add vault {vault} --key-file key prune.schedule=@never verify.schedule=@never
            {_RESTIC} init"""
        )
        alone = f"{_RESTIC} backup {self._rootfs}"
        self._add("guest_MiB", _mebibytes(self._rootfs))
        self._time_uncached("restic_first", alone)
        self._time_uncached("first", f"{_LXD_NODE} backup run db")
        stored = _mebibytes(vault)
        self._add("first_MiB", stored)
        self._change()
        self._time_uncached("restic_second", alone)
        self._time_uncached("second", f"{_LXD_NODE} backup run db")
        self._add("second_MiB", _mebibytes(vault) - stored)
        self._run(f"{_LXD_NODE} backup target remove --yes vault; rm -r vault alone cache")

    def _change(self) -> None:
        """Append to one in a hundred files, and write 1% of the guest's size in data that does not compress."""
        rootfs = self._rootfs
        documents = _files(rootfs / "usr/share")
        for path in documents[:: len(documents) * 100 // len(_files(rootfs))]:
            with path.open("a") as file:
                file.write(f"\n# {time.time()}\n")
        size = int(_mebibytes(rootfs) * 2**20 / 100)
        self._run(f"lxc exec db -- sh -c 'head -c {size} /dev/urandom > /srv/changed'")

    def _time_uncached(self, row: str, script: str) -> None:
        """A clone does not share its origin's page cache, so no program gets to use that."""
        os.sync()
        for path in _files(self._rootfs):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self._time(row, script)


def _measure(side: str, driver: str, directory: Path, options: argparse.Namespace) -> None:
    if driver == "dir":
        mount_new_file_system(directory)
    benchmark = BackupBenchmark(PROGRAMS[side], driver, directory)
    benchmark.start_servers()
    benchmark.create_guest(options.scale)
    rounds = []
    for _ in range(options.rounds):
        if side == "node":
            benchmark.measure_backups()
        else:
            benchmark.measure_export()
        rounds.append(dict(benchmark.results.values))
    benchmark.stop_servers()
    print(json.dumps(rounds))


def main() -> None:
    """Run the benchmark and print its Markdown tables."""
    parser = argparse.ArgumentParser(prog="scripts/bench backup", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--drivers", nargs="+", choices=["btrfs", "dir"], default=["btrfs", "dir"])
    parser.add_argument("--scale", type=int, default=20, help="size of the database, about 28 MB each with its log")
    parser.add_argument("--out", type=Path, help="directory for backup.json")
    parser.add_argument("--inside", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        side, driver, directory = options.inside
        _measure(side, driver, Path(directory), options)
        return
    debian()  # Building the image needs the network.
    results = Results(lambda: 0.0)
    results.values = defaultdict(list)
    command = ["scripts/lib/isolate", sys.executable, "-m", "tests.bench.backup", *sys.argv[1:], "--inside"]
    for driver, side in product(options.drivers, ("node", "lxd")):
        with tempfile.TemporaryDirectory(prefix="lxd-node-bench.", dir="/tmp") as directory:
            Path(directory).chmod(0o711)  # Unprivileged containers must be able to traverse it.
            output = subprocess.run([*command, side, driver, directory], check=True, stdout=subprocess.PIPE).stdout
        for figures in json.loads(output.splitlines()[-1]):
            for name, figure in figures.items():
                results.values[name].append(figure)
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        results.save(options.out / "backup.json", options.out)
    print(backup_tables(results.values))


if __name__ == "__main__":
    main()
