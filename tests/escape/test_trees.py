"""Tools walk the trees of containers that run: a directory that becomes a link at the right moment leads nowhere."""

import os
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.pack import pack
from lxdnode.drivers.storage import archive, stream, tree
from tests.escape.conftest import Outside

_FILES = 400
_SWAP = """\
import ctypes, os, sys
os.chdir(sys.argv[1])
libc = ctypes.CDLL(None)
print(flush=True)
while True:
    libc.renameat2(-100, b"folder", -100, b"link", 2)
"""
"""Gives a directory and a link each other's name, without a moment in which one is missing."""


@pytest.fixture
def racing(tmp_path: Path, outside: Outside) -> Iterator[Path]:
    """A volume in which a directory of files is now and then a link to files of the host with the same names."""
    volume = tmp_path / "volume"
    (volume / "rootfs/folder").mkdir(parents=True)
    (volume / "rootfs/link").symlink_to(outside.path)
    for number in range(_FILES):
        (volume / f"rootfs/folder/{number}").write_text("of the container")
        (outside.path / str(number)).write_text(outside.secret)
    with subprocess.Popen([sys.executable, "-c", _SWAP, volume / "rootfs"], stdout=subprocess.PIPE) as swapping:
        assert swapping.stdout is not None and swapping.stdout.readline()
        yield volume
        swapping.kill()


async def copied(volume: Path, target: Path) -> None:
    await tree.copy(volume, target)


async def filled(volume: Path, target: Path) -> None:
    await tree.fill(volume, target)


async def sent(volume: Path, target: Path) -> None:
    await stream.receive(stream.send(volume), target)


async def exported(volume: Path, target: Path) -> None:
    tarball = target.with_name("tarball")
    await archive.pack(tarball, volume, {}, {}, "xz", b"key")
    await archive.unpack(await archive.inflate(tarball, target.with_name("plain")), archive.CONTAINER, target)


async def published(volume: Path, target: Path) -> None:
    with open(target / "image", "wb") as file:  # noqa: ASYNC230

        async def write(block: bytes) -> None:
            file.write(block)

        await pack(volume, b"", "none", write)


def taken(folder: Path, secret: str) -> Iterator[Path]:
    """The files that were made and hold a secret."""
    for path in folder.glob("[0-9]*/**/*"):
        if path.is_file() and not path.is_symlink() and secret.encode() in path.read_bytes():
            yield path


@pytest.mark.parametrize("work", [copied, filled, sent, exported, published])
async def test_no_tool_reads_what_is_outside(
    racing: Path, tmp_path: Path, outside: Outside, work: Callable[[Path, Path], Awaitable[None]]
) -> None:
    for number in range(6):
        target = tmp_path / str(number)
        target.mkdir()
        try:
            await work(racing, target)
        except DriverError:
            continue  # It noticed the change: that is no harm.
    assert not list(taken(tmp_path, outside.secret))


@dataclass
class SlowToFreeze:
    """A container that still changes a file a second after it was told to stand still."""

    file: Path

    @asynccontextmanager
    async def __call__(self) -> AsyncIterator[None]:
        await trio.sleep(1)
        self.file.write_text("late")
        yield

    async def ended(self) -> None:
        await trio.sleep_forever()


async def test_nothing_is_kept_that_was_copied_before_a_container_stood_still(tmp_path: Path) -> None:
    """Such a copy was of no one moment, and by a link it could have files of the host's /proc."""
    volume, target = tmp_path / "volume", tmp_path / "target"
    volume.mkdir()
    target.mkdir()
    (volume / "file").write_text("early")
    await tree.fill(volume, target, still=SlowToFreeze(volume / "file"))
    assert (target / "file").read_text() == "late"


async def test_cp_needs_no_help_with_directories_that_are_read_only(tmp_path: Path) -> None:
    """It has no real /proc. rsync, which takes over when it fails, would read this hole for minutes."""
    volume, target = tmp_path / "volume", tmp_path / "target"
    (volume / "root/closed").mkdir(parents=True)
    target.mkdir()
    with (volume / "root/closed/sparse").open("wb") as file:
        file.truncate(1 << 40)
    os.mkfifo(volume / "root/pipe")
    modes = {"root": 0o2555, "root/closed": 0, "root/closed/sparse": 0o4444, "root/pipe": 0o462}
    for name, mode in modes.items():
        (volume / name).chmod(mode)
    with trio.fail_after(20):
        await tree.fill(volume, target)
    assert {name: (target / name).stat().st_mode & 0o7777 for name in modes} == modes
