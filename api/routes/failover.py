"""The endpoints for the failover of instances, its status, and their replication."""

from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_local_instance, start_operation
from lxdnode.api.types.instances import FailoverPost
from lxdnode.drivers.storage.base import Kind
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Forbidden, Invalid, Unavailable
from lxdnode.node.failover import bound_addresses, copies, handover, replication, status
from lxdnode.node.failover.copies import DataCopy
from lxdnode.node.failover.replication import ReplicaRequest
from lxdnode.node.failover.status import FailoverStatus
from lxdnode.node.instances import db as instance_db
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.records.failover import Handover, VolumeRef
from lxdnode.node.records.projects import VOLUMES_FEATURE
from lxdnode.node.store.tables import Tx

blueprint = ApiBlueprint("failover", __name__)
_DIVERGED = "/1.0/diverged-data"


@blueprint.api_route(
    "GET",
    "/1.0/cluster/failover",
    permission=Permission.VIEW_RESOURCES,
    extension="cluster_healing",
    response=list[FailoverStatus],
)
async def list_protected(request: ApiRequest) -> Response:
    """List the instances of all projects that have `cluster.failover=true`, with their protection and replica age."""
    view = await request.view()
    statuses = []
    async for instance in Sliced(status.requested(view)):
        statuses.append(current := status.status_of(view, instance, request.node.members))
        current.bound_addresses = bound_addresses.describe(view, instance, request.node.members)
    return sync(sorted(statuses, key=lambda item: (item.project, item.name)))


@blueprint.api_route("POST", "/1.0/instances/<name>/replica", permission=Permission.EDIT, extension="cluster_healing")
async def replicate(request: ApiRequest) -> Response:
    """Update an instance's replica on its standby member now."""
    instance, failover = await find_local_instance(request), request.services.instances.failover
    failover.check_replicated(instance.id)
    return start_operation(
        request, "Replicating instance", instance.name, lambda _op: failover.replicate(instance.id), heavy=True
    )


@blueprint.api_route(
    "POST",
    "/1.0/instances/<name>/failover",
    permission=Permission.ADMIN,
    extension="cluster_healing",
    body=FailoverPost,
)
async def fail_over(request: ApiRequest) -> Response:
    """Fail over a protected instance now. It starts elsewhere once it has certainly stopped on its member."""
    node = request.node
    name = request.arguments["name"]
    id = instance_db.find(await request.view(), request.project, name)
    body = await request.json(FailoverPost)
    reason = "an administrator asked for it"
    if not body.copy:
        planned = handover.plan(node, id, reason, accepts_loss=body.accept_loss)
    elif body.accept_loss:
        planned = handover.plan_with_copy(node, id, reason, body.copy)
    else:
        raise Invalid(
            'An older copy lacks the latest writes. To start the instance from that copy anyway, also set "accept_loss"'
        )
    await handover.request(node, id, planned, request.caller.author)
    return start_operation(
        request, "Failing over instance", name, lambda _op: handover.wait_until_done(node, id, planned)
    )


@blueprint.api_route(
    "GET", _DIVERGED, permission=Permission.LIST_INSTANCES, extension="cluster_healing", response=list[DataCopy]
)
async def list_diverged(request: ApiRequest) -> Response:
    """List the diverged data that failovers have left in a project, or with `all-projects` in all, oldest first."""
    view = await request.view()
    entries = (entry for entry in copies.listed(view) if request.includes(entry.project, Entitlement.VIEW))
    return sync([copies.describe(view, entry, request.node.members) async for entry in Sliced(entries)])


@blueprint.api_route(
    "GET", f"{_DIVERGED}/<name>", permission=Permission.VIEW_ALL, extension="cluster_healing", response=DataCopy
)
async def show_diverged(request: ApiRequest) -> Response:
    """Get the location of diverged data, and the period of the writes that it holds."""
    view = await request.view()
    return sync(
        copies.describe(view, copies.find(view, request.project, request.arguments["name"]), request.node.members)
    )


@blueprint.api_route("POST", f"{_DIVERGED}/<name>", permission=Permission.CREATE, extension="cluster_healing")
async def open_diverged(request: ApiRequest) -> Response:
    """Turn diverged data into the stopped instances of its `opens_as`, with their snapshots and custom volumes.

    The instances have no NICs, so that they cannot write to the live service.
    The client must also be allowed to access the files of the project's instances, and to create those volumes.
    """
    request.require(Entitlement.FILES)
    name = request.arguments["name"]
    view = await request.view()
    entry = copies.find(view, request.project, name)
    _require_on_volumes(request, entry, Entitlement.CREATE_VOLUMES)
    if problem := copies.unavailable(view, entry, request.node.members):
        raise Unavailable(f'Cannot open diverged data "{name}" yet: {problem}')
    if entry.member != request.node.member:
        return forward(request, entry.member)
    open_data = partial(request.services.orphans.open_diverged, request.project, name, request.caller.author)
    first = next(iter(copies.describe(view, entry, request.node.members).opens_as), name)
    return start_operation(request, "Opening diverged data", first, lambda _op: open_data())


@blueprint.api_route("DELETE", f"{_DIVERGED}/<name>", permission=Permission.DELETE_ALL, extension="cluster_healing")
async def discard_diverged(request: ApiRequest) -> Response:
    """Delete diverged data permanently. Its member frees the space in the background, or when it returns."""

    def discard(tx: Tx) -> None:
        entry = copies.claim(tx, request.project, request.arguments["name"])
        _require_on_volumes(request, entry, Entitlement.DELETE_VOLUMES)
        copies.discard(tx, entry)

    await request.transact(discard)
    return empty()


def _require_on_volumes(request: ApiRequest, entry: copies.DivergedGroup, entitlement: Entitlement) -> None:
    """Raise Forbidden unless the client has an entitlement in the project of the diverged custom volumes, if any."""
    if any(volume.kind is Kind.CUSTOM for volume in entry.volumes):
        request.require_feature(VOLUMES_FEATURE, entitlement)


@blueprint.api_route(
    "POST", "/internal/containers/<id>/release", permission=Permission.ADMIN, long_running=True, body=Handover
)
async def release(request: ApiRequest) -> Response:
    """Stop an instance for the calling member, which takes it over. Responds when it can no longer run here."""
    if request.caller.member is None:
        raise Forbidden()
    releases = request.services.instances.failover.releases
    return sync(await releases.release(request.arguments["id"], await request.json(Handover)))


@blueprint.api_route("GET", "/internal/containers/<id>/diverged", permission=Permission.ADMIN, websocket=True)
async def send_diverged(request: ApiRequest) -> None:
    """Send a volume by rsync to the member that has taken over its instance. The query has the volume's fields."""
    if request.caller.member is None:
        raise Forbidden()
    volume = msgspec.convert(dict(request.query), VolumeRef)
    await request.socket.accept()
    await request.services.instances.failover.diverged.send(request.arguments["id"], volume, request.socket)


@blueprint.api_route("GET", "/internal/containers/<id>/differences", permission=Permission.ADMIN, long_running=True)
async def send_differences(request: ApiRequest) -> Response:
    """Stream a volume's changes to the member that has taken over its instance, as the new copy `copy` of `parent`.

    The query also has the volume's fields.
    """
    if request.caller.member is None:
        raise Forbidden()
    id = request.arguments["id"]
    volume = msgspec.convert(dict(request.query), VolumeRef)
    failover = request.services.instances.failover
    failover.diverged.check_settled(id, volume)
    return raw(await failover.differences.send(volume, request.query["copy"], request.query["parent"]))


@blueprint.api_route("POST", replication.PATH, permission=Permission.ADMIN, long_running=True, body=ReplicaRequest)
async def receive_replica(request: ApiRequest) -> Response:
    """Fetch the changes to a group's volumes from the calling member. Responds when the replicas are updated."""
    if request.caller.member is None:
        raise Forbidden()
    await request.services.instances.failover.receive(await request.json(ReplicaRequest))
    return empty()


@blueprint.api_route("GET", f"{replication.PATH}/<id>", permission=Permission.ADMIN)
async def send_copy(request: ApiRequest) -> Response:
    """Stream the read-only copy `copy` of a volume to its standby member."""
    if request.caller.member is None:
        raise Forbidden()
    failover = request.services.instances.failover
    return raw(failover.replication.stream(request.arguments["id"], request.query.get("copy", "")))
