"""What a client that is restricted to projects sees of operations and events."""

import re
from collections.abc import Mapping
from typing import Any

from lxdnode.node.auth.identity import Caller

_PROJECT_OBJECT = re.compile(
    r"/1\.0/(?:instances|containers|images|placement-groups|profiles|projects|storage-pools/[^/]+/volumes|trash)/"
    r"|/1\.0/registries/"
    r"|/1\.0/(?:networks|network-acls)/.*\?project="
)
"""Matches the URL of an object that belongs to a project. The events of all others are filed under `default`."""
_SECRET_PARAMETER = re.compile(r"secret=[\w%-]+")
"""Matches a secret of another server in a URL, which the error of a failed download or migration may quote."""


def redact_operation(operation: dict[str, Any], author: str, caller: Caller) -> dict[str, Any]:
    """Return a rendered operation as `caller` may see it: only its `author` and administrators get its secrets.

    The metadata of a websocket or token operation consists of secrets. A task has at most the one named `secret`.
    """
    if caller.owns(author):
        return operation
    metadata = operation["metadata"] if operation["class"] == "task" else None
    resources = operation["resources"]
    return operation | {
        **{
            key: _SECRET_PARAMETER.sub("secret=(hidden)", operation[key])
            for key in operation.keys() & {"err", "remedy"}
        },
        "metadata": metadata and {key: value for key, value in metadata.items() if key != "secret"},
        "resources": resources and {kind: caller.visible_urls(urls) for kind, urls in resources.items()},
    }


def redact_event(message: dict[str, Any], author: str, caller: Caller) -> dict[str, Any] | None:
    """Return an event as a restricted `caller` may see it, or None if it is hidden.

    Args:
        author: The creator of the operation, for an operation event.
    """
    if message["type"] == "gap":
        return message
    if message["type"] == "logging" or not caller.may_view(message["project"]):
        return None
    metadata: dict[str, Any] = message["metadata"]
    if message["type"] == "operation":
        return message | {"metadata": redact_operation(metadata, author, caller)}
    if not _PROJECT_OBJECT.match(metadata["source"]):
        return None
    requestor: Mapping[str, str] = metadata.get("requestor", {})
    if caller.certificate and requestor.get("username") == caller.certificate:
        return message
    # A command line may contain secrets, and is hidden in the operation too.
    hidden = ("requestor", "context") if metadata["action"] == "instance-exec" else ("requestor",)
    return message | {"metadata": {key: value for key, value in metadata.items() if key not in hidden}}
