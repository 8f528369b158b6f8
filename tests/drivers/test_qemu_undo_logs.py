"""An undo log turns the copy of a changing disk into that of one moment. QEMU is real, and its guest is paused."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.qemu import undo_logs
from lxdnode.drivers.qemu.qmp import Monitor
from lxdnode.drivers.storage import block_volume_files, fsutil
from tests.harness.vm_disks import MIB

pytestmark = pytest.mark.slow

SIZE = 4 * MIB + 8192
BEFORE = os.urandom(2 * MIB).ljust(SIZE, b"\0")
WRITES = ("write -q 4k 4k", "discard -q 512k 512k", "write -q -z -u 1M 512k", "write -q 3M 4k", "write -q 4M 8k")


@dataclass
class Qemu:
    """A process with the disk in `directory`."""

    directory: Path
    pid: int

    async def copy(self, monitor: Monitor, abort_after: int | None = None) -> bool:
        """Copy the disk after some writes, and return whether that has succeeded.

        Args:
            abort_after: End the log from another task, after this number of commands.
        """
        target = self.directory / "copy"
        target.mkdir(exist_ok=True)
        (self.directory / "root.img").write_bytes(BEFORE)

        async def abort(delay: int) -> None:
            for _ in range(delay):
                await monitor.execute("query-status")
            await undo_logs.abort(monitor)

        async with undo_logs.opened(monitor, "disk", self.directory) as log:
            await log.start()
            for write in WRITES:
                line = f'qemu-io -d drive "{write}"'
                assert not await monitor.execute("human-monitor-command", {"command-line": line})
            await block_volume_files.copy_extents(self.directory, target, SIZE, [range(SIZE)])
            if abort_after == -1:
                await abort(0)
            async with trio.open_nursery() as nursery:
                if abort_after is not None:
                    nursery.start_soon(abort, abort_after)
                is_complete = await fsutil.apply_undo_log(log, target)
        is_equal = (target / "root.img").read_bytes() == BEFORE
        assert is_equal or not is_complete
        (target / "root.img").unlink()
        return is_complete

    def deleted_bytes(self) -> int:
        """Return the size of the deleted files that it still has open in the directory."""
        total = 0
        for link in Path(f"/proc/{self.pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                if link.readlink().is_relative_to(self.directory) and not link.stat().st_nlink:
                    total += link.stat().st_size
        return total


@pytest.fixture
def qemu(tmp_path: Path) -> Iterator[Qemu]:
    (tmp_path / "root.img").write_bytes(BEFORE)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "qmp"))
        listener.listen()
        argv = (
            "qemu-system-x86_64 -S -m 16 -nodefaults -display none -mon qmp,mode=control "
            f"-chardev socket,id=qmp,fd={listener.fileno()},server=on,wait=off "
            f"-blockdev file,node-name=disk,discard=unmap,filename={tmp_path}/root.img "
            "-device virtio-scsi-pci -device scsi-hd,id=drive,drive=disk"
        )
        with subprocess.Popen(argv.split(), pass_fds=[listener.fileno()]) as process:
            yield Qemu(tmp_path, process.pid)
            process.kill()


async def test_deleting_the_copy_of_a_paused_guest_frees_its_space(qemu: Qemu) -> None:
    assert await qemu.copy(Monitor(qemu.directory / "qmp"))
    assert qemu.deleted_bytes() == 0


async def test_abort_at_any_step_leaves_a_right_copy_or_none(qemu: Qemu) -> None:
    monitor = Monitor(qemu.directory / "qmp")
    assert not await qemu.copy(monitor, -1)
    for delay in range(12):
        await qemu.copy(monitor, delay)
    assert list(await monitor.node_sizes()) == ["disk"]
