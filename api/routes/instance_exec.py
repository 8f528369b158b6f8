"""The /1.0/containers/NAME/exec and /logs endpoints."""

import re
from typing import Any
from urllib.parse import quote

import trio
from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, operation, raw, sync
from lxdnode.api.route import route
from lxdnode.api.routes.instances import container_url, find_local_container
from lxdnode.api.types.instances import ExecPost
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances.records import Expanded
from lxdnode.node.instances.sessions.execution import CommandRequest, ExecSession

_PROTECTED_LOGS = ("lxc.log", "lxc.conf")
_LOG = re.compile(r"lxc\.log|lxc\.conf|(migration_|snapshot_|exec_)[^/]*")


@route("POST", "/1.0/containers/<name>/exec", body=ExecPost)
async def execute(call: ApiRequest) -> Response:
    """Run a command in a container, optionally with websockets for its standard streams."""
    container = await find_local_container(call)
    body = await call.json(ExecPost)
    interactive = body.interactive and body.wait_for_websocket
    record = body.record_output and not body.wait_for_websocket
    wanted = CommandRequest(
        body.command, body.environment, interactive, record, body.width, body.height, body.user, body.group, body.cwd
    )
    execution = ExecSession(call.parts.containers.runner, container, wanted)
    sockets = execution.sockets() if body.wait_for_websocket else None
    return operation(
        call.node.operations.create(
            kind="websocket" if sockets else "task",
            description="Executing command",
            resources={"containers": [container_url(container.name)]},
            metadata={"fds": sockets.secrets} if sockets else None,
            sockets=sockets,
            run=execution.run,
            requestor=call.caller.author,
            caller=call.caller,
        )
    )


@route("GET", "/1.0/containers/<name>/logs")
async def list_logs(call: ApiRequest) -> Response:
    """List the URLs of a container's log files."""
    container = await find_local_container(call)
    directory = trio.Path(_log_directory(call, container))
    found = [path.name for path in await directory.iterdir()] if await directory.is_dir() else []
    return sync(
        [
            f"{call.containers}/{quote(container.name)}/logs/{quote(name)}"
            for name in sorted(found)
            if _LOG.fullmatch(name)
        ]
    )


@route("GET", "/1.0/containers/<name>/logs/<file>")
async def show_log(call: ApiRequest) -> Response:
    """Get the contents of a container log file."""
    container = await find_local_container(call)
    path = _log(call, container)
    try:
        return raw(await path.read_bytes(), {"Content-Disposition": f"inline;filename={path.name}"})
    except FileNotFoundError:
        raise NodeError(f"Log {path.name} of container {container.name}: no such file or directory") from None


@route("DELETE", "/1.0/containers/<name>/logs/<file>")
async def delete_log(call: ApiRequest) -> Response:
    """Delete a container log file. lxc.log and lxc.conf cannot be deleted."""
    container = await find_local_container(call)
    path = _log(call, container)
    if path.name in _PROTECTED_LOGS:
        raise Invalid("lxc.log and lxc.conf may not be deleted")
    try:
        await path.unlink()
    except FileNotFoundError:
        raise NodeError(f"Log {path.name} of container {container.name}: no such file or directory") from None
    return empty()


def _log_directory(call: ApiRequest, container: Expanded) -> Any:
    return call.parts.containers.runner.paths(container.name).logs


def _log(call: ApiRequest, container: Expanded) -> trio.Path:
    name = call.arguments["file"]
    if not _LOG.fullmatch(name):
        raise Invalid(f"log file name {name} not valid")
    return trio.Path(_log_directory(call, container)) / name
