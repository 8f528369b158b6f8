"""Keep the firewall rules of one fixed address in line with its record and with the health of its backends."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import chain

import trio

from lxdnode.drivers.devices.proxy import conntrack
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network.external import balancing, probe
from lxdnode.drivers.network.external.balancing import Distribution
from lxdnode.drivers.network.external.probe import Endpoint
from lxdnode.drivers.network.forwards import Forward, Port, Translation, translations
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.drivers.network.port_ranges import parse_port_ranges
from lxdnode.node.networks.external.backend_health import OFFLINE, ONLINE, UNKNOWN, worst
from lxdnode.node.records.external_addresses import Service

_PROBE_SPACING = 0.01
_MAX_OPEN_PROBES = balancing.MAX_TARGETS
_RETRY_INTERVAL = 2.0
_REFRESH_INTERVAL = 60.0
"""Seconds after which the rules are written again, in case something has deleted them."""
_ROUND_DELAY = 0.1
"""Seconds to let the other probes of a round finish, so that they cause one update of the rules."""


class ProjectShare:
    """Limits the work that one project's fixed addresses cause on this member.

    Work beyond the limit delays only that project's addresses.
    """

    def __init__(self) -> None:
        self.rules = trio.Lock()
        self._open = trio.Semaphore(_MAX_OPEN_PROBES)
        self._turn = trio.Lock()

    async def probe(self, namespace: Namespace, endpoint: Endpoint, seconds: float) -> bool:
        """Probe an endpoint as soon as the project's limit allows it."""
        async with self._open:
            async with self._turn:
                await trio.sleep(_PROBE_SPACING)
            return await probe.answers(namespace, endpoint, seconds)


def endpoint_of(target: Port) -> Endpoint:
    """Return the endpoint that a load balancer's health check probes for a target with a single port."""
    return Endpoint(target.protocol, target.target_address, int(target.target_port))


class Translator:
    """Maintains the NAT rules of one fixed address in its overlay's network namespace.

    Each translator has its own task, so that it cannot delay the takeover of an address.

    Args:
        on_change: Called when `applied` or `error` has changed.

    Attributes:
        applied: The `Service.revision` that is in effect, or 0.
        error: Why the rules could not be written, or "".
        health: The status of each endpoint that has been probed.
    """

    def __init__(
        self, namespace: Namespace, service: Service, share: ProjectShare, on_change: Callable[[], None]
    ) -> None:
        self._namespace = namespace
        self._service = service
        self._share = share
        self._on_change = on_change
        self._wake = trio.Event()
        self._is_stopped = False
        self._open: set[Translation] = set()
        self._instances: Mapping[str, str] = {}
        self.applied = 0
        self.error = ""
        self.health: dict[Endpoint, str] = {}

    def update(self, service: Service, instances: Mapping[str, str]) -> None:
        """Schedule an update of the rules. `instances` is the result of `backend_health.of_instances`."""
        if instances != self._instances:
            self._instances = instances
            self._wake.set()
        if service.revision != self._service.revision:
            self._service = service
            self._wake.set()

    def stop(self) -> None:
        """Have the rules and their connections deleted. Cancelling `run` leaves them for the next daemon process."""
        self._is_stopped = True
        self._wake.set()

    async def run(self, turn: trio.Lock) -> None:
        """Maintain the NAT rules of the address until `stop` is called.

        The lock `turn` is held meanwhile, so that a later translator for the same address waits for this one to end.
        """
        async with turn:
            while not self._is_stopped:
                await self._follow(self._service)
            await remove_rules(self._namespace, self._service.address)

    async def _follow(self, service: Service) -> None:
        """Apply one version of the record, and probe its backends, until there is another."""
        distribution = service.distribution()
        endpoints = set(map(endpoint_of, distribution.targets if service.is_probed else ()))
        self.health = {endpoint: status for endpoint, status in self.health.items() if endpoint in endpoints}
        async with trio.open_nursery() as nursery:
            for endpoint in endpoints:
                nursery.start_soon(self._watch, endpoint, service.record.config)
            while service is self._service and not self._is_stopped:
                await trio.sleep(_ROUND_DELAY if endpoints else 0)
                await self._try_apply(service, distribution)
                with trio.move_on_after(_RETRY_INTERVAL if self.error else _REFRESH_INTERVAL):
                    await self._wake.wait()
                self._wake = trio.Event()
            nursery.cancel_scope.cancel()

    async def _try_apply(self, service: Service, distribution: Distribution) -> None:
        before = (self.applied, self.error)
        try:
            async with self._share.rules:
                await self._apply(distribution)
        except (DriverError, OSError) as error:
            self.error = str(error)
        else:
            self.error = ""
            self.applied = service.revision
        if before != (self.applied, self.error):
            self._on_change()

    async def _apply(self, distribution: Distribution) -> None:
        def status(target: Port) -> str:
            probed = self.health.get(endpoint_of(target), UNKNOWN) if self.health else ONLINE
            return worst(probed, self._instances.get(target.target_address, ONLINE))

        possible = [[target for target in choice if status(target) != OFFLINE] for choice in distribution.choices]
        chosen = [[target for target in choice if status(target) == ONLINE] or choice for choice in possible]
        await self._namespace.batch("nft", balancing.ruleset(distribution._replace(choices=chosen)))
        kept = translations([Forward(distribution.address, distribution.default_target, list(chain(*possible)))])
        if removed := self._open - kept:
            await self._namespace.call(_close_connections, removed)
        self._open = kept

    async def _watch(self, endpoint: Endpoint, config: Mapping[str, str]) -> None:
        def setting(name: str) -> int:
            return int(balancing.KEYS.value(config, f"healthcheck.{name}"))

        contrary = 0
        while True:
            started = trio.current_time()
            is_up = await self._share.probe(self._namespace, endpoint, setting("timeout"))
            result = ONLINE if is_up else OFFLINE
            contrary = 0 if self.health.get(endpoint) == result else contrary + 1
            if endpoint not in self.health or contrary >= setting("success_count" if is_up else "failure_count"):
                self.health[endpoint] = result
                contrary = 0
                self._wake.set()
            await trio.sleep_until(started + setting("interval"))


async def remove_rules(namespace: Namespace, address: str) -> None:
    """Delete the NAT rules and tracked connections of a fixed address that has left this member.

    A tracked connection to a local instance would collide with the same connection arriving from the address's new
    member.
    """
    with suppress(DriverError):  # The overlay has been deleted, or there is no connection.
        await namespace.batch("nft", balancing.removal(address))
        await namespace.run("conntrack", "--delete", "--dst-nat", "--orig-dst", address)


def _close_connections(removed: set[Translation]) -> None:
    """Forget connections, so that the next packet of each is refused or reaches another backend. Blocks."""
    ports = defaultdict[tuple[str, str, str], list[range]](list)
    for mapping in removed:
        ports[mapping.protocol, mapping.listen_address, mapping.target_address] += parse_port_ranges(
            mapping.listen_port
        )
    for (protocol, address, target), ranges in ports.items():
        conntrack.delete(protocol, address, chain(*ranges), target)
