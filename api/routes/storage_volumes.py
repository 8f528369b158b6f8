"""The /1.0/storage-pools/POOL/volumes endpoints (API extension `storage`)."""

from collections.abc import Collection
from dataclasses import replace
from functools import partial
from urllib.parse import quote

import msgspec
from quart.wrappers import Response

from lxdnode.api.filtering import apply_filter
from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission, check_target_allowed, limit_decompression, limit_upload
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instance_migration import pull_volume, receive_volume, send_volume
from lxdnode.api.types.storage import (
    PoolVolume,
    Volume,
    VolumePost,
    VolumePut,
    VolumeSource,
    VolumesPost,
    VolumeState,
    VolumeUsage,
)
from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound, NotImplementedHere, not_found
from lxdnode.node.exports import importer
from lxdnode.node.images import db as image_db
from lxdnode.node.instances.config import vm_disks
from lxdnode.node.instances.placement import placement
from lxdnode.node.instances.volumes.volume_layout import root_size
from lxdnode.node.machinery.timeutil import ZERO_TIME, to_datetime
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import is_clustered, name_of
from lxdnode.node.operations.operations import Operation
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.members import STANDALONE
from lxdnode.node.records.projects import IMAGES_FEATURE, VOLUMES_FEATURE, get_project, with_project
from lxdnode.node.records.storage import POOLS, VOLUMES, Pool, to_driver_volume
from lxdnode.node.records.storage import Volume as Record
from lxdnode.node.storage import backup_db, snapshots_db, volumes_db
from lxdnode.node.storage.volume_copies import CopySource, CopyTarget
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

blueprint = ApiBlueprint("storage_volumes", __name__)


@blueprint.api_route(
    "GET",
    "/1.0/storage-pools/<pool>/volumes",
    permission=Permission.PROJECT_LIST,
    extension="storage",
    response=list[Volume],
    query=("filter",),
)
async def list_volumes(request: ApiRequest) -> Response:
    """List a pool's volumes on all members, as URLs or, with `recursion`, as objects. `filter` restricts the list."""
    view = await request.view()
    return await _list(request, await _all(request, view, *view.get_by_name(POOLS, request.arguments["pool"])))


@blueprint.api_route(
    "GET",
    "/1.0/storage-pools/<pool>/volumes/<type>",
    permission=Permission.PROJECT_LIST,
    extension="storage",
    response=list[Volume],
    query=("filter",),
)
async def list_volumes_of_type(request: ApiRequest) -> Response:
    """List a pool's volumes of one type on all members."""
    kind = request.arguments["type"]
    volumes_db.check_type(kind)
    view = await request.view()
    volumes = await _all(request, view, *view.get_by_name(POOLS, request.arguments["pool"]))
    return await _list(request, [volume for volume in volumes if volume.type == kind])


@blueprint.api_route(
    "GET",
    "/1.0/storage-volumes",
    permission=Permission.PROJECT_LIST,
    extension="storage_volumes_all",
    response=list[PoolVolume],
    query=("filter",),
)
@blueprint.api_route(
    "GET",
    "/1.0/storage-volumes/<type>",
    permission=Permission.PROJECT_LIST,
    extension="storage_volumes_all",
    response=list[PoolVolume],
    query=("recursion", "filter"),
)
async def list_volumes_of_all_pools(request: ApiRequest) -> Response:
    """List the volumes of all pools and members, optionally of one type, as URLs or, with `recursion`, as objects."""
    view, kind = await request.view(), request.arguments.get("type", "")
    if kind:
        volumes_db.check_type(kind)
    volumes: list[Volume] = [
        PoolVolume(**msgspec.structs.asdict(volume), pool=pool.name)
        for id, pool in view.in_project(POOLS, DEFAULT_PROJECT)
        async for volume in Sliced(await _all(request, view, id, pool))
        if kind in ("", volume.type)
    ]
    return await _list(request, volumes)


@blueprint.api_route(
    "POST",
    "/1.0/storage-pools/<pool>/volumes",
    permission=Permission.CREATE_VOLUMES,
    extension="storage",
    target=True,
    body=VolumesPost,
)
@blueprint.api_route(
    "POST",
    "/1.0/storage-pools/<pool>/volumes/<type>",
    permission=Permission.CREATE_VOLUMES,
    extension="storage",
    target=True,
    body=VolumesPost,
)
async def create_volume(request: ApiRequest) -> Response:
    """Create a custom volume on the member `target`, or on this member.

    An empty volume is created synchronously. A copy or migration runs as an operation, and so does the import of an
    uploaded backup.
    """
    if request.headers.get("content-type", "") == "application/octet-stream":
        return await _import(request)
    body = await request.json(VolumesPost)
    if body.source.name or body.source.project:
        request.require(Entitlement.EDIT_VOLUMES, body.source.project)
    if body.source.refresh:
        request.require_feature(VOLUMES_FEATURE, Entitlement.EDIT_VOLUMES)
    view = await request.view()
    pool = request.arguments["pool"]
    view.get_by_name(POOLS, pool)
    if (member := await _choose_member(request, view, body.source)) != request.node.member:
        return forward(request, member)
    volumes_db.check_new(request.arguments.get("type", body.type), body.name)
    fresh = _new_record(body, request.project_for(VOLUMES_FEATURE), request.node.member)
    if body.source.type not in ("", "copy", "migration"):
        raise Invalid(f"Unknown source type {body.source.type}")
    if body.source.type != "migration" and not body.source.name:
        await request.node.operations.run_synchronous(
            partial(request.services.storage.volumes.create, pool, fresh, request.caller.author)
        )
        return empty()
    refresh = request.services.instances.runner.check_volume_not_in_use if body.source.refresh else None
    target = CopyTarget(
        pool,
        fresh,
        request.caller.author,
        refresh,
        body.source.volume_only or "/" in body.source.name,
        body.source.refresh_exclude_older,
    )
    if body.source.type != "migration":
        return await _copy(request, view, body.source, target)
    if body.source.mode not in ("pull", "push"):
        raise NotImplementedHere(f'Mode "{body.source.mode}" not implemented')
    return receive_volume(request, body.source, target)


async def _choose_member(request: ApiRequest, view: View, source: VolumeSource | None = None) -> int:
    """Return the ID of the member for a new volume: the target, or else this member if the project may use it.

    Naming the member that has the source of a copy chooses nothing, so it is always allowed. So is one that has an
    instance of the project, which could not attach a volume from elsewhere.

    Raises:
        Forbidden: The client may not choose a member.
    """
    holders: Collection[int] = ()
    if source and source.name and source.type != "migration":
        pool_id = view.find(POOLS.kind, source.pool or request.arguments["pool"]) or ""
        owner = request.project_for(VOLUMES_FEATURE, source.project)
        holders = volumes_db.ids_by_member(view, pool_id, owner, source.name.partition("/")[0])
    if (target := request.target(view)) is not None:
        members = (instance.member for _id, instance in view.in_project(INSTANCES, request.project))
        if target not in holders and target not in members:
            await check_target_allowed(request)
        return target
    project = request.project_for(VOLUMES_FEATURE)
    if not restrictions.outside_groups(view, project, request.node.member):
        return request.node.member
    candidates = holders or request.node.members.reachable()
    return min(
        (member for member in candidates if placement.accepts(view, project, member)), default=request.node.member
    )


async def _import(request: ApiRequest) -> Response:
    """Create a custom volume from an uploaded backup tarball, ISO image or disk image. X-LXD-name is its name."""
    kind = request.headers.get("x-lxd-type") or request.headers.get("x-incus-type", "")
    view, pool, requestor = await request.view(), request.arguments["pool"], request.caller.author
    view.get_by_name(POOLS, pool)
    if (member := await _choose_member(request, view)) != request.node.member:
        return forward(request, member)
    backups, project = request.services.storage.backups, request.project_for(VOLUMES_FEATURE)
    is_trusted = request.caller.is_admin and request.node.settings.flag("backups.trusted")
    tarball = await importer.receive(
        request.services.instances.backups.directory,
        request.stream(),
        limit_decompression(request),
        limit_upload(request),
        is_iso=kind == "iso",
        turn=request.turn(),
    )
    async with Rollback() as undo:
        undo.add("remove the upload", tarball.discard)
        name = request.headers.get("x-lxd-name", "")
        if tarball.disk:
            volumes_db.check_new("custom", name)
        else:
            async with request.turn():
                target, index = await backups.prepare_import(tarball.path, pool, project, name, requestor)
            name = target.volume.name

    async def run(_operation: Operation) -> None:
        try:
            if tarball.disk:
                volume = _new_record(VolumesPost(name=name), project, member)
                await request.services.storage.volumes.import_disk(pool, volume, tarball.disk, requestor)
                return
            plain = await tarball.decompress()
            await importer.check_volume_streams(view, tarball, plain, is_trusted=is_trusted)
            await backups.restore(plain, target, index)
        finally:
            tarball.discard()

    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description="Restoring custom volume backup",
            resources={"storage_volumes": [f"/1.0/storage_volumes/{quote(name, safe='')}"]},
            run=run,
            deferred_cancel=True,
            heavy=True,
            discard=tarball.discard,
            requestor=requestor,
        )
    )


def _new_record(body: VolumesPost, project: str, member: int) -> Record:
    return Record(
        name=body.name,
        member=member,
        description=body.description,
        config=body.config,
        project=project,
        content_type=volumes_db.check_content_type(body.content_type),
    )


async def _copy(request: ApiRequest, view: View, requested: VolumeSource, target: CopyTarget) -> Response:
    """Start the operation that copies a volume or snapshot from any member to this one."""
    copies = request.services.storage.copies
    pool = requested.pool or target.pool
    name, _, snapshot = requested.name.partition("/")
    member, id = _locate_source(request, view, pool, requested.project, name, requested.location)
    source = CopySource(id, snapshot, requested.volume_only)
    disk = {"pool": target.pool, "source": target.volume.name}
    if not target.refresh and volumes_db.find(view, target.volume.project, disk, request.node.member):
        raise AlreadyExists(volumes_db.ALREADY_EXISTS)
    if member != request.node.member:
        path = url(pool, "custom", requested.name, requested.project or request.project)
        return await pull_volume(
            request, member, _with_target(path, name_of(view, member)), copies.configured(target, source)
        )

    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description="Copying storage volume",
            run=lambda _operation: copies.copy(source, target),
            deferred_cancel=True,
            heavy=True,
            requestor=request.caller.author,
        )
    )


def _locate_source(
    request: ApiRequest, view: View, pool: str, project: str, name: str, location: str
) -> tuple[int, str]:
    """Return the (member ID, volume ID) of a custom volume: on `location`, else on this member, else the only one."""
    owner = request.project_for(VOLUMES_FEATURE, project)
    holders = volumes_db.ids_by_member(view, view.get_by_name(POOLS, pool)[0], owner, name)
    if location and is_clustered(view):  # Otherwise Incus's client gives the host name.
        holders = {member: id for member, id in holders.items() if name_of(view, member) == location}
    if not holders:
        raise not_found("Storage pool volume", name)
    if len(holders) > 1 and request.node.member not in holders:
        raise AlreadyExists(f"more than one node has a volume named {name}: select one with source.location")
    member = request.node.member if request.node.member in holders else min(holders)
    return member, holders[member]


@blueprint.api_route(
    "GET",
    "/1.0/storage-pools/<pool>/volumes/<type>/<path:name>",
    permission=Permission.VIEW_VOLUMES,
    extension="storage",
    target=True,
    response=Volume,
)
async def show_volume(request: ApiRequest) -> Response:
    """Get a volume and its ETag. `target` is required if several members have a volume with that name."""
    view = await request.view()
    volume = find(request, view)
    return sync(_render(request, view, request.arguments["pool"], volume), etag=_etag(volume))


@blueprint.api_route(
    "GET",
    "/1.0/storage-pools/<pool>/volumes/<type>/<name>/state",
    permission=Permission.VIEW_VOLUMES,
    extension="storage_volume_state",
    target=True,
    response=VolumeState,
)
async def show_volume_state(request: ApiRequest) -> Response:
    """Get a volume's disk usage and size limit."""
    view = await request.view()
    volume = find(request, view)
    if volume.member != request.node.member:
        return forward(request, volume.member)
    id = ""  # Snapshots and images have no estimate.
    size = volume.config.get("size", "")
    if volume.kind == "container":
        instance = expand(view, view.get_by_name(INSTANCES, volume.name.partition("/")[0], volume.project)[0])
        id = "" if "/" in volume.name else instance.id
        size = str(vm_disks.disk_size(instance)) if volume.is_block else root_size(instance) or size
    elif "/" not in volume.name:
        id = locate(request, view)[1]
    usage = await request.services.storage.estimates.usage(request.arguments["pool"], id, to_driver_volume(volume))
    if usage is None:
        return sync(VolumeState(None))
    measured_at = to_datetime(usage.measured_at) if usage.measured_at else msgspec.UNSET
    return sync(VolumeState(VolumeUsage(usage.used, parse_size(size or "0"), measured_at)))


@blueprint.api_route(
    "PUT",
    "/1.0/storage-pools/<pool>/volumes/<type>/<path:name>",
    permission=Permission.EDIT_VOLUMES,
    extension="storage",
    target=True,
    body=VolumePut,
)
async def replace_volume(request: ApiRequest) -> Response:
    """Replace a volume's description and config. Omitted fields become empty.

    With `restore`, the volume is first restored from that snapshot, and keeps both fields if no config is given.
    """
    return await _change(request, merges=False)


@blueprint.api_route(
    "PATCH",
    "/1.0/storage-pools/<pool>/volumes/<type>/<path:name>",
    permission=Permission.EDIT_VOLUMES,
    extension="storage",
    target=True,
    body=VolumePut,
)
async def patch_volume(request: ApiRequest) -> Response:
    """Update a volume, merging config by key. Omitted fields are unchanged."""
    return await _change(request, merges=True)


@blueprint.api_route(
    "POST",
    "/1.0/storage-pools/<pool>/volumes/<type>/<path:name>",
    permission=Permission.EDIT_VOLUMES,
    extension="storage_api_volume_rename",
    target=True,
    body=VolumePost,
)
async def rename_volume(request: ApiRequest) -> Response:
    """Rename a custom volume, or start an operation that moves it to another pool, project or server.

    With `source.location`, the volume on that member moves to the member `target`.
    """
    body = await request.json(VolumePost)
    if body.project not in ("", request.project):
        request.require_feature(VOLUMES_FEATURE, Entitlement.CREATE_VOLUMES, body.project)
        request.require_feature(VOLUMES_FEATURE, Entitlement.DELETE_VOLUMES)
    if request.arguments["type"] != "custom":
        raise Invalid(f'Renaming storage volumes of type "{request.arguments["type"]}" is not allowed')
    pool = request.arguments["pool"]
    view = await request.view()
    if body.source.location and not body.migration:
        member, id = _locate_source(request, view, pool, "", request.arguments["name"], body.source.location)
        if (target := request.target(view)) is not None and target != member:
            return await _move_to_member(request, view, id, target, body)
    else:
        member, id = locate(request, view, or_snapshot=body.migration)
    project = request.project_for(VOLUMES_FEATURE)
    if member != request.node.member:
        return forward(request, member)
    if body.migration:
        if not body.name:
            raise Invalid(with_remedy("No name provided", 'Set "name" in the request body'))
        name = find(request, view).name
        source = request.services.storage.copies.source(pool, project, name, body.volume_only)
        source = replace(source, is_moving=request.caller.member is not None and "moving" in request.query)
        return await send_volume(request, pool, name, source, body.target)
    new_project = request.project_for(VOLUMES_FEATURE, get_project(view, body.project or request.project).name)
    if (body.pool or pool, new_project) != (pool, project):
        view.get_by_name(POOLS, body.pool or pool)
        volumes_db.check_new("custom", body.name)
        return operation(_move(request, id, body.pool or pool, new_project, body.name))
    if body.project not in ("", request.project):  # Both projects share the volume. Clients expect an operation.
        return operation(_rename(request, id, body.name))
    await request.services.storage.volumes.rename(pool, id, request.arguments["name"], body.name, request.caller.author)
    return created(url(pool, "custom", body.name, project))


async def _move_to_member(request: ApiRequest, view: View, id: str, member: int, body: VolumePost) -> Response:
    """Move an unused custom volume to another member. A failure or a crash leaves exactly one of the two."""
    destination = get_project(view, body.project or request.project).name
    if not request.may(Entitlement.CHOOSE_MEMBER, destination):
        restrictions.check_action(view, destination, restrictions.TARGET)
    if member != request.node.member:
        return forward(request, member)
    pool, old = volumes_db.locate(view, id)
    view.get_by_name(POOLS, body.pool or pool)
    request.node.store.dry_run(lambda tx: volumes_db.replace_by_copy(tx, id, ""))
    project = request.project_for(VOLUMES_FEATURE, destination)
    new = msgspec.structs.replace(old, name=body.name or old.name, project=project)
    volumes_db.check_new("custom", new.name)
    revision = view.revision(VOLUMES, id, view.get_by_name(POOLS, pool)[0])
    target = CopyTarget(body.pool or pool, new, request.caller.author, replaces=id, replaced_revision=revision)
    return await _copy(request, view, VolumeSource(name=old.name, pool=pool, location=body.source.location), target)


def _rename(request: ApiRequest, id: str, name: str) -> Operation:
    requestor = request.caller.author

    async def run(_operation: Operation) -> None:
        if name != (old_name := request.arguments["name"]):
            await request.services.storage.volumes.rename(request.arguments["pool"], id, old_name, name, requestor)

    return request.node.operations.create(
        project=request.project, kind="task", description="Moving storage volume", run=run, requestor=requestor
    )


def _move(request: ApiRequest, id: str, pool: str, project: str, name: str) -> Operation:
    copies, requestor = request.services.storage.copies, request.caller.author

    async def run(_operation: Operation) -> None:
        await copies.move(id, request.arguments["name"], pool, project, name, requestor)

    return request.node.operations.create(
        project=request.project,
        kind="task",
        description="Moving storage volume",
        run=run,
        deferred_cancel=True,
        heavy=True,
        requestor=requestor,
    )


@blueprint.api_route(
    "DELETE",
    "/1.0/storage-pools/<pool>/volumes/<type>/<path:name>",
    permission=Permission.DELETE_VOLUMES,
    extension="storage",
    target=True,
)
async def delete_volume(request: ApiRequest) -> Response:
    """Delete an unused custom volume, or an image volume, which is recreated on demand."""
    kind = request.arguments["type"]
    if volumes_db.check_type(kind) == "container":
        raise Invalid(f'Storage volumes of type "{kind}" cannot be deleted with the storage API')
    view = await request.view()
    member, id = locate(request, view)
    if member != request.node.member:
        return forward(request, member)
    await request.services.storage.volumes.delete(request.arguments["pool"], id, request.caller.author, to_trash=True)
    return empty()


async def _change(request: ApiRequest, *, merges: bool) -> Response:
    view = await request.view()
    volume, body = find(request, view), await request.json(VolumePut)
    if volume.kind != "container":
        member, id = locate(request, view)
        if member != request.node.member:
            return forward(request, member)
    request.check_etag(_etag(volume))
    if body.restore:
        async with request.turn():
            volume = await _restore(request, view, body.restore)
        if not body.config:
            return empty()
        body.config = snapshots_db.with_idmap_keys(body.config, volume.config)
    pool, content = request.arguments["pool"], partial(_content, request, body, merges)

    def change_root(tx: Tx) -> None:
        old = find(request, tx.peek)  # Use peek, because this scans all instances and only one should cause conflicts.
        volumes_db.replace_root(tx, tx.get_by_name(POOLS, pool)[1], old.project, old.name, *content(old))

    if volume.kind == "container":
        await request.transact(change_root, pure=True)
        return empty()
    if volume.is_block and content(volume)[1].get("size") != volume.config.get("size"):
        try:  # As in LXD. The guest would not notice.
            request.services.instances.runner.check_volume_not_in_use(id)
        except NodeError:
            raise Invalid(f'Cannot resize block volume "{volume.name}" while it is in use. Detach it first') from None
    await request.services.storage.volumes.update(pool, id, content, request.caller.author)
    return empty()


def _content(request: ApiRequest, body: VolumePut, merges: bool, old: Record) -> tuple[str, dict[str, str]]:
    """Return a volume's new (description, config) for a PUT or PATCH request, after checking the ETag."""
    if not body.restore:  # A restore has already changed the ETag.
        request.check_etag(_etag(old))
    description = old.description if merges and body.description is None else body.description or ""
    return description, (old.config if merges else {}) | (body.config or {})


async def _restore(request: ApiRequest, view: View, snapshot: str) -> Record:
    """Restore a custom volume from a snapshot, and return its updated record."""
    if request.arguments["type"] != "custom":
        raise Invalid(
            'Only custom volumes can be restored through the storage API: use "lxd-node restore" for an instance'
        )
    id, check_idle = locate(request, view)[1], request.services.instances.runner.check_volume_not_in_use
    await request.services.storage.volumes.snapshots.restore(id, snapshot, check_idle, request.caller.author)
    return volumes_db.locate(request.node.store.view(), id)[1]


def locate(request: ApiRequest, view: View, *, or_snapshot: bool = False, backup: str = "") -> tuple[int, str]:
    """Return the (member ID, volume ID) of the custom or image volume in the request's path.

    Args:
        or_snapshot: Also accept a snapshot name, and return its volume.
        backup: Of several volumes with that name, return the only one that has a backup of this name. `lxc storage
            volume export` omits the target when it downloads the backup.

    Raises:
        NotFound: There is no such volume.
        AlreadyExists: Several members have a volume with that name, and no target was given.
    """
    pool_id, _pool = view.get_by_name(POOLS, request.arguments["pool"])
    kind, name = volumes_db.check_type(request.arguments["type"]), request.arguments["name"]
    name = name.partition("/")[0] if or_snapshot else name
    if kind == "container":
        raise NotFound
    project = request.project_for(VOLUMES_FEATURE) if kind == "custom" else DEFAULT_PROJECT
    holders = volumes_db.ids_by_member(view, pool_id, project, name, kind)
    holders = {
        member: id for member, id in holders.items() if _is_visible(request, view, volumes_db.get(view, pool_id, id))
    }
    if (target := request.target(view)) is not None:
        holders = {member: id for member, id in holders.items() if member == target}
    if not holders:
        raise not_found("Storage pool volume", name)
    if backup:
        holders = {member: id for member, id in holders.items() if backup_db.volumes.has(view, id, backup)} or holders
    if len(holders) > 1:
        raise AlreadyExists(f"more than one node has a volume named {name}: select one with --target")
    return next(iter(holders.items()))


def find(request: ApiRequest, view: View) -> Record:
    """Return the record of the volume or volume snapshot in the request's path.

    Raises:
        NotFound: There is no such volume.
    """
    kind, name = volumes_db.check_type(request.arguments["type"]), request.arguments["name"]
    pool_id, pool = view.get_by_name(POOLS, request.arguments["pool"])
    if kind != "container":
        candidates = snapshots_db.volume_with_snapshots(view, pool_id, locate(request, view, or_snapshot=True)[1])
    else:
        candidates = volumes_db.root_volumes(view, pool.name)
    for volume in candidates:
        if (volume.api_type, volume.name) == (request.arguments["type"], name) and _is_visible(request, view, volume):
            return volume
    raise not_found("Storage pool volume", name)


def _is_visible(request: ApiRequest, view: View, volume: Record) -> bool:
    """Return whether the request's project has or inherits a volume."""
    if volume.kind == "image":
        return request.project_for(IMAGES_FEATURE) in image_db.projects_with(view, volume.name)
    return volume.project == (request.project_for(VOLUMES_FEATURE) if volume.kind == "custom" else request.project)


def _is_accessible(request: ApiRequest, view: View, volume: Record) -> bool:
    """Return whether a volume belongs to any project that the caller may access."""
    owners = image_db.projects_with(view, volume.name) if volume.kind == "image" else [volume.project]
    return request.caller.is_admin or any(request.may(Entitlement.VIEW_VOLUMES, owner) for owner in owners)


async def _all(request: ApiRequest, view: View, pool_id: str, pool: Pool) -> list[Volume]:
    """Render the requested projects' volumes and snapshots in a pool, sorted by type, name and member."""
    if not (request.all_projects or request.may(Entitlement.VIEW_VOLUMES)):
        return []
    volumes = [volume async for volume in Sliced(volumes_db.root_volumes(view, pool.name))]
    async for id, _volume in Sliced(volumes_db.all_volumes(view, pool_id)):
        volumes += snapshots_db.volume_with_snapshots(view, pool_id, id)
    rendered = [
        _render(request, view, pool.name, volume)
        async for volume in Sliced(volumes)
        if (_is_accessible if request.all_projects else _is_visible)(request, view, volume)
    ]
    return sorted(rendered, key=lambda volume: (volume.type, volume.name, volume.location, volume.project))


def _render(request: ApiRequest, view: View, pool: str, volume: Record) -> Volume:
    used_by, location = volumes_db.used_by(view, pool, volume), name_of(view, volume.member)
    return Volume(
        volume.config,
        volume.description,
        volume.name,
        volume.api_type,
        request.caller.visible_urls(used_by),
        location,
        volume.content_type,
        volume.project,
        to_datetime(volume.created_at or ZERO_TIME),
    )


async def _list(request: ApiRequest, volumes: list[Volume]) -> Response:
    if text := request.query.get("filter"):
        volumes = await apply_filter(text, ((volume, volume) for volume in volumes))
    if request.recursion:
        return sync_list(volumes)
    return sync_list(_listed_url(request, volume) for volume in volumes)


def _listed_url(request: ApiRequest, volume: Volume) -> str:
    """Return a volume's URL in a list. It has a `target` if other members can have a volume with the same name."""
    pool = volume.pool if isinstance(volume, PoolVolume) else request.arguments["pool"]
    path = url(pool, volume.type, volume.name, volume.project)
    if volume.type in INSTANCE_TYPES or volume.location in ("", STANDALONE):
        return path
    return _with_target(path, volume.location)


def _with_target(path: str, member: str) -> str:
    return f"{path}{'&' if '?' in path else '?'}target={quote(member, safe='')}"


def _etag(volume: Record) -> str:
    return etag_of([volume.name, volume.kind, volume.config])


def url(pool: str, kind: str, name: str, project: str) -> str:
    """Return the API URL of a volume, or of a volume snapshot (`NAME/SNAP`)."""
    path = f"/1.0/storage-pools/{quote(pool, safe='')}/volumes/{kind}/{quote(name).replace('/', '/snapshots/')}"
    return with_project(path, project)
