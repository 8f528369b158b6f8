"""Maintain the device cgroup allowlist of a running container.

A rule is granted only while the device is configured and still exists on the host, because the next host device can get
the same numbers. This code never mounts or waits for `InstanceHandle.lock`, since container root can block both.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import structlog
import trio

from lxdnode.drivers.device_parts import Access
from lxdnode.drivers.devices import unix
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.lxc.containers import Runtime
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.records.instances import Devices

logger = structlog.get_logger(__name__)
_RETRY_INTERVAL = 5.0
"""Seconds between attempts to set a rule through liblxc."""


class DeviceCgroup:
    """Device cgroup rules of one running container.

    Args:
        attached: The container's attached devices. Other code keeps this mapping up to date.
    """

    def __init__(self, running: RunningInstance, attached: Mapping[str, AttachedDevice]) -> None:
        self._running = running
        self._attached = attached
        self._devices: Devices = {name: device.entry for name, device in attached.items() if device.entry}
        self._attaching: dict[str, AttachedDevice] = {}
        self._granted = {part.rule for _, part in self._rules()}
        self._unconfirmed: set[str] = set()
        """Rules in an unknown state: liblxc did not respond, but may have applied the change."""
        self._lock = trio.Lock()
        self._due = trio.Event()

    def set_devices(self, devices: Devices) -> None:
        """Set the container's configured devices. The rules are updated in the background."""
        self._devices = devices
        if self._granted != self._desired_rules():
            self.wake()

    def wake(self) -> None:
        """Wake the task that updates a container's device cgroup rules.

        Call this when a host device appears or disappears, or the container exits.
        """
        self._due.set()

    @contextmanager
    def attaching(self, name: str, entry: Mapping[str, str]) -> Iterator[None]:
        """Allow the cgroup rules of a device with configuration `entry` while the block attaches it.

        The device has no recorded configuration until it is completely attached.
        """
        self._attaching = {name: AttachedDevice(dict(entry), [])}
        try:
            yield
        finally:
            self._attaching = {}

    async def sync(self, runtime: Runtime) -> None:
        """Revoke the device rules that the container must not have, and grant the missing ones.

        Raises:
            DriverError: A rule could not be set. The background task keeps retrying.
        """
        try:
            await self._set(runtime, set())
        except BaseException:
            self.wake()
            raise

    async def run(self, runtime: Runtime) -> None:
        """Update the device rules whenever woken, until the container exits.

        Failures are retried indefinitely, because the removal of a device is signalled only once.
        """
        while self._running.alive:
            await self._due.wait()
            self._due = trio.Event()
            try:
                await self._set(runtime, self._unconfirmed)
            except DriverError as error:
                logger.warning(
                    "failed to set device cgroup rules, will retry", instance=self._running.name, error=str(error)
                )
                await trio.sleep(_RETRY_INTERVAL)
                self.wake()

    async def _set(self, runtime: Runtime, forced: set[str]) -> None:
        """Grant and revoke device cgroup rules until the container has exactly the desired rules.

        Args:
            forced: Rules to write even if they seem to be in the desired state.
        """
        if self._granted == self._desired_rules() and not forced and not self._lock.locked():
            return
        async with self._lock:
            while self._running.alive and (due := (self._granted ^ (wanted := self._desired_rules())) | forced):
                rule = min(due - wanted or due)
                self._unconfirmed.add(rule)
                await runtime.set_device_rule(self._running.name, rule, rule in wanted)
                self._unconfirmed.remove(rule)
                (self._granted.add if rule in wanted else self._granted.discard)(rule)

    def _rules(self) -> Iterator[tuple[str, Access]]:
        return (
            (name, part) for name, device in self._attached.items() for part in device.parts if isinstance(part, Access)
        )

    def _desired_rules(self) -> set[str]:
        return {part.rule for name, part in self._rules() if self._is_wanted(name) and not unix.is_source_gone(part)}

    def _is_wanted(self, name: str) -> bool:
        return self._attaching.get(name, self._attached[name]).can_stay_attached(self._devices.get(name, {}))
