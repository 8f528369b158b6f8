"""The endpoints for ACME's HTTP-01 challenges."""

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.acme.renewal import ORDER_PATH, OpenOrder
from lxdnode.node.acme.responder import CHALLENGE_PATH
from lxdnode.node.errors import Forbidden, NotFound

blueprint = ApiBlueprint("acme", __name__, needs_project=False)


@blueprint.api_route(
    "GET", f"{CHALLENGE_PATH}<token>", permission=Permission.CLIENT, allow_untrusted=True, extension="acme"
)
async def answer_challenge(request: ApiRequest) -> Response:
    """Answer an HTTP-01 challenge that a reverse proxy passes on, while a certificate is being ordered."""
    response = request.services.acme.responder.response(request.arguments["token"])
    if response is None:
        raise NotFound("ACME challenge not found")
    return raw(response)


@blueprint.api_route("PUT", ORDER_PATH, permission=Permission.ADMIN)
async def follow_order(request: ApiRequest) -> Response:
    """Start or stop answering the challenges of the leader's order."""
    if not request.caller.is_daemon:
        raise Forbidden("Only cluster members announce ACME orders")
    return sync(await request.services.acme.follow(await request.json(OpenOrder)))
