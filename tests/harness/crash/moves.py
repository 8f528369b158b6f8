"""Crash-point sweep of a container move between two members.

Whichever member crashes, one must end up with the complete container and the other with no trace of it.
"""

import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.crash.fixture import FILES as COMMON
from tests.harness.crash.fixture import POOLS, TIMES, hold_namespaces
from tests.harness.crash.points import (
    CrashPoint,
    enable_tracing,
    is_dead,
    record_lines,
    restart_if_crashed,
    scratch_directory,
    set_crash_point,
)
from tests.harness.crash.state_snapshot import StateSnapshot, capture_disk_state
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.workloads.boot_log import BootLog

C1 = "/1.0/containers/c1"
FILES = (
    *COMMON,
    "node/evacuation/steps.py",
    "node/instances/lifecycle/inflight.py",
    "node/moves/live_sync.py",
    *(f"node/failover/{name}.py" for name in ("planned_moves", "replication", "standby")),
    *(f"drivers/storage/btrfs/{name}.py" for name in ("replicas", "staging", "streams")),
    "drivers/storage/tar_transfer.py",
)
SOURCE, TARGET = "source", "target"


class MoveFixture:
    """Two members, one of which has the stopped container `c1` and its snapshot."""

    def __init__(self, directory: Path, prefix: str, driver: str) -> None:
        self.directory = directory
        self.cluster = Cluster(directory, 2, prefix, "10.105.0")
        self._driver = driver
        self._keepers: list[subprocess.Popen[bytes]] = []
        self._scenes: dict[tuple[str, bool], StateSnapshot] = {}
        """Expected state by member name and by whether that member has the container."""

    def found(self) -> None:
        """Form the cluster and move the container back and forth to record the expected states."""
        self.cluster.switch.down()
        for member, host in zip(self.cluster.members, self.cluster.switch.up(2), strict=True):
            enable_tracing(member, FILES, TIMES)
            self._keepers.append(hold_namespaces(member, host))
            member.start()
        for member in self.cluster.members:
            member.wait_ready()
        pool = {"name": "default", "driver": self._driver, "config": POOLS[self._driver]}
        self.cluster.form(storage_pools=[pool])
        first = self.cluster[1]
        image = first.call("POST", "/1.0/images", unified(assemble(find_busybox())))["metadata"]["fingerprint"]
        first.post("/1.0/images/aliases", {"name": "bb", "target": image})
        self._create()
        first.post(f"{C1}/snapshots", {"name": "one"})
        for _ in range(4):
            self._move()
            self._use()
            within(30, "the daemon has written backup.yaml in the background", self._has_recovery_file)
            for member in self.cluster.members:
                self._scenes[member.name, member is self._holder()] = self._look(member)

    def _has_recovery_file(self) -> bool:
        return any(line.endswith("/c1/backup.yaml") for line in self._capture(self._holder()))

    def _create(self) -> None:
        devices = {"root": {"type": "disk", "path": "/", "pool": "default"}}
        source = {"type": "image", "alias": "bb"}
        self.cluster[1].post("/1.0/containers?target=m1", {"name": "c1", "source": source, "devices": devices})

    def close(self) -> None:
        """Stop the cluster and the processes that hold its namespaces."""
        self.cluster.stop()
        for keeper in self._keepers:
            keeper.kill()
            keeper.wait()

    def record(self) -> list[CrashPoint]:
        """Return the crash points of both members during a move."""
        source, target = self._holder(), self._other()
        with record_lines(source) as sent, record_lines(target) as received:
            self._move()
        return [CrashPoint("move", who, line) for who, lines in ((SOURCE, sent), (TARGET, received)) for line in lines]

    def die(self, death: CrashPoint) -> bool:
        """Exercise a crash point, check that the container is intact and movable, and return whether it was reached."""
        source = self._holder()
        victim = source if death.who == SOURCE else self._other()
        set_crash_point(victim, death.line)
        move = threading.Thread(target=self._attempt)
        move.start()
        within(150, "the move finishes", lambda: is_dead(victim) or not move.is_alive())
        died = restart_if_crashed(victim)
        move.join()
        self._check()
        if self._holder() is source:
            within(30, "the retried move succeeds", self._move_again)
            self._check()
        return died

    def _attempt(self) -> None:
        """Move the container and ignore the failures that the crash may cause."""
        with suppress(ApiError, OSError, ValueError, AssertionError):
            self._move()

    def _move(self) -> None:
        self.cluster[1].post(f"{C1}?target={self._other().name}", {"name": "c1", "migration": True})

    def _move_again(self) -> bool:
        self._move()
        return True

    def _holder(self) -> Daemon:
        location = self.cluster[1].get(C1)["location"]
        return next(member for member in self.cluster.members if member.name == location)

    def _other(self) -> Daemon:
        return next(member for member in self.cluster.members if member is not self._holder())

    def _use(self) -> bool:
        self.cluster[1].put(f"{C1}/state", {"action": "start"})
        self.cluster[1].put(f"{C1}/state", {"action": "stop", "force": True})
        return True

    def _check(self) -> None:
        """Assert that the container starts on its recorded member and left nothing on the other."""
        within(30, "the container starts", self._use)
        for member in self.cluster.members:
            within(
                30,
                f"{member.name} has the expected state",
                lambda member=member: self._is_right(member),
            )

    def _is_right(self, member: Daemon) -> bool:
        seen, wanted = self._look(member), self._scenes[member.name, member is self._holder()]
        assert seen == wanted, f"more: {sorted(seen - wanted)}, less: {sorted(wanted - seen)}"
        return True

    def _look(self, member: Daemon) -> StateSnapshot:
        """Return the part of a member's state that is compared."""
        return self._capture(member)

    def _capture(self, member: Daemon) -> StateSnapshot:
        return capture_disk_state(member, self._keepers[self.cluster.members.index(member)].pid)


class RunningMoveFixture(MoveFixture):
    """Here `c1` runs and has a custom volume. It must run again by itself, with everything that it has written."""

    def _create(self) -> None:
        self._guest = BootLog(self.cluster[1], "c1", "bb", ["default"])

    def _move(self) -> None:
        super()._move()
        self._use()  # The cleanup continues after the operation, and has crash points too.

    def _attempt(self) -> None:
        with suppress(ApiError, OSError, ValueError, AssertionError):
            super()._move()
            within(20, "the cleanup", lambda: self._is_clean() or any(map(is_dead, self.cluster.members)))

    def _has_booted(self) -> bool:
        self._guest.forget_killed_start()
        return True

    def _is_clean(self) -> bool:
        return not any(any(member.directory.glob("notes/moves/[!.]*")) for member in self.cluster.members)

    def _use(self) -> bool:
        within(30, "the cleanup", self._is_clean)
        within(60, "the guest has booted", self._has_booted)
        return bool(self._guest.check())

    def _look(self, member: Daemon) -> StateSnapshot:
        """Leave out what is written in the background."""
        lines = self._capture(member).elements()
        ignored = ("backup.yaml", "custom-metadata")
        return StateSnapshot(line for line in lines if not any(part in line for part in ignored))


@contextmanager
def open_fixture(driver: str = "dir", kind: type[MoveFixture] = MoveFixture) -> Iterator[MoveFixture]:
    """Provide a fixture with two members and a pool of `driver`."""
    with scratch_directory() as directory:
        ground = kind(directory, f"lv{os.getpid():x}", driver)
        try:
            ground.found()
            yield ground
        finally:
            ground.close()
