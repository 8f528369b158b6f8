"""Generate the OpenAPI 3.0 description of the API from the route declarations."""

import re
from collections.abc import Sequence
from inspect import getdoc
from typing import Any

import msgspec

from lxdnode.api.route import ANY, METHODS, Route

_VARIABLE = re.compile(r"<(?:path:|text:)?([a-z_]+)>")
_REFERENCE = "#/components/schemas/{name}"


def describe(routes: Sequence[Route], version: str) -> dict[str, Any]:
    """Return the OpenAPI document, with a schema for each request and response type that a route declares."""
    types = [kind for route in routes for kind in (route.body, route.response) if kind is not None]
    schemas, components = msgspec.json.schema_components(types, ref_template=_REFERENCE)
    named = iter(schemas)
    paths: dict[str, Any] = {}
    for route in routes:
        body = next(named) if route.body is not None else None
        response = next(named) if route.response is not None else None
        methods = METHODS if route.method == ANY else (route.method,)
        for method in methods:
            paths.setdefault(_VARIABLE.sub(r"{\1}", route.path), {})[method.lower()] = _operation(route, body, response)
    return {
        "openapi": "3.0.3",
        "info": {"title": "lxd-node", "version": version},
        "paths": paths,
        "components": {
            "schemas": components,
            # OpenAPI 3.0 has no scheme for client certificates; 3.1 does.
            "securitySchemes": {"certificate": {"type": "http", "scheme": "mutual-tls"}},
        },
    }


def _operation(route: Route, body: Any, response: Any) -> dict[str, Any]:
    names = _VARIABLE.findall(route.path)
    parameters = [{"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names]
    if route.target:
        parameters.append({"name": "target", "in": "query", "required": False, "schema": {"type": "string"}})
    described: dict[str, Any] = {
        "summary": getdoc(route.handler) or "",
        "parameters": parameters,
        "security": [] if route.allow_untrusted else [{"certificate": []}],
        "responses": {"default": {"description": "LXD's envelope", "content": _content(response)}},
    }
    if route.permission is not None:
        described["x-lxd-node-permission"] = route.permission.name.lower()
    if route.extension is not None:
        described["x-lxd-extension"] = route.extension
    if body is not None:
        described["requestBody"] = {"content": {"application/json": {"schema": body}}}
    return described


def _content(response: Any) -> dict[str, Any]:
    metadata = {} if response is None else {"properties": {"metadata": response}}
    return {"application/json": {"schema": {"type": "object", **metadata}}}
