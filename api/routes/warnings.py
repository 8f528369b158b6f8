"""The /1.0/warnings endpoints, and the reports for `lxd-node status` and `lxd-node doctor`."""

import math

import msgspec
from quart.wrappers import Response

from lxdnode.api import audit
from lxdnode.api.filtering import apply_filter
from lxdnode.api.forward import OnOtherMember, forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.diagnostics.findings import Report
from lxdnode.node.diagnostics.status import CHECK_PATIENCE, ClusterStatus, cluster_status
from lxdnode.node.errors import Forbidden, Invalid, NotFound
from lxdnode.raft.fsm.transaction import Event

blueprint = ApiBlueprint("warnings", __name__)
STATUS_ACTIONS = {"acknowledged": "warning-acknowledged", "new": "warning-reset"}
"""The lifecycle action for each status that a client can set."""


class WarningPut(msgspec.Struct):
    """Request to set a warning's status to `acknowledged` or `new`."""

    status: str = ""


@blueprint.api_route(
    "GET", "/1.0/warnings", permission=Permission.VIEW_WARNINGS, extension="warnings", query=("recursion", "filter")
)
async def list_warnings(request: ApiRequest) -> Response:
    """Run the diagnostic checks on all reachable members and list their warnings. Supports `recursion` and `filter`."""
    service = request.services.warnings
    warnings = await (service.list_all() if request.caller.member is None else service.list_local())
    warnings = await apply_filter(request.query.get("filter", ""), ((warning, warning) for warning in warnings))
    return sync(warnings if request.recursion else [f"/1.0/warnings/{warning['uuid']}" for warning in warnings])


@blueprint.api_route("GET", "/1.0/warnings/<uuid>", permission=Permission.VIEW_WARNINGS, extension="warnings")
async def show_warning(request: ApiRequest) -> Response:
    """Get a warning as of its member's last check."""
    return sync(request.services.warnings.render(await _local_id(request)))


@blueprint.api_route("PUT", "/1.0/warnings/<uuid>", permission=Permission.ADMIN, extension="warnings", body=WarningPut)
@blueprint.api_route(
    "PATCH", "/1.0/warnings/<uuid>", permission=Permission.ADMIN, extension="warnings", body=WarningPut
)
async def update_warning(request: ApiRequest) -> Response:
    """Acknowledge a warning, or mark it as new again."""
    status = (await request.json(WarningPut)).status
    if status == "resolved":
        raise Forbidden(
            'Status may only be set to "acknowledged" or "new": a warning is resolved when its cause is gone'
        )
    if status not in STATUS_ACTIONS:
        raise Invalid(f'Invalid warning status "{status}": use "acknowledged" or "new"')
    await request.services.warnings.set_status(await _local_id(request), "new" if status == "new" else "acknowledged")
    event = Event(STATUS_ACTIONS[status], request.path, {}, requestor=audit.requestor(request))
    request.services.events.request_served(event)
    return empty()


@blueprint.api_route("DELETE", "/1.0/warnings/<uuid>", permission=Permission.ADMIN, extension="warnings")
async def delete_warning(request: ApiRequest) -> Response:
    """Delete a warning. It reappears when its problem recurs or its member's daemon restarts."""
    await request.services.warnings.delete(await _local_id(request))
    return empty()


@blueprint.api_route("GET", "/1.0/health-checks", permission=Permission.VIEW_WARNINGS, response=ClusterStatus)
async def show_status(request: ApiRequest) -> Response:
    """Get what is down or at risk in the whole cluster, as `lxd-node status` shows it. Works without quorum."""
    return sync(await cluster_status(request.services.warnings))


@blueprint.api_route(
    "GET", "/internal/doctor", permission=Permission.ADMIN, target=True, response=Report, query=("quick",)
)
async def run_doctor(request: ApiRequest) -> Response:
    """Run the diagnostic checks on a member and get the findings. Works without quorum.

    With `quick=true`, a slow check is not awaited, and its earlier result is returned.
    """
    if (target := request.other_target(request.node.store.view())) is not None:
        return forward(request, target)
    patience = CHECK_PATIENCE if request.query.get("quick") == "true" else math.inf
    return sync(await request.services.warnings.check(patience))


async def _local_id(request: ApiRequest) -> str:
    """Return the UUID in the request's path if this member has that warning.

    Raises:
        OnOtherMember: Another member has it.
        NotFound: No reachable member has it.
    """
    id, warnings = request.arguments["uuid"], request.services.warnings
    if id in warnings:
        return id
    if request.caller.member is not None:
        raise NotFound("Warning not found")
    raise OnOtherMember(await warnings.find_owner(id))
