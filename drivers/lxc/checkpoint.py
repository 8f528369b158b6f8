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
from lxdnode.drivers.linux.cgroup import MOUNTS, Layout, freeze_setting
from lxdnode.drivers.linux.idmap import IdMap, to_host
from lxdnode.drivers.linux.process import Process, parent
from lxdnode.drivers.linux.process import read_strings as arguments_of
from lxdnode.drivers.lxc.config_file import Configuration, cgroup_names, device_rules, has_device_rules
from lxdnode.drivers.lxc.criu import external_mounts
from lxdnode.drivers.lxc.criu import images as criu_images
from lxdnode.drivers.lxc.criu.dump_args import PARENT_DIRECTORY, DumpTarget, dump_arguments
from lxdnode.drivers.lxc.forkserver.client import ForkServer

_MAX_ERROR_LINES = 20
"""Maximum log lines to include in an error message."""
_ERROR_MARKERS = ("Error", "Warn", "ERROR")
_DUMP_SCRIPT = """\
#!{python} -IS
import os, socket, sys
if os.environ.get("CRTOOLS_SCRIPT_ACTION") == "post-dump":
    with socket.socket(socket.AF_UNIX) as spawner:
        spawner.connect({socket!r})
        sys.exit(not spawner.recv(1))
"""
"""CRIU action script that blocks after the dump until the fork server confirms. EOF aborts the dump."""

_SCRIPT_NAME, _PID = "restore-script", "restore-pid"
_IDMAP_MISMATCH = (
    "The checkpoint was taken with a different ID map ({}) than the container has now ({}). Restore the "
    "previous map (security.idmap.*, security.privileged), or start it without its checkpoint (--stateless)"
)
_RESTORE_SCRIPT = """\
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
from lxdnode.drivers.lxc.device_cgroup import restrict
restrict(sys.argv[2], sys.argv[3:])"""
_DISABLE_SYMLINKS = """\
import sys
sys.path.append(sys.argv[1])
from lxdnode.drivers.lxc.criu.mount_checks import follow_no_links
follow_no_links(int(sys.argv[2]))"""
_CHECK_MOUNTS = """\
import sys
sys.path.append(sys.argv[1])
from lxdnode.drivers.lxc.criu.mount_checks import check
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
async def dumped(
    spawner: ForkServer, subject: DumpTarget, state: Path, directory: Path, *, stop: bool
) -> AsyncIterator[None]:
    """Checkpoint a container, and keep its processes frozen during the `async with` block.

    Inside the block, the container's files are consistent with the checkpoint. The processes always resume if the block
    or the dump fails, or if the daemon exits.

    Args:
        state: Directory for the checkpoint. It must contain nothing but earlier pre-dumps.
        directory: Directory for temporary files.
        stop: Kill the processes after the block instead of resuming them.

    Raises:
        DriverError: CRIU failed.
    """
    script, hook = directory / "dump-script", directory / "dump-socket"
    hook.unlink(missing_ok=True)
    script.write_text(_DUMP_SCRIPT.format(python=sys.executable, socket=str(hook)))
    script.chmod(0o700)
    arguments = await trio.to_thread.run_sync(dump_arguments, "dump", subject, state)
    arguments += ["--action-script", str(script), *([] if stop else ["--leave-running"])]
    reading, writing = os.pipe2(os.O_CLOEXEC)
    try:
        async with _errors_from_logs(state / "dump.log"):
            channel, _ = await spawner.open("dump", reading, arguments=arguments, socket=str(hook))
        try:
            await trio.to_thread.run_sync(external_mounts.check_mounts, state)  # Fail now rather than at restore time.
            yield
            os.write(writing, b"y")
            async with _errors_from_logs(state / "dump.log"):
                await channel.receive()
        finally:
            channel.close()
    finally:
        os.close(reading)
        os.close(writing)
        script.unlink()
        hook.unlink(missing_ok=True)


@asynccontextmanager
async def _errors_from_logs(*logs: Path) -> AsyncIterator[None]:
    """Replace a `DriverError`'s message with the error lines of the first log file that has any."""
    try:
        yield
    except DriverError as error:
        raise DriverError(await trio.to_thread.run_sync(log_errors, *logs) or str(error)) from None


class Checkpoint(NamedTuple):
    """A checkpoint to restore.

    Attributes:
        veth_ends: Maps each NIC's name in the container to its veth end that is waiting on the host.
        frozen: Leave the processes frozen, without letting any of them run.
    """

    directory: Path
    veth_ends: Mapping[str, str]
    frozen: bool = False


async def restore(
    spawner: ForkServer, directory: Path, configuration: Configuration, file: Path, kept: Checkpoint, layout: Layout
) -> str:
    """Restore a container's processes from a checkpoint and return init's PID.

    Raises:
        DriverError: The checkpoint is invalid or incompatible, or CRIU failed.
    """
    state = kept.directory
    await trio.to_thread.run_sync(require_regular_files, state)
    if differ := await trio.to_thread.run_sync(idmap_mismatch, state, configuration.idmap):
        raise DriverError(_IDMAP_MISMATCH.format(*differ))
    alike = await trio.to_thread.run_sync(external_mounts.check_mounts, state)
    await trio.to_thread.run_sync(external_mounts.mark_duplicates_external, state)
    await trio.to_thread.run_sync(external_mounts.add_host_flags, state, configuration)
    name, subdirectory = configuration.name, configuration.lxc_log.parent
    arguments = ["-q", "-v", "-r", "-n", name, "-P", str(directory), "--rcfile", str(file), "-D", str(state)]
    files = {"state": str(state), "folder": str(subdirectory), "console": str(configuration.console)}
    script = _write_script(subdirectory, configuration, layout, kept.frozen)
    owner = to_host(configuration.idmap, 0, 0) if configuration.idmap else (0, 0)
    wanted = {"arguments": arguments, "owner": owner, "ends": dict(kept.veth_ends), "alike": alike, "script": script}
    async with _errors_from_logs(state / "restore.log", configuration.lxc_log):
        return await spawner.request("restore", path=str(directory), name=name, **wanted, **files)


def abort_restore(directory: Path) -> bool:
    """Abort a running restore, which then fails, and return whether there was one.

    A restore hangs forever if one of the open files was replaced by a FIFO. The restored init is killed so that CRIU
    cleans up. Killing CRIU would leak the processes, so that is done only if there is no init yet.

    Args:
        directory: The container's log directory.
    """
    try:
        criu = Process.open(int((directory / _PID).read_text()))
        if criu is None or os.fsencode(directory / _SCRIPT_NAME) not in arguments_of(criu.pid, "cmdline"):
            return False  # The PID has been reused.
        return (_restored_init(criu.pid) or criu).signal(signal.SIGKILL)
    except (OSError, ValueError):  # No restore is running, or it has only just begun.
        return False


def _restored_init(criu: int) -> Process | None:
    """Return the init process that CRIU is restoring, or None. CRIU traces it but is not its parent."""
    for children in Path(f"/proc/{parent(criu)}/task").glob("*/children"):
        for child in map(int, children.read_text().split()):
            proc = Process.open(child)
            if proc and f"\nTracerPid:\t{criu}\n".encode() in Path(f"/proc/{child}/status").read_bytes():
                return proc
    return None


def _write_script(directory: Path, configuration: Configuration, layout: Layout, frozen: bool) -> str:
    """Write the restore action script and return its path. With `frozen`, the script leaves the processes frozen."""
    group, rules, hold = cgroup_names(configuration.group)[0], list[str](), ":"
    if has_device_rules(layout):
        rules += _device_rule_commands(layout, group, device_rules(configuration))
    if frozen:
        freezer, frozen_value = freeze_setting(layout, group)
        hold = _echo_command(frozen_value, freezer)
    script = directory / _SCRIPT_NAME
    begin = "\n".join([f"echo $PPID > {shlex.quote(str(directory / _PID))}", *rules])
    script.write_text(
        _RESTORE_SCRIPT.format(begin=begin, bind=_python(_DISABLE_SYMLINKS), look=_python(_CHECK_MOUNTS), resume=hold)
    )
    script.chmod(0o700)
    return str(script)


def _device_rule_commands(layout: Layout, group: str, rules: Iterable[str]) -> Iterator[str]:
    """Yield shell commands that apply the device cgroup rules, which liblxc does only on a normal start.

    They must run before CRIU recreates child cgroups: cgroup v1 then no longer allows resetting the rules, and CRIU
    ignores a failure of its last script.
    """
    if layout.version("devices") == 1:
        devices = layout.hierarchies["devices"] / group
        yield _echo_command("a", devices / "devices.deny")
        yield from (_echo_command(rule, devices / "devices.allow") for rule in rules)
    else:
        yield _python(_RESTRICT, str((layout.unified or MOUNTS) / group), *rules)


def _python(program: str, *args: str) -> str:
    """Return a shell command that runs a Python snippet with this package's import path as its first argument."""
    return shlex.join([sys.executable, "-I", "-S", "-c", program, str(Path(__file__).parents[3]), *args])


def _echo_command(text: str, file: Path) -> str:
    return f"echo {shlex.quote(text)} > {shlex.quote(str(file))}"


def require_regular_files(state: Path) -> None:
    """Raise `DriverError` unless a checkpoint directory contains only regular files.

    It may come from an untrusted snapshot or backup. Root reads, writes and chowns its files, so a symlink could escape
    the volume.
    """
    for directory in directories(state):
        entries = [] if directory.is_symlink() or not directory.is_dir() else list(directory.iterdir())
        unsafe = [
            path.name for path in entries if path.is_symlink() or not (path.is_file() or path.name == PARENT_DIRECTORY)
        ]
        if unsafe or not entries:
            name = ", ".join(unsafe) or directory.name
            raise DriverError(f"Invalid checkpoint: {name} is not a regular file")


def idmap_mismatch(state: Path, idmap: IdMap) -> tuple[str, str] | None:
    """Check whether a checkpoint was taken with a different ID map than the container's current `idmap`.

    The maps must match because the checkpoint refers to host IDs.

    Returns:
        None if the maps are equal, or else descriptions of the checkpoint's map and of `idmap`.

    Raises:
        DriverError: The checkpoint cannot be read.
    """
    dumped_idmap, here = criu_images.read_idmap(state), {line for entry in idmap for line in entry.lxc()}
    first, second = (", ".join(sorted(lines)) or "the host's own" for lines in (dumped_idmap, here))
    return None if dumped_idmap == here else (first, second)


def directories(state: Path) -> Iterator[Path]:
    """Yield a checkpoint's directory and those of its earlier pre-dumps."""
    yield state
    while (state := state / PARENT_DIRECTORY).exists():
        yield state


def log_errors(*logs: Path) -> str:
    """Return the last error lines of the first log file that has any. Logs are streamed because they can be huge."""
    for file in filter(Path.exists, logs):
        with open(file, errors="replace") as lines:
            if error_lines := deque(
                (line for line in lines if any(mark in line for mark in _ERROR_MARKERS)), _MAX_ERROR_LINES
            ):
                return "".join(error_lines).rstrip()
    return ""
