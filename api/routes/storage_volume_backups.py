"""The /1.0/storage-pools/POOL/volumes/custom/NAME/backups endpoints (API extension `custom_volume_backup`)."""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api import backup_stream
from lxdnode.api.forward import OnOtherMember
from lxdnode.api.image_transfer import send_file
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.storage_volumes import locate, url
from lxdnode.api.types.backups import BackupPost
from lxdnode.api.types.storage import VolumeBackup, VolumeBackupsPost
from lxdnode.node.errors import Invalid
from lxdnode.node.exports import signing
from lxdnode.node.images.db import check_compressor
from lxdnode.node.machinery.timeutil import ZERO_TIME, expiry_seconds, to_datetime
from lxdnode.node.projects import restrictions
from lxdnode.node.records.projects import VOLUMES_FEATURE, with_project
from lxdnode.node.records.storage import VolumeBackup as Record
from lxdnode.node.storage import backup_db, volumes_db
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

blueprint = ApiBlueprint("storage_volume_backups", __name__)

_ALL = "/1.0/storage-pools/<pool>/volumes/<type>/<name>/backups"
_ONE = f"{_ALL}/<backup>"
_route = partial(blueprint.api_route, extension="custom_volume_backup", target=True)


@_route("GET", _ALL, permission=Permission.VIEW_VOLUMES, response=list[VolumeBackup])
async def list_volume_backups(request: ApiRequest) -> Response:
    """List a custom volume's backups, oldest first, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    backups = [backup for _, backup in backup_db.volumes.list_backups(view, _locate_volume(request, view)[1])]
    if request.recursion:
        return sync_list(_render(backup) for backup in backups)
    volume = url(request.arguments["pool"], "custom", request.arguments["name"], DEFAULT_PROJECT)
    return sync_list(
        with_project(f"{volume}/backups/{quote(backup.name, safe='')}", request.project) for backup in backups
    )


@_route("POST", _ALL, permission=Permission.EDIT_VOLUMES, body=VolumeBackupsPost)
async def create_volume_backup(request: ApiRequest) -> Response:
    """Create a backup of a custom volume. With `optimized_storage`, it holds the send streams of btrfs or ZFS.

    With `Accept: application/octet-stream`, nothing is stored, and the response is the tarball.
    """
    is_direct = backup_stream.is_requested(request)
    view = await request.view()
    member, volume = _locate_volume(request, view)
    if member != request.node.member:
        raise OnOtherMember(member)
    body = await request.json(VolumeBackupsPost)
    # Incus's client would save the tarball as NAME.iso, and import that as an ISO image.
    volumes_db.check_not_iso(volumes_db.locate(view, volume)[1], "cannot be backed up")
    if is_direct:
        backup_stream.check_unnamed(body.name)
    name = body.name or backup_db.volumes.next_name(view, volume)
    restrictions.check_action(view, request.project_for(VOLUMES_FEATURE), restrictions.BACKUPS)
    backup_db.volumes.check_name_available(view, volume, name)
    check_compressor(body.compression_algorithm, is_admin=request.caller.is_admin)
    expires_at = expiry_seconds(body.expires_at) if body.expires_at else 0.0
    backup = Record(
        name=name,
        member=member,
        created_at=time.time(),
        expires_at=expires_at,
        volume_only=body.volume_only,
        optimized_storage=body.optimized_storage,
    )
    key = await signing.ensure_key(request.node.store) if body.optimized_storage else b""
    if is_direct:
        stream = request.services.storage.backups.stream
        pack = partial(stream, volume, backup, body.compression_algorithm, key, request.caller.author)
        return await backup_stream.respond(request, "Creating custom volume backup", _resources(request), pack)
    create = partial(request.services.storage.backups.create, volume, backup, body.compression_algorithm, key)
    return _start_operation(request, "Creating", name, create, is_export=True)


@_route("GET", _ONE, permission=Permission.VIEW_VOLUMES, response=VolumeBackup)
async def show_volume_backup(request: ApiRequest) -> Response:
    """Get a backup of a custom volume."""
    view = await request.view()
    return sync(_render(backup_db.volumes.find(view, _locate_volume(request, view)[1], request.arguments["backup"])[1]))


@_route("POST", _ONE, permission=Permission.EDIT_VOLUMES, body=BackupPost)
async def rename_volume_backup(request: ApiRequest) -> Response:
    """Rename a backup of a custom volume."""
    volume, id = await _find_local(request)
    name = (await request.json(BackupPost)).name
    backup_db.volumes.check_name_available(request.node.store.view(), volume, name)
    return _start_operation(
        request, "Renaming", name, partial(request.services.storage.backups.rename, volume, id, name)
    )


@_route("DELETE", _ONE, permission=Permission.EDIT_VOLUMES)
async def delete_volume_backup(request: ApiRequest) -> Response:
    """Delete a backup of a custom volume."""
    delete = partial(request.services.storage.backups.delete, *await _find_local(request))
    return _start_operation(request, "Deleting", request.arguments["backup"], delete)


@_route("GET", f"{_ONE}/export", permission=Permission.EXPORT_VOLUMES)
async def export_volume_backup(request: ApiRequest) -> Response:
    """Download a backup of a custom volume as a tarball."""
    _volume, id = await _find_local(request)
    return await send_file(request.services.storage.backups.path(id), {}, request.headers.get("range", ""))


def _locate_volume(request: ApiRequest, view: View) -> tuple[int, str]:
    if (kind := request.arguments["type"]) != "custom":
        raise Invalid(f'Invalid storage volume type "{kind}": only custom volumes have backups')
    return locate(request, view, backup=request.arguments.get("backup", ""))


async def _find_local(request: ApiRequest) -> tuple[str, str]:
    """Return the IDs of the volume and the backup in the request's path, or forward to the backup's member."""
    view = await request.view()
    volume = _locate_volume(request, view)[1]
    id, backup = backup_db.volumes.find(view, volume, request.arguments["backup"])
    if backup.member != request.node.member:
        raise OnOtherMember(backup.member)
    return volume, id


def _render(backup: Record) -> VolumeBackup:
    created_at, expires_at = to_datetime(backup.created_at), to_datetime(backup.expires_at or ZERO_TIME)
    return VolumeBackup(backup.name, created_at, expires_at, backup.volume_only, backup.optimized_storage)


def _resources(request: ApiRequest) -> dict[str, list[str]]:
    return {"storage_volumes": [f"/1.0/storage_volumes/{quote(request.arguments['name'], safe='')}"]}


def _start_operation(
    request: ApiRequest, verb: str, name: str, work: Callable[[str], Awaitable[None]], is_export: bool = False
) -> Response:
    """Start an operation on the backup `name`, and return its 202 response. `work` takes the requestor."""
    requestor = request.caller.author
    # `lxc` reads the name of a new backup from this URL.
    resources = _resources(request) | {"backups": [f"/1.0/backups/{quote(name, safe='')}"]}
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description=f"{verb} custom volume backup",
            resources=resources,
            run=lambda _operation: work(requestor),
            deferred_cancel=is_export,
            heavy=is_export,
            requestor=requestor,
        )
    )
