"""What pools with a disk of their own stand on: a file of the state directory, or a block device.

Owns how large such a file is, and that no device is taken on which something is; refuses to know what is made there."""

import os
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import tree

logger = structlog.get_logger(__name__)
GIB = 1 << 30
_SHARE, _LEAST, _MOST = 5, 15, 100
END = 1 << 20
"""Bytes at the end of a device that are left alone. Members of a RAID say there what they are: root in a container
could make the device look like one, so that nobody finds the pool after a reboot."""


def usual_size(directory: Path) -> int:
    """GiB of a file for which nobody gave a size: a fifth of the file system that holds it, from 15 to 100."""
    space = os.statvfs(directory)
    return min(max(space.f_blocks * space.f_frsize // _SHARE // GIB, _LEAST), _MOST)


def make_file(file: Path, size: int) -> None:
    """Makes a file of `size` bytes, which takes room only as it fills."""
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    file.touch(mode=0o600)
    os.truncate(file, size)


async def grow(file: Path, size: str, spread: Callable[[], Awaitable[object]]) -> None:
    """Enlarges the file of a pool that is in use to `size`; `spread` has the pool take the new room. Nothing when it is
    that large, or there is none. Can be repeated after a crash. DriverError."""
    wanted, unfinished = parse_size(size), trio.Path(file.with_name(f".{file.name}.grows"))
    if not await trio.Path(file).exists():
        return
    present = (await trio.Path(file).stat()).st_size
    if present > wanted or (present == wanted and not await unfinished.exists()):
        return
    await unfinished.touch()
    await tree.sync_names(file.parent)
    try:
        os.truncate(file, wanted)
    except OSError as error:
        await unfinished.unlink()
        raise DriverError(f"{file} cannot grow to {size}: {error.strerror}. Give a smaller size") from None
    await tree.sync_device(file)
    if loop := await loop_of(file):
        await run("losetup", "--set-capacity", loop)
    await spread()
    await unfinished.unlink()


async def loop_of(file: Path) -> str:
    """The block device that shows a file, "" for none. DriverError."""
    return os.fsdecode(await run("losetup", "--noheadings", "--output", "NAME", "--associated", file)).strip()


async def bypass_cache(file: Path) -> None:
    """Has the loop device of a file read and write the disk itself. Else all is in memory twice, and each sync of the
    pool copies it first. Some file systems and disks cannot, and go on as before."""
    try:
        await run("losetup", "--direct-io=on", await loop_of(file))
    except DriverError as error:
        logger.info("the file of a pool stays in the host's cache", file=str(file), why=str(error))


def given(source: str) -> Path:
    """The block device that somebody gave as `source`. DriverError when it is none."""
    device = Path(source)
    if device.is_file():
        raise DriverError("custom loop file locations are not supported")
    if not device.is_block_device():
        raise DriverError('invalid "source" property')
    return device


def usable(device: Path) -> int:
    """The bytes of a block device without its end."""
    with device.open("rb") as opened:
        return opened.seek(0, os.SEEK_END) - END


async def require_blank(device: Path) -> None:
    """DriverError when anything is on a block device."""
    if await probe(device, "TYPE") or await probe(device, "PTTYPE"):
        raise DriverError(f'{device} holds data already. When they may go, run "wipefs --all {device}" and try again')


async def probe(device: Path, tag: str, kinds: Iterable[str] = ()) -> str:
    """What blkid finds on a device (TYPE, UUID), "" for nothing. `kinds`: the file systems that count, all else that it
    knows if none is given. Who fills a file system down to the end of its device chooses what lies there, where members
    of a RAID say so."""
    only = ("--match-types", ",".join(kinds)) if kinds else ()
    return await ask("blkid", "--probe", *only, "--match-tag", tag, "--output", "value", str(device))


async def ask(*words: str) -> str:
    """The answer of a tool, "" when it finds nothing."""
    done = await trio.run_process(words, capture_stdout=True, check=False)
    return os.fsdecode(done.stdout).strip()
