"""The /1.0/containers/NAME/console endpoints (API extension `console`)."""

from quart.wrappers import Response

from lxdnode.api.request import Call
from lxdnode.api.responses import empty, operation, raw
from lxdnode.api.route import route
from lxdnode.api.routes.containers import find_here, quoted_url
from lxdnode.api.types.containers import ConsolePost
from lxdnode.node.containers.sessions import console


@route("POST", "/1.0/containers/<name>/console", extension="console", body=ConsolePost)
async def attach_console(call: Call) -> Response:
    """Attach to a container's console, with one websocket for the terminal and one for control messages."""
    here = await find_here(call)
    body = await call.json(ConsolePost)
    session = console.Session(call.parts.containers.runner, here, body.width, body.height)
    return operation(
        call.node.operations.create(
            kind="websocket",
            description="Showing console",
            resources={"containers": [quoted_url(here.name)]},
            metadata={"fds": session.sockets.secrets},
            sockets=session.sockets,
            run=session.run,
            author=call.caller.author,
            caller=call.caller,
        )
    )


@route("GET", "/1.0/containers/<name>/console", extension="console")
async def show_console_log(call: Call) -> Response:
    """Get a container's console log."""
    here = await find_here(call)
    return raw(await console.read_log(call.parts.containers.runner.paths(here.name).console))


@route("DELETE", "/1.0/containers/<name>/console", extension="console")
async def clear_console_log(call: Call) -> Response:
    """Clear a container's console log."""
    here = await find_here(call)
    await console.clear_log(call.parts.containers.runner.paths(here.name).console)
    return empty()
