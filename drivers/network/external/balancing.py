"""Validate load balancers, and translate an external address to its targets in the overlay's namespace.

A forward is treated as a load balancer that has one target for each port.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from itertools import chain, cycle
from typing import NamedTuple

import msgspec

from lxdnode.drivers.config import Key, Table, between, boolean
from lxdnode.drivers.network import forwards
from lxdnode.drivers.network.firewall import FAMILY
from lxdnode.drivers.network.forwards import Forward, Port
from lxdnode.drivers.network.overlay.layout import UPLINK
from lxdnode.drivers.network.port_ranges import parse_port_ranges

MAX_TARGETS = 256
"""Maximum pairs of a port entry and a target for one address, each of which is a firewall rule and perhaps a probe."""
_MAX_RANGES = 1024
_HEALTH = "network_load_balancer_health_check"
KEYS = Table(
    'Invalid option "{key}": a load balancer has only the keys healthcheck, healthcheck.* and user.*',
    [
        Key("healthcheck", boolean, "false", extension=_HEALTH, doc="Probe the backends, and skip those that fail"),
        *(
            Key(f"healthcheck.{name}", between(name, 1, 3600), default, extension=_HEALTH, doc=doc)
            for name, default, doc in (
                ("failure_count", "3", "Consecutive failed probes after which a backend is offline"),
                ("interval", "10", "Seconds between probes"),
                ("success_count", "3", "Consecutive successful probes after which a backend is online again"),
                ("timeout", "30", "Seconds after which a probe without an answer has failed"),
            )
        ),
        Key("user.*", doc="Free-form user data"),
    ],
)


class Backend(msgspec.Struct, frozen=True):
    """A named target of a load balancer. `target_port` is one port, one per listen port, or "" for the same ones."""

    name: str = ""
    description: str = ""
    target_address: str = ""
    target_port: str = ""


class BalancedPort(msgspec.Struct, frozen=True):
    """TCP or UDP ports whose connections are spread over the backends named in `target_backend`."""

    description: str = ""
    protocol: str = ""
    listen_port: str = ""
    target_backend: list[str] = []


class Distribution(NamedTuple):
    """Where the connections to an external address go.

    Attributes:
        default_target: Receives what matches no port, or is "".
        choices: For each set of listen ports, the targets among which a connection gets one.
    """

    address: str
    default_target: str
    choices: Sequence[Sequence[Port]]

    @property
    def targets(self) -> list[Port]:
        """The targets of all ports."""
        return list(chain(*self.choices))


def choices_of(ports: Iterable[BalancedPort], backends: Iterable[Backend]) -> list[list[Port]]:
    """Return a load balancer's `Distribution.choices`. The description of each target is the name of its backend."""
    named = {backend.name: backend for backend in backends}
    return [
        [
            Port(name, port.protocol, port.listen_port, named[name].target_port, named[name].target_address)
            for name in port.target_backend
        ]
        for port in ports
    ]


def by_single_port(choices: Iterable[Sequence[Port]]) -> list[list[Port]]:
    """Split choices so that each has one listen port and explicit target ports, which can be probed separately."""

    def split(target: Port) -> Iterator[Port]:
        listening = chain(*parse_port_ranges(target.listen_port))
        targets = cycle(chain(*parse_port_ranges(target.target_port or target.listen_port)))
        for listen, port in zip(listening, targets, strict=False):
            yield msgspec.structs.replace(target, listen_port=str(listen), target_port=str(port))

    return [list(single) for choice in choices for single in zip(*map(split, choice), strict=True)]


def check_size(targets: Sequence[Port]) -> None:
    """Raise ValueError if an address would need too many firewall rules. This parses nothing."""
    ranges = sum(target.listen_port.count(",") + target.target_port.count(",") + 1 for target in targets)
    if len(targets) > MAX_TARGETS or ranges > _MAX_RANGES:
        raise ValueError(
            f"A fixed address can have at most {MAX_TARGETS} targets with {_MAX_RANGES} listed ports: use ranges"
        )


def check(
    address: str,
    ports: Sequence[BalancedPort],
    backends: Sequence[Backend],
    network: Mapping[str, str],
    *,
    is_probed: bool,
) -> None:
    """Raise ValueError unless a load balancer is valid for the overlay with the configuration `network`."""
    _check_backends(address, backends, network)
    names = {backend.name for backend in backends}
    for port in ports:
        if not port.target_backend:
            raise ValueError(f'Missing target backend for listen port "{port.listen_port}"')
        if unknown := set(port.target_backend) - names:
            raise ValueError(
                f'Invalid target backend name "{min(unknown)}": listen port "{port.listen_port}" uses it, but the load '
                "balancer would have no such backend. Add the backend, or remove the port"
            )
    choices = choices_of(ports, backends)
    targets = list(chain(*choices))
    check_size(targets)
    forwards.check(Forward(address, "", [choice[0] for choice in choices]), network)
    forwards.check_target_ports(targets)
    if is_probed and sum(len(ports) for port in targets for ports in parse_port_ranges(port.listen_port)) > MAX_TARGETS:
        raise ValueError(f"With healthcheck=true, at most {MAX_TARGETS} pairs of a port and a backend are possible")


def _check_backends(address: str, backends: Sequence[Backend], network: Mapping[str, str]) -> None:
    check_size([Port(target_port=backend.target_port) for backend in backends])
    names = set()
    for backend in backends:
        if not backend.name or backend.name in names:
            raise ValueError(f'Invalid backend name "{backend.name}": each backend needs a name of its own')
        names.add(backend.name)
        forwards.parse_address(backend.target_address, "target address")
        forwards.check(Forward(address, backend.target_address, ()), network)
        parse_port_ranges(backend.target_port)


def removal(address: str) -> list[str]:
    """Return the nft commands that delete the rules of an address, if it has any."""
    return [f"table {_table(address)}", f"delete table {_table(address)}"]


def ruleset(distribution: Distribution) -> list[str]:
    """Return the nft commands that replace the rules of an address.

    Only what comes from the host is translated. The overlay's own instances take that way too, and get another source
    address on it, so that the replies do not bypass the translation.
    """
    address = distribution.address
    family = FAMILY[ip_address(address).version]
    untranslated = f'iifname "{UPLINK}" {family} daddr {address}'
    return [
        *removal(address),
        f"table {_table(address)} {{",
        "chain targets {",
        *_target_rules(distribution, family),
        "}",
        f"chain translate {{ type nat hook prerouting priority -100; {untranslated} jump targets; }}",
        # Before the overlay's own rejection by ICMP, which an established connection ignores.
        "chain refuse { type filter hook forward priority -160;",
        f"{untranslated} ct state invalid drop",  # A reset in reply to a late packet would end its connection.
        f"{untranslated} meta l4proto tcp reject with tcp reset",
        f"{untranslated} reject",
        "}",
        "}",
    ]


def _table(address: str) -> str:
    return f"inet external-{ip_address(address).packed.hex()}"


def _target_rules(distribution: Distribution, family: str) -> Iterator[str]:
    for choice in distribution.choices:
        for number, target in enumerate(choice):
            # With a fixed seed, the next holder sends an open connection to the same backend.
            share = f"jhash {family} saddr . {target.protocol} sport mod {len(choice)} seed 0x1 == {number} "
            for rule in forwards.destination_rules([Forward(distribution.address, "", [target])]):
                yield share + rule if len(choice) > 1 else rule
    yield from forwards.destination_rules([Forward(distribution.address, distribution.default_target, ())])
