"""The daemon returns freed memory to the operating system."""

import mmap
import subprocess
from pathlib import Path

import trio
import trio.testing

from lxdnode.node.machinery.garbage_collector import release_free_memory
from tests.harness.programs import python_call, thread_memory

_BLOCK = 100_000  # Below glibc's mmap threshold.


def _is_resident(address: int) -> bool:
    with Path("/proc/self/pagemap").open("rb", buffering=0) as pages:
        pages.seek(address // mmap.PAGESIZE * 8)
        return bool(pages.read(8)[7] & 0x80)


async def test_free_pages_between_live_blocks_are_released(mock_clock: trio.testing.MockClock) -> None:
    blocks = [bytes([1]) * _BLOCK for _ in range(200)]
    freed = [id(block) + _BLOCK // 2 for block in blocks[::2]]
    del blocks[::2]
    assert sum(map(_is_resident, freed)) > 80
    async with trio.open_nursery() as nursery:
        nursery.start_soon(release_free_memory)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(60)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()  # This waits for the worker thread.
    assert sum(map(_is_resident, freed)) < 20


def test_memory_that_threads_have_freed_is_released() -> None:
    """This needs a new process, because glibc keeps the heaps of the threads that have already run."""
    kept_kib = int(subprocess.check_output(python_call(thread_memory.print_kept_kib)))
    assert kept_kib < thread_memory.MIB_PER_THREAD * 1024
