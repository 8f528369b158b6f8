"""The /1.0/containers/NAME/exec and /logs endpoints."""

import re
from typing import Any
from urllib.parse import quote

import trio
from quart.wrappers import Response

from lxdnode.api.request import Call
from lxdnode.api.responses import empty, operation, raw, sync
from lxdnode.api.route import route
from lxdnode.api.routes.containers import find_here, quoted_url
from lxdnode.api.types.containers import ExecPost
from lxdnode.node.containers.records import Expanded
from lxdnode.node.containers.sessions.execution import CommandRequest, Execution
from lxdnode.node.errors import Invalid, NodeError

_KEPT = ("lxc.log", "lxc.conf")
_LOG = re.compile(r"lxc\.log|lxc\.conf|(migration_|snapshot_|exec_)[^/]*")


@route("POST", "/1.0/containers/<name>/exec", body=ExecPost)
async def execute(call: Call) -> Response:
    """Run a command in a container, optionally with websockets for its standard streams."""
    here = await find_here(call)
    body = await call.json(ExecPost)
    interactive = body.interactive and body.wait_for_websocket
    record = body.record_output and not body.wait_for_websocket
    wanted = CommandRequest(
        body.command, body.environment, interactive, record, body.width, body.height, body.user, body.group, body.cwd
    )
    execution = Execution(call.parts.containers.runner, here, wanted)
    sockets = execution.sockets() if body.wait_for_websocket else None
    return operation(
        call.node.operations.create(
            kind="websocket" if sockets else "task",
            description="Executing command",
            resources={"containers": [quoted_url(here.name)]},
            metadata={"fds": sockets.secrets} if sockets else None,
            sockets=sockets,
            run=execution.run,
            author=call.caller.author,
            caller=call.caller,
        )
    )


@route("GET", "/1.0/containers/<name>/logs")
async def list_logs(call: Call) -> Response:
    """List the URLs of a container's log files."""
    here = await find_here(call)
    folder = trio.Path(_folder(call, here))
    found = [path.name for path in await folder.iterdir()] if await folder.is_dir() else []
    return sync(
        [f"{call.containers}/{quote(here.name)}/logs/{quote(name)}" for name in sorted(found) if _LOG.fullmatch(name)]
    )


@route("GET", "/1.0/containers/<name>/logs/<file>")
async def show_log(call: Call) -> Response:
    """Get the contents of a container log file."""
    here = await find_here(call)
    path = _log(call, here)
    try:
        return raw(await path.read_bytes(), {"Content-Disposition": f"inline;filename={path.name}"})
    except FileNotFoundError:
        raise NodeError(f"Log {path.name} of container {here.name}: no such file or directory") from None


@route("DELETE", "/1.0/containers/<name>/logs/<file>")
async def delete_log(call: Call) -> Response:
    """Delete a container log file. lxc.log and lxc.conf cannot be deleted."""
    here = await find_here(call)
    path = _log(call, here)
    if path.name in _KEPT:
        raise Invalid("lxc.log and lxc.conf may not be deleted")
    try:
        await path.unlink()
    except FileNotFoundError:
        raise NodeError(f"Log {path.name} of container {here.name}: no such file or directory") from None
    return empty()


def _folder(call: Call, here: Expanded) -> Any:
    return call.parts.containers.runner.paths(here.name).logs


def _log(call: Call, here: Expanded) -> trio.Path:
    name = call.arguments["file"]
    if not _LOG.fullmatch(name):
        raise Invalid(f"log file name {name} not valid")
    return trio.Path(_folder(call, here)) / name
