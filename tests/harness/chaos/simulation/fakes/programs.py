"""The programs that the storage drivers run in the sandbox, such as cp and rsync. Any real process is an error."""

import os
import re
import stat
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers import command, sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import fsync, mountinfo, project_quota
from lxdnode.drivers.storage import fsutil, rsync
from tests.harness.chaos.simulation import disk, trees
from tests.harness.chaos.simulation.fakes.patches import Patches, returning
from tests.harness.chaos.simulation.world import pause, world


@contextmanager
def failing_as(name: str) -> Iterator[None]:
    """Turn an OSError into the error that a failed program called `name` would cause."""
    try:
        yield
    except OSError as error:
        raise DriverError(f"{name} failed: {command._error_message(str(error).encode())}") from None


class Output:
    """The stdout of a program that has ended."""

    def __init__(self, data: bytes = b"") -> None:
        self._data = data

    async def receive_some(self, _max_bytes: int = 0) -> bytes:
        data = self._data
        self._data = b""
        return data

    def __aiter__(self) -> "Output":
        return self

    async def __anext__(self) -> bytes:
        if not self._data:
            raise StopAsyncIteration
        return await self.receive_some()

    async def aclose(self) -> None:
        pass


@dataclass
class _Process:
    stdout: Output


@dataclass(frozen=True)
class _Call:
    """The arguments of a program, and the paths that its sandbox has."""

    argv: Sequence[str]
    mounts: sandbox.Mounts

    def path(self, index: int) -> Path:
        """Return the path on the host for an argument."""
        _root, top, *below = Path(self.argv[index]).parts
        return Path(os.path.realpath(self.mounts[f"/{top}"]), *below)

    @property
    def excluded(self) -> list[str]:
        """The names in the top directory that rsync leaves alone."""
        matches = (re.fullmatch(r"--(?:exclude=|filter=-sr )/(.*)", argument) for argument in self.argv)
        return [match[1] for match in matches if match]


async def _cp(call: _Call) -> bytes:
    await trees.copy(trees.read(call.path(-2)), call.path(-1))
    return b""


async def _rsync(call: _Call) -> bytes:
    await trees.mirror(trees.read(call.path(-2), call.excluded), call.path(-1), call.excluded)
    return b""


async def _compare(call: _Call) -> bytes:
    return b"" if trees.read(call.path(-2), call.excluded) == trees.read(call.path(-1), call.excluded) else b"differs"


async def _rm(call: _Call) -> bytes:
    if os.path.lexists(call.path(-1)):
        trees.remove(call.path(-1))
    return b""


async def _delete_contents(call: _Call) -> bytes:
    _empty(call.path(1))
    return b""


def _empty(path: Path) -> bool:
    trees.remove_others(trees.directory(), path)
    return True


async def _print_size(call: _Call) -> bytes:
    return b"%d\n" % trees.read(call.mounts["/tree"]).bytes_beyond(None)


async def _print_type(call: _Call) -> bytes:
    if not os.path.lexists(call.path(1)):
        return b""
    return {stat.S_IFDIR: b"d", stat.S_IFLNK: b"l"}.get(stat.S_IFMT(call.path(1).lstat().st_mode), b"f")


async def _nothing(_call: _Call) -> bytes:
    return b""


_PROGRAMS: dict[str, Callable[[_Call], Awaitable[bytes]]] = {
    r"cp .*": _cp,
    r"rsync -aHAXni .*": _compare,
    r"rsync .* /source/ /volume/.*": _rsync,
    r"rm .*": _rm,
    r"du .*|find /tree .*-printf %s\\n": _print_size,
    r"find /tree .*-mindepth 1 -delete": _delete_contents,
    r"find \S+ -maxdepth 0 -printf %y": _print_type,
    # The fake rsync compares contents and splits hard links, so nothing needs to be prepared for it.
    r"touch .*|find /tree .*-exec touch .*|find /tree .*-links \+1 .*-delete": _nothing,
    # Only disks have holes, and they are copied by other code.
    r"find /tree .*-size \+.*": _nothing,
}
"""The fake for each command line, by a regular expression. It returns the output, or raises OSError."""


@asynccontextmanager
async def _running(
    *argv: str, name: str, reads: sandbox.Mounts | None = None, writes: sandbox.Mounts | None = None, **_options: object
) -> AsyncIterator[_Process]:
    line = " ".join(argv)
    program = next((program for pattern, program in _PROGRAMS.items() if re.fullmatch(pattern, line)), None)
    if program is None:
        world.lack_fake(f"the command {line}")
    await pause(0.004, 0.02)
    with failing_as(name):
        output = await program(_Call(argv, {**(reads or {}), **(writes or {})}))
    yield _Process(Output(output))


def _refuse_process(_popen: object, argv: object, *_arguments: object, **_options: object) -> None:
    world.lack_fake(f"the process {argv}")


def _sync_file_system(path: Path) -> None:
    disk.sync(path.resolve(strict=True), whole_file_system=True)


def _empty_if_present(path: Path) -> bool:
    return not path.exists() or _empty(path)


def install(patches: Patches) -> None:
    patches.set(subprocess.Popen, "__init__", _refuse_process)
    patches.replace(sandbox.running, _running)
    patches.replace(rsync._help, returning(""))
    patches.replace(fsutil._empty_if_small, _empty_if_present)
    patches.replace(os.fsync, disk.sync_descriptor)
    patches.replace(os.fdatasync, disk.sync_descriptor)
    patches.replace(fsync.sync_file_system, _sync_file_system)
    patches.replace(mountinfo.mounts, returning([]))
    patches.replace(mountinfo.containing, returning(None))
    patches.replace(mountinfo.writability, returning({}))
    patches.replace(project_quota.is_enforced, returning(False))
