"""The /1.0/instances/NAME/snapshots endpoints.

Any member can read snapshots. Changes to their data are forwarded to the member that has the instance.
"""

from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.instance_json import render_snapshot
from lxdnode.api.permissions import Permission
from lxdnode.api.request import INSTANCES_URL, ApiRequest
from lxdnode.api.responses import etag_of, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instance_migration import send_instance
from lxdnode.api.routes.instances import find_local_instance, start_operation
from lxdnode.api.types.instances import Snapshot, SnapshotPost, SnapshotPut, SnapshotsPost
from lxdnode.drivers.instance_type import lxd_message
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Forbidden, Invalid, NodeError
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.machinery.timeutil import expiry_seconds
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import Snapshot as Record
from lxdnode.node.records.instances import expand
from lxdnode.node.records.projects import with_project
from lxdnode.node.storage.snapshots_db import check_name
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("instance_snapshots", __name__)

_PATH = "/1.0/instances/<name>/snapshots"


@blueprint.api_route("GET", _PATH, permission=Permission.VIEW, response=list[Snapshot])
async def list_snapshots(request: ApiRequest) -> Response:
    """List an instance's snapshots, oldest first, as URLs or, with `recursion`, as objects."""
    view, name = await request.view(), request.arguments["name"]
    id = instance_db.find(view, request.project, name)
    records = snapshot_db.list_snapshots(view, id)
    if request.recursion:
        return sync_list(await _render(request, view, id, [snapshot for _, snapshot in records]))
    paths = (f"{request.instances_url}/{quote(name)}/snapshots/{quote(record.name, safe='')}" for _, record in records)
    return sync_list(with_project(path, request.project) for path in paths)


@blueprint.api_route("POST", _PATH, permission=Permission.SNAPSHOTS, body=SnapshotsPost)
async def create_snapshot(request: ApiRequest) -> Response:
    """Create a snapshot of a running or stopped instance."""
    instance = await find_local_instance(request)
    body = await request.json(SnapshotsPost)
    if body.name:
        check_name(body.name)
    parts, requestor = request.services, request.caller.author
    expires_at = None if body.expires_at is None else expiry_seconds(body.expires_at)

    async def create(operation: Operation) -> None:
        name = await parts.instances.snapshots.create(instance.id, body.name, body.stateful, requestor, expires_at)
        url = f"{INSTANCES_URL}/{quote(instance.name)}/snapshots/{quote(name, safe='')}"
        operation.update(
            resources={**(operation.resources or {}), "instances_snapshots": [with_project(url, instance.project)]}
        )

    return start_operation(
        request, "Snapshotting instance", instance.name, create, deferred_cancel=not body.stateful, heavy=True
    )


@blueprint.api_route("GET", f"{_PATH}/<snapshot>", permission=Permission.VIEW, response=Snapshot)
async def read_snapshot(request: ApiRequest) -> Response:
    """Get an instance snapshot and its ETag."""
    view = await request.view()
    id = instance_db.find(view, request.project, request.arguments["name"])
    _, snapshot = snapshot_db.find(view, id, request.arguments["snapshot"])
    (rendered,) = await _render(request, view, id, [snapshot])
    return sync(rendered, etag=etag_of([snapshot.expires_at]))


async def _render(request: ApiRequest, view: View, id: str, snapshots: list[Record]) -> Iterator[Snapshot]:
    """Render snapshots of the instance `id` with their sizes, which are unknown if its member does not respond."""
    member, sizes = expand(view, id).record.member, {}
    only = snapshots[0].name if len(snapshots) == 1 else ""
    with suppress(NodeError):
        if member == request.node.member:
            sizes = await _local_sizes(request, view, id, only)
        elif snapshots and member in request.node.members.reachable():
            path = f"/internal/containers/{id}/snapshot-sizes?name={quote(only, safe='')}"
            sizes = (await request.node.peers.query(member, path)).metadata()
    return (
        render_snapshot(
            view, id, snapshot, request.caller.grants, size=sizes.get(snapshot.name, -1), legacy=request.is_legacy
        )
        for snapshot in snapshots
    )


@blueprint.api_route("GET", "/internal/containers/<id>/snapshot-sizes", permission=Permission.ADMIN)
async def list_snapshot_sizes(request: ApiRequest) -> Response:
    """Get the disk usage of a local instance's snapshots, or only of the snapshot `name`. For cluster members only."""
    if request.caller.member is None:
        raise Forbidden()
    view, only = request.node.store.view(), request.query.get("name", "")
    return sync(await _local_sizes(request, view, request.arguments["id"], only))


async def _local_sizes(request: ApiRequest, view: View, id: str, only: str) -> dict[str, int]:
    instance = expand(view, id).record
    names = [only] if only else [snapshot.name for _, snapshot in snapshot_db.list_snapshots(view, id)]
    return await request.services.storage.snapshots.sizes(instance.pool, instance.qualified_name, names)


@blueprint.api_route(
    "PUT", f"{_PATH}/<snapshot>", permission=Permission.SNAPSHOTS, extension="snapshot_expiry", body=SnapshotPut
)
async def replace_snapshot(request: ApiRequest) -> Response:
    """Set a snapshot's expiry date. Without a date, the snapshot never expires."""
    return await _set_expiry(request, keep_if_absent=False)


@blueprint.api_route(
    "PATCH", f"{_PATH}/<snapshot>", permission=Permission.SNAPSHOTS, extension="snapshot_expiry", body=SnapshotPut
)
async def patch_snapshot(request: ApiRequest) -> Response:
    """Set a snapshot's expiry date, if the request has one."""
    return await _set_expiry(request, keep_if_absent=True)


async def _set_expiry(request: ApiRequest, *, keep_if_absent: bool) -> Response:
    """Set a snapshot's expiry date from the request body.

    If the body has no date, the expiry is cleared, unless `keep_if_absent` is set. The change is committed before
    responding. The response is an operation that does nothing, because LXD's clients expect one.
    """
    body, name = await request.json(SnapshotPut), request.arguments["name"]

    def change(tx: Tx) -> None:
        instance = instance_db.find(tx, request.project, name)
        id, snapshot = snapshot_db.find(tx, instance, request.arguments["snapshot"])
        request.check_etag(etag_of([snapshot.expires_at]))
        if body.expires_at or not keep_if_absent:
            snapshot_db.set_expiry(tx, instance, id, expiry_seconds(body.expires_at) if body.expires_at else 0.0)

    async def already_done(_operation: Operation) -> None:
        pass

    await request.transact(change)
    return start_operation(request, "Updating snapshot", name, already_done)


@blueprint.api_route("POST", f"{_PATH}/<snapshot>", permission=Permission.SNAPSHOTS_OR_COPY, body=SnapshotPost)
async def rename_snapshot(request: ApiRequest) -> Response:
    """Rename an instance snapshot, or migrate it to another server."""
    body = await request.json(SnapshotPost)
    request.require(Entitlement.FILES if body.migration else Entitlement.SNAPSHOTS, instance=request.arguments["name"])
    instance = await find_local_instance(request)
    view, old = request.node.store.view(), request.arguments["snapshot"]
    snapshot_db.find(view, instance.id, old)
    if body.migration:
        _check_migration(instance.name, instance.type, body)
        return await send_instance(request, instance, body.target, snapshot=old)
    check_name(body.name)
    snapshot_db.check_name_available(view, instance.project, f"{instance.name}/{body.name}")
    rename, requestor = request.services.instances.snapshots.rename, request.caller.author
    return start_operation(
        request, "Renaming snapshot", instance.name, lambda _op: rename(instance.id, old, body.name, requestor)
    )


def _check_migration(instance: str, instance_type: str, body: SnapshotPost) -> None:
    if not body.name:
        raise Invalid(lxd_message("A new name for the container must be provided", instance_type))
    if body.live and body.name != instance:
        raise Invalid(
            f'Copying stateful instances requires that source "{instance}" and target "{body.name}" name be identical'
        )


@blueprint.api_route("DELETE", f"{_PATH}/<snapshot>", permission=Permission.SNAPSHOTS)
async def delete_snapshot(request: ApiRequest) -> Response:
    """Delete an instance snapshot."""
    instance = await find_local_instance(request)
    name = request.arguments["snapshot"]
    snapshot_db.find(request.node.store.view(), instance.id, name)
    delete, requestor = request.services.instances.snapshots.delete, request.caller.author
    return start_operation(
        request, "Deleting snapshot", f"{instance.name}/{name}", lambda _op: delete(instance.id, name, requestor)
    )
