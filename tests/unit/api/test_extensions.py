"""The API extension table and the route declarations."""

from lxdnode.api import routes
from lxdnode.api.extensions import ADVERTISED, BASELINE, EXTENSIONS

ROUTES = routes.declarations()


def test_baseline_has_93_unique_extensions() -> None:
    names = [one.name for one in BASELINE]
    assert len(names) == len(set(names)) == 93
    assert (names[0], names[76], names[-1]) == ("storage_zfs_remove_snapshots", "clustering", "pprof_http")
    # The names that LXD advertises where its documentation uses different ones.
    assert {"resource_limits", "macaroon_authentication", "unix_priv_drop"} < set(names)


def test_only_implemented_extensions_are_advertised() -> None:
    assert [one.name for one in EXTENSIONS if one.state != "absent"] == ADVERTISED
    assert all(bool(one.gaps) == (one.state == "part") for one in EXTENSIONS)


def test_routes_reference_known_extensions() -> None:
    known = {one.name for one in EXTENSIONS}
    assert {one.extension for one in ROUTES if one.extension} <= known


def test_no_route_is_declared_twice() -> None:
    keys = [(one.method, one.path) for one in ROUTES]
    assert len(keys) == len(set(keys))


def test_every_route_has_a_docstring() -> None:
    assert [one.path for one in ROUTES if not one.handler.__doc__] == []
