"""The API extension table, the route declarations and the generated OpenAPI description."""

from lxdnode.api import routes
from lxdnode.api.extensions import ADVERTISED, BASELINE, EXTENSIONS
from lxdnode.api.openapi import describe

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


def test_openapi_description_has_paths_and_valid_references() -> None:
    described = describe(ROUTES, "1.0")
    assert described["paths"]["/1.0/profiles/{name}"]["put"]["requestBody"]
    assert described["paths"]["/1.0/operations/{id}/wait"]["get"]["parameters"][0]["name"] == "id"
    named = set(described["components"]["schemas"])
    assert {reference.rpartition("/")[2] for reference in _references(described)} <= named


def _references(value: object) -> list[str]:
    if isinstance(value, dict):
        own = [value["$ref"]] if isinstance(value.get("$ref"), str) else []
        return own + [result for item in value.values() for result in _references(item)]
    return [result for item in value for result in _references(item)] if isinstance(value, list) else []
