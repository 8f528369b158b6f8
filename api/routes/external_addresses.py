"""The /1.0/cluster/addresses endpoints, which show and move the listen addresses of overlays."""

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.load_balancers import AddressPost
from lxdnode.node.members import db as member_db
from lxdnode.node.networks.external import moves
from lxdnode.node.networks.external.status import AddressStatus, Candidates
from lxdnode.node.networks.forwards import canonical
from lxdnode.node.records.external_addresses import services
from lxdnode.node.store.tables import Tx

blueprint = ApiBlueprint("fixed_addresses", __name__)
_ALL = "/1.0/cluster/addresses"
_EXTENSION = "network_load_balancer"


@blueprint.api_route(
    "GET", _ALL, permission=Permission.VIEW_RESOURCES, extension=_EXTENSION, response=list[AddressStatus]
)
async def list_addresses(request: ApiRequest) -> Response:
    """List the fixed addresses of all projects, with their members and their protection."""
    view = await request.view()
    return sync_list(map(Candidates(view, request.node.members).status, services(view)))


@blueprint.api_route("POST", f"{_ALL}/<address>", permission=Permission.ADMIN, extension=_EXTENSION, body=AddressPost)
async def move_address(request: ApiRequest) -> Response:
    """Move a fixed address to another member, and wait until that member answers for it."""
    body = await request.json(AddressPost)
    address = canonical(request.arguments["address"])

    def move(tx: Tx) -> int:
        target = member_db.get_by_name(tx, body.target).number if body.target else None
        return moves.request(tx, request.node.members, address, target, force=body.force)

    await moves.wait_for_members(request.node)
    await moves.wait_until_moved(request.node, address, await request.transact(move))
    return empty()
