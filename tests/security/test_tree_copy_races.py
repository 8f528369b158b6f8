"""Copying a running container's files must not follow a directory that is replaced with a symlink."""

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
from lxdnode.drivers.storage import archive, fsutil, tar_transfer
from tests.harness.attacks.guest import Outside

pytestmark = pytest.mark.slow

_FILES = 400
_SWAP = """\
import ctypes, os, sys
os.chdir(sys.argv[1])
libc = ctypes.CDLL(None)
print(flush=True)
while True:
    libc.renameat2(-100, b"folder", -100, b"link", 2)
"""
"""Script that keeps exchanging a directory and a symlink atomically."""


@pytest.fixture
def racing(tmp_path: Path, outside: Outside) -> Iterator[Path]:
    """A volume in which a directory alternates with a symlink to host files of the same names."""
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
    await fsutil.copy(volume, target)


async def filled(volume: Path, target: Path) -> None:
    await fsutil.copy_into_empty(volume, target)


async def sent(volume: Path, target: Path) -> None:
    await tar_transfer.receive(tar_transfer.send(volume), target)


async def exported(volume: Path, target: Path) -> None:
    tarball = target.with_name("tarball")
    await archive.pack(tarball, volume, {}, {}, "xz", b"key")
    await archive.unpack(await archive.decompress(tarball, target.with_name("plain")), archive.CONTAINER, target)


async def published(volume: Path, target: Path) -> None:
    with open(target / "image", "wb") as file:  # noqa: ASYNC230

        async def write(block: bytes) -> None:
            file.write(block)

        await pack(volume, b"", "none", write)


def files_containing(folder: Path, text: str) -> Iterator[Path]:
    """Yield the output files that contain `text`."""
    for path in folder.glob("[0-9]*/**/*"):
        if path.is_file() and not path.is_symlink() and text.encode() in path.read_bytes():
            yield path


@pytest.mark.parametrize("work", [copied, filled, sent, exported, published])
async def test_copy_reads_nothing_outside_volume(
    racing: Path, tmp_path: Path, outside: Outside, work: Callable[[Path, Path], Awaitable[None]]
) -> None:
    for number in range(6):
        target = tmp_path / str(number)
        target.mkdir()
        try:
            await work(racing, target)
        except DriverError:
            continue  # Detecting the change and failing is acceptable.
    assert not list(files_containing(tmp_path, outside.secret))

    # Every attempt may have failed, so show that the race is the only cause, and that the search sees the output.
    calm, control = tmp_path / "calm", tmp_path / "control/0"
    (calm / "rootfs/folder").mkdir(parents=True)
    (calm / "rootfs/link").symlink_to(outside.path)
    (calm / "rootfs/folder/0").write_text("of the container")
    control.mkdir(parents=True)
    await work(calm, control)
    assert list(files_containing(control.parent, "of the container"))
    assert not list(files_containing(control.parent, outside.secret))


@dataclass
class SlowToFreeze:
    """A container that still modifies a file one second after it was told to freeze."""

    file: Path
    disk = None

    @asynccontextmanager
    async def __call__(self) -> AsyncIterator[None]:
        await trio.sleep(1)
        self.file.write_text("late")
        yield

    async def wait_stopped(self) -> None:
        await trio.sleep_forever()


async def test_data_copied_before_freeze_is_not_kept(tmp_path: Path) -> None:
    """Such a copy is inconsistent, and through a symlink it could contain files from the host's /proc."""
    volume, target = tmp_path / "volume", tmp_path / "target"
    volume.mkdir()
    target.mkdir()
    (volume / "file").write_text("early")
    await fsutil.copy_into_empty(volume, target, freezer=SlowToFreeze(volume / "file"))
    assert (target / "file").read_text() == "late"


async def test_cp_handles_read_only_directories_without_rsync_fallback(tmp_path: Path) -> None:
    """cp runs without a real /proc. The rsync fallback would take minutes to read this sparse file."""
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
        await fsutil.copy_into_empty(volume, target)
    assert {name: (target / name).stat().st_mode & 0o7777 for name in modes} == modes
