"""Access to pyroute2, which is imported on first use. That takes a tenth of a second, so call this from a thread."""

import socket
from typing import Any


def connect(through: socket.socket | None = None) -> Any:
    """Return an `IPRoute`, to use as a context manager, on a netlink socket or in this thread's network namespace."""
    from pyroute2 import IPRoute

    return IPRoute() if through is None else IPRoute(use_socket=through)


def error_type() -> Any:
    """Return `NetlinkError`, whose `code` is an errno. An `except` clause calls this only if there is an exception."""
    from pyroute2 import NetlinkError

    return NetlinkError


def has_generic_family(name: str) -> bool:
    """Return whether the kernel has a generic netlink family, which shows that its module is loaded."""
    from pyroute2 import GenericNetlinkSocket, NetlinkError
    from pyroute2.netlink import genlmsg

    with GenericNetlinkSocket() as kernel:
        try:
            kernel.bind(name, genlmsg)
        except NetlinkError:
            return False
    return True
