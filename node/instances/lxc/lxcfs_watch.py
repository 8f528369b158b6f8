"""Keep lxcfs mounted in running containers when it is restarted on the host. This module does not start lxcfs."""

from collections.abc import Mapping

import structlog
import trio

from lxdnode.drivers.device_parts import Mount
from lxdnode.drivers.devices.registry import LXCFS
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import lxcfs
from lxdnode.drivers.lxc import mounts
from lxdnode.drivers.lxc.forkserver.client import ForkServer
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.lxc.handle import ContainerHandle

logger = structlog.get_logger(__name__)
_POLL_INTERVAL = 2.0
"""Seconds between lxcfs health checks. Its exit sends no notification, and its files return errors until the next
check.
"""
_MAX_RETRY_DELAY = 3600.0
"""Maximum seconds between attempts to remount lxcfs in a container. Container root may be causing the failure."""
_LXCFS_TIMEOUT = 5.0
"""Seconds within which lxcfs must respond."""


class LxcfsWatcher:
    """Keeps lxcfs mounted in running containers: unmounts it when it dies and remounts it when it returns."""

    def __init__(self) -> None:
        self._thread = trio.CapacityLimiter(1)
        self._current: AttachedDevice | None = None
        self._is_down = False
        self._failed: dict[str, tuple[float, float]] = {}
        """Time of the next retry and the current backoff, by container name."""

    async def mounts_for_start(self) -> dict[str, AttachedDevice]:
        """Return the lxcfs mounts for a starting container, in the format of its attached devices."""
        if self._current:
            await self.check()  # liblxc would wait forever for a hung lxcfs.
        return {LXCFS: self._current} if self._current else {}

    async def run(self, spawner: ForkServer, running: Mapping[str, ContainerHandle]) -> None:
        """Poll lxcfs and repair its mounts in running containers, until cancelled.

        A container with hung files does not block the other containers.
        """
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(_POLL_INTERVAL)
                if self._current and not running:
                    continue  # The next start checks lxcfs itself.
                await self.check()
                for live in [live for live in running.values() if live.attached_devices.get(LXCFS) != self._current]:
                    is_due = trio.current_time() >= self._failed.get(live.running.name, (0.0, 0.0))[0]
                    if is_due and not live.lock.locked():
                        nursery.start_soon(self._remount, spawner, live)

    async def check(self) -> None:
        """Check whether lxcfs responds, and log when that changes."""
        current = None
        with trio.move_on_after(_LXCFS_TIMEOUT):
            current = await trio.to_thread.run_sync(_find_lxcfs, abandon_on_cancel=True, limiter=self._thread)
        self._current = current
        if self._is_down == (current is None):
            return
        self._is_down = current is None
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
                    await self._replace_mounts(spawner, live, live.attached_devices.get(LXCFS), self._current)
                self._failed.pop(live.running.name, None)
            except (DriverError, OSError) as error:
                if live.running.alive:
                    pause = self._postpone(live.running.name)
                    logger.warning(
                        "failed to remount lxcfs in container",
                        instance=live.running.name,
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
        init = live.running.init
        # Until this completes, the saved state matches neither instance, so that a retry starts over.
        live.attached_devices[LXCFS] = AttachedDevice({}, [*_mounts(new or old)])
        live.save_attached_devices()
        for mount in _mounts(old):
            await mounts.detach(init, mount)
        for mount in _mounts(new):
            await mounts.attach(spawner, init, mount)
        del live.attached_devices[LXCFS]
        if new:
            live.attached_devices[LXCFS] = new
        live.save_attached_devices()


def _mounts(plugged: AttachedDevice | None) -> list[Mount]:
    return [part for part in plugged.parts if isinstance(part, Mount)] if plugged else []


def _find_lxcfs() -> AttachedDevice | None:
    try:
        number, parts = lxcfs.find()
    except OSError:
        return None
    return AttachedDevice({"type": "lxcfs", "number": str(number)}, [*parts])
