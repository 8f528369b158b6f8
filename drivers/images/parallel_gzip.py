"""A program that compresses stdin to stdout in gzip format with zlib-ng. `-d [PATH]` decompresses instead.

It runs in the sandbox, where it can import only the standard library and `zlib_ng`. Rejected: pigz, which takes five
times the CPU time, and igzip, whose fast levels write over 10% more than gzip.
"""

import fcntl
import os
import shutil
import sys
from contextlib import suppress

from zlib_ng import gzip_ng, gzip_ng_threaded, zlib_ng

_LEVEL = 3
"""A root file system becomes about 5% larger than with gzip's default level."""
_MAX_THREADS = 8
_BLOCK = 256 << 10


def _compress() -> None:
    threads = min(len(os.sched_getaffinity(0)), _MAX_THREADS)  # The output does not depend on their number.
    with gzip_ng_threaded.open(sys.stdout.buffer, "wb", _LEVEL, threads=threads) as output:
        shutil.copyfileobj(sys.stdin.buffer, output, _BLOCK)


def _decompress() -> None:
    with suppress(OSError):  # Not a pipe, or the host limits their size.
        fcntl.fcntl(sys.stdout, fcntl.F_SETPIPE_SZ, 4 * _BLOCK)
    with gzip_ng.open(sys.stdin.buffer if sys.argv[-1] == "-d" else sys.argv[-1]) as source:
        with suppress(BrokenPipeError), open(sys.stdout.fileno(), "wb", closefd=False) as output:
            shutil.copyfileobj(source, output, _BLOCK)
        while source.read(_BLOCK):  # tar stops reading at its end marker, but the checksum comes last.
            pass


if __name__ == "__main__":
    try:
        (_decompress if "-d" in sys.argv else _compress)()
    except (OSError, EOFError, zlib_ng.error) as error:  # type: ignore[misc]  # Its stub is wrong.
        sys.exit(f"gzip: {error}")
