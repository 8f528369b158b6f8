"""The nftables rules that lead a published port to its instance, and keep the client's address.

The host has no route to an overlay's subnets, which may overlap. So a connection to an instance on an overlay is
translated twice: by the host to the overlay's `published_address`, and by the overlay's namespace to the instance.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain, groupby
from pathlib import Path

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network.firewall import FAMILY
from lxdnode.drivers.network.overlay.layout import UPLINK, Uplink

KIND = "published"
"""File name prefix of a publication's state file, in the device directory of its instance."""
_NOT_ROUTED = {4: "ip daddr != 127.0.0.0/8", 6: "ip6 daddr != { ::1, fe80::/10 } ip6 saddr != fe80::/10"}
"""Leaves the connections that the kernel could not route to the proxy process."""


class Publication(msgspec.Struct, frozen=True):
    """The `ports` of the host that lead to the `target_ports` of an instance, index by index.

    Attributes:
        project: The instance's project.
        address: The host's IP address, or "" for all.
        targets: The instance's addresses, at most one for each IP version.
        bridge: The name of the instance's managed bridge, or "".
        overlay: The number of the instance's overlay, or 0.
        uplink_ports: The ports that the connections have between the host and the overlay's namespace.
    """

    project: str
    protocol: str
    address: str
    ports: tuple[int, ...]
    targets: tuple[str, ...]
    target_ports: tuple[int, ...]
    bridge: str = ""
    overlay: int = 0
    uplink_ports: tuple[int, ...] = ()

    @property
    def versions(self) -> dict[int, str]:
        """The instance's addresses by IP version."""
        return {ip_address(target).version: target for target in self.targets}

    def host_target(self, version: int) -> str:
        """Return the address to which the host translates the connections of an IP version."""
        return Uplink(self.overlay).published_address(version) if self.overlay else self.versions[version]


def read(state_file: Path) -> Publication | None:
    """Return the publication in a state file, or None if the file is missing or a power loss has left it empty."""
    with suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(state_file.read_bytes(), type=Publication)
    return None


def read_all(devices: Path) -> tuple[Publication, ...]:
    """Return the publications of all instances, given the parent of their device directories. Blocks."""
    return tuple(filter(None, map(read, sorted(devices.glob(f"*/{KIND}.*")))))


def with_uplink_ports(new: Publication, others: Iterable[Publication]) -> Publication:
    """Return a publication with uplink ports that no other has.

    They are the host's own ports, unless an instance on the same overlay has one of those on another address.

    Raises:
        DriverError: No port is left.
    """
    if not new.overlay:
        return new
    rivals = (other for other in others if (other.overlay, other.protocol) == (new.overlay, new.protocol))
    taken = set(chain.from_iterable(other.uplink_ports for other in rivals))
    unusable = taken.union(new.ports)
    free = (port for port in range(65535, 0, -1) if port not in unusable)
    ports = tuple(next(free, 0) if port in taken else port for port in new.ports)
    if 0 in ports:
        raise DriverError(
            f"A member can publish at most 65535 {new.protocol} ports of one overlay. Publish fewer ports"
        )
    return msgspec.structs.replace(new, uplink_ports=ports)


def host_chains(publication: Publication) -> str:
    """Return the content of a publication's table on the host.

    The proxy process still serves the host itself, and the instance's neighbours on a bridge, to which the instance
    would reply directly. The priority lets forwards and proxy devices with `nat=true` take precedence.
    """
    relayed = ", ".join(f'"{name}"' for name in ("lo", publication.bridge) if name)
    ports = publication.uplink_ports or publication.target_ports
    lines = ["chain arriving {", "type nat hook prerouting priority dstnat + 1;", f"iifname {{ {relayed} }} return"]
    for version in publication.versions:
        where = f"{FAMILY[version]} daddr {publication.address}" if publication.address else "fib daddr type local"
        action = _translation(publication.protocol, publication.ports, publication.host_target(version), ports)
        lines.append(f"{_NOT_ROUTED[version]} {where} {action}")
    return "\n".join([*lines, "}", ""])


def overlay_rules(publication: Publication) -> Iterator[str]:
    """Yield the rules that translate a publication's connections in the namespace of its overlay."""
    for version, target in publication.versions.items():
        action = _translation(publication.protocol, publication.uplink_ports, target, publication.target_ports)
        yield f'iifname "{UPLINK}" {FAMILY[version]} daddr {publication.host_target(version)} {action}'


def matches(publication: Publication, own_addresses: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield (IP version, nftables match) for the connections that a host with these addresses translates."""
    addresses = [address for address in sorted(own_addresses) if publication.address in ("", address)]
    ports = _port_match(publication.protocol, publication.ports)
    for version in publication.versions:
        if own := [address for address in addresses if (":" in address) == (version == 6)]:
            yield version, f"{FAMILY[version]} daddr {{ {', '.join(own)} }} {ports}"


def _translation(protocol: str, ports: Sequence[int], target: str, target_ports: Sequence[int]) -> str:
    family = FAMILY[ip_address(target).version]
    if ports == target_ports:
        return f"{_port_match(protocol, ports)} dnat {family} to {target}"
    elements = ", ".join(f"{port} : {target} . {other}" for port, other in zip(ports, target_ports, strict=True))
    return f"dnat {family} to {protocol} dport map {{ {elements} }}"


def _port_match(protocol: str, ports: Iterable[int]) -> str:
    """Return a match with consecutive ports as ranges, because media servers publish thousands."""
    groups = groupby(enumerate(sorted(ports)), lambda pair: pair[1] - pair[0])
    runs = ([port for _index, port in group] for _offset, group in groups)
    return f"{protocol} dport {{ {', '.join(f'{run[0]}-{run[-1]}' if run[1:] else str(run[0]) for run in runs)} }}"
