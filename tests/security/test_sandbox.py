"""Sandbox escapes by an external command that a malicious archive or stream has compromised."""

import ctypes
import socket
import tempfile

import pytest

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError

pytestmark = pytest.mark.slow

_WAYS = {
    # A writable copy of /proc would allow setting the host's core_pattern.
    "open_tree_attr": 'libc.syscall(467, -100, b"/proc", 1, (ctypes.c_uint64 * 4)(0, 1, 0, 0), 32)',
    # fanotify would provide a writable descriptor for every file opened on the file system of /usr.
    "fanotify": "libc.fanotify_init(0, os.O_RDWR)",
}


async def output_of(program: str) -> str:
    start = "import ctypes, glob, os, socket; libc = ctypes.CDLL(None)"
    with tempfile.TemporaryFile("w+") as output:
        await sandbox.run("/usr/bin/python3", "-c", f"{start}\n{program}", stdout=output.fileno())
        output.seek(0)
        return output.read().strip()


@pytest.mark.parametrize("way", _WAYS)
async def test_sandbox_denies_syscalls_that_leak_descriptors(way: str) -> None:
    assert await output_of(f"print({_WAYS[way]})") == "-1"


@pytest.mark.parametrize("high", [0, 1 << 32])
async def test_sandbox_denies_file_system_ioctls(high: int) -> None:
    """An ioctl could freeze or shut down the file system of /usr.

    The test uses the harmless FIGETBSZ. The kernel ignores the upper 32 bits of the request number.
    """
    call = f"libc.ioctl(os.open('/usr/bin', 0), ctypes.c_uint64({high} | 2), ctypes.byref(ctypes.c_int()))"
    assert await output_of(f"print({call})") == "-1"


async def test_sandbox_inherits_no_host_device() -> None:
    """A descriptor of /dev/null would allow changing its mode."""
    async with sandbox.running("sh", "-c", "! [ -c /proc/self/fd/0 -o -c /proc/self/fd/1 ]", name="a look"):
        pass


async def test_sandbox_cannot_write_host_binaries() -> None:
    """The first process is bubblewrap, whose libraries are mapped from writable host mounts."""
    links = 'glob.glob(b"/proc/*/map_files/*")'
    assert await output_of(f"print([os.readlink(one) for one in {links} if os.access(one, os.W_OK)])") == "[]"


async def test_sandbox_cannot_attach_host_shared_memory() -> None:
    libc = ctypes.CDLL(None)
    memory = libc.shmget(0, 4096, 0o600)
    assert memory >= 0
    try:
        assert await output_of(f"print(libc.shmat({memory}, None, 0))") == "-1"
    finally:
        libc.shmctl(memory, 0, None)  # IPC_RMID


async def test_sandbox_cannot_send_to_abstract_sockets() -> None:
    """One end of a datagram socket pair can send to any abstract address."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as service:
        service.bind("")
        with pytest.raises(DriverError, match="PermissionError"):
            await output_of(f"socket.socketpair(type=socket.SOCK_DGRAM)[0].sendto(b'x', {service.getsockname()!r})")
