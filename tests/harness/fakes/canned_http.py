"""An HTTP server that sends a fixed response."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


@asynccontextmanager
async def answering(answer: str, asked: list[bytes] | None = None) -> AsyncIterator[str]:
    """Yield the URL of a server that sends `answer` to every client, with `{url}` replaced by that URL.

    The received requests are appended to `asked`.
    """
    async with trio.open_nursery() as nursery:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}"

        async def serve(stream: trio.SocketStream) -> None:
            request = await stream.receive_some()
            if asked is not None:
                asked.append(bytes(request))
            await stream.send_all(answer.replace("{url}", url).encode())
            if not answer:
                await trio.sleep_forever()
            await stream.aclose()

        nursery.start_soon(trio.serve_listeners, serve, [listener])
        yield url
        nursery.cancel_scope.cancel()
