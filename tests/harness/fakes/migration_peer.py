"""Let a test act as the remote server of a migration."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import trio
from trio_websocket import WebSocketConnection, wrap_client_stream

from tests.harness.daemons import Daemon


@asynccontextmanager
async def operation_websockets(
    server: Daemon, operation: dict[str, Any]
) -> AsyncIterator[dict[str, WebSocketConnection]]:
    """Connect to an operation's websockets and yield them by name. They are aborted on exit."""
    async with AsyncExitStack() as opened, trio.open_nursery() as nursery:
        sockets = {}
        for name, secret in operation["metadata"].items():
            stream: Any = await opened.enter_async_context(await trio.open_unix_socket(str(server.socket)))
            path = f"/1.0/operations/{operation['id']}/websocket?secret={secret}"
            sockets[name] = await wrap_client_stream(nursery, stream, "lxd", path)
        yield sockets
        nursery.cancel_scope.cancel()
