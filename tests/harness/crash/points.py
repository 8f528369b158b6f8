"""Enumerate crash points, at which a daemon is killed before a source line, and exercise each once.

Used by `scripts/checks/every-line`. A `CrashTarget` supplies the operations and the invariants.
"""

import shutil
import sys
import tempfile
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from signal import SIGUSR1
from subprocess import SubprocessError, TimeoutExpired
from typing import Protocol

from tests.harness.crash.traced_daemon import FILES, RECORD, TIMES
from tests.harness.daemons import ApiError, Daemon

ROOT = Path(__file__).resolve().parents[3]
END = "end"
"""Pseudo line for a crash immediately after the operation succeeds."""
_FAILURES = (AssertionError, ApiError, OSError, RuntimeError, SubprocessError)


@dataclass(frozen=True)
class CrashPoint:
    """A crash before a source line.

    Attributes:
        what: The operation in progress.
        who: The daemon that crashes: "host" if it received the request, or the role of another participant.
        line: The source line.
    """

    what: str
    who: str
    line: str

    def __str__(self) -> str:
        return f"{self.what}, {self.who} dies before {self.line}"


class CrashTarget(Protocol):
    """A crash fixture with daemons in `directory`.

    `record` lists the crash points. `die` exercises one and returns whether it was reached. It raises AssertionError if
    an invariant fails, after which the fixture is unusable.
    """

    directory: Path

    def record(self) -> list[CrashPoint]: ...

    def die(self, death: CrashPoint) -> bool: ...


FixtureFactory = Callable[[], AbstractContextManager[CrashTarget]]


@dataclass
class Report:
    """Results of a sweep.

    Attributes:
        recorded: All crash points.
        reached: The points at which a daemon crashed.
        missed: The points whose line was not executed again.
        failed: Failure messages by crash point.
    """

    recorded: list[CrashPoint] = field(default_factory=list)
    reached: list[CrashPoint] = field(default_factory=list)
    missed: list[CrashPoint] = field(default_factory=list)
    failed: dict[CrashPoint, str] = field(default_factory=dict)

    def table(self) -> Iterator[str]:
        """Yield one row per operation with its numbers of lines, crashes and failures."""
        yield f"{'':24}{'lines':>8}{'deaths':>8}{'failures':>10}"
        for what in dict.fromkeys(death.what for death in self.recorded):
            counts = (
                sum(point.what == what for point in result) for result in (self.recorded, self.reached, self.failed)
            )
            lines, deaths, failures = counts
            yield f"{what:24}{lines:8}{deaths:8}{failures:10}"


def sweep_crash_points(
    found: FixtureFactory,
    first: int = 0,
    step: int = 1,
    tries: int = 3,
    tell: Callable[[str], object] = print,
    folders: Sequence[str] = ("",),
) -> Report:
    """Exercise every `step`th crash point, starting at `first`, in the files below `folders`.

    A point that is not reached gets up to `tries` attempts, because task scheduling is not deterministic. The fixture
    is recreated after a failure.
    """
    report, due, tried = Report(), deque[CrashPoint](), Counter[CrashPoint]()
    while due or not report.recorded:
        death: CrashPoint | None = None
        try:
            with found() as ground:
                if not report.recorded:
                    report.recorded = ground.record()
                    due.extend(
                        [point for point in report.recorded if point.line.startswith(tuple(folders))][first::step]
                    )
                while due:
                    death = due.popleft()
                    tried[death] += 1
                    if ground.die(death):
                        report.reached.append(death)
                    else:
                        (due if tried[death] < tries else report.missed).append(death)
        except _FAILURES as error:
            if death is None:
                raise
            report.reached.append(death)
            report.failed[death] = f"{death}: {error} ({ground.directory}/*.log)"
            tell(report.failed[death])
    return report


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Provide a temporary directory with a short path, which is kept if the block raises."""
    directory = Path(tempfile.mkdtemp(prefix="lxdn-lines-", dir="/tmp"))
    directory.chmod(0o711)
    yield directory
    shutil.rmtree(directory)


def enable_tracing(daemon: Daemon, files: Iterable[str], times: int = 1) -> None:
    """Make the daemon's next start trace `files`, with crash points at the first `times` hits of each line."""
    files = list(files)
    if gone := [name for name in files if not (ROOT / name).is_file()]:
        raise FileNotFoundError(f"files that have moved would be passed over: {', '.join(gone)}")
    daemon.program = [sys.executable, "-m", "tests.harness.crash.traced_daemon"]
    daemon.extra |= {"PYTHONPATH": f"{ROOT}:{ROOT}/src", FILES: " ".join(files), TIMES: str(times)}


def set_crash_point(daemon: Daemon, line: str) -> None:
    """Tell the daemon to crash before `line`. An empty string disarms it."""
    Path(f"{daemon.directory}.order").write_text(line)
    daemon.signal(SIGUSR1)


@contextmanager
def record_lines(daemon: Daemon) -> Iterator[list[str]]:
    """Record the lines that the daemon executes during the block. The yielded list is filled on exit."""
    lines: list[str] = []
    file = Path(f"{daemon.directory}.lines")
    before = file.stat().st_size
    set_crash_point(daemon, RECORD)
    yield lines
    set_crash_point(daemon, "")
    lines += file.read_text()[before:].split()


def is_dead(daemon: Daemon) -> bool:
    """Return whether the daemon has exited."""
    return daemon.process is None or daemon.process.poll() is not None


def has_died(daemon: Daemon) -> bool:
    """Return whether the daemon exits within 0.5 s. Clients notice a crash slightly before the parent does."""
    assert daemon.process is not None
    with suppress(TimeoutExpired):
        daemon.process.wait(0.5)
    return is_dead(daemon)


def restart_if_crashed(daemon: Daemon) -> bool:
    """Restart the daemon if it crashed, otherwise disarm it. Return whether it crashed."""
    if has_died(daemon):
        daemon.start().wait_ready()
        return True
    set_crash_point(daemon, "")
    return False
