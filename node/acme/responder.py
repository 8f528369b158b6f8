"""Answer HTTP-01 challenges while an order is open.

The domain may lead to any member. The response to a token is the token and the thumbprint of the account key (RFC 8555,
8.1), so a member that knows the thumbprint needs nothing else from the leader. Only that account can use a response.
"""

import re
from contextlib import suppress

import h11
import trio

from lxdnode.node.acme import lego
from lxdnode.node.errors import Unavailable
from lxdnode.node.http import h11_limits

CHALLENGE_PATH = "/.well-known/acme-challenge/"
_TOKEN = re.compile(r"[\w-]{22,256}", re.ASCII)
_MAX_CONNECTIONS = 128
_CLIENT_TIMEOUT = 30.0


class Responder:
    """This member's responses to HTTP-01 challenges, and its temporary plain HTTP server for them."""

    def __init__(self) -> None:
        self._thumbprint = ""
        self._nursery: trio.Nursery | None = None
        self._scope = trio.CancelScope()
        self._serving = trio.Lock()
        self._connections = trio.CapacityLimiter(_MAX_CONNECTIONS)

    async def run(self) -> None:
        """Run the servers that `open` starts, until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def open(self, thumbprint: str, address: str) -> str:
        """Answer challenges until `close`, or for as long as an order can take.

        Returns:
            Why `address` cannot be bound, or "". The API answers anyway, for a reverse proxy that has the port.

        Raises:
            Unavailable: The daemon is starting.
        """
        if self._nursery is None:
            raise Unavailable("This cluster member is still starting. Try again")
        self.close()
        self._scope = trio.move_on_after(lego.TIMEOUT)
        return str(await self._nursery.start(self._serve, thumbprint, address, self._scope))

    def close(self) -> None:
        """Stop answering challenges, and release the port."""
        self._scope.cancel()

    def response(self, token: str) -> bytes | None:
        """Return the response to a challenge, or None if no order is open or the token is malformed."""
        return f"{token}.{self._thumbprint}".encode() if self._thumbprint and _TOKEN.fullmatch(token) else None

    async def _serve(
        self, thumbprint: str, address: str, scope: trio.CancelScope, task_status: trio.TaskStatus[str]
    ) -> None:
        host, _, port = address.rpartition(":")
        async with self._serving:
            listeners = []
            failure = ""
            try:
                listeners = await trio.open_tcp_listeners(int(port), host=host.strip("[]") or None)
            except OSError as error:
                failure = f"cannot listen on {address}: {error.strerror}"
            self._thumbprint = thumbprint
            task_status.started(failure)
            try:
                with scope:
                    if listeners:
                        await trio.serve_listeners(self._handle, listeners)
                    await trio.sleep_forever()
            finally:
                self._thumbprint = ""

    async def _handle(self, stream: trio.SocketStream) -> None:
        if not self._connections.available_tokens:
            return
        http = h11_limits.Connection(h11.SERVER)
        with trio.move_on_after(_CLIENT_TIMEOUT), suppress(h11.ProtocolError, trio.BrokenResourceError):
            async with self._connections:
                while (request := http.next_event()) is h11.NEED_DATA:
                    http.receive_data(await stream.receive_some(4096))
                if not isinstance(request, h11.Request):
                    return
                body = self.response(request.target.decode("latin1").removeprefix(CHALLENGE_PATH)) or b""
                headers = [("content-type", "text/plain"), ("content-length", str(len(body))), ("connection", "close")]
                head = http.send(h11.Response(status_code=200 if body else 404, headers=headers)) or b""
                await stream.send_all(head + body)
