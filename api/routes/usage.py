"""The endpoints for the present usage of a project's instances, and the past usage of an instance or a member."""

from urllib.parse import quote, urlencode

import msgspec
from quart.wrappers import Response

from lxdnode.api import config_secrets
from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import INSTANCES_URL, ApiRequest
from lxdnode.api.responses import sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import states
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members import db as member_db
from lxdnode.node.metrics import usage_history
from lxdnode.node.metrics.usage_history import UsageHistory
from lxdnode.node.records.instances import INSTANCES

blueprint = ApiBlueprint("usage", __name__)


@blueprint.api_route("GET", "/1.0/instance-states", permission=Permission.IN_PROJECT)
async def list_states(request: ApiRequest) -> Response:
    """List the `name` and `state` of the instances that the client may view, except those on unreachable members.

    Unlike `/1.0/instances?recursion=2`, the response does not grow with configuration and snapshots.
    """
    view = await request.view()
    project = request.project
    grants = request.caller.grants
    is_visible = grants.instance_filter(Entitlement.VIEW)
    visible = {
        id: instance async for id, instance in Sliced(view.in_project(INSTANCES, project)) if is_visible(project, id)
    }
    by_member = await states.states_by_member(request.node, request.services.instances.runner, view, visible, project)
    return sync_list(
        {"name": instance.name, "state": config_secrets.visible_state(state, grants, project, id)}
        for id, instance in visible.items()
        if (state := by_member.get(instance.member, {}).get(id))
    )


@blueprint.api_route("GET", "/1.0/instances/<name>/usage-history", permission=Permission.VIEW, response=UsageHistory)
async def show_instance_usage(request: ApiRequest) -> Response:
    """Get an instance's usage in the last `period` (`hour`, `day` or `week`), from all reachable members."""
    name = request.arguments["name"]
    period = request.query.get("period", "hour")
    id = instance_db.find(await request.view(), request.project, name)
    history = await usage_history.read(request.node, id, period)
    if request.caller.member is None:
        path = (
            f"{INSTANCES_URL}/{quote(name)}/usage-history?{urlencode({'project': request.project, 'period': period})}"
        )
        others = msgspec.convert(await request.node.query_members(path), dict[int, UsageHistory])
        by_time = {sample.time: sample for part in (history, *others.values()) for sample in part.samples}
        history.samples = [by_time[time] for time in sorted(by_time)]
    return sync(history)


@blueprint.api_route(
    "GET",
    "/1.0/cluster/members/<name>/usage-history",
    permission=Permission.VIEW_RESOURCES,
    needs_project=False,
    response=UsageHistory,
)
async def show_member_usage(request: ApiRequest) -> Response:
    """Get a member's usage in the last `period` (`hour`, `day` or `week`)."""
    member = member_db.get_by_name(await request.view(), request.arguments["name"])
    if member.number != request.node.member:
        return forward(request, member.number)
    return sync(await usage_history.read(request.node, usage_history.MEMBER, request.query.get("period", "hour")))
