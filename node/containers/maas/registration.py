"""Keep MAAS up to date with this member's containers.

Changes that a client requests are registered synchronously. All others are registered in the background and retried
until they succeed.
"""

import socket
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import structlog
import trio

from lxdnode.node.containers import volatile
from lxdnode.node.containers.maas.client import Client
from lxdnode.node.containers.maas.devices import Interface, Known, Wanted, bring, check_free
from lxdnode.node.containers.records import CONTAINERS, KIND, Expanded, expand
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node
from lxdnode.node.wire.proxies import Proxies
from lxdnode.node.wire.web import Way

logger = structlog.get_logger(__name__)
_KEYS = {"maas.subnet.ipv4": "ipv4.address", "maas.subnet.ipv6": "ipv6.address"}
_PAUSE, _LONGEST = 10.0, 600.0
"""Initial and maximum delay between background retries, in seconds."""
_AT_ONCE = 4
"""Maximum number of concurrent background updates. A daemon start can queue hundreds."""
LookAfter = Callable[..., None]


def _concerns(devices: Mapping[str, Mapping[str, str]]) -> bool:
    """Return whether any of the devices is a NIC with a `maas.subnet.*` key."""
    return any(device.get("type") == "nic" and _KEYS.keys() & device.keys() for device in devices.values())


def wanted(found: Expanded | None) -> Wanted:
    """Return the desired MAAS device for a container.

    A NIC that comes from a profile has no MAC address, and is skipped, until the container's next start.
    """
    interfaces = []
    for name, device in sorted(found.devices.items()) if found else ():
        nic = volatile.of_device(found.status.volatile, name) | device if found else {}
        subnets = {nic[key]: nic.get(address, "").replace("none", "") for key, address in _KEYS.items() if nic.get(key)}
        if subnets and nic["type"] == "nic" and nic.get("hwaddr"):
            interfaces.append(Interface(nic.get("name", name), nic["hwaddr"].lower(), subnets))
    return Wanted(found.name.lower(), tuple(interfaces)) if found and interfaces else Wanted()


def known(*found: Expanded | None) -> Known:
    """Return the names and MAC addresses under which MAAS may know any of the given versions of a container."""
    there = [one for one in found if one]
    keys = [(key, value) for one in there for key, value in one.status.volatile.items()]
    own = [device.get("hwaddr", "") for one in there for device in one.devices.values()]
    addresses = {value.lower() for value in [*own, *(value for key, value in keys if key.endswith(".hwaddr"))] if value}
    return Known(frozenset(one.name.lower() for one in there), frozenset(addresses))


class Registration:
    """Registers containers in MAAS. Inactive unless both `maas.api.url` and `maas.api.key` are set.

    Args:
        look_after: Starts a background task.
    """

    def __init__(self, node: Node, look_after: LookAfter) -> None:
        self._node = node
        self._look_after = look_after
        self._due: dict[str, Known] = {}
        self._places = trio.Semaphore(_AT_ONCE)

    @asynccontextmanager
    async def changing(self, old: Expanded | None, new: Expanded | None) -> AsyncIterator[None]:
        """Update a container's MAAS device from `old` to `new`, and revert the update if the block fails.

        None means that the container does not exist.

        Raises:
            NodeError: MAAS could not be updated.
        """
        found = new or old
        is_concerned = any(one and _concerns(one.devices) for one in (old, new))
        maas = self._client() if is_concerned else None
        if maas is None or found is None or wanted(old) == wanted(new):
            yield
            return
        _check(new)
        by = known(old, new)
        if old is None:
            await check_free(maas, by)
        try:
            await self._bring(maas, found.id, wanted(new), by)
            yield
        except BaseException:
            if maas.has_written:
                with trio.CancelScope(shield=True):
                    await self._take_back(maas, found.id, wanted(old), by)
            raise

    async def _take_back(self, maas: Client, id: str, before: Wanted, by: Known) -> None:
        try:
            await self._bring(maas, id, before, by)
        except NodeError as error:
            logger.warning("failed to revert a partial MAAS update, will retry", container=id, error=str(error))
            self._follow(id, by, _PAUSE)

    def follow(self, *found: Expanded) -> None:
        """Schedule a background MAAS update for a container, given its current or previous versions."""
        if any(_concerns(one.devices) for one in found) and self._client() is not None:
            self._follow(found[0].id, known(*found), 0)

    def _follow(self, id: str, by: Known, pause: float) -> None:
        is_followed = id in self._due
        self._due[id] = by | self._due[id] if is_followed else by
        if not is_followed:
            self._look_after(self._catch_up, id, pause)

    async def _catch_up(self, id: str, pause: float) -> None:
        while id in self._due:
            await trio.sleep(pause)
            by = self._due[id]
            try:
                await self._renew(id, by)
            except NodeError as error:
                pause = min(max(_PAUSE, 2 * pause), _LONGEST)
                logger.warning("failed to update container in MAAS", container=id, error=str(error), retry_in=pause)
            else:
                pause = 0
                if self._due[id] is by:
                    del self._due[id]

    async def _renew(self, id: str, by: Known) -> None:
        maas = self._client()
        if maas is None:
            return
        async with self._places, self._alone(id):
            view = self._node.store.view()
            container = view.get(CONTAINERS, id)
            if container is None or container.phase in ("pending", "deleting"):
                if not any(view.find(KIND, name) not in (None, id) for name in by.names):
                    await bring(maas, self._machine, Wanted(), by)
            elif container.member == self._node.member:  # Otherwise its member has updated MAAS.
                found = expand(view, id)
                await bring(maas, self._machine, wanted(found), by | known(found))

    async def _bring(self, maas: Client, id: str, device: Wanted, by: Known) -> None:
        async with self._alone(id):
            await bring(maas, self._machine, device, by)

    def _alone(self, id: str) -> AbstractAsyncContextManager[None]:
        return self._node.locks.hold(f"maas:{id}", "register")

    @property
    def _machine(self) -> str:
        return self._node.settings.get("maas.machine") or socket.gethostname()

    def _client(self) -> Client | None:
        url, key = self._node.settings.get("maas.api.url"), self._node.settings.get("maas.api.key")
        return Client(url, key, Way(proxies=Proxies.of(self._node.settings.get))) if url and key else None


def _check(new: Expanded | None) -> None:
    """Raise NodeError if a NIC with a MAAS subnet has no MAC address, which MAAS needs to identify it."""
    if new is None:
        return
    for name, device in new.devices.items():
        if _concerns({name: device}) and not (volatile.of_device(new.status.volatile, name) | device).get("hwaddr"):
            raise NodeError(f"Cannot register NIC '{name}' in MAAS: it has no MAC address. Set its hwaddr")
