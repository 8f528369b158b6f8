"""Validate compression settings for images and backups, and run the compressors.

A setting is an algorithm with optional flags, such as `zstd`, `xz -9` or `none`.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO

import trio
import zlib_ng

from lxdnode.drivers import sandbox
from lxdnode.drivers.command import install_advice
from lxdnode.drivers.errors import DriverError

Transform = Callable[[IO[bytes]], Iterable[bytes]]
"""Reads a tar stream, and yields the blocks to compress instead. It runs in a thread."""
GZIP = (os.path.realpath(sys.executable), "-S", "/gzip/parallel_gzip.py")
"""The command that replaces `gzip` in a sandbox that mounts `GZIP_FILES`."""
GZIP_FILES = {
    GZIP[-1]: Path(__file__).resolve().with_name("parallel_gzip.py"),
    "/gzip/zlib_ng": Path(zlib_ng.__file__).resolve().parent,
    **{prefix: Path(prefix) for prefix in {os.path.realpath(sys.base_prefix)} - {"/usr"}},
}
PROGRAMS = ("bzip2", "gzip", "lzma", "pigz", "pzstd", "xz", "zstd")
"""Compressors whose output can be unpacked again."""
SQUASHFS = "squashfs"
_TAR2SQFS = ("tar2sqfs", "--quiet", "--force", "--compressor", "xz", "/proc/self/fd/1")
"""Converts a tarball to squashfs. Its stdout must be a regular file."""
_OPTION = re.compile(r"--?[A-Za-z0-9][A-Za-z0-9=,%-]*")
_XZ_OPTIONS = ("-T", "--threads", "-M", "--memlimit", "--memlimit-compress", "--block-size", "-C", "--check")
_TAKES_VALUE = {
    "lzma": _XZ_OPTIONS,
    "pigz": ("-p", "--processes", "-b", "--blocksize"),
    "pzstd": ("-p", "--processes"),
    "xz": _XZ_OPTIONS,
    "zstd": ("--threads", "--block-size"),
}
"""The options whose value may be a separate word. After any other, the word would be the name of a file."""
_MAX_CHEAP_LEVEL = {"lzma": 6, "xz": 6, "zstd": 19}
_VALUE = re.compile(r"[A-Za-z0-9]+%?")


def check(name: str) -> None:
    """Validate a compression algorithm and its options.

    Raises:
        ValueError: The algorithm is unsupported or not installed, or an option is malformed.
    """
    program, *options = name.split() or [""]
    if name == SQUASHFS:
        if shutil.which(_TAR2SQFS[0], path=sandbox.PATH) is None:
            raise ValueError('exec: "tar2sqfs": executable file not found in $PATH: install squashfs-tools-ng')
        return
    if program not in ("none", *PROGRAMS) or not _are_options(program, options):
        raise ValueError(f'Invalid compression algorithm "{name}"')
    if program != "none" and shutil.which(program, path=sandbox.PATH) is None:
        raise ValueError(f'exec: "{program}": executable file not found in $PATH. {install_advice(program)}')


def is_cheap(name: str) -> bool:
    """Return whether a valid setting has at most a moderate level. Other options can take gigabytes, or never end."""
    program, *options = name.split()
    levels = range(_MAX_CHEAP_LEVEL.get(program, 9) + 1)
    return set(options) <= {f"-{level}" for level in levels}


def _are_options(program: str, words: list[str]) -> bool:
    """Return whether all words are options or their values."""
    remaining = iter(words)
    for word in remaining:
        if not _OPTION.fullmatch(word):
            return False
        if word in _TAKES_VALUE.get(program, ()) and not _VALUE.fullmatch(next(remaining, "")):
            return False
    return True


def _command(name: str) -> tuple[str, ...]:
    """Return the command that compresses stdin to stdout. squashfs needs a file as stdout.

    Raises:
        DriverError: The algorithm is unknown or not installed.
    """
    try:
        check(name)
    except ValueError as error:
        raise DriverError(str(error)) from None
    program, *options = name.split()
    if program == "none":
        return ("cat",)
    if program == "gzip" and not options:
        return GZIP
    if program == SQUASHFS:
        return _TAR2SQFS
    if program in ("gzip", "pigz"):
        options.append("-n")  # Omit the timestamp, so that equal content has the same fingerprint.
    if program == "xz":  # All CPUs, as is xz's own default from version 5.6. A client's -T comes later and wins.
        options.insert(0, "-T0")
    if program == "lzma":  # On Debian it is a symlink through /etc/alternatives, which the sandbox does not have.
        program, options = "xz", ["--format=lzma", *options]
    return (program, "-c", *options)


@asynccontextmanager
async def compressing(
    tar: trio.Process, name: str, stdout: int, transform: Transform | None = None
) -> AsyncIterator[trio.Process]:
    """Compress the piped output of `tar` in the sandbox, bypassing the event loop, and yield the compressor.

    Args:
        name: Compression algorithm with its options.
        stdout: The compressor's output: a descriptor, or `subprocess.PIPE`.

    Raises:
        DriverError: The algorithm is unknown, or the compressor failed.
    """
    argv = _command(name)
    program = "gzip" if argv == GZIP else argv[0]
    sandboxed = partial(sandbox.running, *argv, name=program, reads=GZIP_FILES if argv == GZIP else {}, stdout=stdout)
    if transform is None:
        with _detach(tar.stdout, "rb") as source:
            async with sandboxed(stdin=source.fileno()) as compressor:
                yield compressor
        return
    async with sandboxed(stdin=subprocess.PIPE) as compressor:
        # The thread needs no cancellation: it owns its pipes, and ends with the two processes.
        thread = ThreadPoolExecutor(1)
        copied = thread.submit(_copy, _detach(tar.stdout, "rb"), _detach(compressor.stdin, "wb"), transform)
        thread.shutdown(wait=False)
        yield compressor
    await trio.to_thread.run_sync(copied.result, abandon_on_cancel=True)


def _detach(pipe: object, mode: str) -> IO[bytes]:
    """Take a process's pipe away from trio, and return it as a blocking file."""
    assert isinstance(pipe, trio.lowlevel.FdStream)
    descriptor = os.dup(pipe.fileno())
    pipe.close()
    os.set_blocking(descriptor, True)
    return open(descriptor, mode)


def _copy(source: IO[bytes], target: IO[bytes], transform: Transform) -> None:
    with suppress(BrokenPipeError), source, target:  # The compressor's exit status reports why it stopped reading.
        target.writelines(transform(source))
