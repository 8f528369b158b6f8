"""Retry backoff when a container's lxcfs files cannot be remounted."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from lxdnode.drivers.device_parts import Mount
from lxdnode.drivers.devices.registry import LXCFS
from lxdnode.node.instances.driver.attached_devices import AttachedDevice, save_attached_devices
from lxdnode.node.instances.lxc.lxcfs_watch import LxcfsWatcher


async def test_failed_remount_is_retried_with_exponential_backoff(tmp_path: Path, autojump_clock: MockClock) -> None:
    """The remount fails because the container's directory for device state is missing."""
    present = AttachedDevice({"type": "lxcfs", "number": "1"}, [Mount(Path("/var/lib/lxcfs/proc/stat"), "/proc/stat")])
    running = SimpleNamespace(name="c1", alive=True, init=SimpleNamespace(pid=0))
    live: Any = SimpleNamespace(running=running, attached_devices={LXCFS: present}, lock=trio.Lock())
    live.save_attached_devices = lambda: save_attached_devices(tmp_path / "c1/plugged", live.attached_devices)
    spawner: Any = None
    with capture_logs() as output, trio.move_on_after(4 * 3600):
        await LxcfsWatcher().run(spawner, {"c1": live})
    pauses = [entry["retry_in"] for entry in output if "retry_in" in entry]
    assert pauses[:4] == [4, 8, 16, 32]
    assert pauses[-1] == 3600 and len(pauses) < 20
