"""The /1.0/operations endpoints. Any member serves them for the whole cluster."""

import math
import re
import time
from contextlib import nullcontext
from functools import partial
from typing import Any

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.forward import Forward, forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import with_remedy
from lxdnode.node.auth import safeguards
from lxdnode.node.certificates import tokens
from lxdnode.node.certificates.tokens import TokenOperation
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, not_found
from lxdnode.node.http.operation_websockets import CONTROL, NO_SECRET
from lxdnode.node.machinery import budgets
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import find_member
from lxdnode.node.operations.operations import (
    CANCELLED,
    RESTARTED,
    RUNNING,
    SUCCESS,
    Operation,
    lost_operation,
    parse_id,
)
from lxdnode.node.operations.visibility import redact_operation, shows_operation, shows_past_operation
from lxdnode.node.store.tables import DEFAULT_PROJECT

blueprint = ApiBlueprint("operations", __name__)

_NUMBER = re.compile(r"-?[0-9]{1,9}")
_EXCHANGE_SIZE = 8 << 20
"""Bytes that the operations share in the list for another member, which would refuse a much longer response."""
_ROLLBACK_WAIT = 10.0
"""Seconds that a cancellation request waits for the rollback, which then continues in the background."""


@blueprint.api_route("GET", "/1.0/operations", permission=Permission.PROJECT_LIST, query=("recursion",))
async def list_operations(request: ApiRequest) -> Response:
    """List a project's operations on all reachable members, by status, as URLs or, with `recursion`, as objects.

    `all-projects` extends the list to every project, and `history` to the long and failed operations of the last week.
    A cluster member gets this member's operations in all projects, each with `project` and `author` fields.
    """
    rendered = [
        operation.render() | {"project": operation.project, "author": operation.author}
        for operation in request.node.operations.all()
    ]
    query = ""
    if is_true(request.query.get("history")):
        query = "&history=true&" + ("all-projects=true" if request.all_projects else f"project={request.project}")
        rendered += [
            entry.operation | {"project": entry.project, "author": entry.author}
            async for entry in Sliced(await request.node.operations.history())
            if request.all_projects or entry.project == request.project
        ]
    if request.caller.member is None:
        rendered += await request.services.event_forwarder.operations(query)
        if request.caller.is_admin:
            rendered += [
                issued.render() | {"project": DEFAULT_PROJECT, "author": issued.token.issuer}
                for issued in (await _list_tokens(request)).values()
            ]
        listed = [(item.pop("project"), item.pop("author"), item) for item in rendered]
        rendered = [
            redact_operation(item, project, author, request.caller)
            async for project, author, item in Sliced(listed)
            if request.includes(project) and shows_operation(item, project, author, request.caller, None)
            if not query or item["status_code"] < SUCCESS or shows_past_operation(item, project, author, request.caller)
        ]
    else:
        share = _EXCHANGE_SIZE // (len(rendered) or 1)
        rendered = [budgets.abbreviate(item, share) async for item in Sliced(rendered)]
    by_status: dict[str, list[Any]] = {}
    for operation in rendered:
        item = operation if request.recursion else f"/1.0/operations/{operation['id']}"
        by_status.setdefault(operation["status"].lower(), []).append(item)
    return sync(by_status)


@blueprint.api_route("GET", "/1.0/operations/<id>", permission=Permission.CLIENT, needs_project=False)
async def show_operation(request: ApiRequest) -> Response:
    """Get an operation. A finished operation remains available for up to a week, also after a restart."""
    if token := await _find_token(request):
        return sync(token.render())
    return await _foreign_operation_response(request) or sync(_render(request, _find(request)))


@blueprint.api_route(
    "DELETE", "/1.0/operations/<id>", permission=Permission.CLIENT, long_running=True, needs_project=False
)
async def cancel_operation(request: ApiRequest) -> Response:
    """Cancel a running operation, or revoke a token."""
    if token := await _find_token(request):
        await request.transact(lambda tx: tokens.revoke(tx, token.id))
        return empty()
    if elsewhere := await _foreign_operation_response(request):
        return elsewhere
    operation = _find(request)
    if not request.caller.owns(operation.author):
        request.require_admin("cancelling another client's operation")
    request.query["project"] = operation.project  # For the event. The client may have named any project, or none.
    operation.cancel()
    # `lxc` exits on this response, and its user may repeat the command at once.
    await operation.wait(_ROLLBACK_WAIT)
    if operation.status == SUCCESS:
        raise Invalid("The operation completed before it could be cancelled")
    return empty()


def _has_secret(request: ApiRequest) -> bool:
    """Return whether the request's `secret` parameter matches the secret of the operation in its path.

    This lets an untrusted server wait for the import of an image that it pushed. Only this member's operations are
    checked.
    """
    matching = [operation for operation in request.node.operations.all() if operation.id == request.arguments["id"]]
    return any(operation.has_secret(request.query.get("secret", "")) for operation in matching)


@blueprint.api_route(
    "GET",
    "/1.0/operations/<id>/wait",
    permission=Permission.CLIENT,
    long_running=True,
    allow_if=_has_secret,
    needs_project=False,
)
async def wait_for_operation(request: ApiRequest) -> Response:
    """Wait for an operation to finish, or for `timeout` seconds, and return it with status 200 in either case."""
    if token := await _find_token(request):
        return sync((await _wait_for_token(request, token)).render())
    if elsewhere := await _foreign_operation_response(request):
        if isinstance(elsewhere, Forward):
            timeout = _timeout(request.query.get("timeout", ""))
            deadline = math.inf if timeout is None else trio.current_time() + timeout
            elsewhere.wait_for_retry = partial(_wait_for_restart, request, deadline)
        return elsewhere
    has_secret = not request.caller.trusted  # Nothing else admits an untrusted client to this route.
    operation = request.node.operations.get(request.arguments["id"]) if has_secret else _find(request)
    await operation.wait(_timeout(request.query.get("timeout", "")))
    return sync(operation.render() if has_secret else _render(request, operation))


@blueprint.api_route(
    "GET",
    "/1.0/operations/<id>/websocket",
    permission=Permission.CLIENT,
    websocket=True,
    allow_untrusted=True,
    needs_project=False,
)
async def connect_operation(request: ApiRequest) -> None:
    """Connect to one of an operation's websockets. The `secret` parameter authorizes the client."""
    secret = request.query.get("secret", "")
    try:
        operation = request.node.operations.get(request.arguments["id"])
    except NotFound:
        raise NotFound if secret else Invalid(NO_SECRET) from None
    if operation.kind != "websocket":
        raise NodeError(with_remedy("Only websocket operations can be connected", "This operation has no websockets"))
    if operation.status != RUNNING or operation.sockets is None:
        raise NodeError(with_remedy("Only running operations can be connected", "This operation has ended"))
    name = operation.sockets.check(secret)
    operation.sockets.count_use(name)
    if operation.caller:  # The secret is valid only while the operation's creator is trusted.
        if not request.node.trust.is_still_trusted(operation.caller):
            raise Forbidden
        request.socket.require_trust(operation.caller)
    # Backpressure bounds the other websockets, whose messages are split.
    with request.message_charge(operation.caller) if name == CONTROL else nullcontext() as charge:
        await request.socket.accept(whole=name == CONTROL, charge=charge)
        await operation.sockets.attach(secret, request.socket)


def _find(request: ApiRequest) -> Operation:
    """Return this member's operation with the ID in the request's path.

    Raises:
        NotFound: There is no such operation that the caller may see.
    """
    operation = request.node.operations.get(request.arguments["id"])
    if not shows_operation(operation.render(), operation.project, operation.author, request.caller, None):
        raise not_found("Operation", operation.id)
    return operation


def _render(request: ApiRequest, operation: Operation) -> dict[str, Any]:
    return redact_operation(operation.render(), operation.project, operation.author, request.caller)


async def _find_token(request: ApiRequest) -> TokenOperation | None:
    """Return the token whose ID is in the request's path, or None. Only administrators see tokens."""
    id = request.arguments["id"]
    return None if parse_id(id) or not request.caller.is_admin else (await _list_tokens(request)).get(id)


async def _list_tokens(request: ApiRequest) -> dict[str, TokenOperation]:
    """Return the valid tokens by ID. A login that could not create a token must not take someone else's instead."""
    view = await request.view()
    valid = tokens.list_valid(view)
    if safeguards.lacks_fresh_code(view, request.caller):
        return {id: token.without_secret() for id, token in valid.items()}
    return valid


async def _wait_for_token(request: ApiRequest, operation: TokenOperation) -> TokenOperation:
    """Wait until a token is used, revoked or expired, which LXD reports as cancelled, or until the timeout."""
    node, expires_at = request.node, operation.token.expires_at
    timeout = _timeout(request.query.get("timeout", ""))
    with trio.move_on_after(math.inf if timeout is None else timeout):
        with trio.move_on_after(max(expires_at - time.time(), 0) if expires_at else math.inf):
            await node.log.wait_until(lambda: operation.id not in tokens.list_valid(node.store.view()))
        return msgspec.structs.replace(operation, status=CANCELLED)
    return operation


async def _wait_for_restart(request: ApiRequest, deadline: float) -> bool:
    """Return whether the daemon that ran the requested operation restarts before it counts as offline."""
    node = request.node
    number, incarnation = parse_id(request.arguments["id"]) or (0, 0)

    def has_restarted() -> bool:
        member = find_member(node.store.view(), number)
        return member is None or member.incarnation > incarnation

    left = node.settings.number("cluster.offline_threshold") - node.log.liveness().get(number, 0.0)
    with trio.move_on_at(min(deadline, trio.current_time() + left)):
        return await node.log.wait_until(has_restarted)
    return False


async def _foreign_operation_response(request: ApiRequest) -> Response | None:
    """Return the response for an operation that this daemon process does not have in memory, or else None.

    The request is forwarded to the owning member, which responds from its journal. An operation whose outcome was lost
    in a restart, or with its member, is reported as failed.
    """
    id = request.arguments["id"]
    operations = request.node.operations
    if id in operations:
        return None
    if (number := operations.owner(id)) is not None:
        if (owner := find_member(request.node.store.view(), number)) is None:
            raise NotFound
        if owner.phase == "removed":
            return _lost(request, f"member {owner.name} restarted or went offline")
        return forward(request, number)
    if (entry := await operations.recorded(id)) is None:
        return _lost(request, RESTARTED) if operations.is_from_previous_run(id) else None
    is_shown = shows_past_operation(entry.operation, entry.project, entry.author, request.caller)
    if request.method == "DELETE" or not is_shown:
        raise not_found("Operation", id)
    return sync(redact_operation(entry.operation, entry.project, entry.author, request.caller))


def _lost(request: ApiRequest, message: str) -> Response:
    if request.method == "DELETE":
        raise NotFound
    return sync(lost_operation(request.arguments["id"], message))


def _timeout(text: str) -> float | None:
    """Parse a wait timeout in seconds, returning None for no limit. As in LXD, a non-number gives a 500."""
    if text and not _NUMBER.fullmatch(text):
        raise NodeError(f"Invalid timeout '{text}': it must be a number of seconds")
    seconds = int(text or -1)
    return None if seconds < 0 else seconds
