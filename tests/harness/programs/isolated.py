"""Code that needs its own process, because it changes limits or mounts, executes a program, or may crash."""

import os
import resource
import subprocess
import sys
import threading
import zlib
from pathlib import Path

import trio

from lxdnode.api.debug import sampling
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import inotify
from lxdnode.drivers.linux.idmap import supports_idmapped_mount
from lxdnode.drivers.linux.process import Process


def activate_by_socket(pid: int, descriptor: int) -> None:
    """Execute the rest of the command line as systemd would, with a listening socket of another process."""
    owner = Process.open(pid)
    assert owner is not None
    os.dup2(owner.get_fd(descriptor), 3)
    os.set_inheritable(3, True)
    log = os.fstat(2)
    os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS="1", JOURNAL_STREAM=f"{log.st_dev}:{log.st_ino}")
    os.execv(sys.argv[1], sys.argv[1:])


def probe_without_namespaces(directory: str, kind: str) -> None:
    """Print whether tmpfs supports ID-mapped mounts: while no namespace of a kind can be created, and afterwards."""
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    limit = Path(f"/proc/sys/user/max_{kind}_namespaces")
    limit.write_text("0")
    try:
        print(supports_idmapped_mount(Path(directory)))
    except DriverError:
        print("unknown")
    limit.write_text("100")
    print(supports_idmapped_mount(Path(directory)))


def probe_replaced_mount(directory: str) -> None:
    """Print whether ramfs supports ID-mapped mounts, and then a tmpfs that has its device number."""
    for kind in ("ramfs", "tmpfs"):
        subprocess.run(["mount", "-t", kind, kind, directory], check=True)
        print(supports_idmapped_mount(Path(directory)))
        subprocess.run(["umount", directory], check=True)


def profile_while_decompressing() -> None:
    """Start and stop the memory profiler while another thread allocates without the interpreter's lock."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    packed = zlib.compress(os.urandom(9000))

    def decompress() -> None:
        while True:
            zlib.decompressobj().decompress(packed, 4096)

    async def profile() -> None:
        for _ in range(200):
            await sampling.profile_memory(0.001)
            await trio.sleep(0.001)

    threading.Thread(target=decompress, daemon=True).start()
    trio.run(profile)
    os._exit(0)


def watch_beyond_limit(directory: str) -> None:
    """Wait for a file in the second of two directories, although only one inotify watch is allowed."""
    Path("/proc/sys/user/max_inotify_watches").write_text("1")
    inotify._POLL_INTERVAL = 0.01
    with inotify.DirectoryWatch() as watch:
        watch.add([Path(directory, "bus"), Path(directory, "001/device")])
        Path(directory, "001/device").touch()
        trio.run(watch.wait)
