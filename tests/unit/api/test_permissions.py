"""The permissions that routes declare, and the addresses that are refused to restricted clients."""

import pytest

from lxdnode.api import routes
from lxdnode.node.errors import Forbidden
from lxdnode.node.http.destinations import DestinationFilter

FILTER = DestinationFilter(frozenset({"198.51.100.7", "2001:db8::7"}))


def test_every_route_declares_its_permission() -> None:
    assert [f"{route.method} {route.path}" for route in routes.declarations() if route.permission is None] == []


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.1", "127.9.9.9", "::1", "localhost", "2130706433", "0x7f.1", "::ffff:127.0.0.1", "0.0.0.0", "::"),
        *("169.254.169.254", "fe80::1", "224.0.0.1", "198.51.100.7", "::ffff:198.51.100.7", "2001:DB8:0::7"),
    ],
)
async def test_internal_address_is_refused_in_any_notation(host: str) -> None:
    with pytest.raises(Forbidden, match="for a restricted client"):
        await FILTER.check(host)


async def test_other_addresses_are_allowed() -> None:
    await FILTER.check("198.51.100.8")
    await FILTER.check("2001:db8::8")
