"""Generate the OpenAPI 3.1 description of the API from the route declarations."""

import re
from collections.abc import Sequence
from inspect import getdoc
from typing import Any, get_origin

import msgspec

from lxdnode.api.route import ANY, METHODS, Route

_VARIABLE = re.compile(r"<(?:path:|text:)?([a-z_]+)>")
_REFERENCE = "#/components/schemas/{name}"
_PARAMETERS = {
    "project": ("string", "The project that the request is for."),
    "all-projects": ("boolean", "Include every project that the client may view."),
    "target": ("string", "The cluster member that the request is for."),
    "recursion": ("integer", "1 returns objects instead of URLs. Instances have further details."),
    "filter": ("string", "Return only the objects that match this expression."),
}
"""The type and description of each query parameter that many routes share."""


def describe(routes: Sequence[Route], version: str) -> dict[str, Any]:
    """Return the OpenAPI document, with a schema for each request and response type that a route declares."""
    types = [kind for route in routes for kind in (route.body, route.response) if kind is not None]
    schemas, components = msgspec.json.schema_components(types, ref_template=_REFERENCE)
    named = iter(schemas)
    collections = {route.path.rpartition("/")[0] for route in routes if route.path.endswith(">")}
    paths: dict[str, Any] = {}
    for route in routes:
        body = next(named) if route.body is not None else None
        response = next(named) if route.response is not None else None
        operation = _operation(route, body, response, is_collection=route.path in collections)
        path_item = paths.setdefault(_VARIABLE.sub(r"{\1}", route.path), {})
        methods = METHODS if route.method == ANY else (route.method,)
        for method in methods:
            path_item[method.lower()] = {"operationId": _operation_id(method, route.path), **operation}
    return {
        "openapi": "3.1.0",
        "info": {"title": "lxd-node", "version": version},
        "paths": paths,
        "components": {
            "schemas": components,
            "parameters": {
                name: {"name": name, "in": "query", "description": text, "schema": {"type": kind}}
                for name, (kind, text) in _PARAMETERS.items()
            },
            "securitySchemes": {"certificate": {"type": "mutualTLS"}},
        },
    }


def _operation_id(method: str, path: str) -> str:
    """Return an ID such as `get_instances_by_name_state`. Unlike a handler's name, it changes only with the API."""
    name = {"/": "versions", "/1.0": "server", "/ui/": "ui_index"}.get(path, path.removeprefix("/1.0"))
    return "_".join([method.lower(), *re.findall(r"\w+", _VARIABLE.sub(r"by_\1", name))])


def _operation(route: Route, body: Any, response: Any, *, is_collection: bool) -> dict[str, Any]:
    names = _VARIABLE.findall(route.path)
    parameters = [{"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names]
    inferred = {
        "project": route.needs_project,
        "all-projects": route.permission is not None and route.permission.value.has_all_projects,
        "target": route.target,
        "recursion": is_collection and route.method == "GET" and get_origin(route.response) is list,
    }
    shared = [name for name in _PARAMETERS if inferred.get(name) or name in route.query]
    if inferred["recursion"]:
        response = {"anyOf": [response, {"type": "array", "items": {"type": "string", "description": "A URL"}}]}
    described: dict[str, Any] = {
        "summary": getdoc(route.handler) or "",
        "parameters": [*parameters, *({"$ref": f"#/components/parameters/{name}"} for name in shared)],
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
