"""Make runs side by side, each in a fork of this process with its own namespaces."""

import ctypes
import gc
import multiprocessing
import os
import resource
import time
import traceback
from collections import Counter
from collections.abc import Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path

from tests.harness.chaos.random_workload.runner import Options, Report
from tests.harness.chaos.simulation import disk
from tests.harness.chaos.simulation.host import hosts
from tests.harness.chaos.simulation.scenario import Scenario
from tests.harness.chaos.simulation.site import install_fakes
from tests.harness.chaos.simulation.workload import FaultFound, SimulatedWorkload
from tests.harness.chaos.simulation.world import world

_DIRECTORY = Path("/run/simulation")
"""Each run has its own, in a private /run. The path is always the same, because it is part of some messages."""
_BASE_CPU_SECONDS = 300
"""A run is killed after this time, plus a second for each operation. An operation usually takes a tenth of that."""
_OWN_ERROR = "error of the simulation in step ?"
_CLONE_NEWNS = 0x20000
_CLONE_NEWNET = 0x40000000
_MS_REC_PRIVATE = 0x44000
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Job:
    """A run of a scenario, or else of the seed in `options`. Only a `verbose` one has a `Result.account`."""

    options: Options
    scenario: Scenario | None = None
    verbose: bool = False


@dataclass
class Result:
    """The outcome of a job.

    Attributes:
        scenario: The steps that were run.
        names: For each of those, the names of the objects that it concerns.
        digest: See `World`.
        account: The steps, commits and logs in their order, the details of a fault, and the stack of each task.
    """

    job: Job
    report: Report
    scenario: Scenario
    names: list[set[str]] = field(default_factory=list)
    digest: int = 0
    virtual_seconds: float = 0
    cpu_seconds: float = 0
    account: str = ""

    @property
    def fault(self) -> str:
        """The kind of the first fault, or ""."""
        return self.report.faults[0].partition(" in step ")[0] if self.report.faults else ""


def _isolate(cpu_seconds: int) -> None:
    """Enter namespaces that keep a call without a fake away from the real host, and limit an endless loop."""
    if _libc.unshare(_CLONE_NEWNS | _CLONE_NEWNET) or _libc.mount(None, b"/", None, _MS_REC_PRIVATE, None):
        raise OSError(ctypes.get_errno(), f"the simulation needs root: {os.strerror(ctypes.get_errno())}")
    disk.mount_tmpfs(_DIRECTORY.parent, "size=4g")
    _DIRECTORY.mkdir()
    os.chdir(_DIRECTORY)
    os.umask(0o022)
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))
    # Killed daemons never close their files.
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))


def _account() -> str:
    lines = [f"{at:8.3f} {member:2} {text}" for at, member, text in world.journal]
    with suppress(FileNotFoundError):
        lines += ["", (_DIRECTORY / "fault-1.txt").read_text().partition("== Log of")[0]]
    for host in hosts.values():
        stacks = Counter(" > ".join(stack) for stack in (host.daemon.loop.stacks() if host.daemon else ()))
        lines += [f"== Tasks of {host.name}", *(f"{count:3} {stack}" for stack, count in stacks.items()), ""]
    return "\n".join(lines)


def _empty_result(job: Job) -> Result:
    timing = job.scenario.timing if job.scenario else job.options.seed
    return Result(job, Report(job.options.seed), Scenario(timing=timing, steps=[]))


def _simulate(job: Job) -> Result:
    result = _empty_result(job)
    workloads: list[SimulatedWorkload] = []

    def run() -> None:
        workloads.append(SimulatedWorkload(_DIRECTORY, job.options, result.report))
        if job.scenario:
            workloads[0].replay(job.scenario.steps)
        else:
            workloads[0].run()

    _isolate(cpu_seconds=_BASE_CPU_SECONDS + job.options.operations)
    install_fakes(result.scenario.timing)
    # The moments of the collections decide when abandoned generators are closed, so they must not depend on the parent.
    gc.freeze()
    gc.collect()
    gc.set_threshold(50_000, 20, 1000)
    try:
        world.run(run)
    except FaultFound:
        pass
    except Exception:
        causes = (f"{kind}: {details}" for kind, details in world.violations)
        result.report.faults.append("\n".join([_OWN_ERROR, *causes, traceback.format_exc()]))
    for step, names in workloads[0].steps if workloads else ():
        result.scenario.steps.append(step)
        result.names.append(names)
    result.scenario.fails_with = result.fault
    result.digest = world.digest
    result.virtual_seconds = world.now
    result.cpu_seconds = time.process_time()
    result.account = _account() if job.verbose else ""
    return result


def _simulate_and_report(job: Job, pipe: Connection) -> None:
    pipe.send(_simulate(job))
    os._exit(0)  # The daemons are in the middle of their work, and must not be cleaned up.


def _collect(pipe: Connection, job: Job, process: BaseProcess) -> Result:
    """Return the result that a process has sent, or a failure if it has died."""
    with pipe, suppress(EOFError):
        sent: Result = pipe.recv()
        process.join()
        return sent
    process.join()
    result = _empty_result(job)
    result.report.faults.append(
        f"{_OWN_ERROR}\nIts process has ended with status {process.exitcode}. -9 is an endless loop"
    )
    return result


def run_jobs(jobs: Iterable[Job], parallel: int) -> Generator[Result, None, None]:
    """Yield the results of jobs as they end. A job is asked for when it can begin. Closing this kills the others."""
    context = multiprocessing.get_context("fork")
    waiting = iter(jobs)
    running: dict[Connection, tuple[Job, BaseProcess]] = {}
    try:
        while True:
            while len(running) < parallel and (job := next(waiting, None)):
                reading, writing = context.Pipe(duplex=False)
                process: BaseProcess = context.Process(target=_simulate_and_report, args=(job, writing))
                process.start()
                running[reading] = job, process
                writing.close()
            if not running:
                return
            ready = wait(list(running))
            pipe = next(pipe for pipe in running if pipe in ready)
            yield _collect(pipe, *running.pop(pipe))
    finally:
        for pipe, (_job, process) in running.items():
            process.kill()
            process.join()
            pipe.close()
