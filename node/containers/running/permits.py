"""Maintain the device cgroup allowlist of a running container.

A rule is granted only while the device is configured and still exists on the host, because the next host device can get
the same numbers. This code never mounts or waits for `Live.lock`, since container root can block both.
"""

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
"""Seconds between attempts to set a rule through liblxc."""


class Permits:
    """Device cgroup rules of one running container.

    Args:
        plugged: The container's attached devices. Other code keeps this mapping up to date.
    """

    def __init__(self, running: Running, plugged: Mapping[str, Plugged]) -> None:
        self._running = running
        self._plugged = plugged
        self._devices: Devices = {name: one.entry for name, one in plugged.items() if one.entry}
        self._coming: dict[str, Plugged] = {}
        self._granted = {part.rule for _, part in self._rules()}
        self._doubted: set[str] = set()
        """Rules in an unknown state: liblxc did not respond, but may have applied the change."""
        self._lock = trio.Lock()
        self._due = trio.Event()

    def want(self, devices: Devices) -> None:
        """Set the container's configured devices. The rules are updated in the background."""
        self._devices = devices
        if self._granted != self._wanted():
            self.look_again()

    def look_again(self) -> None:
        """Wake the background task, because a host device appeared or disappeared or the container exited."""
        self._due.set()

    @contextmanager
    def plugging(self, name: str, entry: Mapping[str, str]) -> Iterator[None]:
        """Treat a device as having the configuration `entry` while it is being attached and has none recorded."""
        self._coming = {name: Plugged(dict(entry), [])}
        try:
            yield
        finally:
            self._coming = {}

    async def settle(self, runtime: Runtime) -> None:
        """Revoke the device rules that the container must not have, and grant the missing ones.

        Raises:
            DriverError: A rule could not be set. The background task keeps retrying.
        """
        try:
            await self._set(runtime, set())
        except BaseException:
            self.look_again()
            raise

    async def keep(self, runtime: Runtime) -> None:
        """Update the device rules whenever woken, until the container exits.

        Failures are retried indefinitely, because the removal of a device is signalled only once.
        """
        while self._running.alive:
            await self._due.wait()
            self._due = trio.Event()
            try:
                await self._set(runtime, self._doubted)
            except DriverError as error:
                logger.warning(
                    "failed to set device cgroup rules, will retry", container=self._running.name, error=str(error)
                )
                await trio.sleep(_PAUSE)
                self.look_again()

    async def _set(self, runtime: Runtime, again: set[str]) -> None:
        """Write the device rules that differ from the desired ones, plus those in `again` regardless of their state."""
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
