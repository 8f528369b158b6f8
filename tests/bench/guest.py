"""`scripts/bench guest`: time commands on a Debian guest with systemd and a PostgreSQL database.

Each program and storage driver gets two servers in namespaces of their own, and a row uses the same client for all.
The guest is set up once, and only the transfers are repeated. With `--versus`, there are no transfers, and each round
has new servers, so that the two clones take turns. Every round is saved when it ends, as `SIDE-DRIVER-ROUND.json`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from itertools import pairwise, product
from pathlib import Path

import psutil

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.measure import Results, summarize
from tests.bench.api.report import print_comparison
from tests.bench.api.server import INCUS, daemon_command
from tests.harness.debian import debian

PROGRAMS = {"node": str(Path(sys.executable).with_name("lxd-node")), "lxd": "lxd", "incus": INCUS}
_PORTS = {"local": 8443, "other": 8444}
_TICK = 0.05
_TICKER = f"while :; do echo $$EPOCHREALTIME >> /run/ticks; sleep {_TICK}; done"
_WAIT_FOR_DATABASE = "until lxc exec {} -- pg_isready -q; do sleep 0.1; done"
WAIT_UNTIL_READY = _WAIT_FOR_DATABASE.format("db")
_QUERIES_PER_GUEST = 4
"""How much more often than a launch the commands run that take only milliseconds."""


class Benchmark:
    """The measurements of one program on one storage driver, with all state in `directory`."""

    def __init__(self, program: str, driver: str, directory: Path) -> None:
        self._daemon = daemon_command(program)
        self._driver = driver
        self._directory = directory
        self.results = Results(lambda: 0.0)

    def start_servers(self) -> None:
        """Start the two servers. They end with the PID namespace at the latest."""
        self._run(
            """mkdir client
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:secp384r1 -nodes -subj /CN=bench \
                -keyout client/client.key -out client/client.crt"""
        )
        for server, port in _PORTS.items():
            with (self._directory / f"{server}.log").open("w") as log:
                subprocess.Popen(self._daemon, env=self._environment(server), stdout=log, stderr=log)
            self._run(
                f"""{self._daemon[0]} waitready --timeout 120
                lxc storage create default {self._driver} {"" if self._driver == "dir" else "size=12GiB"}
                lxc profile device add default root disk path=/ pool=default
                lxc config set core.https_address=127.0.0.1:{port}
                lxc config trust add client/client.crt""",
                server,
            )
        self._run(f"lxc remote add other 127.0.0.1:{_PORTS['other']} --accept-certificate")

    def stop_servers(self) -> None:
        self._run("lxc stop --force --all")
        for server in _PORTS:
            self._run(f"{self._daemon[0]} shutdown", server)

    def import_image(self) -> None:
        """Import the image `debian`, and unpack it into the pool by creating the first guest."""
        self._time("image_import", f"lxc image import {debian()} --alias debian")
        self._time("first_create", "lxc init debian first")

    def measure_commands(self, count: int) -> None:
        """Time the everyday commands with `count` guests on a bridge, and delete those guests."""
        names = [f"guest{number}" for number in range(count)]
        self._run("lxc network create br0 ipv4.address=10.77.0.1/24 ipv6.address=none")
        launches = []
        for name in names:
            launches.append(self._seconds(f"lxc launch debian {name} --network br0"))
            self._run(_WAIT_FOR_DATABASE.format(name))  # A guest that boots would slow down the next command.
        self._add_durations("launch", launches)
        queries = {"exec_true": "lxc exec {} -- true", "list": "lxc list --fast", "list_with_state": "lxc list"}
        for row, script in queries.items():
            self._add_durations(row, [self._seconds(script.format(name)) for name in names * _QUERIES_PER_GUEST])
        self._add_durations("snapshot_idle", [self._seconds(f"lxc snapshot {name}") for name in names])
        self._run(f"lxc stop --force {' '.join(names)}")
        starts = []
        for name in names:
            starts.append(self._seconds(f"lxc start {name}"))
            self._run(f"lxc stop --force {name}")
        self._add_durations("start", starts)
        self._run(f"lxc delete {' '.join(names)}; lxc network delete br0")

    def create_guests(self, scale: int) -> None:
        """Create the database guest `db` with pgbench's `scale`, and `history`: 200 MiB in five unchanged snapshots."""
        self._time("launch_until_ready", f"lxc launch debian db; {WAIT_UNTIL_READY}")
        self._pgbench(f"-q -i -s {scale}")
        self._run(f"lxc exec db -- systemd-run bash -c '{_TICKER}'")
        self._time_with_pause("snapshot", "lxc snapshot db s")
        self._time_with_pause("copy", "lxc copy db twin --instance-only")
        self._time("delete", "lxc delete twin")
        (self._directory / "busybox.tar.gz").write_bytes(unified(assemble(find_busybox())))
        self._run(
            """lxc image import busybox.tar.gz --alias busybox
            lxc launch busybox history
            lxc exec history -- dd if=/dev/urandom of=/root/data bs=1M count=200
            lxc stop --force history
            for _ in 1 2 3 4 5; do lxc snapshot history; done"""
        )

    def measure_transfers(self) -> None:
        """Run one round, and delete what it has created."""
        # `lxc` cannot find a backup that Incus has made, whereas Incus's client can export from all three daemons.
        self._time_with_pause("export", f"{INCUS} client export db db.tar.gz --instance-only")
        self._add("export_MiB", (self._directory / "db.tar.gz").stat().st_size / 2**20)
        # Incus ignores the header in which `lxc` sends a new name, so the import needs a server without `db`.
        self._time("import", "lxc import db.tar.gz", "other")
        self._run("lxc delete other:db")
        self._time("publish", "lxc publish db/s --alias golden")
        self._time_with_pause("remote_copy", "lxc copy db other:db --stateless")
        self._pgbench("-t 200")
        self._time_with_pause("remote_refresh", "lxc copy db other:db --stateless --refresh")
        self._time("exec_in", "head -c 500M /dev/zero | lxc exec db -- sh -c 'cat > /dev/null'")
        self._time("exec_out", "lxc exec db -- head -c 500M /dev/zero > /dev/null")
        self._copy_snapshots()
        self._run("rm db.tar.gz; lxc delete other:db; lxc image delete golden")

    def measure_restore(self) -> None:
        self._time("restore_until_ready", f"lxc restore db s; {WAIT_UNTIL_READY}")

    def _copy_snapshots(self) -> None:
        self._run("lxc storage create other:empty btrfs size=4GiB")
        used = self._used_bytes()
        sent = psutil.net_io_counters().bytes_sent
        self._time("snapshots_copy", "lxc copy history other:history --storage empty")
        self._add("snapshots_sent_MiB", (psutil.net_io_counters().bytes_sent - sent) / 2**20)
        self._add("snapshots_occupied_MiB", (self._used_bytes() - used) / 2**20)
        self._run("lxc delete other:history; lxc storage delete other:empty")

    def _used_bytes(self) -> int:
        os.sync()
        return int(json.loads(self._run("lxc query other:/1.0/storage-pools/empty/resources"))["space"]["used"])

    def _pgbench(self, options: str) -> None:
        self._run(f"lxc exec db -- su postgres -c 'cd; pgbench {options} && psql -c checkpoint'")

    def _seconds(self, script: str, server: str = "local") -> float:
        os.sync()
        started = time.monotonic()
        self._run(script, server)
        return time.monotonic() - started

    def _time(self, row: str, script: str, server: str = "local") -> None:
        self._add(f"{row}_s", self._seconds(script, server))

    def _time_with_pause(self, row: str, script: str) -> None:
        """Also record the longest time for which the guest did not run."""
        os.sync()
        self._run("lxc exec db -- sh -c ': > /run/ticks; sleep 0.2'")
        self._time(row, script)
        ticks = map(float, self._run("lxc exec db -- sh -c 'sleep 0.2; cat /run/ticks'").split())
        self._add(f"{row}_pause_s", max(later - earlier for earlier, later in pairwise(ticks)) - _TICK)

    def _add(self, row: str, value: float) -> None:
        self.results.add(f"{self._driver}.{row}", round(value, 3))

    def _add_durations(self, row: str, seconds: list[float]) -> None:
        self.results.add(f"{self._driver}.{row}", summarize(seconds, sum(seconds)))

    def _environment(self, server: str) -> dict[str, str]:
        return os.environ | {"LXD_DIR": str(self._directory / server), "LXD_CONF": str(self._directory / "client")}

    def _run(self, script: str, server: str = "local") -> str:
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=self._directory,
            env=self._environment(server),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=900,
        )
        if done.returncode:
            raise RuntimeError(f"{script} failed: {done.stderr}")
        return done.stdout


def mount_new_file_system(directory: Path) -> None:
    """Put ext4 on a loop file, as a btrfs pool is. On the host's, a program would pay for the other's deleted files."""
    script = """truncate --size 24G "$0/disk"
        mkfs.ext4 -q -E lazy_itable_init=1,lazy_journal_init=1 "$0/disk"
        mount -o loop,noinit_itable "$0/disk" "$0"
        losetup --direct-io=on "$(findmnt -no SOURCE "$0")" || true"""
    subprocess.run(["sh", "-ec", script, directory], check=True)


def _measure(side: str, driver: str, turn: int, directory: Path, options: argparse.Namespace) -> None:
    """Start the servers of a side, and run all rounds or, with `--versus`, only the round `turn`."""
    if driver == "dir":
        mount_new_file_system(directory)
    program = str(options.versus.resolve() / ".venv/bin/lxd-node") if side == "clone" else PROGRAMS[side]
    benchmark = Benchmark(program, driver, directory)

    def save(number: int) -> None:
        if number == 1:
            for earlier in options.out.glob(f"{side}-{driver}-*.json"):
                earlier.unlink()
        benchmark.results.save(options.out / f"{side}-{driver}-{number}.json", directory)
        benchmark.results.values.clear()

    benchmark.start_servers()
    benchmark.import_image()
    benchmark.measure_commands(options.guests)
    if options.versus:
        save(turn)
    else:
        benchmark.create_guests(options.scale)
        for number in range(1, options.rounds + 1):
            benchmark.measure_transfers()
            if number == options.rounds:
                benchmark.measure_restore()
            save(number)
    benchmark.stop_servers()


def _turns(options: argparse.Namespace) -> list[tuple[str, int]]:
    """Return the side and the round of each run on one driver. Two clones swap places, so that a drift hits both."""
    if not options.versus:
        return [(side, 1) for side in options.sides]
    orders = (("node", "clone"), ("clone", "node"))
    return [(side, number) for number in range(1, options.rounds + 1) for side in orders[number % 2]]


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench guest")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--drivers", nargs="+", default=["btrfs", "dir"])
    sides = parser.add_mutually_exclusive_group()
    sides.add_argument("--sides", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    sides.add_argument("--versus", type=Path, metavar="CLONE", help="compare with another clone, without the transfers")
    parser.add_argument("--guests", type=int, default=10, help="number of guests that are launched, listed and started")
    parser.add_argument("--scale", type=int, default=20, help="size of the database, about 28 MB each with its log")
    parser.add_argument("--out", type=Path, help="replaces earlier results of the same side and driver there")
    parser.add_argument("--inside", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        side, driver, turn, directory = options.inside
        _measure(side, driver, int(turn), Path(directory), options)
        return
    debian()  # Building the image needs the network.
    with tempfile.TemporaryDirectory() as scratch:
        out = options.out or Path(scratch)
        out.mkdir(parents=True, exist_ok=True)
        command = ["scripts/lib/isolate", sys.executable, "-m", "tests.bench.guest", *sys.argv[1:], f"--out={out}"]
        for driver, (side, turn) in product(options.drivers, _turns(options)):
            with tempfile.TemporaryDirectory(prefix="lxd-node-bench.", dir="/tmp") as directory:
                Path(directory).chmod(0o711)  # Unprivileged containers must be able to traverse it.
                subprocess.run([*command, "--inside", side, driver, str(turn), directory], check=True)
        print_comparison(out)


if __name__ == "__main__":
    main()
