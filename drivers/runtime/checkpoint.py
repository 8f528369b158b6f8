"""Checkpoint a container's processes to disk with CRIU, and restore them."""

import os
import shlex
import shutil
import signal
import sys
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.cgroup import MOUNTS, Layout, freezing
from lxdnode.drivers.host.idmap import IdMap, to_host
from lxdnode.drivers.runtime import criu_images, outside
from lxdnode.drivers.runtime.configure import Configuration, device_rules, group_names, has_device_rules
from lxdnode.drivers.runtime.options import PARENT, Subject, options
from lxdnode.drivers.runtime.process import Process, parent
from lxdnode.drivers.runtime.process import words as arguments_of
from lxdnode.drivers.runtime.spawning import Spawner

_WORDS = 20
"""Maximum log lines to include in an error message."""
_MARKS = ("Error", "Warn", "ERROR")
_SCRIPT = """\
#!{python} -IS
import os, socket, sys
if os.environ.get("CRTOOLS_SCRIPT_ACTION") == "post-dump":
    with socket.socket(socket.AF_UNIX) as spawner:
        spawner.connect({socket!r})
        sys.exit(not spawner.recv(1))
"""
"""CRIU action script that blocks after the dump until the fork server confirms. EOF aborts the dump."""

_SCRIPT_NAME, _PID = "restore-script", "restore-pid"
_OTHER_IDS = (
    "The checkpoint was taken with a different ID map ({}) than the container has now ({}). Restore the "
    "previous map (security.idmap.*, security.privileged), or start it without its checkpoint (--stateless)"
)
_STEPS = """\
#!/bin/sh -e
case "$CRTOOLS_SCRIPT_ACTION" in
"") {begin} ;;
post-setup-namespaces) exec {bind} "$CRTOOLS_INIT_PID" 2>> "$CRTOOLS_IMAGE_DIR/restore.log" ;;
post-restore) exec {look} $PPID "$CRTOOLS_INIT_PID" 2>> "$CRTOOLS_IMAGE_DIR/restore.log" ;;
*-resume) {resume} ;;
esac
"""
"""Restore action script. The empty action is run by the wrapper before CRIU starts. The others run after the mounts are
set up, after everything is restored, and before and after resuming, between which CRIU thaws v1 cgroups.
"""

_RESTRICT = """\
import sys
sys.path.append(sys.argv[1])
from lxdnode.drivers.runtime.nodes import restrict
restrict(sys.argv[2], sys.argv[3:])"""
_BIND = """\
import sys
sys.path.append(sys.argv[1])
from lxdnode.drivers.runtime.astray import follow_no_links
follow_no_links(int(sys.argv[2]))"""
_LOOK = """\
import sys
sys.path.append(sys.argv[1])
from lxdnode.drivers.runtime.astray import check
check(int(sys.argv[2]), int(sys.argv[3]))"""


def is_installed() -> bool:
    """Return whether CRIU is installed on this host."""
    return shutil.which("criu") is not None


async def can_track_memory() -> bool:
    """Return whether the kernel supports the dirty memory tracking that CRIU needs for pre-copy."""
    try:
        await run("criu", "check", "--feature", "mem_dirty_track")
    except DriverError:
        return False
    return True


@asynccontextmanager
async def dumped(spawner: Spawner, subject: Subject, state: Path, folder: Path, *, stop: bool) -> AsyncIterator[None]:
    """Checkpoint a container, and keep its processes frozen during the `async with` block.

    Inside the block, the container's files are consistent with the checkpoint. The processes always resume if the block
    or the dump fails, or if the daemon exits.

    Args:
        state: Directory for the checkpoint. It must contain nothing but earlier pre-dumps.
        folder: Directory for temporary files.
        stop: Kill the processes after the block instead of resuming them.

    Raises:
        DriverError: CRIU failed.
    """
    script, hook = folder / "dump-script", folder / "dump-socket"
    hook.unlink(missing_ok=True)
    script.write_text(_SCRIPT.format(python=sys.executable, socket=str(hook)))
    script.chmod(0o700)
    arguments = await trio.to_thread.run_sync(options, "dump", subject, state)
    arguments += ["--action-script", str(script), *([] if stop else ["--leave-running"])]
    reading, writing = os.pipe2(os.O_CLOEXEC)
    try:
        async with _in_words_of(state / "dump.log"):
            channel, _ = await spawner.open("dump", reading, arguments=arguments, socket=str(hook))
        try:
            await trio.to_thread.run_sync(outside.alike, state)  # Fail now rather than at restore time.
            yield
            os.write(writing, b"y")
            async with _in_words_of(state / "dump.log"):
                await channel.receive()
        finally:
            channel.close()
    finally:
        os.close(reading)
        os.close(writing)
        script.unlink()
        hook.unlink(missing_ok=True)


@asynccontextmanager
async def _in_words_of(*logs: Path) -> AsyncIterator[None]:
    """Replace a `DriverError`'s message with the error lines of the first log file that has any."""
    try:
        yield
    except DriverError as error:
        raise DriverError(await trio.to_thread.run_sync(words, *logs) or str(error)) from None


class Kept(NamedTuple):
    """A checkpoint to restore.

    Attributes:
        ends: Maps each NIC's name in the container to its veth end that is waiting on the host.
        held: Leave the processes frozen, without letting any of them run.
    """

    folder: Path
    ends: Mapping[str, str]
    held: bool = False


async def restore(
    spawner: Spawner, directory: Path, configuration: Configuration, file: Path, kept: Kept, layout: Layout
) -> str:
    """Restore a container's processes from a checkpoint and return init's PID.

    Raises:
        DriverError: The checkpoint is invalid or incompatible, or CRIU failed.
    """
    state = kept.folder
    await trio.to_thread.run_sync(require_plain, state)
    if differ := await trio.to_thread.run_sync(other_ids, state, configuration.idmap):
        raise DriverError(_OTHER_IDS.format(*differ))
    alike = await trio.to_thread.run_sync(outside.alike, state)
    await trio.to_thread.run_sync(outside.name_again, state)
    await trio.to_thread.run_sync(outside.keep_flags, state, configuration)
    name, folder = configuration.name, configuration.lxc_log.parent
    arguments = ["-q", "-v", "-r", "-n", name, "-P", str(directory), "--rcfile", str(file), "-D", str(state)]
    files = {"state": str(state), "folder": str(folder), "console": str(configuration.console)}
    script = _write_script(folder, configuration, layout, kept.held)
    owner = to_host(configuration.idmap, 0, 0) if configuration.idmap else (0, 0)
    wanted = {"arguments": arguments, "owner": owner, "ends": dict(kept.ends), "alike": alike, "script": script}
    async with _in_words_of(state / "restore.log", configuration.lxc_log):
        return await spawner.ask("restore", path=str(directory), name=name, **wanted, **files)


def give_up(folder: Path) -> bool:
    """Abort a running restore, which then fails, and return whether there was one.

    A restore hangs forever if one of the open files was replaced by a FIFO. The restored init is killed so that CRIU
    cleans up. Killing CRIU would leak the processes, so that is done only if there is no init yet.

    Args:
        folder: The container's log directory.
    """
    try:
        criu = Process.open(int((folder / _PID).read_text()))
        if criu is None or os.fsencode(folder / _SCRIPT_NAME) not in arguments_of(criu.pid, "cmdline"):
            return False  # The PID has been reused.
        return (_traced(criu.pid) or criu).signal(signal.SIGKILL)
    except (OSError, ValueError):  # No restore is running, or it has only just begun.
        return False


def _traced(criu: int) -> Process | None:
    """Return the init process that CRIU is restoring, or None. CRIU traces it but is not its parent."""
    for children in Path(f"/proc/{parent(criu)}/task").glob("*/children"):
        for child in map(int, children.read_text().split()):
            found = Process.open(child)
            if found and f"\nTracerPid:\t{criu}\n".encode() in Path(f"/proc/{child}/status").read_bytes():
                return found
    return None


def _write_script(folder: Path, configuration: Configuration, layout: Layout, held: bool) -> str:
    """Write the restore action script and return its path. With `held`, the script leaves the processes frozen."""
    group, rules, hold = group_names(configuration.group)[0], list[str](), ":"
    if has_device_rules(layout):
        rules += _restricting(layout, group, device_rules(configuration))
    if held:
        freezer, word = freezing(layout, group)
        hold = _writing(word, freezer)
    script = folder / _SCRIPT_NAME
    begin = "\n".join([f"echo $PPID > {shlex.quote(str(folder / _PID))}", *rules])
    script.write_text(_STEPS.format(begin=begin, bind=_python(_BIND), look=_python(_LOOK), resume=hold))
    script.chmod(0o700)
    return str(script)


def _restricting(layout: Layout, group: str, rules: Iterable[str]) -> Iterator[str]:
    """Yield shell commands that apply the device cgroup rules, which liblxc does only on a normal start.

    They must run before CRIU recreates child cgroups: cgroup v1 then no longer allows resetting the rules, and CRIU
    ignores a failure of its last script.
    """
    if layout.version("devices") == 1:
        devices = layout.hierarchies["devices"] / group
        yield _writing("a", devices / "devices.deny")
        yield from (_writing(rule, devices / "devices.allow") for rule in rules)
    else:
        yield _python(_RESTRICT, str((layout.unified or MOUNTS) / group), *rules)


def _python(program: str, *words: str) -> str:
    """Return a shell command that runs a Python snippet with this package's import path as its first argument."""
    return shlex.join([sys.executable, "-I", "-S", "-c", program, str(Path(__file__).parents[3]), *words])


def _writing(text: str, file: Path) -> str:
    return f"echo {shlex.quote(text)} > {shlex.quote(str(file))}"


def require_plain(state: Path) -> None:
    """Raise `DriverError` unless a checkpoint directory contains only regular files.

    It may come from an untrusted snapshot or backup. Root reads, writes and chowns its files, so a symlink could escape
    the volume.
    """
    for folder in folders(state):
        entries = [] if folder.is_symlink() or not folder.is_dir() else list(folder.iterdir())
        odd = [path.name for path in entries if path.is_symlink() or not (path.is_file() or path.name == PARENT)]
        if odd or not entries:
            name = ", ".join(odd) or folder.name
            raise DriverError(f"Invalid checkpoint: {name} is not a regular file")


def other_ids(state: Path, idmap: IdMap) -> tuple[str, str] | None:
    """Return descriptions of a checkpoint's ID map and of `idmap` if they differ, or else None.

    The maps must match because the checkpoint refers to host IDs.

    Raises:
        DriverError: The checkpoint cannot be read.
    """
    there, here = criu_images.user_ids(state), {line for entry in idmap for line in entry.lxc()}
    first, second = (", ".join(sorted(lines)) or "the host's own" for lines in (there, here))
    return None if there == here else (first, second)


def folders(state: Path) -> Iterator[Path]:
    """Yield a checkpoint's directory and those of its earlier pre-dumps."""
    yield state
    while (state := state / PARENT).exists():
        yield state


def words(*logs: Path) -> str:
    """Return the last error lines of the first log file that has any. Logs are streamed because they can be huge."""
    for file in filter(Path.exists, logs):
        with open(file, errors="replace") as lines:
            if found := deque((line for line in lines if any(mark in line for mark in _MARKS)), _WORDS):
                return "".join(found).rstrip()
    return ""
