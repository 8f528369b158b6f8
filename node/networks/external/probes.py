"""Probe the paths that the traffic of fixed addresses would take through this member.

That traffic arrives through the gateway, and leaves through the overlay's tunnels. Only the gateway's and the members'
kernels are asked, never a guest: a tenant could otherwise move addresses by not answering.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from lxdnode.drivers.network.external import gateway
from lxdnode.drivers.network.external.announcement import Links
from lxdnode.drivers.network.external.gateway import Gateway
from lxdnode.drivers.network.overlay import probe
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks.external.backend_health import backend_members
from lxdnode.node.records.external_addresses import Reach, holding_of, services
from lxdnode.node.store.tables import View

_TIMEOUT = 1.0
"""Seconds for which a probe is repeated in one round."""
_MISSES = 2
"""Rounds in a row without an answer after which a path counts as broken."""
_PACKET_SIZE = 64


class _Tunnel(NamedTuple):
    overlay: int
    member: int


class _Resolution(NamedTuple):
    gateway: Gateway


_Path = Gateway | _Resolution | _Tunnel
"""What one probe tests: a ping of a gateway, the resolution of its address, or a ping through a tunnel."""


class _Route(NamedTuple):
    """What is probed for one address."""

    gateway: Gateway | None
    tunnels: list[_Tunnel]


class Probes:
    """The results of this member's probes. Addresses that share a gateway or a tunnel share its probe.

    Args:
        state: The state directory.
    """

    def __init__(self, state: Path) -> None:
        self._state = state
        self._routes: dict[str, _Route] = {}
        self._misses: dict[_Path, int] = {}
        self._verdicts: dict[_Path, bool] = {}
        """Whether each path works. One that has neither answered nor been silent for long enough is missing."""

    async def run_round(self, view: View, member: int, links: Links) -> bool:
        """Probe each network path of this member once, and return whether the results have changed."""
        routes = await _find_routes(view, member, links)
        tests: dict[_Path, Callable[[], Awaitable[bool]]] = {}
        for route in routes.values():
            if route.gateway:
                arguments = (links, route.gateway, _TIMEOUT)
                tests[route.gateway] = partial(gateway.answers_ping, *arguments)
                tests[_Resolution(route.gateway)] = partial(trio.to_thread.run_sync, gateway.resolves, *arguments)
            for tunnel in route.tunnels:
                namespace = Namespace.of_overlay(self._state, tunnel.overlay)
                tests[tunnel] = partial(probe.answers, namespace, tunnel.member, _PACKET_SIZE, _TIMEOUT)
        misses = await self._count_misses(tests)
        verdicts = {path: verdict for path, verdict in self._verdicts.items() if path in tests}
        verdicts |= {path: not count for path, count in misses.items() if not 0 < count < _MISSES}
        is_changed = (routes, verdicts) != (self._routes, self._verdicts)
        self._routes = routes
        self._misses = misses
        self._verdicts = verdicts
        return is_changed

    async def _count_misses(self, tests: Mapping[_Path, Callable[[], Awaitable[bool]]]) -> dict[_Path, int]:
        misses = {}

        async def test(path: _Path) -> None:
            try:
                is_answered = await tests[path]()
            except OSError:  # The link is down, or the overlay is not running here.
                is_answered = False
            misses[path] = 0 if is_answered else self._misses.get(path, 0) + 1

        async with trio.open_nursery() as nursery:
            async for path in Sliced(tests):
                nursery.start_soon(test, path)
        return misses

    def complete(self, address: str, reach: Reach, recorded: Reach) -> Reach:
        """Add the latest probe results for the gateway and the backends to this member's report on a fixed address.

        While there are no results yet, as after a restart, the results in the previous report `recorded` are kept.
        """
        route = self._routes.get(address)
        if route is None:
            return replace(reach, gateway=recorded.gateway, unreachable=recorded.unreachable)
        state = recorded.gateway
        if route.gateway is None:
            state = "missing"
        elif self._verdicts.get(route.gateway):
            state = "answers"
        elif route.gateway in self._verdicts and _Resolution(route.gateway) in self._verdicts:
            state = "resolves" if self._verdicts[_Resolution(route.gateway)] else "silent"
        broken = (
            tunnel
            for tunnel in route.tunnels
            if not self._verdicts.get(tunnel, tunnel.member not in recorded.unreachable)
        )
        return replace(reach, gateway=state, unreachable=tuple(tunnel.member for tunnel in broken))


async def _find_routes(view: View, member: int, links: Links) -> dict[str, _Route]:
    """Return what a member probes for each address. The holder is included, because its host outlives its daemon."""
    gateways: dict[tuple[int, int], Gateway | None] = {}
    routes = {}
    async for service in Sliced(services(view)):
        segment = links.segment_of(service.address)
        version = ip_address(service.address).version
        lan = (segment.number if segment else 0, version)
        if lan not in gateways:
            gateways[lan] = await trio.to_thread.run_sync(gateway.find, links, segment, version)
        others = {*backend_members(view, service), holding_of(view, service.address).member} - {0, member}
        tunnels = [_Tunnel(service.network.number, other) for other in sorted(others)]
        routes[service.address] = _Route(gateways[lan], tunnels)
    return routes
