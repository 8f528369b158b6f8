"""Measure how much memory a process keeps after its threads have freed all of theirs."""

import ctypes
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lxdnode.node.machinery.garbage_collector import tune_malloc

THREADS = 8
MIB_PER_THREAD = 2


def _resident_kib() -> int:
    return int(re.findall(r"RssAnon:\s+(\d+)", Path("/proc/self/status").read_text())[0])


def print_kept_kib() -> None:
    """Let several threads use memory at the same time, release it as the daemon does, and print what remains."""
    tune_malloc()
    before = _resident_kib()
    all_allocated = threading.Barrier(THREADS)

    def use_memory(number: int) -> None:
        blocks = [bytes([number]) * 2**18 for _ in range(4 * MIB_PER_THREAD)]
        all_allocated.wait()
        blocks.clear()

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(use_memory, range(1, THREADS + 1)))
    ctypes.CDLL(None).malloc_trim(0)
    print(_resident_kib() - before)
