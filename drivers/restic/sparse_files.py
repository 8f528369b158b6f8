"""Keep the holes of sparse files, by storing those files in a tar archive beside the snapshot of the others.

restic reads holes, which takes hours for a file such as `var/log/lastlog`, and version 0.14 fills them in a restore,
which can exceed the volume's size. Rejected: punching the holes afterwards, which needs that space first.
"""

import os
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import format_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.acl_aliases import TAR_ATTRIBUTES
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.restic.repository import Consume, Repository, Summary

ARCHIVE = "sparse.tar"
_MIN_HOLES = 1 << 20
"""Bytes of holes from which a file counts as sparse."""
_MAX_CANDIDATES = 100_000
_MAX_PATH = 1000
_MAX_HOLES_TO_READ = 64 << 30
_OPTIONS = ("--numeric-owner", *TAR_ATTRIBUTES, "--no-wildcards", "--no-unquote")
_RECORDS = "--record-size=128K"


async def find(tree: Path, budget: int) -> list[str]:
    """Return the sorted relative paths of the files in a tree that go into the archive.

    Besides the sparse files, these are the symlinks whose target is not ASCII: restic 0.14 alters any but UTF-8.

    Args:
        budget: Bytes that the paths may take on a command line. The files with the largest holes come first.

    Raises:
        DriverError: The other files have so many holes that restic would read zeros for hours.
    """
    candidates: list[tuple[int, str]] = []
    unlisted = 0
    rest = b""
    files = ("-type", "f", "-size", f"+{_MIN_HOLES - 1}c", "-printf", r"%s %b %P\0")
    links = ("-type", "l", "-lname", "*[! -~]*", "-printf", r"0 0 %P\0")
    async with sandbox.running(
        "find",
        "/tree",
        *files,
        "-o",
        *links,
        name="find",
        reads={"/tree": tree},
        stdout=subprocess.PIPE,
        allowed=(0, 1),
    ) as process:
        assert process.stdout is not None
        async for data in process.stdout:
            *records, rest = (rest + data).split(b"\0")
            for size, blocks, name in (record.split(b" ", 2) for record in records):
                missing = int(size) - 512 * int(blocks)
                if len(candidates) >= _MAX_CANDIDATES or len(name) > _MAX_PATH:
                    unlisted += missing if missing > 0.99 * int(size) else 0  # Compression does not save that much.
                elif missing >= _MIN_HOLES or size == b"0":
                    candidates.append((missing, os.fsdecode(name)))
    names, left = await trio.to_thread.run_sync(_choose, tree, candidates, budget)
    if unlisted + left > _MAX_HOLES_TO_READ:
        raise DriverError(
            f"Cannot back up {format_size(unlisted + left)} of holes in sparse files: there are too many sparse "
            f"files, or their paths have more than {_MAX_PATH} bytes. Delete or move those files"
        )
    return names


def _choose(tree: Path, candidates: list[tuple[int, str]], budget: int) -> tuple[list[str], int]:
    """Return the candidates that fit into the budget, and the bytes of holes in the others."""
    names = []
    left = 0
    with Root(tree, ()) as root:
        for missing, name in sorted(candidates, reverse=True):
            if missing and not _has_hole(root, name):  # It is small on disk because the file system compresses it.
                continue
            budget -= 2 * len(os.fsencode(name)) + 100
            if budget < 0:
                left += missing
            else:
                names.append(name)
    return sorted(names), left


def _has_hole(root: Root, name: str) -> bool:
    with suppress(OSError), open(root.open(name)[0], "rb", buffering=0) as file:
        return file.seek(0, os.SEEK_HOLE) < file.seek(0, os.SEEK_END)
    return False


async def back_up(repository: Repository, tree: Path, names: Sequence[str], host: str, tags: Sequence[str]) -> Summary:
    """Save the files that `find` has returned. After an error, an incomplete snapshot may remain."""
    argv = ("tar", "--format=posix", "--sparse", *_OPTIONS, _RECORDS, "-cf", "-", "-C", "/tree", "--", *names)
    async with sandbox.running(*argv, name="tar", reads={"/tree": tree}, stdout=subprocess.PIPE) as tar:
        assert isinstance(tar.stdout, trio.lowlevel.FdStream)
        os.set_blocking(tar.stdout.fileno(), True)  # Only restic reads from it.
        return await repository.back_up_stream(tar.stdout.fileno(), ARCHIVE, host, tags)


async def restore(repository: Repository, tags: Sequence[str], target: Path, names: Sequence[str]) -> None:
    """Extract saved files into a directory. Call this before restic restores the rest, and the directories' modes."""
    argv = ("tar", "-p", *_OPTIONS, "--read-full-records", "-xf", "-", "-C", "/tree", "--", *names)
    async with sandbox.running(*argv, name="tar", writes={"/tree": target}, stdin=subprocess.PIPE) as tar:
        stdin = tar.stdin
        assert stdin is not None
        with suppress(trio.BrokenResourceError):  # tar has all that it needs, or reports its own error.
            await repository.stream(tags, f"/{ARCHIVE}", stdin.send_all)
        await stdin.aclose()


async def stream(repository: Repository, tags: Sequence[str], name: str, consume: Consume) -> None:
    """Pass the contents of a saved file to `consume`, with zeros for its holes. Raises DriverError for a link."""
    argv = ("tar", *_OPTIONS, "--read-full-records", "--to-stdout", "-xf", "-", "--", name)
    is_empty = True
    async with sandbox.running(*argv, name="tar", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tar:
        stdin = tar.stdin
        assert stdin is not None and tar.stdout is not None

        async def feed() -> None:
            async with stdin:
                with suppress(trio.BrokenResourceError):
                    await repository.stream(tags, f"/{ARCHIVE}", stdin.send_all)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(feed)
                async for block in tar.stdout:
                    is_empty = False
                    await consume(bytes(block))
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
    if is_empty:
        raise DriverError("The file is saved as a link, so it cannot be downloaded. Restore it instead")
