"""The /1.0/instances/NAME/console endpoints (API extension `console`)."""

from quart.wrappers import Response

from lxdnode.api import audit
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, operation, raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_local_instance
from lxdnode.api.types.instances import ConsolePost, EarlierOutput, Output
from lxdnode.drivers.config import is_true
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.sessions import console
from lxdnode.node.machinery.timeutil import to_datetime

blueprint = ApiBlueprint("instance_console", __name__)


@blueprint.api_route(
    "POST", "/1.0/instances/<name>/console", permission=Permission.CONSOLE, extension="console", body=ConsolePost
)
async def attach_console(request: ApiRequest) -> Response:
    """Attach to an instance's console or screen, with one websocket for the data and one for control messages."""
    instance = await find_local_instance(request)
    body = await request.json(ConsolePost)
    session = console.new_session(
        request.services.instances.runner, instance, body.type, body.width, body.height, force=body.force
    )
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="websocket",
            description="Showing console",
            resources={"containers": [instance_db.url(instance.project, instance.name)]},
            metadata={"fds": session.sockets.secrets},
            sockets=session.sockets,
            run=audit.logged_session(request, body.type or "console", session.run),
            delays_shutdown=False,
            requestor=request.caller.author,
            caller=request.caller,
        )
    )


@blueprint.api_route("GET", "/1.0/instances/<name>/console", permission=Permission.CONSOLE, extension="console")
async def show_console_log(request: ApiRequest) -> Response:
    """Get an instance's console log."""
    instance = await find_local_instance(request)
    return raw(await console.read_log(request.services.instances.runner, instance))


@blueprint.api_route(
    "GET", "/1.0/instances/<name>/console/output", permission=Permission.CONSOLE, long_running=True, response=Output
)
async def show_output(request: ApiRequest) -> Response:
    """Get the part of the console log that follows `cursor`, or the oldest part. `wait=true` waits up to 10 seconds."""
    instance = await find_local_instance(request)
    cursor = request.query.get("cursor", "")
    wait = is_true(request.query.get("wait"))
    text, cursor = await console.read_output(request.services.instances.runner, instance, cursor, wait=wait)
    status = instance.status
    earlier = EarlierOutput(status.logs_left_on, to_datetime(status.logs_left_at)) if status.logs_left_on else None
    return sync(Output(text, cursor, earlier))


@blueprint.api_route("DELETE", "/1.0/instances/<name>/console", permission=Permission.CONSOLE, extension="console")
async def clear_console_log(request: ApiRequest) -> Response:
    """Clear an instance's console log."""
    instance = await find_local_instance(request)
    await console.clear_log(request.services.instances.runner, instance)
    return empty()
