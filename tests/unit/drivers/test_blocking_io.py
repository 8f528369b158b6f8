"""Calls for many containers share one thread, and a container that blocks it holds up nothing for long."""

import threading
from collections.abc import Callable
from unittest.mock import Mock

from lxdnode.drivers.linux import blocking_io


async def test_calls_share_one_thread_and_failures_are_left_out() -> None:
    calls: dict[int, Callable[[], int]] = dict.fromkeys(range(100), threading.get_ident)
    calls[50] = Mock(side_effect=OSError)
    results = await blocking_io.run_until_blocked(calls, 60)
    assert results.keys() == calls.keys() - {50}
    assert len(set(results.values()) - {threading.get_ident()}) == 1


async def test_blocked_call_ends_the_pass_and_holds_a_limited_number_of_threads() -> None:
    release = threading.Event()
    blocked, later = Mock(side_effect=release.wait), Mock()
    try:
        for _ in range(3 * blocking_io._MAX_SHARED_THREADS):
            assert await blocking_io.run_until_blocked({"blocked": blocked, "later": later}, 0.01) == {}
        assert blocked.call_count <= blocking_io._MAX_SHARED_THREADS
        assert not later.called
    finally:
        release.set()
