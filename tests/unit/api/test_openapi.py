"""The OpenAPI document that is generated from the route declarations."""

from typing import Any

import msgspec
import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from lxdnode.api import routes
from lxdnode.api.openapi import describe


@pytest.fixture(scope="module")
def document() -> Any:
    return msgspec.json.decode(msgspec.json.encode(describe(routes.declarations(), "1.0")))


def test_document_is_valid_openapi_3_1(document: Any) -> None:
    """The validator also resolves references, and requires that operation IDs are unique."""
    assert [error.message for error in OpenAPIV31SpecValidator(document).iter_errors()] == []


@pytest.mark.parametrize(
    ("method", "path", "operation_id", "parameters"),
    [
        ("get", "/1.0", "get_server", "project target"),
        ("get", "/1.0/instances", "get_instances", "project all-projects recursion filter"),
        ("get", "/1.0/instances/{name}/state", "get_instances_by_name_state", "name project"),
        ("put", "/1.0/profiles/{name}", "put_profiles_by_name", "name project"),
        ("get", "/1.0/certificates", "get_certificates", "recursion"),
    ],
)
def test_operation_has_its_id_and_parameters(
    document: Any, method: str, path: str, operation_id: str, parameters: str
) -> None:
    operation = document["paths"][path][method]
    names = [one.get("name") or one["$ref"].rpartition("/")[2] for one in operation["parameters"]]
    assert (operation["operationId"], names) == (operation_id, parameters.split())
