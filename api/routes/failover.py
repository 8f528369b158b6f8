"""The endpoints for the failover status of containers and for their replication."""

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_local_container, start_operation
from lxdnode.node.errors import Forbidden
from lxdnode.node.instances.failover import status
from lxdnode.node.instances.failover.replication import ReplicaRequest
from lxdnode.node.instances.failover.status import FailoverStatus

blueprint = ApiBlueprint("failover", __name__)


@blueprint.api_route(
    "GET",
    "/1.0/cluster/failover",
    permission=Permission.ADMIN,
    extension="cluster_healing",
    response=list[FailoverStatus],
)
async def list_protected(request: ApiRequest) -> Response:
    """List the containers of all projects that have `cluster.failover=true`, with their protection and replica age."""
    view = await request.view()
    statuses = [status.status_of(view, instance, request.node.members) for instance in status.requested(view)]
    return sync(sorted(statuses, key=lambda item: (item.project, item.name)))


@blueprint.api_route(
    "POST", "/1.0/instances/<name>/replica", permission=Permission.PROJECT, extension="cluster_healing"
)
async def replicate(request: ApiRequest) -> Response:
    """Update a container's replica on its standby member now."""
    container, failover = await find_local_container(request), request.services.containers.failover
    failover.check_replicated(container.id)
    return start_operation(
        request, "Replicating instance", container.name, lambda _op: failover.replicate(container.id)
    )


@blueprint.api_route(
    "POST", "/internal/containers/<id>/replica", permission=Permission.ADMIN, long_running=True, body=ReplicaRequest
)
async def receive_replica(request: ApiRequest) -> Response:
    """Fetch the changes to a container's volumes from the calling member. Responds when the replica is updated."""
    if request.caller.member is None:
        raise Forbidden()
    await request.services.containers.failover.standby.receive(
        request.arguments["id"], await request.json(ReplicaRequest)
    )
    return empty()


@blueprint.api_route("GET", "/internal/containers/<id>/replica", permission=Permission.ADMIN)
async def send_copy(request: ApiRequest) -> Response:
    """Stream the read-only copy `copy` of one of a container's volumes to its standby member."""
    if request.caller.member is None:
        raise Forbidden()
    replication = request.services.containers.failover.replication
    return raw(replication.stream(request.arguments["id"], request.query.get("copy", "")))
