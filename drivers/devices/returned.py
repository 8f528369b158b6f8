"""Interfaces that liblxc has brought back from a container, as pyroute2 lists them.

Owns which one it took for that of a nic; refuses to change any (`links.py` does)."""

import re
from typing import Any

from lxdnode.drivers.runtime.configure import Nic

_DRAWN = re.compile(r"phys[0-9A-Za-z]{6}")
"""The name under which liblxc moves an interface. It stays when the right one is taken."""


def is_known(link: Any, nic: Nic) -> bool:
    """Whether an interface with the right identity is the one and no other: only hardware has an address for good."""
    return is_meant(link, nic) or link.get_attr("IFLA_PERM_ADDRESS") is not None


def is_meant(link: Any, nic: Nic) -> bool:
    """Whether it has the name of the host's, or was to get it. Root inside may have given that as a further name to
    this interface, or to another one that comes back. A number alone may be anybody's after a boot."""
    name, further = link.get_attr("IFLA_IFNAME"), link.get_attr("IFLA_PROP_LIST")
    if link["index"] == nic.number and _DRAWN.fullmatch(str(name)):
        return True
    return nic.link in (name, *(further.get_attrs("IFLA_ALT_IFNAME") if further else ()))
