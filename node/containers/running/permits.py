"""The rules of the control group by which a running container may open device nodes.

Owns which ones are in force: those of devices that the documents want, and that have not left the host, whose next
device gets the same numbers. Refuses to mount, and to wait for `Live.lock`: root inside can hold up both."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import structlog
import trio

from lxdnode.drivers.devices import unix
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime import configure
from lxdnode.drivers.runtime.configure import Access
from lxdnode.drivers.runtime.containers import Running, Runtime
from lxdnode.node.containers.records import Devices
from lxdnode.node.containers.running.plugged import Plugged

logger = structlog.get_logger(__name__)
_PAUSE = 5.0
"""Seconds before liblxc is asked again."""


class Permits:
    """Those of one container. `plugged`: its devices, as others change them."""

    def __init__(self, running: Running, plugged: Mapping[str, Plugged]) -> None:
        self._running = running
        self._plugged = plugged
        self._devices: Devices = {name: one.entry for name, one in plugged.items() if one.entry}
        self._coming: dict[str, Plugged] = {}
        self._granted = {part.rule for _, part in self._rules()}
        self._doubted: set[str] = set()
        """Those about which liblxc was asked and has not answered: it may have done it all the same."""
        self._lock = trio.Lock()
        self._due = trio.Event()

    def want(self, devices: Devices) -> None:
        """Notes the devices that the documents give the container now. `keep` sets the rules soon."""
        self._devices = devices
        if self._granted != self._wanted():
            self.look_again()

    def look_again(self) -> None:
        """Something has come or gone on the host, or the container has ended."""
        self._due.set()

    @contextmanager
    def plugging(self, name: str, entry: Mapping[str, str]) -> Iterator[None]:
        """A device counts as one with an entry during a block in which it has none."""
        self._coming = {name: Plugged(dict(entry), [])}
        try:
            yield
        finally:
            self._coming = {}

    async def settle(self, runtime: Runtime) -> None:
        """Takes back the rules that the container is not to have, and gives it those that it lacks. DriverError: `keep`
        goes on with it."""
        try:
            await self._set(runtime, set())
        except BaseException:
            self.look_again()
            raise

    async def keep(self, runtime: Runtime) -> None:
        """Does the same whenever it is due, until the container has ended. It insists: nothing tells twice that a
        device has left."""
        while self._running.alive:
            await self._due.wait()
            self._due = trio.Event()
            try:
                await self._set(runtime, self._doubted)
            except DriverError as error:
                logger.warning("rules for devices not set yet", container=self._running.name, error=str(error))
                await trio.sleep(_PAUSE)
                self.look_again()

    async def _set(self, runtime: Runtime, again: set[str]) -> None:
        """`again`: rules that are given or taken back whatever is noted of them."""
        if self._granted == self._wanted() and not again and not self._lock.locked():
            return
        async with self._lock:
            while self._running.alive and (due := (self._granted ^ (wanted := self._wanted())) | again):
                rule = min(due - wanted or due)
                self._doubted.add(rule)
                if configure.has_device_rules(runtime.layout) and not configure.is_for_all(rule):
                    file = "devices.allow" if rule in wanted else "devices.deny"
                    await runtime.set_group(self._running.name, file, rule)
                self._doubted.remove(rule)
                (self._granted.add if rule in wanted else self._granted.discard)(rule)

    def _rules(self) -> Iterator[tuple[str, Access]]:
        return ((name, part) for name, one in self._plugged.items() for part in one.parts if isinstance(part, Access))

    def _wanted(self) -> set[str]:
        return {part.rule for name, part in self._rules() if self._is_wanted(name) and not unix.has_left(part)}

    def _is_wanted(self, name: str) -> bool:
        return self._coming.get(name, self._plugged[name]).stays(self._devices.get(name, {}))
