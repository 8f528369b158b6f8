"""Run a real cluster under client load and injected faults, then check recovery and linearizability.

Each run prints its seed, which reproduces the same faults on the same members in the same order. The cluster must
recover without manual repair.
"""

import argparse
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random

from tests.harness.chaos.faults import Faults, Guest
from tests.harness.chaos.preload_faults import PreloadFaults, build
from tests.harness.chaos.workload import Client
from tests.harness.crash.lossy_disk import LossyDisk
from tests.harness.crash.points import ROOT
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.linearizability import Operation, violations
from tests.harness.namespaces import HostError

HEALTHY_WITHIN = 30.0  # Seconds after the last fault, on an idle machine; see `scaled_timeout`.
CLIENTS = 6
REST, ANSWERS = 10.0, 60  # Between faults, wait up to REST seconds for ANSWERS operations to complete.


class InvariantViolation(AssertionError):
    """A cluster invariant was violated. The message includes the seed."""


@dataclass
class Report:
    """Statistics of a run. `healthy` is the time in seconds from the end of the last fault to recovery."""

    seed: int
    members: int
    voters: int
    operations: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    refused: int = 0
    healthy: float = 0.0

    def __str__(self) -> str:
        done = ", ".join(f"{count} {result}" for result, count in sorted(self.operations.items()))
        faults = ", ".join(f"{count} {name}" for name, count in sorted(self.faults.items()))
        size = f"{self.members} members, up to {self.voters} vote"
        return f"seed {self.seed}, {size}: {done}, {self.refused} refused; {faults}; healthy in {self.healthy:.1f} s"


class Chaos:
    """One chaos run on a dedicated cluster in `directory`."""

    def __init__(self, directory: Path, report: Report, prefix: str, off: str, only: Collection[str]) -> None:
        self._off, self._only = off, only
        self._last_fault_end = 0.0  # Time at which the last fault ended.
        self.report = report
        self._cluster = Cluster(directory, report.members, prefix, "10.98.0")
        guest = Daemon(directory / "guest", self._cluster.switch.host(report.members + 1), "guest")
        self._guest = Guest(self._cluster, guest)
        daemons = [*self._cluster.members, guest]
        self._disks = {daemon.name: LossyDisk(daemon.directory) for daemon in daemons}
        library = build(directory)
        interposed = {daemon.name: PreloadFaults(daemon, library) for daemon in self._cluster.members}
        self._faults = Faults(self._cluster, self._disks, interposed)
        self._clients = [Client(self._cluster.members, number, report.seed) for number in range(CLIENTS)]

    def run(self, seconds: float, min_faults: int = 0, min_answers: int = 0) -> Report:
        """Inject faults for `seconds`, wait for recovery and check the client history.

        On a busy host the faults continue until `min_faults` are injected and `min_answers` operations are recorded.

        Raises:
            InvariantViolation: The history is not linearizable, or a client received an unexpected response.
            AssertionError: The cluster did not recover.
        """
        try:
            self._set_up()
            self._inject_faults(seconds, min_faults, min_answers)
            within(HEALTHY_WITHIN, f"seed {self.report.seed}: all members are well", self._is_healthy)
            self.report.healthy = time.monotonic() - self._last_fault_end
            self._check_history()
            return self.report
        finally:
            self._tear_down()

    def _set_up(self) -> None:
        for disk in self._disks.values():
            disk.create()
        self._cluster.start().form()
        self._cluster[1].patch("/1.0", {"config": {"cluster.max_voters": str(self.report.voters)}})
        self._cluster.switch.up(len(self._cluster.members) + 1)
        self._guest.guest.start().wait_ready()
        if self._off:
            self._switch_off()
        for client in self._clients:
            client.start()

    def _switch_off(self) -> None:
        """Restart the members with the selected safety mechanisms disabled."""
        for member in self._cluster.members:
            member.terminate()
            member.program = [sys.executable, "-m", "tests.harness.chaos.unsafe_daemon", self._off]
            member.extra["PYTHONPATH"] = f"{ROOT}:{ROOT}/src"
            member.start()
        for member in self._cluster.members:
            member.wait_ready()

    def _inject_faults(self, seconds: float, min_faults: int, min_answers: int) -> None:
        """Inject rounds of faults. Each round has its own RNG, so a skipped fault does not affect later rounds."""
        end = time.monotonic() + seconds
        for number in count():
            self._faults.rng = rng = Random(f"{self.report.seed}/{number}")
            self._rest(rng)
            last = rng.uniform(0.3, 4)
            endings = [ending for _ in range(rng.choice([1, 1, 2])) if (ending := self._fault())]
            if not self._only and rng.random() < 0.25:
                self.report.faults["turn of the guest"] += 1
                self._guest.toggle_membership(rng.choice(self._cluster.members))
            time.sleep(last)
            for ending in endings:
                ending()
            self._supervise()
            self._last_fault_end = time.monotonic()
            is_enough = self.report.faults.total() >= min_faults and self._answered() >= min_answers
            if is_enough and self._last_fault_end > end:
                break

    def _rest(self, chance: Random) -> None:
        """Pause between faults, usually until the clients have made progress that a fault could lose."""
        if chance.random() < 0.3:
            time.sleep(chance.uniform(0, 2.5))
            return
        enough = self._answered() + ANSWERS
        with suppress(AssertionError):  # The cluster is slow or still degraded.
            within(REST, "the clients get responses", lambda: self._answered() > enough, scaled=False)

    def _answered(self) -> int:
        return sum(len(client.history) for client in self._clients)

    def _supervise(self) -> None:
        """Restart daemons that exited, as systemd would, for example after a start on a full disk."""
        for member in self._cluster.members:
            if member.process is not None and member.process.poll() is not None:
                self.report.faults["restart after an end"] += 1
                member.start()

    def _fault(self) -> Callable[[], None] | None:
        """Inject a random fault and return the function that ends it. Do nothing if any member is down."""
        possible = [fault for fault in self._faults.all() if not self._only or fault.__name__ in self._only]
        fault = self._faults.rng.choice(possible)
        if any(member.process is None or member.process.poll() is not None for member in self._cluster.members):
            return None
        ending = fault()
        if ending is not None:
            self.report.faults[fault.__name__] += 1
        return ending

    def _is_healthy(self) -> bool:
        """Return whether every member is ready, accepts writes and has the same database digest."""
        self._supervise()
        for number, member in enumerate(self._cluster.members):
            member.get("/internal/ready")
            member.post("/1.0/profiles", {"name": f"health-{time.monotonic_ns()}-{number}"})
        for client in self._clients:
            client.stop()
        for client in self._clients:
            client.join()
        info = [member.get("/internal/cluster/digest") for member in self._cluster.members]
        return len({(member["index"], member["digest"]) for member in info}) == 1

    def _check_history(self) -> None:
        for client in self._clients:
            if client.failure is not None:
                raise InvariantViolation(f"seed {self.report.seed}: {client.failure}")
        history = [operation for client in self._clients for operation in client.history]
        history += self._final_reads({operation.key for operation in history})
        self.report.operations.update(_outcome(operation) for operation in history)
        self.report.refused = sum(client.refused for client in self._clients)
        refusals = {value: reason for client in self._clients for value, reason in client.refusals.items()}
        for key, operations in violations(history).items():
            refused = sorted(refusals.keys() & {operation.result for operation in operations})
            causes = [f"{value} was read, but refused: {refusals[value]}" for value in refused]
            lines = "\n".join(f"  {event}" for event in (*causes, *operations))
            raise InvariantViolation(f"seed {self.report.seed}: the history of {key} is not linearizable:\n{lines}")

    def _final_reads(self, keys: Collection[str]) -> list[Operation]:
        """Read every key once more, so that the check covers the last acknowledged writes."""
        reader = Client(self._cluster.members, CLIENTS, self.report.seed)
        with closing(reader):
            for key in sorted(keys):
                within(HEALTHY_WITHIN, f"{key} is read", lambda key=key: reader.try_read(key))
        return reader.history

    def _tear_down(self) -> None:
        for client in self._clients:
            client.stop()
        self._cluster.stop()
        self._guest.guest.stop()
        for disk in self._disks.values():
            disk.unmount()


def _outcome(operation: Operation) -> str:
    return "unknown" if operation.result == "unknown" else operation.kind


def chaos(
    seed: int,
    seconds: float,
    members: int | None = None,
    *,
    off: str = "",
    only: Collection[str] = (),
    keep: bool = False,
    min_faults: int = 0,
    min_answers: int = 0,
) -> Report:
    """Perform one run in a temporary directory, which is kept only if `keep` is set and the run fails.

    The seed determines the number of voters and, unless `members` is given, the number of members.
    """
    rng = Random(seed)
    members = members or rng.choice([3, 3, 4, 5, 7])
    report = Report(seed, members, rng.choice([voters for voters in (3, 5, 7) if voters <= members]))
    directory = Path(tempfile.mkdtemp(prefix="lxdn-chaos-", dir="/tmp"))
    directory.chmod(0o711)
    failed = True
    try:
        Chaos(directory, report, f"lc{os.getpid():x}", off, only).run(seconds, min_faults, min_answers)
        failed = False
        return report
    finally:
        if not (failed and keep):
            shutil.rmtree(directory, ignore_errors=True)
        else:
            print(f"the members' logs: {directory}/*.log")


def main() -> int:
    """Run the command line and return 0 if every run passed."""
    parser = argparse.ArgumentParser(prog="scripts/chaos", description=__doc__)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000, help="seed of the first run")
    parser.add_argument("--seconds", type=float, default=120.0, help="duration of fault injection per run")
    parser.add_argument(
        "--members", type=int, choices=range(3, 8), help="cluster size (default: derived from the seed)"
    )
    parser.add_argument(
        "--off",
        default="",
        help="comma-separated checks to disable: sync, or rules of raft/consensus/message_checks.py",
    )
    parser.add_argument(
        "--only", action="append", default=[], metavar="FAULT", help="inject only this fault; no guest joins"
    )
    options = parser.parse_args()
    failed = 0
    for seed in range(options.seed, options.seed + options.runs):
        try:
            print(
                chaos(seed, options.seconds, options.members, off=options.off, only=options.only, keep=True), flush=True
            )
        except (AssertionError, HostError) as error:
            failed += 1
            print(f"seed {seed} failed: {error}", flush=True)
    print(f"{options.runs} runs, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    raise SystemExit(main())
