"""What comes and goes on the host while containers have it: device nodes, and lxcfs.

Owns noticing that; refuses to plug devices (`plugging.py` does, by comparing with what is there), to start lxcfs, and
to know its files (`drivers/runtime/lxcfs.py` does)."""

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
"""Seconds between two looks at lxcfs. When it has died its files give errors until then; nothing tells of its end."""
_LONGEST_PAUSE = 3600.0
"""Seconds between two tries for a container that takes none: what is in the way there may be its root's work."""
_PATIENCE = 5.0
"""Seconds in which lxcfs must answer."""


class Hotplug:
    """Watches for the device nodes that running containers want, by id; `update` has one of them brought up to
    date, and does not wait for that. `pools`: where those are mounted."""

    def __init__(self, live: Mapping[str, Live], update: Callable[[str], object], pools: Path) -> None:
        self._pools = pools
        self._live = live
        self._update = update
        self._changed = trio.Event()

    def look_again(self) -> None:
        """Other devices are wanted now."""
        self._changed.set()

    async def run(self) -> None:
        """Until cancelled. Each round watches anew, since what has just appeared may be a directory on the way; the
        watch stands before the look, so that nothing is missed in between."""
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
    """The nodes that a container wants or still has, and where those of them lead that are links."""
    paths = {path for entry in live.wanted.values() for path in DEVICE_TYPES[entry["type"]].watched(entry, pools)}
    parts = (part for one in live.plugged.values() for part in one.parts)
    paths |= {Path(part.source) for part in parts if isinstance(part, Access) and part.source}
    return paths | {Path(os.path.realpath(path)) for path in paths}


class Lxcfs:
    """lxcfs in the containers that run: there from the start, taken out when it has died, and put in anew when it is
    back."""

    def __init__(self, directory: Path, live: Mapping[str, Live]) -> None:
        self._directory = directory
        self._live = live
        self._thread = trio.CapacityLimiter(1)
        self._found: Plugged | None = None
        self._is_missed = False
        self._failed: dict[str, tuple[float, float]] = {}
        """By container: when it is tried again, and the pause before that."""

    async def plugged(self) -> dict[str, Plugged]:
        """What a container that starts gets, for its plugged devices."""
        if self._found:
            await self.look()  # liblxc would wait for ever for one that hangs.
        return {LXCFS: self._found} if self._found else {}

    async def run(self, spawner: Spawner) -> None:
        """Until cancelled. A container whose files do not answer holds up no other one."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(_LOOK)
                await self.look()
                for live in self._live.values():
                    is_due = trio.current_time() >= self._failed.get(live.running.name, (0.0, 0.0))[0]
                    if live.plugged.get(LXCFS) != self._found and is_due and not live.lock.locked():
                        nursery.start_soon(self._renew, spawner, live)

    async def look(self) -> None:
        """Learns whether lxcfs runs, and says so when that has changed."""
        found = None
        with trio.move_on_after(_PATIENCE):
            found = await trio.to_thread.run_sync(_find_lxcfs, abandon_on_cancel=True, limiter=self._thread)
        self._found = found
        if self._is_missed == (found is None):
            return
        self._is_missed = found is None
        if self._is_missed:
            words = "lxcfs does not answer: containers see the host's memory and processors (service lxcfs restart)"
            logger.warning(words, directory=str(lxcfs.ROOT))
        else:
            logger.info("lxcfs answers again: containers see their own memory and processors")

    async def _renew(self, spawner: Spawner, live: Live) -> None:
        """Brings a container to what is on the host."""
        async with live.lock:
            try:
                if live.running.alive:
                    await self._exchange(spawner, live, live.plugged.get(LXCFS), self._found)
                self._failed.pop(live.running.name, None)
            except (DriverError, OSError) as error:
                if live.running.alive:
                    pause = self._postpone(live.running.name)
                    logger.warning("lxcfs not renewed", container=live.running.name, error=str(error), retry_in=pause)

    def _postpone(self, container: str) -> float:
        pause = min(2 * self._failed.get(container, (0.0, _LOOK))[1], _LONGEST_PAUSE)
        self._failed[container] = (trio.current_time() + pause, pause)
        return pause

    async def _exchange(self, spawner: Spawner, live: Live, old: Plugged | None, new: Plugged | None) -> None:
        init, file = live.running.init, Paths(self._directory, live.running.name).plugged
        # Until all is done the note is of neither, so that whoever comes next begins anew.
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
