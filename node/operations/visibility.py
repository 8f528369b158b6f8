"""What a restricted client sees of operations and events."""

import re
from collections.abc import Mapping
from typing import Any

from lxdnode.node.auth.grants import Entitlement, Grants, instance_in
from lxdnode.node.auth.identity import Caller
from lxdnode.node.store.tables import View

_PROJECT_OBJECT = re.compile(
    r"/1\.0/(?:instances|containers|images|placement-groups|profiles|projects|storage-pools/[^/]+/volumes|trash)/"
    r"|/1\.0/registries/"
    r"|/1\.0/(?:networks|network-acls)/.*\?project="
)
"""Matches the URL of an object that belongs to a project. The events of all others are filed under `default`."""
_SECRET_PARAMETER = re.compile(r"secret=[\w%-]+")
"""Matches a secret of another server in a URL, which the error of a failed download or migration may quote."""


def without_secrets(error: str) -> str:
    """Remove the secrets from the URLs in an error message, so that another client may see the message."""
    return _SECRET_PARAMETER.sub("secret=(hidden)", error)


def shows_output(grants: Grants, project: str) -> bool:
    """Return whether a client may see the output of another client's commands, because it could run them itself."""
    return grants.allows(Entitlement.EXEC, project)


def shows_operation(operation: dict[str, Any], project: str, author: str, caller: Caller, view: View | None) -> bool:
    """Return whether `caller` may see a rendered operation. `view` is as for `Grants.shows`."""
    grants = caller.grants
    if grants.allows(Entitlement.VIEW_OPERATIONS, project):
        return True
    if caller.owns(author) and grants.groups:  # It may have deleted the only instance that the caller had access to.
        return True
    urls = (operation["resources"] or {}).get("instances", ())
    return len(urls) == 1 and grants.shows(urls[0], view)


def shows_past_operation(operation: dict[str, Any], project: str, author: str, caller: Caller) -> bool:
    """Return whether `caller` may see a past operation from the journal.

    Unlike in `shows_operation`, access to the operation's instance does not count, because another instance may have
    that name by now.
    """
    return shows_operation(operation | {"resources": None}, project, author, caller, None)


def redact_operation(operation: dict[str, Any], project: str, author: str, caller: Caller) -> dict[str, Any]:
    """Return a rendered operation as `caller` may see it: only its `author` and administrators get its secrets.

    The metadata of a websocket or token operation consists of secrets. A task has at most the one named `secret`,
    and the `output` of a command. The `requestor` is hidden too, as in lifecycle events.
    """
    if caller.owns(author):
        return operation
    metadata = operation["metadata"] if operation["class"] == "task" else None
    resources = operation["resources"]
    hidden = ("secret",) if shows_output(caller.grants, project) else ("secret", "output")
    return {
        **{key: value for key, value in operation.items() if key != "requestor"},
        **{key: without_secrets(operation[key]) for key in operation.keys() & {"err", "remedy"}},
        "metadata": metadata and {key: value for key, value in metadata.items() if key not in hidden},
        "may_cancel": False,
        "resources": resources and {kind: caller.visible_urls(urls) for kind, urls in resources.items()},
    }


def _shows_events_of(source: str, project: str, caller: Caller, view: View | None) -> bool:
    if caller.grants.allows(Entitlement.VIEW_EVENTS, project):
        return bool(_PROJECT_OBJECT.match(source))
    return bool(instance_in(source)) and caller.grants.shows(source, view)


def redact_event(message: dict[str, Any], author: str, caller: Caller, view: View | None) -> dict[str, Any] | None:
    """Return an event as a restricted `caller` may see it, or None if it is hidden.

    Args:
        author: The creator of the operation, for an operation event.
        view: As for `Grants.shows`.
    """
    if message["type"] == "gap":
        return message
    if message["type"] == "logging" or not caller.may_view(message["project"]):
        return None
    metadata: dict[str, Any] = message["metadata"]
    project = message["project"]
    if message["type"] == "operation":
        is_shown = shows_operation(metadata, project, author, caller, view)
        return message | {"metadata": redact_operation(metadata, project, author, caller)} if is_shown else None
    if not _shows_events_of(metadata["source"], project, caller, view):
        return None
    requestor: Mapping[str, str] = metadata.get("requestor", {})
    if caller.certificate and requestor.get("username") == caller.certificate:
        return message
    # A command line may contain secrets, and is hidden in the operation too.
    hidden = ("requestor", "context") if metadata["action"] == "instance-exec" else ("requestor",)
    return message | {"metadata": {key: value for key, value in metadata.items() if key not in hidden}}
