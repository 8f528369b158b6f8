"""The /1.0/metrics, /healthz and /readyz endpoints. None of them waits for the cluster."""

import msgspec
from quart.wrappers import Response

from lxdnode.api.auth import UNTRUSTED_HEADER
from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import raw
from lxdnode.api.route import ApiBlueprint
from lxdnode.drivers.cpu_work import compute
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.auth.trust import metrics_projects
from lxdnode.node.cluster_admin.health import unready_reason
from lxdnode.node.metrics.exposition import CONTENT_TYPE, with_incus_names

blueprint = ApiBlueprint("monitoring", __name__)

PROBE_PATHS = frozenset({"/healthz", "/readyz"})
METRICS_ADDRESS_PATHS = PROBE_PATHS | {"/", "/1.0", "/1.0/metrics"}
"""The paths that are served on `core.metrics_address`, where no client is trusted."""


def _may_read_metrics(request: ApiRequest) -> bool:
    # A member that forwards a request has already made this check, with the client's certificate at hand.
    if request.caller.member is not None:
        return UNTRUSTED_HEADER in request.headers
    return request.node.trust.may_read_metrics(request.caller.peer, request.headers)


@blueprint.api_route(
    "GET", "/1.0/metrics", permission=Permission.CLIENT, allow_if=_may_read_metrics, extension="metrics", target=True
)
async def show_metrics(request: ApiRequest) -> Response:
    """Get the metrics of a member and its running instances, in Prometheus's text format.

    With `project`, and for a restricted certificate, the response has only the metrics of instances in those projects.
    """
    if not request.caller.trusted and request.caller.member is None:
        granted = request.node.trust.metrics_grants(request.caller.peer)
        request.caller = msgspec.structs.replace(request.caller, grants=granted)
    caller = request.caller
    projects = metrics_projects(request.node.store.view(), caller.grants) if caller.is_restricted else None
    if request.query.get("project"):
        if caller.is_restricted:
            request.require(Entitlement.VIEW_METRICS)
        projects = frozenset({request.project})
    if (target := request.other_target(request.node.store.view())) is not None:
        return forward(request, target)
    body = await request.services.metrics.scrape(projects)
    if request.headers.get("user-agent", "").startswith("Incus "):  # For `incus top`.
        body = await compute(with_incus_names, body)
    return raw(body, content_type=CONTENT_TYPE)


@blueprint.api_route("GET", "/healthz", permission=Permission.CLIENT, allow_untrusted=True, needs_slot=False)
async def show_health(request: ApiRequest) -> Response:
    """Check that the daemon responds. The result is always 200."""
    return _probe_response("")


@blueprint.api_route("GET", "/readyz", permission=Permission.CLIENT, allow_untrusted=True, needs_slot=False)
async def show_readiness(request: ApiRequest) -> Response:
    """Check that this member can accept changes: 200 if so, otherwise 503 with the reason."""
    if request.is_shutting_down:
        return _probe_response("shutting down")
    return _probe_response(unready_reason(request.node, request.services.storage))


def _probe_response(problem: str) -> Response:
    response = raw(f"{problem or 'ok'}\n".encode(), {"Cache-Control": "no-store"}, content_type="text/plain")
    response.status_code = 503 if problem else 200
    return response
