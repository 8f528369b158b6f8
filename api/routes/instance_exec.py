"""The /1.0/instances/NAME/exec and /logs endpoints."""

import re
from pathlib import Path
from typing import Any
from urllib.parse import quote

import trio
from quart.wrappers import Response

from lxdnode.api import audit
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import FileBody, empty, operation, raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_local_instance
from lxdnode.api.types.instances import ExecPost
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.images.http_bodies import open_with_size
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.sessions.execution import CommandRequest, ExecSession
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.projects import with_project

blueprint = ApiBlueprint("instance_exec", __name__)

_PROTECTED_LOGS = ("lxc.log", "lxc.conf")
_LOG = re.compile(r"lxc\.log|lxc\.conf|(migration_|snapshot_|exec_)[^/]*")


@blueprint.api_route("POST", "/1.0/instances/<name>/exec", permission=Permission.EXEC, body=ExecPost)
async def execute(request: ApiRequest) -> Response:
    """Run a command in an instance, optionally with websockets for its standard streams."""
    instance = await find_local_instance(request)
    body = await request.json(ExecPost)
    interactive = body.interactive and body.wait_for_websocket
    record = body.record_output and not body.wait_for_websocket
    wanted = CommandRequest(
        body.command,
        body.environment,
        interactive,
        record,
        body.width,
        body.height,
        body.user,
        body.group,
        body.cwd,
        request.instances_url,
    )
    execution = ExecSession(request.services.instances.runner, instance, wanted)
    sockets = execution.sockets() if body.wait_for_websocket else None
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="websocket" if sockets else "task",
            description="Executing command",
            resources={"containers": [instance_db.url(instance.project, instance.name)]},
            metadata={"fds": sockets.secrets, "command": body.command, "interactive": interactive} if sockets else None,
            sockets=sockets,
            run=audit.logged_session(request, "exec", execution.run, body.command),
            delays_shutdown=False,
            requestor=request.caller.author,
            caller=request.caller,
        )
    )


@blueprint.api_route("GET", "/1.0/instances/<name>/logs", permission=Permission.EXEC)
async def list_logs(request: ApiRequest) -> Response:
    """List the URLs of an instance's log files."""
    instance = await find_local_instance(request)
    directory = trio.Path(_log_directory(request, instance))
    file_names = [path.name for path in await directory.iterdir()] if await directory.is_dir() else []
    return sync(
        [
            with_project(f"{request.instances_url}/{quote(instance.name)}/logs/{quote(name)}", instance.project)
            for name in sorted(file_names)
            if _LOG.fullmatch(name)
        ]
    )


@blueprint.api_route("GET", "/1.0/instances/<name>/logs/<file>", permission=Permission.EXEC)
async def show_log(request: ApiRequest) -> Response:
    """Get the contents of an instance log file."""
    instance = await find_local_instance(request)
    path = _log(request, instance)
    try:
        file, size = await open_with_size(Path(path))
        return raw(FileBody(file, 0, size), {"Content-Disposition": f"inline;filename={path.name}"}, size)
    except FileNotFoundError:
        raise NotFound(f"Log {path.name} of instance {instance.name}: no such file or directory") from None


@blueprint.api_route("DELETE", "/1.0/instances/<name>/logs/<file>", permission=Permission.EXEC)
async def delete_log(request: ApiRequest) -> Response:
    """Delete an instance log file. lxc.log and lxc.conf cannot be deleted."""
    instance = await find_local_instance(request)
    path = _log(request, instance)
    if path.name in _PROTECTED_LOGS:
        raise Invalid("lxc.log and lxc.conf may not be deleted")
    try:
        await path.unlink()
    except FileNotFoundError:
        raise NotFound(f"Log {path.name} of instance {instance.name}: no such file or directory") from None
    return empty()


def _log_directory(request: ApiRequest, instance: Expanded) -> Any:
    return request.services.instances.runner.paths(instance.qualified_name).logs


def _log(request: ApiRequest, instance: Expanded) -> trio.Path:
    name = request.arguments["file"]
    if not _LOG.fullmatch(name):
        raise Invalid(f"log file name {name} not valid")
    return trio.Path(_log_directory(request, instance)) / name
