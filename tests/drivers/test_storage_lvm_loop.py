"""The loop device of an LVM pool. These tests need no device-mapper."""

from pathlib import Path

import trio

from lxdnode.drivers.storage.backing_device import loop_of
from lxdnode.drivers.storage.base import loop_file_path
from lxdnode.drivers.storage.lvm.backing import LvmBacking


async def test_attach_cancels_a_deferred_detach(tmp_path: Path) -> None:
    file = loop_file_path(tmp_path, "pool")
    file.parent.mkdir(parents=True)
    file.write_bytes(bytes(1 << 20))
    backing = LvmBacking(tmp_path, "pool", {})
    await backing.attach()
    try:
        device = await loop_of(file)
        async with await trio.open_file(device, "rb"):  # As udev does after each change.
            await backing.detach()
            await backing.attach()
        assert await loop_of(file) == device
    finally:
        await backing.detach()
