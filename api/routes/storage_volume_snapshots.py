"""The /1.0/storage-pools/POOL/volumes/TYPE/NAME/snapshots endpoints, as in LXD 5.0."""

from collections.abc import Awaitable, Callable
from functools import partial

from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, etag_of, operation, sync
from lxdnode.api.route import route
from lxdnode.api.routes.instance_migration import send_volume
from lxdnode.api.routes.storage_volumes import find, locate, url
from lxdnode.api.types.storage import VolumeSnapshot, VolumeSnapshotPost, VolumeSnapshotPut, VolumeSnapshotsPost
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.instances.records import CONTAINERS
from lxdnode.node.instances.snapshots import db as container_db
from lxdnode.node.operations.operations import Operation
from lxdnode.node.storage import snapshots_db
from lxdnode.node.storage.records import VolumeSnapshot as Record
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.timeutil import ZERO_TIME, expiry_seconds, to_datetime

_ALL = "/1.0/storage-pools/<pool>/volumes/<type>/<name>/snapshots"
_ONE = f"{_ALL}/<snapshot>"
_EXTENSION = "storage_api_volume_snapshots"


@route("GET", _ALL, extension=_EXTENSION, target=True, answer=list[VolumeSnapshot])
async def list_volume_snapshots(call: ApiRequest) -> Response:
    """List a volume's snapshots, oldest first, as URLs or, with `recursion`, as objects."""
    view = await call.view()
    found = {f"{call.arguments['name']}/{one.name}": one for one in _all(call, view)}
    if call.recursion:
        content_type = find(call, view).content_type
        return sync([_render(name, snapshot, content_type) for name, snapshot in found.items()])
    return sync([url(call.arguments["pool"], call.arguments["type"], name) for name in found])


@route("POST", _ALL, extension=_EXTENSION, target=True, body=VolumeSnapshotsPost)
async def create_volume_snapshot(call: ApiRequest) -> Response:
    """Create a snapshot of a custom volume in a background operation."""
    body, view = await call.json(VolumeSnapshotsPost), await call.view()
    member, id = _custom(call, view)
    if body.name:
        snapshots_db.check_name_available(view, id, body.name)
    expires_at = None if body.expires_at is None else expiry_seconds(body.expires_at)
    create = partial(call.parts.storage.volumes.snapshots.create, id, body.name, expires_at)
    return _operation(call, member, "Creating", create)


@route("GET", _ONE, extension=_EXTENSION, target=True, answer=VolumeSnapshot)
async def show_volume_snapshot(call: ApiRequest) -> Response:
    """Get a volume snapshot and its ETag."""
    view, name = await call.view(), call.arguments["snapshot"]
    for snapshot in _all(call, view):
        if snapshot.name == name:
            return sync(_render(name, snapshot, find(call, view).content_type), etag=_etag(snapshot))
    raise NotFound(f"Snapshot '{name}' of volume '{call.arguments['name']}' not found")


@route("PUT", _ONE, extension=_EXTENSION, target=True, body=VolumeSnapshotPut, once=True)
async def replace_volume_snapshot(call: ApiRequest) -> Response:
    """Replace a volume snapshot's description and expiry date. Omitted fields are cleared."""
    body = await call.json(VolumeSnapshotPut)
    return await _change(call, VolumeSnapshotPut(body.description or "", body.expires_at or to_datetime(ZERO_TIME)))


@route("PATCH", _ONE, extension=_EXTENSION, target=True, body=VolumeSnapshotPut, once=True)
async def patch_volume_snapshot(call: ApiRequest) -> Response:
    """Update a volume snapshot's description or expiry date. Omitted fields are unchanged."""
    return await _change(call, await call.json(VolumeSnapshotPut))


@route("POST", _ONE, extension=_EXTENSION, target=True, body=VolumeSnapshotPost)
async def rename_volume_snapshot(call: ApiRequest) -> Response:
    """Rename a volume snapshot, or start its migration. Returns an operation."""
    body, view, name = await call.json(VolumeSnapshotPost), await call.view(), call.arguments["snapshot"]
    member, id = _custom(call, view)
    if body.migration:
        snapshots_db.find(view, id, name)
        if member != call.node.member:
            return forward(call, member)
        pool, full_name = call.arguments["pool"], f"{call.arguments['name']}/{name}"
        source = call.parts.storage.copies.source(pool, full_name, volume_only=True)
        return await send_volume(call, pool, full_name, source, body.target)
    snapshots_db.rename(Tx(view.state), id, name, body.name)  # Dry run, for validation.
    rename = partial(call.parts.storage.volumes.snapshots.rename, id, name, body.name)
    return _operation(call, member, "Renaming", rename)


@route("DELETE", _ONE, extension=_EXTENSION, target=True)
async def delete_volume_snapshot(call: ApiRequest) -> Response:
    """Delete a volume snapshot in a background operation."""
    view, name = await call.view(), call.arguments["snapshot"]
    member, id = _custom(call, view)
    snapshots_db.find(view, id, name)
    return _operation(call, member, "Deleting", partial(call.parts.storage.volumes.snapshots.delete, id, name))


async def _change(call: ApiRequest, body: VolumeSnapshotPut) -> Response:
    _member, volume = _custom(call, await call.view())

    def change(tx: Tx) -> None:
        id, old = snapshots_db.find(tx, volume, call.arguments["snapshot"])
        call.check_etag(_etag(old))
        description = old.description if body.description is None else body.description
        expires_at = old.expires_at if body.expires_at is None else expiry_seconds(body.expires_at)
        snapshots_db.update(tx, volume, [id], description=description, expires_at=expires_at)

    await call.transact(change)
    return empty()


def _operation(call: ApiRequest, member: int, verb: str, work: Callable[[str], Awaitable[None]]) -> Response:
    """Run `work` as an operation if `member` is this member, otherwise forward the request there."""
    if member != call.node.member:
        return forward(call, member)
    requestor, description = call.caller.author, f"{verb} storage volume snapshot"
    resources = {"storage_volumes": [url(call.arguments["pool"], "custom", call.arguments["name"])]}

    async def run(_operation: Operation) -> None:
        await work(requestor)

    create = call.node.operations.create
    return operation(create(kind="task", description=description, resources=resources, run=run, requestor=requestor))


def _custom(call: ApiRequest, view: View) -> tuple[int, str]:
    if (kind := call.arguments["type"]) != "custom":
        raise Invalid(
            f'Invalid storage volume type "{kind}": only snapshots of custom volumes can be changed through this '
            "endpoint"
        )
    return locate(call, view)


def _all(call: ApiRequest, view: View) -> list[Record]:
    """Return the snapshots of the volume in the request's path. For a container's volume, these are the container's."""
    volume = find(call, view)
    if volume.kind != "container":
        return list(snapshots_db.list_snapshots(view, locate(call, view)[1]).values())
    return [
        Record(
            name=one.name,
            description=one.volume_description,
            config=one.volume or {},
            created_at=one.created_at,
            expires_at=one.expires_at,
        )
        for _id, one in container_db.list_snapshots(view, view.get_by_name(CONTAINERS, volume.name)[0])
    ]


def _render(name: str, snapshot: Record, content_type: str) -> VolumeSnapshot:
    created_at, expires_at = to_datetime(snapshot.created_at), to_datetime(snapshot.expires_at or ZERO_TIME)
    return VolumeSnapshot(snapshot.description, expires_at, name, snapshot.config, created_at, content_type)


def _etag(snapshot: Record) -> str:
    return etag_of([snapshot.description, snapshot.expires_at])
