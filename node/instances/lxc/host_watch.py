"""Watch the host device nodes that running containers use.

A device node change triggers a live update of the container. This module does not attach devices.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path

import trio

from lxdnode.drivers.device_parts import Access
from lxdnode.drivers.devices.registry import DEVICE_TYPES
from lxdnode.drivers.linux.inotify import DirectoryWatch
from lxdnode.node.instances.lxc.handle import ContainerHandle
from lxdnode.node.machinery.trio_util import run_until


class DeviceNodeWatcher:
    """Watches the host device nodes that running containers use.

    Args:
        live: Running containers by ID.
        pools: Directory in which the storage pools are mounted.
    """

    def __init__(self, live: Mapping[str, ContainerHandle], pools: Path) -> None:
        self._pools = pools
        self._live = live
        self._changed = trio.Event()

    def refresh(self) -> None:
        """Rebuild the watch list because the configured devices have changed."""
        self._changed.set()

    def add(self, live: ContainerHandle) -> None:
        """Watch the device nodes of a container that has started or was reattached, if it uses any."""
        if _watched_paths(live, self._pools):
            self.refresh()

    async def run(self, update: Callable[[str], object]) -> None:
        """Watch device nodes until cancelled, and call `update` with the ID of each affected container.

        The watches are rebuilt in each round, because a new entry may be a parent directory of a watched path. They are
        installed before the containers are updated, so no event is missed.
        """
        while True:
            self._changed = trio.Event()
            with DirectoryWatch() as watch:
                wanted = {id: _watched_paths(live, self._pools) for id, live in self._live.items()}
                watch.add(path for paths in wanted.values() for path in paths)
                for id in (id for id, paths in wanted.items() if paths):
                    self._live[id].device_cgroup.wake()
                    update(id)
                await run_until(watch.wait, self._changed.wait)


def _watched_paths(live: ContainerHandle, pools: Path) -> set[Path]:
    """Return the device node paths that a container requests or still has, plus their symlink targets."""
    paths = {
        path for entry in live.desired_devices.values() for path in DEVICE_TYPES[entry["type"]].watched(entry, pools)
    }
    parts = (part for device in live.attached_devices.values() for part in device.parts)
    paths |= {Path(part.source) for part in parts if isinstance(part, Access) and part.source}
    return paths | {Path(os.path.realpath(path)) for path in paths}
