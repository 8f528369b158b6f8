"""Keep MAAS up to date with this member's instances.

Changes that a client requests are registered synchronously. All others are registered in the background and retried
until they succeed.
"""

import socket
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import structlog
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.instances.addresses.maas.client import Client
from lxdnode.node.instances.addresses.maas.devices import (
    DeviceIdentifiers,
    DeviceSpec,
    Interface,
    check_not_registered,
    sync_device,
)
from lxdnode.node.instances.config import volatile
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.records.instances import INSTANCES, Expanded, expand, find_qualified
from lxdnode.node.records.offsite_backups import is_paused
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)
_KEYS = {"maas.subnet.ipv4": "ipv4.address", "maas.subnet.ipv6": "ipv6.address"}
_SYNC = JobKind("update the MAAS device of", INSTANCES.name, first_retry=10.0, last_retry=600.0)
_MAX_CONCURRENT_UPDATES = 4
"""Maximum number of concurrent background updates. A daemon start can queue hundreds."""


def _maas_nics(instance: Expanded) -> dict[str, dict[str, str]]:
    """Return the NICs that have or inherit a `maas.subnet.*` key, with their inherited and volatile keys."""
    nics = {
        name: instance.networks.get(name, {}) | volatile.device_keys(instance.status.volatile, name) | device
        for name, device in sorted(instance.devices.items())
        if device.get("type") == "nic"
    }
    return {name: nic for name, nic in nics.items() if _KEYS.keys() & nic.keys()}


def _hostname(instance: Expanded) -> str:
    """Return an instance's name in MAAS, which allows no underscore."""
    return instance.qualified_name.lower().replace("_", "--")


def device_spec(instance: Expanded | None) -> DeviceSpec:
    """Return the desired MAAS device for an instance.

    A NIC that comes from a profile has no MAC address, and is skipped, until the instance's next start.
    """
    interfaces = []
    if instance:
        for name, nic in _maas_nics(instance).items():
            subnets = {
                nic[key]: nic.get(address, "").replace("none", "").partition("/")[0]
                for key, address in _KEYS.items()
                if nic.get(key)
            }
            if subnets and nic.get("hwaddr"):
                interfaces.append(Interface(nic.get("name", name), nic["hwaddr"].lower(), subnets))
    return DeviceSpec(_hostname(instance), tuple(interfaces)) if instance and interfaces else DeviceSpec()


def device_identifiers(*instance: Expanded | None) -> DeviceIdentifiers:
    """Return the names and MAC addresses under which MAAS may know any of the given versions of an instance."""
    existing = [stat_result for stat_result in instance if stat_result]
    keys = [(key, value) for volume in existing for key, value in volume.status.volatile.items()]
    own = [device.get("hwaddr", "") for volume in existing for device in volume.devices.values()]
    addresses = {value.lower() for value in [*own, *(value for key, value in keys if key.endswith(".hwaddr"))] if value}
    return DeviceIdentifiers(frozenset(_hostname(volume) for volume in existing), frozenset(addresses))


class Registration:
    """Registers instances in MAAS. Inactive unless both `maas.api.url` and `maas.api.key` are set."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._pending: dict[str, DeviceIdentifiers] = {}
        self._semaphore = trio.Semaphore(_MAX_CONCURRENT_UPDATES)

    @asynccontextmanager
    async def changing(self, old: Expanded | None, new: Expanded | None) -> AsyncIterator[None]:
        """Update an instance's MAAS device from `old` to `new`, and revert the update if the block fails.

        None means that the instance does not exist.

        Raises:
            NodeError: MAAS could not be updated.
        """
        instance = new or old
        is_concerned = any(instance and _maas_nics(instance) for instance in (old, new))
        maas = self._client() if is_concerned else None
        if maas is None or instance is None or device_spec(old) == device_spec(new):
            yield
            return
        _check_hwaddrs(new)
        identifiers = device_identifiers(old, new)
        if old is None:
            await check_not_registered(maas, identifiers)
        try:
            await self._sync(maas, instance.id, device_spec(new), identifiers)
            yield
        except BaseException:
            if maas.has_written:
                with trio.CancelScope(shield=True):
                    await self._revert(maas, instance.id, device_spec(old), identifiers)
            raise

    async def _revert(self, maas: Client, id: str, before: DeviceSpec, identifiers: DeviceIdentifiers) -> None:
        try:
            await self._sync(maas, id, before, identifiers)
        except NodeError as error:
            logger.warning("failed to revert a partial MAAS update, will retry", instance=id, error=str(error))
            self._enqueue(id, identifiers, _SYNC.first_retry)

    def schedule_sync(self, *instance: Expanded) -> None:
        """Schedule a background update of an instance's MAAS device.

        Args:
            *instance: The current or previous versions of the instance, whose names and MAC addresses identify the
                device.
        """
        if any(map(_maas_nics, instance)) and self._client() is not None:
            self._enqueue(instance[0].id, device_identifiers(*instance), 0)

    def _enqueue(self, id: str, identifiers: DeviceIdentifiers, delay: float) -> None:
        self._pending[id] = identifiers | self._pending[id] if id in self._pending else identifiers
        self._node.jobs.request(_SYNC, id, self._sync_pending, delay)

    async def _sync_pending(self, id: str) -> None:
        if identifiers := self._pending.get(id):
            await self._sync_from_database(id, identifiers)
            if self._pending[id] is identifiers:
                del self._pending[id]

    async def _sync_from_database(self, id: str, identifiers: DeviceIdentifiers) -> None:
        maas = self._client()
        if maas is None:
            return
        async with self._semaphore, self._lock(id):
            view = self._node.store.view()
            record = view.get(INSTANCES, id)
            if record is None or record.phase in ("pending", "deleting"):
                names = {*identifiers.names, *(name.replace("--", "_", 1) for name in identifiers.names)}
                if not any(find_qualified(view, name) not in (None, id) for name in names):
                    await sync_device(maas, self._machine, DeviceSpec(), identifiers)
            elif record.member == self._node.member:  # Otherwise its member has updated MAAS.
                instance = expand(view, id)
                await sync_device(
                    maas, self._machine, device_spec(instance), identifiers | device_identifiers(instance)
                )

    async def _sync(self, maas: Client, id: str, device: DeviceSpec, identifiers: DeviceIdentifiers) -> None:
        async with self._lock(id):
            await sync_device(maas, self._machine, device, identifiers)

    def _lock(self, id: str) -> AbstractAsyncContextManager[None]:
        return self._node.locks.hold_named(f"maas:{id}", "register")

    @property
    def _machine(self) -> str:
        return self._node.settings.get("maas.machine") or socket.gethostname()

    def _client(self) -> Client | None:
        url, key = self._node.settings.get("maas.api.url"), self._node.settings.get("maas.api.key")
        return (
            Client(url, key, ConnectionOptions(proxies=Proxies.from_settings(self._node.settings.get)))
            if url and key and not is_paused(self._node.store.view())  # The devices are still the old cluster's.
            else None
        )


def _check_hwaddrs(new: Expanded | None) -> None:
    """Raise NodeError if a NIC with a MAAS subnet has no MAC address, which MAAS needs to identify it."""
    if new is None:
        return
    for name, nic in _maas_nics(new).items():
        if not nic.get("hwaddr"):
            raise NodeError(f"Cannot register NIC '{name}' in MAAS: it has no MAC address. Set its hwaddr")
