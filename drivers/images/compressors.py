"""Validate compression settings for images and backups, and build the compressor commands.

A setting is an algorithm with optional flags, such as `zstd`, `xz -9` or `none`.
"""

import re
import shutil

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError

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
        raise ValueError(f'exec: "{program}": executable file not found in $PATH')


def is_cheap(name: str) -> bool:
    """Return whether a valid setting has at most a moderate level. Other options can take gigabytes, or never end."""
    program, *options = name.split()
    levels = range(_MAX_CHEAP_LEVEL.get(program, 9) + 1)
    return set(options) <= {f"-{level}" for level in levels}


def _are_options(program: str, words: list[str]) -> bool:
    """Return whether all words are options or their values. tar passes them to a shell, so none needs quoting."""
    remaining = iter(words)
    for word in remaining:
        if not _OPTION.fullmatch(word):
            return False
        if word in _TAKES_VALUE.get(program, ()) and not _VALUE.fullmatch(next(remaining, "")):
            return False
    return True


def command(name: str) -> tuple[str, ...]:
    """Return the command that compresses stdin to stdout, or () for `none`. squashfs needs a file as stdout.

    Raises:
        DriverError: The algorithm is unknown or not installed.
    """
    try:
        check(name)
    except ValueError as error:
        raise DriverError(str(error)) from None
    program, *options = name.split()
    if program == "none":
        return ()
    if program == SQUASHFS:
        return _TAR2SQFS
    if program in ("gzip", "pigz"):
        options.append("-n")  # Omit the timestamp, so that equal content has the same fingerprint.
    if program == "xz":  # All CPUs, as is xz's own default from version 5.6. A client's -T comes later and wins.
        options.insert(0, "-T0")
    if program == "lzma":  # On Debian it is a symlink through /etc/alternatives, which the sandbox does not have.
        program, options = "xz", ["--format=lzma", *options]
    return (program, "-c", *options)


def for_tar(name: str) -> tuple[str, ...]:
    """Return the tar options that select a compression algorithm."""
    argv = command(name)
    return ("-I", " ".join(argv)) if argv else ()
