"""The /1.0/containers/NAME/console endpoints (API extension `console`)."""

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, operation, raw
from lxdnode.api.route import route
from lxdnode.api.routes.instances import container_url, find_local_container
from lxdnode.api.types.instances import ConsolePost
from lxdnode.node.instances.sessions import console


@route("POST", "/1.0/containers/<name>/console", extension="console", body=ConsolePost)
async def attach_console(call: ApiRequest) -> Response:
    """Attach to a container's console, with one websocket for the terminal and one for control messages."""
    container = await find_local_container(call)
    body = await call.json(ConsolePost)
    session = console.ConsoleSession(call.parts.containers.runner, container, body.width, body.height)
    return operation(
        call.node.operations.create(
            kind="websocket",
            description="Showing console",
            resources={"containers": [container_url(container.name)]},
            metadata={"fds": session.sockets.secrets},
            sockets=session.sockets,
            run=session.run,
            requestor=call.caller.author,
            caller=call.caller,
        )
    )


@route("GET", "/1.0/containers/<name>/console", extension="console")
async def show_console_log(call: ApiRequest) -> Response:
    """Get a container's console log."""
    container = await find_local_container(call)
    return raw(await console.read_log(call.parts.containers.runner, container.name))


@route("DELETE", "/1.0/containers/<name>/console", extension="console")
async def clear_console_log(call: ApiRequest) -> Response:
    """Clear a container's console log."""
    container = await find_local_container(call)
    await console.clear_log(call.parts.containers.runner, container.name)
    return empty()
