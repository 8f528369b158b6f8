"""A tool that an archive or a stream has taken over, against the walls of its jail."""

import ctypes
import socket
import tempfile

import pytest

from lxdnode.drivers import jail
from lxdnode.drivers.errors import DriverError

_WAYS = {
    # A copy of /proc that is not read-only, in which it could set the host's core_pattern.
    "open_tree_attr": 'libc.syscall(467, -100, b"/proc", 1, (ctypes.c_uint64 * 4)(0, 1, 0, 0), 32)',
    # It would be handed each file that anybody opens in the file system of /usr, open for writing.
    "fanotify": "libc.fanotify_init(0, os.O_RDWR)",
}


async def output_of(program: str) -> str:
    start = "import ctypes, glob, os, socket; libc = ctypes.CDLL(None)"
    with tempfile.TemporaryFile("w+") as output:
        await jail.run("/usr/bin/python3", "-c", f"{start}\n{program}", stdout=output.fileno())
        output.seek(0)
        return output.read().strip()


@pytest.mark.parametrize("way", _WAYS)
async def test_a_tool_gets_no_descriptor_that_leads_out(way: str) -> None:
    assert await output_of(f"print({_WAYS[way]})") == "-1"


@pytest.mark.parametrize("high", [0, 1 << 32])
async def test_a_tool_gives_no_orders_to_a_file_system(high: int) -> None:
    """It could freeze or shut down that of /usr. This call only asks for the size of blocks (FIGETBSZ). The kernel
    ignores the high half of its number."""
    call = f"libc.ioctl(os.open('/usr/bin', 0), ctypes.c_uint64({high} | 2), ctypes.byref(ctypes.c_int()))"
    assert await output_of(f"print({call})") == "-1"


async def test_a_tool_holds_no_device_of_the_host() -> None:
    """It could change the mode of /dev/null."""
    async with jail.running("sh", "-c", "! [ -c /proc/self/fd/0 -o -c /proc/self/fd/1 ]", name="a look"):
        pass


async def test_a_tool_changes_no_program_of_the_host() -> None:
    """The first process is bubblewrap's, which has its libraries from mounts of the host. They opened for writing."""
    links = 'glob.glob(b"/proc/*/map_files/*")'
    assert await output_of(f"print([os.readlink(one) for one in {links} if os.access(one, os.W_OK)])") == "[]"


async def test_a_tool_has_no_shared_memory_of_the_host() -> None:
    libc = ctypes.CDLL(None)
    memory = libc.shmget(0, 4096, 0o600)
    assert memory >= 0
    try:
        assert await output_of(f"print(libc.shmat({memory}, None, 0))") == "-1"
    finally:
        libc.shmctl(memory, 0, None)  # IPC_RMID


async def test_a_tool_sends_nothing_to_a_socket_of_the_host() -> None:
    """One end of a pair can send to any abstract address."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as service:
        service.bind("")
        with pytest.raises(DriverError, match="PermissionError"):
            await output_of(f"socket.socketpair(type=socket.SOCK_DGRAM)[0].sendto(b'x', {service.getsockname()!r})")
