"""Runs a tool of the host from trio.

Owns what a failed tool means (DriverError with the tool's own words) and how one ends, also one that outlives a daemon
which was killed: it goes on writing into what the next one finishes or takes back. Refuses shells and joined command
lines. A tool that works on files of a container or an image runs in `jail.py`."""

import math
import os
import re
import select
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TypeVar

import trio

from lxdnode.drivers.complaints import Complaints
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime.process import Process, pids, start_time, words

T = TypeVar("T")
_PATIENCE = 10.0
"""Seconds that something may be in use still."""
_WORDS = 2000
"""Most characters of a tool's own words in an error: some print a page of usage."""
_FULL = re.compile("No space left on device|Disk quota exceeded")
_MARK = "LXD_NODE_WAITS"
"""In the environment of a tool: pid and start time of the daemon that waits for it."""
_END_LIMIT = 5000
"""Milliseconds in which an orphan that was killed has ended: it may be in the middle of a long call of the kernel."""


async def run(
    *argv: str | Path,
    stdin: bytes | int = b"",
    stdout: int | None = None,
    env: Mapping[str, str] | None = None,
    cwd: str | Path | None = None,
    timeout: float | None = None,
    is_service: bool = False,
    name: str = "",
    allowed: Collection[int] = (0,),
) -> bytes:
    """Runs `argv` to its end and returns its standard output.

    `stdin`: the bytes that it reads, or a file descriptor. `stdout`: a file descriptor that takes its output (then
    b"" is returned). `is_service`: what it starts lives on when this daemon dies; a tool is ended by the next one
    (`end_orphans`). `name`: what errors call it, its first words if nothing is given. DriverError when it is missing,
    ends with a status that is not `allowed`, or takes more than `timeout` seconds (it is killed)."""
    environment = os.environ if env is None else env
    name = name or " ".join(str(word) for word in argv[:4])
    require(argv[0])
    try:
        with trio.fail_after(timeout if timeout is not None else float("inf")):
            done = await trio.run_process(
                [str(word) for word in argv],
                stdin=stdin,
                **({"capture_stdout": True} if stdout is None else {"stdout": stdout}),
                capture_stderr=True,
                check=False,
                env=environment if is_service else marked(environment),
                cwd=cwd,
                start_new_session=True,
                deliver_cancel=_kill,
            )
    except trio.TooSlowError:
        raise DriverError(f"{name} took more than {timeout:g} seconds and was ended") from None
    if done.returncode not in allowed:
        raise DriverError(f"{name} failed: {_reason(done.stderr) or f'status {done.returncode}'}")
    return done.stdout or b""


async def run_to_end(*argv: str | Path, name: str = "") -> bytes:
    """As `run`, for a tool that destroys what it works on when it is killed: nobody who loses patience ends it, nor
    does the daemon after this one."""
    with trio.fail_after(math.inf, shield=True):
        return await run(*argv, name=name, is_service=True)


async def patiently(work: Callable[[], Awaitable[T]], busy: re.Pattern[str], seconds: float = _PATIENCE) -> T:
    """Does `work` again while its DriverError has words of `busy`, for some seconds: the kernel takes the mounts of a
    container down after its end, and udev looks into what is new."""
    deadline = trio.current_time() + seconds
    while True:
        try:
            return await work()
        except DriverError as error:
            if not busy.search(str(error)) or trio.current_time() > deadline:
                raise
        await trio.sleep(0.2)


def require(tool: str | Path) -> None:
    """DriverError unless this host has a tool."""
    if shutil.which(tool) is None:
        raise DriverError(f"{tool} is not installed on this host")


@asynccontextmanager
async def running(
    *argv: str | Path,
    name: str,
    stdin: int | None = None,
    stdout: int | None = None,
    env: Mapping[str, str] | None = None,
    allowed: Collection[int] = (0,),
    pass_fds: Sequence[int] = (),
) -> AsyncIterator[trio.Process]:
    """A tool that must end with an `allowed` status after the block, which moves its input and output; it is killed
    when the block fails. `name`: what errors call the work. DriverError with the tool's words.

    Without `stdin` it reads nothing, and without `stdout` its output counts among its words. Rejected: /dev/null,
    whose mode a tool in a jail could change."""
    require(argv[0])
    with Complaints() as complaints:
        process = await trio.lowlevel.open_process(
            [str(word) for word in argv],
            stdin=subprocess.PIPE if stdin is None else stdin,
            stdout=complaints.descriptor if stdout is None else stdout,
            stderr=complaints.descriptor,
            env=marked(os.environ if env is None else env),
            pass_fds=pass_fds,
            start_new_session=True,
        )
        try:
            if stdin is None and process.stdin is not None:
                await process.stdin.aclose()
            yield process
            if await process.wait() not in allowed:
                text = _reason(complaints.heard())
                raise DriverError(f"{name} failed: {text or f'status {process.returncode}'}")
        finally:
            await _end(process)


async def _end(process: trio.Process) -> None:
    if process.returncode is None:
        await _kill(process)
    with trio.CancelScope(shield=True):
        await process.wait()
        for stream in (process.stdin, process.stdout):
            if stream is not None:
                await trio.aclose_forcefully(stream)


async def _kill(process: trio.Process) -> None:
    """Ends a tool with all that it has started: each has a session of its own."""
    with suppress(ProcessLookupError):  # It has just ended.
        os.killpg(process.pid, signal.SIGKILL)


def _reason(stderr: bytes | None) -> str:
    """What a tool said, or its end when that is long: the reason comes last. Of a full disk it says much, and no word
    is needed but one."""
    text = (stderr or b"").decode(errors="replace").strip()
    full = _FULL.search(text)
    return f"{full[0]}: make room there" if full else text[-_WORDS:]


def marked(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment for a tool that is of no use without this daemon."""
    return {**environment, _MARK: _own_mark()}


@cache
def _own_mark() -> str:
    return f"{os.getpid()}.{start_time(os.getpid())}"


def end_orphans() -> None:
    """Kills the tools of daemons of this host that have ended, with all that these have started, and waits for their
    end. Blocks for some milliseconds.

    One of another pid namespace is left alone, as its daemon may be alive in a container; but not what a tool of ours
    has there (jail.py)."""
    orphans = list(_orphans())
    started = _of_groups({process.pid for process in orphans})
    ending = [process for process in (*orphans, *started) if process.signal(signal.SIGKILL)]
    for process in ending:
        ended = select.poll()
        ended.register(process.pidfd, select.POLLIN)
        ended.poll(_END_LIMIT)


def _orphans() -> Iterator[Process]:
    for pid in pids():
        try:
            waits = _daemon_of(pid)
            if waits is not None and Process.find(*waits) is None:
                process = Process.open(pid)
                if process is not None and _daemon_of(pid) == waits:  # The number is still that process's.
                    yield process
        except (OSError, ValueError):
            continue  # It has just ended, or the mark is none of ours.


def _of_groups(groups: Collection[int]) -> list[Process]:
    """The processes of groups, which each tool has for itself."""
    found = []
    for pid in pids():
        with suppress(ProcessLookupError):
            if os.getpgid(pid) in groups and (process := Process.open(pid)) is not None:
                found.append(process)
    return found


def _daemon_of(pid: int) -> tuple[int, int] | None:
    """The daemon that waits for a process, if one does. OSError."""
    for line in words(pid, "environ"):
        name, _, value = line.partition(b"=")
        if name == _MARK.encode():
            daemon, _, started = value.decode().partition(".")
            return int(daemon), int(started)
    return None
