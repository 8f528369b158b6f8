"""The /1.0/containers/NAME/snapshots endpoints.

Any member can read snapshots. Changes to their data are forwarded to the member that has the container.
"""

from urllib.parse import quote

from quart.wrappers import Response

from lxdnode.api.rendering import show_snapshot
from lxdnode.api.request import INSTANCES, Call
from lxdnode.api.responses import etag_of, sync
from lxdnode.api.route import route
from lxdnode.api.routes.containers import begin, find_here
from lxdnode.api.routes.migrations import send_container
from lxdnode.api.types.containers import Snapshot, SnapshotPost, SnapshotPut, SnapshotsPost
from lxdnode.node.calendar import expiry_seconds
from lxdnode.node.containers import rules
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.errors import Invalid
from lxdnode.node.operations.operations import Operation
from lxdnode.node.storage.snapshot_rules import check_name
from lxdnode.node.store.documents import Draft

_PATH = "/1.0/containers/<name>/snapshots"


@route("GET", _PATH, answer=list[Snapshot])
async def list_snapshots(call: Call) -> Response:
    """List a container's snapshots, oldest first, as URLs or, with `recursion`, as objects."""
    view, name = await call.view(), call.arguments["name"]
    id = rules.find(view, name)
    found = snapshot_rules.all_of(view, id)
    if call.recursion:
        return sync([show_snapshot(view, id, snapshot) for _, snapshot in found])
    return sync([f"{call.containers}/{quote(name)}/snapshots/{quote(snapshot.name, safe='')}" for _, snapshot in found])


@route("POST", _PATH, body=SnapshotsPost)
async def create_snapshot(call: Call) -> Response:
    """Create a snapshot of a running or stopped container."""
    here = await find_here(call)
    body = await call.json(SnapshotsPost)
    if body.name:
        check_name(body.name)
    parts, author = call.parts, call.caller.author
    expires_at = None if body.expires_at is None else expiry_seconds(body.expires_at)

    async def create(operation: Operation) -> None:
        name = await parts.containers.snapshots.create(here.id, body.name, body.stateful, author, expires_at)
        made = f"{INSTANCES}/{quote(here.name)}/snapshots/{quote(name, safe='')}"
        operation.update(resources={**(operation.resources or {}), "instances_snapshots": [made]})

    return begin(call, "Snapshotting container", here.name, create, deferred_cancel=not body.stateful)


@route("GET", f"{_PATH}/<snapshot>", answer=Snapshot)
async def read_snapshot(call: Call) -> Response:
    """Get a container snapshot and its ETag."""
    view = await call.view()
    id = rules.find(view, call.arguments["name"])
    _, snapshot = snapshot_rules.find(view, id, call.arguments["snapshot"])
    return sync(show_snapshot(view, id, snapshot), etag=etag_of([snapshot.expires_at]))


@route("PUT", f"{_PATH}/<snapshot>", extension="snapshot_expiry", body=SnapshotPut)
async def replace_snapshot(call: Call) -> Response:
    """Set a snapshot's expiry date. Without a date, the snapshot never expires."""
    return await _set_expiry(call, keep_if_absent=False)


@route("PATCH", f"{_PATH}/<snapshot>", extension="snapshot_expiry", body=SnapshotPut)
async def patch_snapshot(call: Call) -> Response:
    """Set a snapshot's expiry date, if the request has one."""
    return await _set_expiry(call, keep_if_absent=True)


async def _set_expiry(call: Call, *, keep_if_absent: bool) -> Response:
    """Commit a snapshot's expiry date without forwarding, and return an empty operation, as LXD's clients expect."""
    body, name = await call.json(SnapshotPut), call.arguments["name"]

    def change(draft: Draft) -> None:
        container = rules.find(draft, name)
        id, snapshot = snapshot_rules.find(draft, container, call.arguments["snapshot"])
        call.match(etag_of([snapshot.expires_at]))
        if body.expires_at or not keep_if_absent:
            snapshot_rules.set_expiry(draft, container, id, expiry_seconds(body.expires_at) if body.expires_at else 0.0)

    async def already_done(_operation: Operation) -> None:
        pass

    await call.transact(change)
    return begin(call, "Updating snapshot", name, already_done)


@route("POST", f"{_PATH}/<snapshot>", body=SnapshotPost)
async def rename_snapshot(call: Call) -> Response:
    """Rename a container snapshot, or migrate it to another server."""
    here = await find_here(call)
    view, old = call.node.store.view(), call.arguments["snapshot"]
    snapshot_rules.find(view, here.id, old)
    body = await call.json(SnapshotPost)
    if body.migration:
        _check_migration(here.name, body)
        return await send_container(call, here, body.target, snapshot=old)
    check_name(body.name)
    snapshot_rules.check_free(view, f"{here.name}/{body.name}")
    rename, author = call.parts.containers.snapshots.rename, call.caller.author
    return begin(call, "Renaming snapshot", here.name, lambda _op: rename(here.id, old, body.name, author))


def _check_migration(container: str, body: SnapshotPost) -> None:
    if not body.name:
        raise Invalid("A new name for the container must be provided")
    if body.live and body.name != container:
        raise Invalid(
            f'Copying stateful containers requires that source "{container}" and target "{body.name}" name be identical'
        )


@route("DELETE", f"{_PATH}/<snapshot>")
async def delete_snapshot(call: Call) -> Response:
    """Delete a container snapshot."""
    here = await find_here(call)
    name = call.arguments["snapshot"]
    snapshot_rules.find(call.node.store.view(), here.id, name)
    delete, author = call.parts.containers.snapshots.delete, call.caller.author
    return begin(call, "Deleting snapshot", f"{here.name}/{name}", lambda _op: delete(here.id, name, author))
