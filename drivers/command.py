"""Run external commands from trio, without a shell.

A failure raises `DriverError` with the command's stderr. Commands left over from a killed daemon are killed by the next
daemon, because they would keep writing to data that it is recovering. Rejected: PR_SET_PDEATHSIG, which fires when the
forking thread exits. Commands that process container or image files must run in the sandbox.
"""

import errno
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
from typing import Self, TypeVar

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import bulk_pipes
from lxdnode.drivers.linux.process import Process, pids, read_strings, start_time

T = TypeVar("T")
_PACKAGES = {
    "apparmor": "apparmor_parser",
    "btrfs-progs": r"btrfs|mkfs\.btrfs",
    "bubblewrap": "bwrap",
    "ceph-common": "ceph|rados|rbd",
    "dnsmasq-base": "dnsmasq",
    "e2fsprogs": r"e2fsck|e2image|mkfs\.ext4|resize2fs",
    "iproute2": "bridge|ip|tc",
    "kmod": "modprobe",
    "lvm2": r"(lv|pv|vg)\w+",
    "nftables": "nft",
    "qemu-utils": "qemu-img",
    "squashfs-tools": "unsquashfs",
    "util-linux": "blkid|blockdev|choom|ionice|lsblk|nsenter|prlimit|unshare|wipefs",
    "xfsprogs": r"mkfs\.xfs|xfs_\w+",
    "xz-utils": "lzma|xz",
    "zfsutils-linux": "zfs|zpool",
    "zstd": "p?zstd",
    **{name: name for name in ("bzip2", "conntrack", "criu", "dmsetup", "gzip", "pigz", "rsync", "tar")},
}
"""Debian packages, each with a regular expression for the names of its programs."""
_BUSY_TIMEOUT = 10.0
"""Seconds to keep retrying while a resource is busy."""
_MAX_ERROR_LENGTH = 2000
"""Maximum characters of stderr in an error message. Some commands print a full usage page."""
_SHORT_WRITE = re.compile(r"Wrote only \d+ of \d+ bytes")
"""All that tar says if the space or the quota ends within the last file."""
_DISK_FULL = re.compile("No space left on device|Disk quota exceeded")
_OWNER_VARIABLE = "LXD_NODE_WAITS"
"""Environment variable that holds the PID and start time of the daemon that started a command."""
_KILL_TIMEOUT_MS = 5000
"""Milliseconds to wait for a killed orphan to exit. It may be in a long system call."""
_KEEP_BYTES = 64 << 10
"""Bytes kept from the start of the output, and again from its end."""
_PIPE_CAPACITY = 1 << 20
"""Maximum capacity of a pipe in bytes."""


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
    """Run a command to completion and return its stdout.

    Args:
        stdin: Input bytes, or a file descriptor to read from.
        stdout: File descriptor that receives the output. If given, b"" is returned.
        timeout: Seconds after which the command is killed.
        is_service: Let the started processes outlive this daemon. Otherwise the next daemon kills them as orphans.
        name: Name used in error messages. Defaults to the first arguments.
        allowed: Exit codes that count as success.

    Raises:
        DriverError: The command is not installed, failed or timed out.
    """
    environment = os.environ if env is None else env
    name = name or " ".join(str(arg) for arg in argv[:4])
    require(argv[0])
    try:
        with trio.fail_after(timeout if timeout is not None else float("inf")):
            done = await trio.run_process(
                [str(arg) for arg in argv],
                stdin=stdin,
                **({"capture_stdout": True} if stdout is None else {"stdout": stdout}),
                capture_stderr=True,
                check=False,
                env=environment if is_service else with_owner_marker(environment),
                cwd=cwd,
                start_new_session=True,
                deliver_cancel=_kill,
            )
    except trio.TooSlowError:
        raise DriverError(f"{name} took more than {timeout:g} seconds and was killed") from None
    if done.returncode not in allowed:
        raise DriverError(f"{name} failed: {_error_message(done.stderr) or f'status {done.returncode}'}")
    return done.stdout or b""


async def run_uninterruptible(*argv: str | Path, name: str = "") -> bytes:
    """Run a command that must not be interrupted, because killing it would corrupt data.

    The command is shielded from cancellation, and the next daemon does not kill it as an orphan.
    """
    with trio.fail_after(math.inf, shield=True):
        return await run(*argv, name=name, is_service=True)


async def retry_while_busy(
    work: Callable[[], Awaitable[T]], busy: re.Pattern[str], seconds: float = _BUSY_TIMEOUT
) -> T:
    """Retry `work` for up to `seconds` while it raises a `DriverError` that matches `busy`.

    Devices stay busy briefly while the kernel unmounts a stopped container's file systems or udev probes a new device.
    """
    deadline = trio.current_time() + seconds
    while True:
        try:
            return await work()
        except DriverError as error:
            if not busy.search(str(error)) or trio.current_time() > deadline:
                raise
        await trio.sleep(0.2)


def install_advice(program: str) -> str:
    """Return a sentence that says how to install a program."""
    for package, programs in _PACKAGES.items():
        if re.fullmatch(programs, program):
            return f"Run: apt install {package}"
    return "Install it, or add its directory to PATH"


def require(executable: str | Path) -> None:
    """Raise `DriverError` if a command is not installed on this host."""
    if shutil.which(executable) is None:
        raise DriverError(f"{executable} is not installed on this host. {install_advice(Path(executable).name)}")


@asynccontextmanager
async def running(
    *argv: str | Path,
    name: str,
    stdin: int | None = None,
    stdout: int | None = None,
    stderr: int | None = None,
    env: Mapping[str, str] | None = None,
    allowed: Collection[int] = (0,),
    pass_fds: Sequence[int] = (),
) -> AsyncIterator[trio.Process]:
    """Run a command while the `async with` block streams its input and output.

    The command is killed if the block raises. /dev/null is never passed, because a sandboxed command could change its
    mode.

    Args:
        name: Name used in error messages.
        stdin: Input descriptor. By default the input is empty.
        stdout: Output descriptor. By default the output is captured together with stderr.
        stderr: Descriptor for errors. By default they are captured for the error message.

    Raises:
        DriverError: The command exited with a code that is not in `allowed`.
    """
    require(argv[0])
    with StderrCapture() as stderr_capture:
        process = await trio.lowlevel.open_process(
            [str(arg) for arg in argv],
            stdin=subprocess.PIPE if stdin is None else stdin,
            stdout=stderr_capture.descriptor if stdout is None else stdout,
            stderr=stderr_capture.descriptor if stderr is None else stderr,
            env=with_owner_marker(os.environ if env is None else env),
            pass_fds=pass_fds,
            start_new_session=True,
        )
        try:
            if stdin is None and process.stdin is not None:
                await process.stdin.aclose()
            for pipe in (process.stdin, process.stdout):
                if isinstance(pipe, trio.lowlevel.FdStream) and pipe.fileno() >= 0:
                    bulk_pipes.enlarge(pipe.fileno())
            yield process
            if await process.wait() not in allowed:
                text = _error_message(stderr_capture.output())
                raise DriverError(f"{name} failed: {text or f'status {process.returncode}'}")
        finally:
            await _cleanup(process)


async def _cleanup(process: trio.Process) -> None:
    if process.returncode is None:
        await _kill(process)
    with trio.CancelScope(shield=True):
        await process.wait()
        for stream in (process.stdin, process.stdout, process.stderr):
            if stream is not None:
                await trio.aclose_forcefully(stream)


async def _kill(process: trio.Process) -> None:
    """Kill a command and all its children. Each command runs in its own session."""
    with suppress(ProcessLookupError):  # Already exited.
        os.killpg(process.pid, signal.SIGKILL)


def _error_message(stderr: bytes | None) -> str:
    """Extract an error message from stderr.

    Long output is cut to its end, where the cause usually is. Disk-full errors are reduced to one line.
    """
    text = (stderr or b"").decode(errors="replace").strip()
    full = _DISK_FULL.search(_SHORT_WRITE.sub(os.strerror(errno.ENOSPC), text))
    return f"{full[0]}: free up disk space" if full else text[-_MAX_ERROR_LENGTH:]


def with_owner_marker(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of `environment` with a variable that identifies this daemon process.

    If the daemon dies, its successor uses the variable to find and kill leftover commands.
    """
    return {**environment, _OWNER_VARIABLE: _owner_marker()}


@cache
def _owner_marker() -> str:
    return f"{os.getpid()}.{start_time(os.getpid())}"


def kill_orphans() -> None:
    """Kill commands left over from dead daemons on this host, including their children, and wait for them to exit.

    Blocks for a few milliseconds. Commands in other PID namespaces are skipped, because their daemon may be running in
    a container. Sandboxed children of an orphan are still killed.
    """
    orphans = list(_orphans())
    started = _processes_in_groups({process.pid for process in orphans})
    ending = [process for process in (*orphans, *started) if process.signal(signal.SIGKILL)]
    for process in ending:
        ended = select.poll()
        ended.register(process.pidfd, select.POLLIN)
        ended.poll(_KILL_TIMEOUT_MS)


def _orphans() -> Iterator[Process]:
    for pid in pids():
        try:
            owner = _daemon_of(pid)
            if owner is not None and Process.find(*owner) is None:
                process = Process.open(pid)
                if process is not None and _daemon_of(pid) == owner:  # The PID has not been reused.
                    yield process
        except (OSError, ValueError):
            continue  # The process just exited, or the marker is not ours.


def _processes_in_groups(groups: Collection[int]) -> list[Process]:
    """Return the processes in the given process groups. Each command has its own group."""
    matches = []
    for pid in pids():
        with suppress(ProcessLookupError):
            if os.getpgid(pid) in groups and (process := Process.open(pid)) is not None:
                matches.append(process)
    return matches


def _daemon_of(pid: int) -> tuple[int, int] | None:
    """Return the PID and start time of the daemon that started a process, or None if it has no marker.

    Raises:
        OSError: The environment of the process cannot be read.
    """
    for line in read_strings(pid, "environ"):
        name, _, value = line.partition(b"=")
        if name == _OWNER_VARIABLE.encode():
            daemon, _, started = value.decode().partition(".")
            return int(daemon), int(started)
    return None


class StderrCapture:
    """Context manager that captures what a subprocess writes to the pipe `descriptor`, in bounded memory.

    A malicious archive or remote server can make a command print without limit. A size-limited file would not work,
    because tar fails when it cannot write a warning.
    """

    def __enter__(self) -> Self:
        self._reading, self.descriptor = os.pipe()
        os.set_blocking(self._reading, False)
        self._kept, self._scope = bytearray(), trio.CancelScope()
        trio.lowlevel.spawn_system_task(self._drain)  # No nursery, because the `with` block may be in a generator.
        return self

    def __exit__(self, *_: object) -> None:
        self._scope.cancel()
        trio.lowlevel.notify_closing(self._reading)
        os.close(self._reading)
        os.close(self.descriptor)

    def output(self) -> bytes:
        """Return the output captured so far. The middle of long output is dropped."""
        with suppress(BlockingIOError):
            self._kept += os.read(self._reading, _PIPE_CAPACITY)
        del self._kept[_KEEP_BYTES:-_KEEP_BYTES]
        return bytes(self._kept)

    async def _drain(self) -> None:
        with self._scope:
            while not self._scope.cancel_called:  # After cancellation, the descriptor number may have been reused.
                self.output()
                await trio.lowlevel.wait_readable(self._reading)
