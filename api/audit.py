"""Name the person behind a request, and log sessions in instances and denied requests."""

import math
import secrets
import shlex
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import structlog
import trio

from lxdnode.api.request import ApiRequest
from lxdnode.node.errors import Invalid
from lxdnode.node.machinery import budgets
from lxdnode.node.records.certificates import CERTIFICATES
from lxdnode.node.records.lifecycle_events import person_of

logger = structlog.get_logger(__name__)
T = TypeVar("T")

ANONYMOUS_DENIALS = 60
"""Denied requests of all untrusted clients that are logged per `_PERIOD`."""
_PERIOD = 60.0
_MAX_LENGTH = 256
"""Characters of a name or a path that a client has chosen."""


def requestor(request: ApiRequest) -> dict[str, str]:
    """Return the client for events and the history. A certificate has a `name` besides LXD's `username`."""
    caller = request.caller
    entry = request.node.store.view().get(CERTIFICATES, caller.certificate) if caller.certificate else None
    return caller.requestor | {"name": entry.name[:_MAX_LENGTH]} if entry and entry.name else caller.requestor


def client_fields(request: ApiRequest) -> dict[str, str]:
    """Return the log fields that say who has sent a request, and from where."""
    caller = request.caller
    client = requestor(request)
    fields = {
        "author": caller.author,
        "name": _printable(person_of(client)),
        "address": client.get("address") or caller.peer.address,
        "certificate": "" if caller.trusted or caller.member is not None else caller.peer.fingerprint,
    }
    return {key: value for key, value in fields.items() if value}


def logged_session(
    request: ApiRequest, type: str, serve: Callable[[T], Awaitable[None]], command: Sequence[str] = ()
) -> Callable[[T], Awaitable[None]]:
    """Wrap the function that runs a session in the request's instance, to log its start and its end."""
    fields = client_fields(request)
    fields.update(session=secrets.token_hex(6), type=type, instance=request.arguments["name"], project=request.project)
    size = budgets.LOGGED_SIZE
    line = shlex.join(argument[:size] for argument in command[:_MAX_LENGTH])
    details = {"command": _printable(budgets.abbreviate(line, size))} if command else {}

    async def run_logged(argument: T) -> None:
        started_at = trio.current_time()
        logger.info("session started", **fields, **details)
        try:
            await serve(argument)
        finally:
            logger.info("session ended", **fields, seconds=round(trio.current_time() - started_at, 3))

    return run_logged


def is_denial(request: ApiRequest, status: int) -> bool:
    """Return whether a response denies access. A 401 for a request without a token only starts a login."""
    return status == 403 or (status == 401 and len(request.headers.get("authorization", "").split()) > 1)


class DenialLog:
    """Logs denied requests. Untrusted clients share a limit, so that they cannot fill the disk or the journal."""

    def __init__(self) -> None:
        self._period_ends_at = -math.inf
        self._count = 0

    def add(self, request: ApiRequest, path: str, status: int) -> None:
        """Log a denied request. `path` is percent-encoded and has no query, which may contain secrets."""
        if request.caller.trusted or self._admit_anonymous():
            logger.info(
                "request denied",
                **client_fields(request),
                request=f"{request.method} {path}"[:_MAX_LENGTH],
                project=_project(request),
                status=status,
                reason=_printable(request.error),
            )

    def _admit_anonymous(self) -> bool:
        if trio.current_time() >= self._period_ends_at:
            self._period_ends_at = trio.current_time() + _PERIOD
            self._count = 0
        self._count += 1
        if self._count == ANONYMOUS_DENIALS + 1:
            logger.info("too many denied requests of untrusted clients; omitting them for up to a minute")
        return self._count <= ANONYMOUS_DENIALS


def _project(request: ApiRequest) -> str:
    """Return the project that a request names. A malformed query must not keep its denial out of the log."""
    try:
        return _printable(request.project[:_MAX_LENGTH])
    except Invalid:
        return ""


def _printable(text: str) -> str:
    """Escape control characters, with which a client could forge or hide lines of the log."""
    return text if text.isprintable() else repr(text)[1:-1]
