"""Interfaces of the host without a token, which liblxc may have lent and brought back: wireless ones, and those in
containers that a former release has started.

Owns the guess which one is that of a nic; refuses to change any (`links.py` does). Links are as pyroute2 lists them."""

import re
from typing import Any

from lxdnode.drivers.runtime.configure import Nic

_DRAWN = re.compile(r"phys[0-9A-Za-z]{6}")
"""The name under which liblxc moves an interface. It stays when the right one is taken."""


def identity(link: Any) -> str:
    """What tells it from most that root inside a container can make, whatever their names."""
    # Functions of some cards have no address for good, but a place on their bus.
    place = link.get_attr("IFLA_PERM_ADDRESS") or link.get_attr("IFLA_PARENT_DEV_NAME")
    return f"{_kind(link)} {place} {link.get_attr('IFLA_LINK')}"


def is_own(link: Any, nic: Nic) -> bool:
    """Whether an interface on the host is the one and no other: only hardware has an address for good."""
    return identity(link) == nic.identity and (_is_meant(link, nic) or link.get_attr("IFLA_PERM_ADDRESS") is not None)


def is_false(link: Any, nic: Nic) -> bool:
    """liblxc brings back whatever has the number of the host's interface, and gives it that one's name. One of another
    kind is not the host's, unless that kind never leaves the network in which it was made."""
    kind = _kind(link)
    return _is_meant(link, nic) and kind not in (None, "bridge", "bond") and not nic.identity.startswith(f"{kind} ")


def _is_meant(link: Any, nic: Nic) -> bool:
    """Whether it has the name of the host's, or was to get it. Root inside may have given that as a further name to
    this interface, or to another one that comes back. A number alone may be anybody's after a boot."""
    name, further = link.get_attr("IFLA_IFNAME"), link.get_attr("IFLA_PROP_LIST")
    if link["index"] == nic.number and _DRAWN.fullmatch(str(name)):
        return True
    return nic.link in (name, *(further.get_attrs("IFLA_ALT_IFNAME") if further else ()))


def _kind(link: Any) -> Any:
    """Such as `veth`; None for hardware."""
    return link.get_attr("IFLA_LINKINFO") and link.get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_KIND")
