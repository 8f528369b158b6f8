"""Watch the host for changes that affect running containers: device nodes and lxcfs.

A device node change triggers a live update of the container. This module does not attach devices or start lxcfs.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.devices.registry import DEVICE_TYPES, LXCFS
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.inotify import Watch
from lxdnode.drivers.runtime import lxcfs, mounts
from lxdnode.drivers.runtime.configure import Access, Mount
from lxdnode.drivers.runtime.spawning import Spawner
from lxdnode.node.containers.running.live import Live, Paths
from lxdnode.node.containers.running.plugged import Plugged
from lxdnode.node.wire.waiting import unless

logger = structlog.get_logger(__name__)
_LOOK = 2.0
"""Seconds between lxcfs health checks. Its exit sends no notification, and its files return errors until the next
check.
"""
_LONGEST_PAUSE = 3600.0
"""Maximum seconds between attempts to remount lxcfs in a container. Container root may be causing the failure."""
_PATIENCE = 5.0
"""Seconds within which lxcfs must respond."""


class Hotplug:
    """Watches the host device nodes that running containers use.

    Args:
        live: Running containers by ID.
        update: Schedules a live update of a container without waiting for it.
        pools: Directory in which the storage pools are mounted.
    """

    def __init__(self, live: Mapping[str, Live], update: Callable[[str], object], pools: Path) -> None:
        self._pools = pools
        self._live = live
        self._update = update
        self._changed = trio.Event()

    def look_again(self) -> None:
        """Rebuild the watch list because the configured devices have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Watch device nodes until cancelled.

        The watches are rebuilt in each round, because a new entry may be a parent directory of a watched path. They are
        installed before the containers are updated, so no event is missed.
        """
        while True:
            self._changed = trio.Event()
            with Watch() as watch:
                wanted = {id: _watched(live, self._pools) for id, live in self._live.items()}
                watch.add(path for paths in wanted.values() for path in paths)
                for id in (id for id, paths in wanted.items() if paths):
                    self._live[id].permits.look_again()
                    self._update(id)
                await unless(watch.wait, self._changed.wait)


def _watched(live: Live, pools: Path) -> set[Path]:
    """Return the device node paths that a container requests or still has, plus their symlink targets."""
    paths = {path for entry in live.wanted.values() for path in DEVICE_TYPES[entry["type"]].watched(entry, pools)}
    parts = (part for one in live.plugged.values() for part in one.parts)
    paths |= {Path(part.source) for part in parts if isinstance(part, Access) and part.source}
    return paths | {Path(os.path.realpath(path)) for path in paths}


class Lxcfs:
    """Keeps lxcfs mounted in running containers: unmounts it when it dies and remounts it when it returns."""

    def __init__(self, directory: Path, live: Mapping[str, Live]) -> None:
        self._directory = directory
        self._live = live
        self._thread = trio.CapacityLimiter(1)
        self._found: Plugged | None = None
        self._is_missed = False
        self._failed: dict[str, tuple[float, float]] = {}
        """Time of the next retry and the current backoff, by container name."""

    async def plugged(self) -> dict[str, Plugged]:
        """Return the lxcfs mounts for a starting container, in the format of its attached devices."""
        if self._found:
            await self.look()  # liblxc would wait forever for a hung lxcfs.
        return {LXCFS: self._found} if self._found else {}

    async def run(self, spawner: Spawner) -> None:
        """Monitor lxcfs until cancelled. A container with hung files does not block the others."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(_LOOK)
                await self.look()
                for live in self._live.values():
                    is_due = trio.current_time() >= self._failed.get(live.running.name, (0.0, 0.0))[0]
                    if live.plugged.get(LXCFS) != self._found and is_due and not live.lock.locked():
                        nursery.start_soon(self._renew, spawner, live)

    async def look(self) -> None:
        """Check whether lxcfs responds, and log when that changes."""
        found = None
        with trio.move_on_after(_PATIENCE):
            found = await trio.to_thread.run_sync(_find_lxcfs, abandon_on_cancel=True, limiter=self._thread)
        self._found = found
        if self._is_missed == (found is None):
            return
        self._is_missed = found is None
        if self._is_missed:
            words = "lxcfs is not responding: containers see the host's memory and CPUs (run: service lxcfs restart)"
            logger.warning(words, directory=str(lxcfs.ROOT))
        else:
            logger.info("lxcfs is responding again: containers see their own memory and CPUs")

    async def _renew(self, spawner: Spawner, live: Live) -> None:
        """Update a container's lxcfs mounts to match the current lxcfs instance on the host."""
        async with live.lock:
            try:
                if live.running.alive:
                    await self._exchange(spawner, live, live.plugged.get(LXCFS), self._found)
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
        pause = min(2 * self._failed.get(container, (0.0, _LOOK))[1], _LONGEST_PAUSE)
        self._failed[container] = (trio.current_time() + pause, pause)
        return pause

    async def _exchange(self, spawner: Spawner, live: Live, old: Plugged | None, new: Plugged | None) -> None:
        init, file = live.running.init, Paths(self._directory, live.running.name).plugged
        # Until this completes, the saved state matches neither instance, so that a retry starts over.
        live.plugged[LXCFS] = Plugged({}, [*_mounts(new or old)])
        live.note_plugged(file)
        for mount in _mounts(old):
            await mounts.detach(init, mount)
        for mount in _mounts(new):
            await mounts.attach(spawner, init, mount)
        del live.plugged[LXCFS]
        if new:
            live.plugged[LXCFS] = new
        live.note_plugged(file)


def _mounts(plugged: Plugged | None) -> list[Mount]:
    return [part for part in plugged.parts if isinstance(part, Mount)] if plugged else []


def _find_lxcfs() -> Plugged | None:
    try:
        number, parts = lxcfs.find()
    except OSError:
        return None
    return Plugged({"type": "lxcfs", "number": str(number)}, [*parts])
