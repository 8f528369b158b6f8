"""Respond to the creation of a backup with its tarball (API extension `direct_backup`)."""

from contextlib import suppress
from typing import Self

import trio
from quart.wrappers import Response
from quart.wrappers.response import ResponseBody
from quart_trio.wrappers import TrioResponse

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import BINARY
from lxdnode.node.errors import Invalid, Unavailable
from lxdnode.node.storage.direct_backup import DirectBackup, Pack


def is_requested(request: ApiRequest) -> bool:
    """Return whether a request to create a backup asks for the tarball. Call this before forwarding the request.

    Raises:
        Invalid: It does, with HTTP/1.0, in which the end of a response looks like its interruption.
    """
    if request.headers.get("accept", "").strip().lower() != BINARY:
        return False
    if request.http_version == "1.0":
        raise Invalid(
            "A backup cannot be streamed over HTTP/1.0, because the client could not detect an incomplete download. "
            "Use HTTP/1.1"
        )
    return True


def check_unnamed(name: str) -> None:
    """Raise Invalid if a request for a stream names the backup."""
    if name:
        raise Invalid(
            'A streamed backup is not stored, so it has no name. Remove either the field "name" or the header '
            f'"Accept: {BINARY}"'
        )


async def respond(request: ApiRequest, description: str, resources: dict[str, list[str]], pack: Pack) -> Response:
    """Start the operation that packs a backup, and return the response once its first block is ready.

    An earlier failure is raised, and so gets its usual response. A later one breaks the connection.
    """
    backup = DirectBackup(pack)
    operation = request.node.operations.create(
        project=request.project,
        kind="task",
        description=description,
        resources=resources,
        run=lambda _operation: backup.run(),
        deferred_cancel=True,
        heavy=True,
        discard=backup.discard,
        requestor=request.caller.author,
    )
    first = None
    try:
        async with request.slot_released():
            first = await request.while_connected(backup.read)
    finally:
        if first is None:
            backup.close()
            with suppress(Invalid):  # It has ended.
                operation.cancel()
    if first is None:
        raise Unavailable("The backup was cancelled: the client has left, or the daemon is shutting down")
    return TrioResponse(_Body(backup, first), 200, headers={"X-LXD-Node-Operation": operation.url}, content_type=BINARY)


class _Body(ResponseBody):
    def __init__(self, backup: DirectBackup, first: bytes) -> None:
        self._backup = backup
        self._first = first

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._backup.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        try:
            block = self._first or await self._backup.read()
        except Exception as error:  # The operation reports it. The client gets no final chunk.
            raise trio.BrokenResourceError("the backup has failed") from error
        self._first = b""
        if not block:
            raise StopAsyncIteration
        return block
