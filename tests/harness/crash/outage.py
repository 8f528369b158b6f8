"""Cut the power or kill the daemon of a server with LVM, ZFS and Ceph pools, and check its recovery.

Booting is expensive, so one outage interrupts every operation: once after each of its steps and once at an arbitrary
point. The "before" part prints the requested and acknowledged operations, then "now" when the power should be cut. The
"after" part reads that output and checks the result. The test needs a dedicated machine.
"""

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import count, islice, product
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness import storage_leaks
from tests.harness.ceph import Ceph
from tests.harness.crash.outage_cases import OTHER_POOL, Case, list_volumes, mark_of, operations
from tests.harness.daemons import ApiError, Daemon, within

_SMALL = {"volume.size": "32MiB"}
POOLS = {
    "thin": {"driver": "lvm", "config": {"size": "4GiB", **_SMALL}},
    "plain": {"driver": "lvm", "config": {"size": "8GiB", "lvm.use_thinpool": "false", **_SMALL}},
    "zfs": {"driver": "zfs", "config": {"size": "4GiB"}},
    "ceph": {"driver": "ceph", "config": {"ceph.osd.pg_num": "8", **_SMALL}},
}
_DIRECTORY = Path(os.environ.get("OUTAGE_IN", "/var/lib"), "lxdn-outage")
_WRITE_BACK = {"/proc/sys/vm/dirty_writeback_centisecs": "0", "/sys/module/zfs/parameters/zfs_txg_timeout": "3600"}
"""Disable periodic writeback, so that unsynced data is lost even minutes later."""


class Outage:
    """A server with a subset of `POOLS` and a running container in each pool."""

    def __init__(self, pools: list[str]) -> None:
        self._pools = pools
        self._server = Daemon(_DIRECTORY / "server")
        self._ceph = Ceph(_DIRECTORY / "ceph", None)
        self._clients = ThreadPoolExecutor(1000)
        os.environ.update(self._ceph.environment)

    # Before the outage

    def set_up(self) -> None:
        server = self._server
        if "ceph" in self._pools:
            self._ceph.up()
        os.sync()
        server.program = [sys.executable, "-m", "tests.harness.crash.pausing_daemon"]
        server.start().wait_ready()
        image = server.call("POST", "/1.0/images", unified(assemble(find_busybox())))
        server.post("/1.0/images/aliases", {"name": "bb", "target": image["metadata"]["fingerprint"]})
        server.post("/1.0/storage-pools", {"name": OTHER_POOL, "driver": "dir"})
        for pool in self._pools:
            server.post("/1.0/storage-pools", {"name": pool} | POOLS[pool])
            self._act(self._prepared(Case(pool, "create", "runs")))
            server.put(f"{_running(pool)}/state", {"action": "start"})

    def hold(self, kinds: list[str], first: int, step: int) -> None:
        """Pause an instance of each operation after every `step`th step, until one runs to completion."""
        for pool, kind in product(self._pools, kinds):
            for steps in count(first, step):
                if not self.is_held(Case(pool, kind, str(steps))):
                    break

    def is_held(self, case: Case) -> bool:
        """Pause an operation after the number of steps in its label. Return False if it completes first."""
        self._prepared(case)
        order = Path(f"{self._server.directory}.steps")
        order.write_text(case.label)
        asked = self._clients.submit(self._act, case)
        within(60, f"{case} finishes or pauses", lambda: asked.done() or not order.exists())
        if not order.exists():
            return True
        order.unlink()
        asked.result()
        return False

    def rush(self, kinds: list[str]) -> None:
        """Start all operations concurrently and return when half of them have completed."""
        cases = [self._prepared(Case(pool, kind, "rush")) for pool, kind in product(self._pools, kinds)]
        for done in islice(as_completed([self._clients.submit(self._act, case) for case in cases]), len(cases) // 2):
            done.result()

    def kill(self) -> None:
        """Kill the daemon with SIGKILL. Ceph and the containers keep running."""
        self._server.kill()

    def _prepared(self, case: Case) -> Case:
        case.prepare(self._server)
        _print_line(f"asked {case.pool} {case.kind} {case.label}")
        return case

    def _act(self, case: Case) -> None:
        case.act(self._server)
        _print_line(f"done {case.pool} {case.kind} {case.label}")

    # After the outage

    def start(self, *, booted: bool) -> None:
        if booted and "ceph" in self._pools:
            self._ceph.resume()
        self._server.start().wait_ready(120)

    def violations(self, cases: dict[Case, bool]) -> Iterator[str]:
        """Yield a message for each violated invariant, deleting all volumes and pools along the way.

        `cases` maps each case to whether it was acknowledged.
        """
        server = self._server
        yield from (line for line in server.output().splitlines() if "another member has taken over" in line)
        yield from self._on_the_host()
        volumes = [volume for pool in (*self._pools, OTHER_POOL) for volume in list_volumes(server, pool)]
        for case, is_done in cases.items():
            result = {volume: self._mark(volume) for volume in volumes if f" {case}-" in volume}
            if result != case.operation.after and (is_done or result != case.operation.before):
                yield f"{case}, {'acknowledged' if is_done else 'under way'}, has left {result}"
        for pool in self._pools:
            # Fails unless the container is running.
            server.put(f"{_running(pool)}/state", {"action": "stop", "force": True})
            for kind in ("create", "volume-create"):
                Case(pool, kind, "later").act(server)
        self._empty()
        yield from self._on_the_host()
        for pool in (*self._pools, OTHER_POOL):
            server.delete(f"/1.0/storage-pools/{pool}")
        yield from _persistent_problems(lambda: storage_leaks.leaks(server))

    def close(self) -> None:
        """Clean up the machine for the next outage."""
        self._server.stop()
        for file in _DIRECTORY.glob("ceph/*.pid"):  # The "before" process may have started these.
            os.kill(int(file.read_text()), signal.SIGKILL)
        shutil.rmtree(_DIRECTORY)

    def _mark(self, volume: str) -> str:
        try:
            return mark_of(self._server, volume)
        except (ApiError, OSError) as error:
            return f"unreadable: {error}"

    def _on_the_host(self) -> Iterator[str]:
        yield from _persistent_problems(
            lambda: (mismatch for pool in self._pools for mismatch in storage_leaks.mismatches(self._server, pool))
        )
        yield from (f"unknown: {name}" for name in self._server.get("/internal/cluster/status")["unknown"])

    def _empty(self) -> None:
        for collection in ("containers", *(f"storage-pools/{pool}/volumes/custom" for pool in self._pools)):
            for url in self._server.get(f"/1.0/{collection}"):
                self._server.delete(url)


def _running(pool: str) -> str:
    return f"/1.0/containers/{Case(pool, 'create', 'runs')}-a"


def _persistent_problems(look: Callable[[], Iterable[str]]) -> list[str]:
    """Return the problems that persist for a few seconds. A ready daemon may still be removing partial volumes."""
    try:
        within(6, "no problems remain", lambda: not list(look()))
    except AssertionError:
        return list(look())
    return []


def _print_line(line: str) -> None:
    """Print a line atomically from any thread."""
    os.write(1, f"{line}\n".encode())


def _verify(outage: Outage, said: Iterable[str]) -> int:
    cases = {Case(*arguments[1:]): arguments[0] == "done" for arguments in map(str.split, said) if arguments != ["now"]}
    faults = 0
    for fault in outage.violations(cases):
        _print_line(fault)
        faults += 1
    for pool in dict.fromkeys(case.pool for case in cases):
        done = [is_done for case, is_done in cases.items() if case.pool == pool]
        _print_line(f"{pool}: {done.count(True)} operations acknowledged, {done.count(False)} broken off")
    _print_line(f"{faults} faults")
    if not faults:
        outage.close()
    return 1 if faults else 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/lab", description=__doc__)
    parser.add_argument("part", choices=("before", "after"))
    parser.add_argument("outage", choices=("power", "kill"))
    parser.add_argument("--pool", action="append", choices=list(POOLS))
    parser.add_argument("--operation", action="append", choices=list(operations()))
    parser.add_argument("--first", type=int, default=1, help="first step of each operation to test")
    parser.add_argument("--step", type=int, default=1, help="test every Nth step; 0 for none")
    parser.add_argument("--only", nargs="+", default=[], type=lambda text: Case(*text.split(":")))
    return parser.parse_args()


def _begin(outage: Outage, options: argparse.Namespace) -> None:
    for case in options.only:
        outage.is_held(case)
    if not options.only:
        kinds = options.operation or list(operations())
        outage.hold(kinds if options.step else [], options.first, options.step)
        outage.rush(kinds)


def main() -> int:
    """Run the command line and return 0 if all invariants hold."""
    options = _options()
    outage = Outage(sorted({case.pool for case in options.only}) or options.pool or list(POOLS))
    if options.part == "after":
        outage.start(booted=options.outage == "power")
        return _verify(outage, sys.stdin)
    try:
        outage.set_up()
        for file in filter(os.path.exists, _WRITE_BACK if options.outage == "power" else ()):
            Path(file).write_text(_WRITE_BACK[file])
        _begin(outage, options)
        _print_line("now")
        if options.outage == "power":
            signal.pause()
    finally:
        outage.kill()
    return 0


if __name__ == "__main__":
    sys.exit(main())
