"""Heuristics to recognize a physical NIC that has no identity token after liblxc moved it.

This applies to wireless NICs and to containers started by an earlier release. The `link` arguments are pyroute2 link
messages.
"""

import re
from typing import Any

from lxdnode.drivers.device_parts import Nic

_TEMPORARY_NAME = re.compile(r"phys[0-9A-Za-z]{6}")
"""Temporary name that liblxc gives an interface while moving it. It remains if the original name is taken."""


def identity(link: Any) -> str:
    """Return a name-independent fingerprint of an interface that container root cannot easily forge."""
    # Some virtual functions have no permanent address, but do have a bus address.
    place = link.get_attr("IFLA_PERM_ADDRESS") or link.get_attr("IFLA_PARENT_DEV_NAME")
    return f"{_kind(link)} {place} {link.get_attr('IFLA_LINK')}"


def is_original(link: Any, nic: Nic) -> bool:
    """Return whether a host interface is certainly the NIC's original one. Only hardware has a permanent address."""
    return identity(link) == nic.identity and (
        _has_original_name(link, nic) or link.get_attr("IFLA_PERM_ADDRESS") is not None
    )


def is_impostor(link: Any, nic: Nic) -> bool:
    """Return whether a host interface is an impostor that liblxc moved back instead of the physical NIC.

    liblxc moves back whichever interface has the original index and gives it the original name. One of a different kind
    is an impostor, unless that kind cannot leave its network namespace.
    """
    kind = _kind(link)
    return (
        _has_original_name(link, nic)
        and kind not in (None, "bridge", "bond")
        and not nic.identity.startswith(f"{kind} ")
    )


def _has_original_name(link: Any, nic: Nic) -> bool:
    """Return whether an interface has the NIC's original name, or liblxc tried to give it that name.

    Container root may have added the name as an alternative name to this or another returning interface. The index
    alone is not enough, because indexes are reused after a reboot.
    """
    name, further = link.get_attr("IFLA_IFNAME"), link.get_attr("IFLA_PROP_LIST")
    if link["index"] == nic.number and _TEMPORARY_NAME.fullmatch(str(name)):
        return True
    return nic.link in (name, *(further.get_attrs("IFLA_ALT_IFNAME") if further else ()))


def _kind(link: Any) -> Any:
    """Return an interface's kind, such as `veth`, or None for hardware."""
    return link.get_attr("IFLA_LINKINFO") and link.get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_KIND")
