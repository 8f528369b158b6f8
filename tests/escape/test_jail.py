"""A tool that an archive or a stream has taken over, against the walls of its jail."""

import pytest

from lxdnode.drivers import jail

_WAYS = {
    # A copy of /proc that is not read-only, in which it could set the host's core_pattern.
    "open_tree_attr": 'libc.syscall(467, -100, b"/proc", 1, (ctypes.c_uint64 * 4)(0, 1, 0, 0), 32)',
    # It would be handed each file that anybody opens in the file system of /usr, open for writing.
    "fanotify": "libc.fanotify_init(0, os.O_RDWR)",
}


@pytest.mark.parametrize("way", _WAYS)
async def test_a_tool_gets_no_descriptor_that_leads_out(way: str) -> None:
    program = f"import ctypes, os; libc = ctypes.CDLL(None); print({_WAYS[way]})"
    assert await jail.run("/usr/bin/python3", "-c", program) == b"-1\n"
