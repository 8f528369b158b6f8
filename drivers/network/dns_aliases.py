"""The NIC key `dns.aliases`: its syntax, and the lines that make dnsmasq answer for an alias."""

import re
from collections.abc import Container, Iterable, Iterator, Mapping

from lxdnode.drivers.config import split_list
from lxdnode.drivers.network.keys import NETWORK

KEY = "dns.aliases"
MAX_ALIASES = 16
_MAX_LENGTH = 128
"""Leaves room for the network's domain in the 253 characters of a name."""
_LABEL = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}")


def validate(value: str) -> None:
    """Raise ValueError unless a value is a short list of host names, which may contain underscores."""
    names = split_list(value)
    if len(names) > MAX_ALIASES:
        raise ValueError(f"A NIC can have at most {MAX_ALIASES} aliases")
    for name in names:
        labels = name.lower().split(".")
        if len(name) > _MAX_LENGTH or not all(map(_LABEL.fullmatch, name.split("."))) or labels[-1].isdigit():
            raise ValueError(
                f"Invalid alias {name[:_MAX_LENGTH]!r}: use a host name of at most {_MAX_LENGTH} letters, digits, "
                "hyphens, underscores and dots"
            )
        if labels[0] in ("_gateway", "localhost") or labels[-1] == "localhost":
            raise ValueError(f'The name "{name}" is reserved. Choose another alias')


def of_nic(nic: Mapping[str, str]) -> list[str]:
    """Return the aliases of a validated NIC in lower case, each once."""
    return sorted(set(split_list(nic.get(KEY, "").lower())))


def domain_of(network: Mapping[str, str]) -> str:
    """Return the domain in the configuration of a bridge or an overlay, in lower case and without a final dot."""
    return NETWORK.value(network, "dns.domain").rstrip(".").lower()


def short_name(alias: str, domain: str) -> str:
    """Return an alias without the network's domain, if it was written with it."""
    return alias.removesuffix(f".{domain}")


def host_names(aliases: Iterable[str], domain: str, taken: Container[str]) -> Iterator[str]:
    """Yield the names in a hosts file for aliases: each below the domain, and bare.

    Args:
        taken: The lower-case names of the network's instances, which take precedence. Otherwise an alias could capture
            an instance of another project, and dnsmasq would offer that instance the address of the alias.
    """
    for name in dict.fromkeys(short_name(alias, domain) for alias in aliases):
        if name not in taken:
            yield from (f"{name}.{domain}", name)


def server_lines(aliases: Iterable[str], domain: str) -> Iterator[str]:
    """Yield the lines of a servers file that keep queries for aliases from the upstream servers.

    Those would answer for the IP version that the NIC lacks, with an error or a foreign address. Names below an alias
    are still forwarded. A name without a dot needs the lines too, because nginx uses no search domain.
    """
    for name in {short_name(alias, domain) for alias in aliases}:
        if name != domain:
            yield from (f"server=/{name}/", f"server=/*.{name}/#")
