"""Watch the host for changes that affect running containers: device nodes and lxcfs.

A device node change triggers a live update of the container. This module does not attach devices or start lxcfs.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.device_parts import Access, Mount
from lxdnode.drivers.devices.registry import DEVICE_TYPES, LXCFS
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.inotify import DirectoryWatch
from lxdnode.drivers.lxc import lxcfs, mounts
from lxdnode.drivers.lxc.forkserver.client import ForkServer
from lxdnode.node.instances.running.attached_devices import AttachedDevice
from lxdnode.node.instances.running.handle import ContainerHandle, ContainerPaths
from lxdnode.node.trio_util import run_until

logger = structlog.get_logger(__name__)
_POLL_INTERVAL = 2.0
"""Seconds between lxcfs health checks. Its exit sends no notification, and its files return errors until the next
check.
"""
_MAX_RETRY_DELAY = 3600.0
"""Maximum seconds between attempts to remount lxcfs in a container. Container root may be causing the failure."""
_LXCFS_TIMEOUT = 5.0
"""Seconds within which lxcfs must respond."""


class DeviceNodeWatcher:
    """Watches the host device nodes that running containers use.

    Args:
        live: Running containers by ID.
        update: Schedules a live update of a container without waiting for it.
        pools: Directory in which the storage pools are mounted.
    """

    def __init__(self, live: Mapping[str, ContainerHandle], update: Callable[[str], object], pools: Path) -> None:
        self._pools = pools
        self._live = live
        self._update = update
        self._changed = trio.Event()

    def refresh(self) -> None:
        """Rebuild the watch list because the configured devices have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Watch device nodes until cancelled.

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
                    self._update(id)
                await run_until(watch.wait, self._changed.wait)


def _watched_paths(live: ContainerHandle, pools: Path) -> set[Path]:
    """Return the device node paths that a container requests or still has, plus their symlink targets."""
    paths = {
        path for entry in live.desired_devices.values() for path in DEVICE_TYPES[entry["type"]].watched(entry, pools)
    }
    parts = (part for one in live.attached_devices.values() for part in one.parts)
    paths |= {Path(part.source) for part in parts if isinstance(part, Access) and part.source}
    return paths | {Path(os.path.realpath(path)) for path in paths}


class LxcfsWatcher:
    """Keeps lxcfs mounted in running containers: unmounts it when it dies and remounts it when it returns."""

    def __init__(self, directory: Path, live: Mapping[str, ContainerHandle]) -> None:
        self._directory = directory
        self._live = live
        self._thread = trio.CapacityLimiter(1)
        self._found: AttachedDevice | None = None
        self._is_down = False
        self._failed: dict[str, tuple[float, float]] = {}
        """Time of the next retry and the current backoff, by container name."""

    async def mounts_for_start(self) -> dict[str, AttachedDevice]:
        """Return the lxcfs mounts for a starting container, in the format of its attached devices."""
        if self._found:
            await self.check()  # liblxc would wait forever for a hung lxcfs.
        return {LXCFS: self._found} if self._found else {}

    async def run(self, spawner: ForkServer) -> None:
        """Monitor lxcfs until cancelled. A container with hung files does not block the others."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(_POLL_INTERVAL)
                await self.check()
                for live in self._live.values():
                    is_due = trio.current_time() >= self._failed.get(live.running.name, (0.0, 0.0))[0]
                    if live.attached_devices.get(LXCFS) != self._found and is_due and not live.lock.locked():
                        nursery.start_soon(self._remount, spawner, live)

    async def check(self) -> None:
        """Check whether lxcfs responds, and log when that changes."""
        found = None
        with trio.move_on_after(_LXCFS_TIMEOUT):
            found = await trio.to_thread.run_sync(_find_lxcfs, abandon_on_cancel=True, limiter=self._thread)
        self._found = found
        if self._is_down == (found is None):
            return
        self._is_down = found is None
        if self._is_down:
            message = "lxcfs is not responding: containers see the host's memory and CPUs (run: service lxcfs restart)"
            logger.warning(message, directory=str(lxcfs.ROOT))
        else:
            logger.info("lxcfs is responding again: containers see their own memory and CPUs")

    async def _remount(self, spawner: ForkServer, live: ContainerHandle) -> None:
        """Update a container's lxcfs mounts to match the current lxcfs instance on the host."""
        async with live.lock:
            try:
                if live.running.alive:
                    await self._replace_mounts(spawner, live, live.attached_devices.get(LXCFS), self._found)
                self._failed.pop(live.running.name, None)
            except (DriverError, OSError) as error:
                if live.running.alive:
                    pause = self._postpone(live.running.name)
                    logger.warning(
                        "failed to remount lxcfs in container",
                        container=live.running.name,
                        error=str(error),
                        retry_in=pause,
                    )

    def _postpone(self, container: str) -> float:
        pause = min(2 * self._failed.get(container, (0.0, _POLL_INTERVAL))[1], _MAX_RETRY_DELAY)
        self._failed[container] = (trio.current_time() + pause, pause)
        return pause

    async def _replace_mounts(
        self, spawner: ForkServer, live: ContainerHandle, old: AttachedDevice | None, new: AttachedDevice | None
    ) -> None:
        init, file = live.running.init, ContainerPaths(self._directory, live.running.name).attached_devices
        # Until this completes, the saved state matches neither instance, so that a retry starts over.
        live.attached_devices[LXCFS] = AttachedDevice({}, [*_mounts(new or old)])
        live.save_attached_devices(file)
        for mount in _mounts(old):
            await mounts.detach(init, mount)
        for mount in _mounts(new):
            await mounts.attach(spawner, init, mount)
        del live.attached_devices[LXCFS]
        if new:
            live.attached_devices[LXCFS] = new
        live.save_attached_devices(file)


def _mounts(plugged: AttachedDevice | None) -> list[Mount]:
    return [part for part in plugged.parts if isinstance(part, Mount)] if plugged else []


def _find_lxcfs() -> AttachedDevice | None:
    try:
        number, parts = lxcfs.find()
    except OSError:
        return None
    return AttachedDevice({"type": "lxcfs", "number": str(number)}, [*parts])
