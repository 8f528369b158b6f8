"""The /1.0/storage-pools/POOL/volumes/TYPE/NAME/snapshots endpoints, as in LXD 5.0."""

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, etag_of, operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instance_migration import send_volume
from lxdnode.api.routes.storage_volumes import find, locate, url
from lxdnode.api.types.storage import VolumeSnapshot, VolumeSnapshotPost, VolumeSnapshotPut, VolumeSnapshotsPost
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.node.errors import Invalid, not_found
from lxdnode.node.instances import snapshot_db as instance_db
from lxdnode.node.machinery.timeutil import ZERO_TIME, expiry_seconds, to_datetime
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS
from lxdnode.node.records.projects import VOLUMES_FEATURE
from lxdnode.node.records.storage import VolumeSnapshot as Record
from lxdnode.node.storage import snapshots_db, volumes_db
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("storage_volume_snapshots", __name__)

_ALL = "/1.0/storage-pools/<pool>/volumes/<type>/<name>/snapshots"
_ONE = f"{_ALL}/<snapshot>"
_EXTENSION = "storage_api_volume_snapshots"


@blueprint.api_route(
    "GET", _ALL, permission=Permission.VIEW_VOLUMES, extension=_EXTENSION, target=True, response=list[VolumeSnapshot]
)
async def list_volume_snapshots(request: ApiRequest) -> Response:
    """List a volume's snapshots, oldest first, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    snapshots = {f"{request.arguments['name']}/{snapshot.name}": snapshot for snapshot in _all(request, view)}
    if request.recursion:
        content_type = find(request, view).content_type
        return sync_list(_render(name, snapshot, content_type) for name, snapshot in snapshots.items())
    return sync_list(
        url(request.arguments["pool"], request.arguments["type"], name, request.project) for name in snapshots
    )


@blueprint.api_route(
    "POST", _ALL, permission=Permission.EDIT_VOLUMES, extension=_EXTENSION, target=True, body=VolumeSnapshotsPost
)
async def create_volume_snapshot(request: ApiRequest) -> Response:
    """Create a snapshot of a custom volume in a background operation."""
    body, view = await request.json(VolumeSnapshotsPost), await request.view()
    member, id = _custom(request, view)
    volumes_db.check_not_iso(volumes_db.locate(view, id)[1], "does not support snapshots")
    if body.name:
        snapshots_db.check_name_available(view, id, body.name)
    expires_at = None if body.expires_at is None else expiry_seconds(body.expires_at)
    create = partial(request.services.storage.volumes.snapshots.create, id, body.name, expires_at)
    return _operation(request, member, "Creating", create, heavy=True)


@blueprint.api_route(
    "GET", _ONE, permission=Permission.VIEW_VOLUMES, extension=_EXTENSION, target=True, response=VolumeSnapshot
)
async def show_volume_snapshot(request: ApiRequest) -> Response:
    """Get a volume snapshot and its ETag."""
    view, name = await request.view(), request.arguments["snapshot"]
    for snapshot in _all(request, view):
        if snapshot.name == name:
            return sync(_render(name, snapshot, find(request, view).content_type), etag=_etag(snapshot))
    raise not_found("Storage pool volume", f"{request.arguments['name']}/{name}")


@blueprint.api_route(
    "PUT", _ONE, permission=Permission.EDIT_VOLUMES, extension=_EXTENSION, target=True, body=VolumeSnapshotPut
)
async def replace_volume_snapshot(request: ApiRequest) -> Response:
    """Replace a volume snapshot's description and expiry date. Omitted fields are cleared."""
    body = await request.json(VolumeSnapshotPut)
    return await _change(request, VolumeSnapshotPut(body.description or "", body.expires_at or to_datetime(ZERO_TIME)))


@blueprint.api_route(
    "PATCH", _ONE, permission=Permission.EDIT_VOLUMES, extension=_EXTENSION, target=True, body=VolumeSnapshotPut
)
async def patch_volume_snapshot(request: ApiRequest) -> Response:
    """Update a volume snapshot's description or expiry date. Omitted fields are unchanged."""
    return await _change(request, await request.json(VolumeSnapshotPut))


@blueprint.api_route(
    "POST", _ONE, permission=Permission.EDIT_VOLUMES, extension=_EXTENSION, target=True, body=VolumeSnapshotPost
)
async def rename_volume_snapshot(request: ApiRequest) -> Response:
    """Rename a volume snapshot, or start its migration. Returns an operation."""
    body, view, name = await request.json(VolumeSnapshotPost), await request.view(), request.arguments["snapshot"]
    member, id = _custom(request, view)
    if body.migration:
        snapshots_db.find(view, id, name)
        if member != request.node.member:
            return forward(request, member)
        pool, full_name = request.arguments["pool"], f"{request.arguments['name']}/{name}"
        source = request.services.storage.copies.source(
            pool, request.project_for(VOLUMES_FEATURE), full_name, volume_only=True
        )
        return await send_volume(request, pool, full_name, source, body.target)
    snapshots_db.rename(Tx(view.state), id, name, body.name)  # Dry run, for validation.
    rename = partial(request.services.storage.volumes.snapshots.rename, id, name, body.name)
    return _operation(request, member, "Renaming", rename)


@blueprint.api_route("DELETE", _ONE, permission=Permission.EDIT_VOLUMES, extension=_EXTENSION, target=True)
async def delete_volume_snapshot(request: ApiRequest) -> Response:
    """Delete a volume snapshot in a background operation."""
    view, name = await request.view(), request.arguments["snapshot"]
    member, id = _custom(request, view)
    snapshots_db.find(view, id, name)
    return _operation(request, member, "Deleting", partial(request.services.storage.volumes.snapshots.delete, id, name))


async def _change(request: ApiRequest, body: VolumeSnapshotPut) -> Response:
    if request.arguments["type"] in INSTANCE_TYPES:
        find(request, await request.view())
        await request.transact(partial(_change_root_snapshot, request, body))
        return empty()
    _member, volume = _custom(request, await request.view())

    def change(tx: Tx) -> None:
        id, old = snapshots_db.find(tx, volume, request.arguments["snapshot"])
        request.check_etag(_etag(old))
        description = old.description if body.description is None else body.description
        expires_at = old.expires_at if body.expires_at is None else expiry_seconds(body.expires_at)
        snapshots_db.update(tx, volume, [id], description=description, expires_at=expires_at)

    await request.transact(change)
    return empty()


def _change_root_snapshot(request: ApiRequest, body: VolumeSnapshotPut, tx: Tx) -> None:
    """Change the description of a root volume's snapshot. Its expiry date belongs to the instance's snapshot."""
    instance, owner = tx.get_by_name(INSTANCES, request.arguments["name"], request.project)
    id, old = instance_db.find(tx, instance, request.arguments["snapshot"])
    request.check_etag(_etag(Record(name=old.name, description=old.volume_description, expires_at=old.expires_at)))
    if body.description is not None:
        config = owner.volume if old.volume is None else old.volume
        tx.put(
            SNAPSHOTS, id, msgspec.structs.replace(old, volume=config, volume_description=body.description), instance
        )


def _operation(
    request: ApiRequest, member: int, verb: str, work: Callable[[str], Awaitable[str | None]], *, heavy: bool = False
) -> Response:
    """Run `work` as an operation if `member` is this member, otherwise forward the request there.

    `work` takes the requestor. If it creates a snapshot, it returns the name, which incus reads from the resources.
    """
    if member != request.node.member:
        return forward(request, member)
    requestor, description = request.caller.author, f"{verb} storage volume snapshot"
    pool, volume = request.arguments["pool"], request.arguments["name"]
    resources = {"storage_volumes": [url(pool, "custom", volume, request.project)]}

    async def run(running: Operation) -> None:
        if name := await work(requestor):
            snapshot = url(pool, "custom", f"{volume}/{name}", request.project)
            running.update(resources=resources | {"storage_volume_snapshots": [snapshot]})

    create = request.node.operations.create
    return operation(
        create(
            project=request.project,
            kind="task",
            description=description,
            resources=resources,
            run=run,
            heavy=heavy,
            requestor=requestor,
        )
    )


def _custom(request: ApiRequest, view: View) -> tuple[int, str]:
    if (kind := request.arguments["type"]) != "custom":
        raise Invalid(
            f'Invalid storage volume type "{kind}": only snapshots of custom volumes can be changed through this '
            "endpoint"
        )
    return locate(request, view)


def _all(request: ApiRequest, view: View) -> list[Record]:
    """Return the snapshots of the storage volume named in the request's path.

    For an instance's root volume, the instance's snapshots are returned as volume snapshots.
    """
    volume = find(request, view)
    if volume.kind != "container":
        return list(snapshots_db.list_snapshots(view, locate(request, view)[1]).values())
    return [
        Record(
            name=snapshot.name,
            description=snapshot.volume_description,
            config=snapshot.volume or {},
            created_at=snapshot.created_at,
            expires_at=snapshot.expires_at,
        )
        for _id, snapshot in instance_db.list_snapshots(
            view, view.get_by_name(INSTANCES, volume.name, volume.project)[0]
        )
    ]


def _render(name: str, snapshot: Record, content_type: str) -> VolumeSnapshot:
    created_at, expires_at = to_datetime(snapshot.created_at), to_datetime(snapshot.expires_at or ZERO_TIME)
    return VolumeSnapshot(snapshot.description, expires_at, name, snapshot.config, created_at, content_type)


def _etag(snapshot: Record) -> str:
    return etag_of([snapshot.description, snapshot.expires_at])
