"""The state of a container's processes on the disk: written by CRIU, and made processes again.

Owns the moment in which all processes stand still, and CRIU's words; refuses to
know where a state is kept and what it is for."""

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
"""Most lines of a log in an error."""
_MARKS = ("Error", "Warn", "ERROR")
_SCRIPT = """\
#!{python} -IS
import os, socket, sys
if os.environ.get("CRTOOLS_SCRIPT_ACTION") == "post-dump":
    with socket.socket(socket.AF_UNIX) as spawner:
        spawner.connect({socket!r})
        sys.exit(not spawner.recv(1))
"""
"""What CRIU runs when all is written and nothing runs yet: it takes the other end's word, whose silence is a no."""

_SCRIPT_NAME, _PID = "restore-script", "restore-pid"
_OTHER_IDS = (
    "The processes were stored with other user ids ({}) than the container has now ({}): give it those back "
    "(security.idmap.*, security.privileged), or start it without its state (--stateless)"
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
"""What runs before CRIU (criu.py), whose own word for the step is missing then; what CRIU runs when all is mounted, and
when all is there; and what it runs before the processes go on, and after: between the two it thaws groups of version
1."""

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
    """Whether this host has CRIU."""
    return shutil.which("criu") is not None


async def can_track_memory() -> bool:
    """Whether the kernel tells CRIU which memory a process has changed."""
    try:
        await run("criu", "check", "--feature", "mem_dirty_track")
    except DriverError:
        return False
    return True


@asynccontextmanager
async def dumped(spawner: Spawner, subject: Subject, state: Path, folder: Path, *, stop: bool) -> AsyncIterator[None]:
    """Writes the state of the processes of a container into `state`, where nothing lies but what was written of the
    memory before. Within the block they stand still, and their files are those that the state goes with.

    After it they end (`stop`) or run on. They run on as well when the block fails, when this daemon ends, and when CRIU
    cannot write their state: DriverError with its words. `folder` takes what the work needs meanwhile."""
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
            await trio.to_thread.run_sync(outside.alike, state)  # Else it would be refused when they are to go on.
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
    """Says why something has failed as the first of some logs does that tells."""
    try:
        yield
    except DriverError as error:
        raise DriverError(await trio.to_thread.run_sync(words, *logs) or str(error)) from None


class Kept(NamedTuple):
    """A state to go on from. `ends`: the end inside of each veth pair that waits on the host, by its name inside.
    `held`: the processes are frozen before the first of them runs, and stay so."""

    folder: Path
    ends: Mapping[str, str]
    held: bool = False


async def restore(
    spawner: Spawner, directory: Path, configuration: Configuration, file: Path, kept: Kept, layout: Layout
) -> str:
    """Makes the processes of a container again; returns the pid of init. DriverError with CRIU's words."""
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
    """Ends the return of a container's processes, whose `restore` fails then; False when there is none. It waits for
    ever at a file of theirs that has become a pipe. `folder`: that of the container's log.

    CRIU takes back what it has made when their init ends. When it is killed itself, they stay for ever: only one that
    has no init yet is."""
    try:
        criu = Process.open(int((folder / _PID).read_text()))
        if criu is None or os.fsencode(folder / _SCRIPT_NAME) not in arguments_of(criu.pid, "cmdline"):
            return False  # Another process has the number by now.
        return (_traced(criu.pid) or criu).signal(signal.SIGKILL)
    except (OSError, ValueError):  # There is none, or it has just begun.
        return False


def _traced(criu: int) -> Process | None:
    """The init that CRIU has begun to make, which is no child of its own."""
    for children in Path(f"/proc/{parent(criu)}/task").glob("*/children"):
        for child in map(int, children.read_text().split()):
            found = Process.open(child)
            if found and f"\nTracerPid:\t{criu}\n".encode() in Path(f"/proc/{child}/status").read_bytes():
                return found
    return None


def _write_script(folder: Path, configuration: Configuration, layout: Layout, held: bool) -> str:
    """`held`: see `Kept`."""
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
    """Makes the rules for devices, which liblxc does at a start alone. Before CRIU makes the groups that the container
    has in its own: version 1 takes no rules as a whole then, and CRIU goes on when what it runs last has failed."""
    if layout.version("devices") == 1:
        devices = layout.hierarchies["devices"] / group
        yield _writing("a", devices / "devices.deny")
        yield from (_writing(rule, devices / "devices.allow") for rule in rules)
    else:
        yield _python(_RESTRICT, str((layout.unified or MOUNTS) / group), *rules)


def _python(program: str, *words: str) -> str:
    """Runs a few lines that find our package by their first word."""
    return shlex.join([sys.executable, "-I", "-S", "-c", program, str(Path(__file__).parents[3]), *words])


def _writing(text: str, file: Path) -> str:
    return f"echo {shlex.quote(text)} > {shlex.quote(str(file))}"


def require_plain(state: Path) -> None:
    """DriverError unless a state is a directory of plain files. It may have come with a stranger's snapshot or backup,
    and its files are given away, read and written as root: a link would lead that out of the volume."""
    for folder in folders(state):
        entries = [] if folder.is_symlink() or not folder.is_dir() else list(folder.iterdir())
        odd = [path.name for path in entries if path.is_symlink() or not (path.is_file() or path.name == PARENT)]
        if odd or not entries:
            name = ", ".join(odd) or folder.name
            raise DriverError(f"the kept state of the processes is none: {name} is no plain file")


def other_ids(state: Path, idmap: IdMap) -> tuple[str, str] | None:
    """The id maps of the processes in a state and of the container that is to have them, for people; None when they are
    the same. The processes know the ids that they have on the host. DriverError."""
    there, here = criu_images.user_ids(state), {line for entry in idmap for line in entry.lxc()}
    first, second = (", ".join(sorted(lines)) or "the host's own" for lines in (there, here))
    return None if there == here else (first, second)


def folders(state: Path) -> Iterator[Path]:
    """The directories of a state: its own, and those with what was written of the memory before."""
    yield state
    while (state := state / PARENT).exists():
        yield state


def words(*logs: Path) -> str:
    """The lines that tell what went wrong, of CRIU's log, or else of liblxc's. They may be as long as a container with
    many processes likes."""
    for file in filter(Path.exists, logs):
        with open(file, errors="replace") as lines:
            if found := deque((line for line in lines if any(mark in line for mark in _MARKS)), _WORDS):
                return "".join(found).rstrip()
    return ""
