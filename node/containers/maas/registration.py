"""The containers of this member in MAAS: told at once of what somebody does with one, and of all else in time.

Owns when MAAS is told, and that it is told again until it knows; refuses its API (`devices.py` knows that)."""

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
"""Seconds between two tries to tell MAAS what it should know already: first, and in the end."""
_AT_ONCE = 4
"""Containers that MAAS is told of at a time when nobody waits: a start of the daemon may bring hundreds."""
LookAfter = Callable[..., None]


def _concerns(devices: Mapping[str, Mapping[str, str]]) -> bool:
    """Whether any of these devices is a nic that MAAS is to know."""
    return any(device.get("type") == "nic" and _KEYS.keys() & device.keys() for device in devices.values())


def wanted(found: Expanded | None) -> Wanted:
    """The device that a container is to have. A nic that it has by a profile has no address before its next start."""
    interfaces = []
    for name, device in sorted(found.devices.items()) if found else ():
        nic = volatile.of_device(found.status.volatile, name) | device if found else {}
        subnets = {nic[key]: nic.get(address, "").replace("none", "") for key, address in _KEYS.items() if nic.get(key)}
        if subnets and nic["type"] == "nic" and nic.get("hwaddr"):
            interfaces.append(Interface(nic.get("name", name), nic["hwaddr"].lower(), subnets))
    return Wanted(found.name.lower(), tuple(interfaces)) if found and interfaces else Wanted()


def known(*found: Expanded | None) -> Known:
    """By what MAAS may know a container that is, or was, one of these."""
    there = [one for one in found if one]
    keys = [(key, value) for one in there for key, value in one.status.volatile.items()]
    own = [device.get("hwaddr", "") for one in there for device in one.devices.values()]
    addresses = {value.lower() for value in [*own, *(value for key, value in keys if key.endswith(".hwaddr"))] if value}
    return Known(frozenset(one.name.lower() for one in there), frozenset(addresses))


class Registration:
    """Does nothing while `maas.api.url` and `maas.api.key` are not both set. `look_after` lets work go on that nobody
    waits for."""

    def __init__(self, node: Node, look_after: LookAfter) -> None:
        self._node = node
        self._look_after = look_after
        self._due: dict[str, Known] = {}
        self._places = trio.Semaphore(_AT_ONCE)

    @asynccontextmanager
    async def changing(self, old: Expanded | None, new: Expanded | None) -> AsyncIterator[None]:
        """MAAS knows a container as `new` during the block and after it, and as `old` again when that fails. None: not
        at all. NodeError when it cannot."""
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
            logger.warning("MAAS has half of a change, and is told later", container=id, error=str(error))
            self._follow(id, by, _PAUSE)

    def follow(self, *found: Expanded) -> None:
        """Has MAAS know soon what has become of a container, which is or was one of `found`. Nobody waits for it."""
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
                logger.warning(
                    "MAAS does not know a container as it is", container=id, error=str(error), retry_in=pause
                )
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
            elif container.member == self._node.member:  # Else that one has told MAAS.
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
    """NodeError for a nic that MAAS could not know: it goes by hardware addresses."""
    if new is None:
        return
    for name, device in new.devices.items():
        if _concerns({name: device}) and not (volatile.of_device(new.status.volatile, name) | device).get("hwaddr"):
            raise NodeError(f"Nic '{name}' has no address by which MAAS could know it: set its hwaddr")
