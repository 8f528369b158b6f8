"""Load generation, statistics and result files of the API benchmarks."""

import asyncio
import json
import os
import platform
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import psutil

from tests.bench.api.client import REQUEST_ERRORS

Action = Callable[[int], Awaitable[object]]
"""One measured step. It receives its sequence number."""


def log(*values: object) -> None:
    """Print a progress line to stderr."""
    print(time.strftime("%H:%M:%S"), *values, file=sys.stderr, flush=True)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return a percentile, interpolating linearly between the closest ranks."""
    ordered = sorted(values)
    rank = (len(ordered) - 1) * percent / 100
    low, high = ordered[int(rank)], ordered[min(int(rank) + 1, len(ordered) - 1)]
    return low + (high - low) * (rank % 1)


def summarize(durations: Sequence[float], elapsed: float, errors: Sequence[str] = (), size: int = 0) -> dict[str, Any]:
    """Return latency and throughput statistics.

    Args:
        durations: Seconds that each successful step took.
        elapsed: Seconds that all steps took together.
        errors: One message per failed step.
        size: Bytes transferred per step.
    """
    summary: dict[str, Any] = {"n": len(durations), "errors": len(errors), "wall_s": round(elapsed, 3)}
    if durations:
        summary |= {f"p{percent}_ms": round(percentile(durations, percent) * 1e3, 3) for percent in (50, 95, 99)}
        summary["throughput_per_s"] = round(len(durations) / elapsed, 2)
        if size:
            summary["MiB_per_s_p50"] = round(size / 2**20 / percentile(durations, 50), 1)
    if errors:
        summary["error_samples"] = dict(Counter(error[:160] for error in errors).most_common(3))
    return summary


def _busy_seconds() -> float:
    times = psutil.cpu_times()
    return times.user + times.nice + times.system + times.irq + times.softirq + times.steal


class Results:
    """Named measurements of one benchmark run.

    Args:
        daemon_cpu: Returns the CPU seconds that the measured daemons have used so far.
    """

    def __init__(self, daemon_cpu: Callable[[], float]) -> None:
        self.values: dict[str, Any] = {}
        self._daemon_cpu = daemon_cpu
        self._initial_load = os.getloadavg()
        self._origin = {"date": time.strftime("%Y-%m-%d"), "commit": _commit()}

    def add(self, name: str, value: object) -> None:
        """Record and log a result."""
        self.values[name] = value
        log(f"{name:44}", value)

    async def measure(self, name: str, action: Action, count: int, concurrency: int = 1, timeout: float = 60) -> None:
        """Run an action `count` times, or until `timeout` seconds have passed, and record its statistics."""
        durations: list[float] = []
        errors: list[str] = []
        numbers = iter(range(count))
        started = time.perf_counter()
        daemon_before, others_before = self._daemon_cpu(), _busy_seconds() - time.process_time()

        async def worker() -> None:
            for number in numbers:
                step_started = time.perf_counter()
                if step_started > started + timeout or len(errors) > max(50, count // 2):
                    return
                try:
                    await action(number)
                except REQUEST_ERRORS as error:
                    errors.append(repr(error))
                else:
                    durations.append(time.perf_counter() - step_started)

        await asyncio.gather(*(worker() for _ in range(concurrency)))
        elapsed = time.perf_counter() - started
        summary = summarize(durations, elapsed, errors)
        daemon = self._daemon_cpu() - daemon_before
        if durations:
            summary["daemon_cpu_ms_per_op"] = round(daemon * 1e3 / len(durations), 3)
        if elapsed > 0.2:  # CPU times have a resolution of 10 ms.
            others = _busy_seconds() - time.process_time() - others_before - daemon
            summary["other_cores"] = round(max(0, others) / elapsed, 2)
        self.add(name, summary)

    def save(self, path: Path, directory: Path) -> None:
        """Write the results as JSON, with a description of the machine and of the disk that holds `directory`."""
        machine = {
            "processor": _processor(),
            "kernel": platform.release(),
            "cpus": os.cpu_count(),
            "python": platform.python_version(),
            "memory_MiB": psutil.virtual_memory().total >> 20,
            "load_at_start": self._initial_load,
            "load_at_end": os.getloadavg(),
            "fsync_4KiB": _measure_fsync(directory / "fsync-probe"),
        }
        path.write_text(json.dumps({**self._origin, "machine": machine, "results": self.values}, indent=1) + "\n")


def _commit() -> str:
    """Return the commit that is checked out, or "unknown" outside a Git repository."""

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(Path(__file__).parents[3]), *arguments]
        return subprocess.run(command, capture_output=True, text=True).stdout.strip()

    # The results of the previous benchmark do not change the code that is measured.
    changes = git("status", "--porcelain", "--untracked-files=no", "--", ":!tests/bench/results")
    return (git("describe", "--always", "--exclude=*") or "unknown") + ("-dirty" if changes else "")


def _processor() -> str:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())


def _measure_fsync(path: Path) -> dict[str, Any]:
    """Measure appending 4 KiB with fsync, which is the lower bound of commit latency."""
    durations, block = [], os.urandom(4096)
    with path.open("wb", buffering=0) as file:
        for _ in range(200):
            started = time.perf_counter()
            file.write(block)
            os.fsync(file.fileno())
            durations.append(time.perf_counter() - started)
    path.unlink()
    return summarize(durations, sum(durations))
