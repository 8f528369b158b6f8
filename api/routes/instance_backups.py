"""The /1.0/instances/NAME/backups endpoints (API extension `container_backup`).

Any member can list backups. Other requests are forwarded to the member that has the instance.
"""

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api import backup_stream
from lxdnode.api.image_transfer import send_file
from lxdnode.api.instance_json import render_backup
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_local_instance
from lxdnode.api.types.backups import NEVER, Backup, BackupPost, BackupsPost
from lxdnode.node.images.db import check_compressor
from lxdnode.node.instances import db as instance_db
from lxdnode.node.records.instances import Backup as Record
from lxdnode.node.records.projects import with_project
from lxdnode.node.storage import backup_db

blueprint = ApiBlueprint("instance_backups", __name__)

_EXTENSION = "container_backup"
_PATH = "/1.0/instances/<name>/backups"


@blueprint.api_route("GET", _PATH, permission=Permission.VIEW, extension=_EXTENSION, response=list[Backup])
async def list_backups(request: ApiRequest) -> Response:
    """List an instance's backups, oldest first, as URLs or, with `recursion`, as objects."""
    view, name = await request.view(), request.arguments["name"]
    records = [
        backup for _, backup in backup_db.instances.list_backups(view, instance_db.find(view, request.project, name))
    ]
    if request.recursion:
        return sync_list(render_backup(name, backup, legacy=request.is_legacy) for backup in records)
    paths = (f"{request.instances_url}/{quote(name)}/backups/{quote(backup.name, safe='')}" for backup in records)
    return sync_list(with_project(path, request.project) for path in paths)


@blueprint.api_route("POST", _PATH, permission=Permission.BACKUPS, extension=_EXTENSION, body=BackupsPost)
async def create_backup(request: ApiRequest) -> Response:
    """Create a backup of a running or stopped instance.

    With `Accept: application/octet-stream`, nothing is stored, and the response is the tarball.
    """
    is_direct = backup_stream.is_requested(request)
    instance = await find_local_instance(request)
    body = await request.json(BackupsPost)
    name = body.name or backup_db.instances.next_name(request.node.store.view(), instance.id)
    backup_db.check_name(name)
    check_compressor(body.compression_algorithm, is_admin=request.caller.is_admin)
    backup = Record(
        name=name,
        created_at=datetime.now(UTC).timestamp(),
        expires_at=(body.expiry or body.expires_at or NEVER).timestamp(),
        container_only=body.container_only or body.instance_only,
        optimized_storage=body.optimized_storage,
    )
    resources = {"containers": [instance_db.url(instance.project, instance.name)]}
    if is_direct:
        backup_stream.check_unnamed(body.name)
        pack = partial(request.services.instances.backups.stream, instance.id, backup, body.compression_algorithm)
        return await backup_stream.respond(request, "Backing up instance", resources, pack)
    resources["backups"] = [f"/1.0/backups/{quote(backup.name, safe='')}"]
    create, requestor, compressor = (
        request.services.instances.backups.create,
        request.caller.author,
        body.compression_algorithm,
    )
    return _start_operation(
        request,
        "Backing up instance",
        resources,
        lambda _op: create(instance.id, backup, requestor, compressor),
        is_export=True,
    )


@blueprint.api_route("GET", f"{_PATH}/<backup>", permission=Permission.VIEW, extension=_EXTENSION, response=Backup)
async def show_backup(request: ApiRequest) -> Response:
    """Get an instance backup."""
    view, name = await request.view(), request.arguments["name"]
    _id, backup = backup_db.instances.find(
        view, instance_db.find(view, request.project, name), request.arguments["backup"]
    )
    return sync(render_backup(name, backup, legacy=request.is_legacy))


@blueprint.api_route("POST", f"{_PATH}/<backup>", permission=Permission.BACKUPS, extension=_EXTENSION, body=BackupPost)
async def rename_backup(request: ApiRequest) -> Response:
    """Rename an instance backup."""
    instance = await find_local_instance(request)
    id, _ = backup_db.instances.find(request.node.store.view(), instance.id, request.arguments["backup"])
    body = await request.json(BackupPost)
    backup_db.check_name(body.name)
    rename = request.services.instances.backups.rename
    return _start_operation(
        request,
        "Renaming instance backup",
        {"containers": [instance_db.url(instance.project, instance.name)]},
        lambda _op: rename(instance.id, id, body.name, request.caller.author),
    )


@blueprint.api_route("DELETE", f"{_PATH}/<backup>", permission=Permission.BACKUPS, extension=_EXTENSION)
async def delete_backup(request: ApiRequest) -> Response:
    """Delete an instance backup."""
    instance = await find_local_instance(request)
    id, _ = backup_db.instances.find(request.node.store.view(), instance.id, request.arguments["backup"])
    delete = request.services.instances.backups.delete
    return _start_operation(
        request,
        "Removing instance backup",
        {"containers": [instance_db.url(instance.project, instance.name)]},
        lambda _op: delete(instance.id, id, request.caller.author),
    )


@blueprint.api_route("GET", f"{_PATH}/<backup>/export", permission=Permission.BACKUPS, extension=_EXTENSION)
async def export_backup(request: ApiRequest) -> Response:
    """Download an instance backup as a tarball."""
    instance = await find_local_instance(request)
    id, _ = backup_db.instances.find(request.node.store.view(), instance.id, request.arguments["backup"])
    return await send_file(request.services.instances.backups.path(id), {}, request.headers.get("range", ""))


def _start_operation(
    request: ApiRequest,
    description: str,
    resources: dict[str, list[str]],
    run: Callable[[Any], Awaitable[None]],
    is_export: bool = False,
) -> Response:
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description=description,
            resources=resources,
            run=run,
            deferred_cancel=is_export,
            heavy=is_export,
            requestor=request.caller.author,
        )
    )
