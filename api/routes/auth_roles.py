"""The /1.0/auth endpoints for the common roles. LXD does not have them."""

from collections.abc import Callable
from functools import partial

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.roles import Grant, GrantPost, GrantResult, Role
from lxdnode.drivers.cpu_work import compute
from lxdnode.node.auth import common_roles
from lxdnode.node.auth.common_roles import ROLES, Holder
from lxdnode.node.auth.entities import Entity
from lxdnode.node.auth.entitlements import ENTITLEMENTS, SERVER
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx

blueprint = ApiBlueprint("auth_roles", __name__, needs_project=False)

_GRANTS = "/1.0/auth/grants"
_write = partial(blueprint.api_route, body=GrantPost, response=GrantResult)


@blueprint.api_route("GET", "/1.0/auth/roles", permission=Permission.CLIENT, response=list[Role])
async def list_roles(request: ApiRequest) -> Response:
    """List the common roles."""
    return sync(
        [Role(name, kind, title, ENTITLEMENTS[kind][name].description) for (kind, name), title in ROLES.items()]
    )


@blueprint.api_route("GET", _GRANTS, permission=Permission.VIEW_GROUPS, response=list[Grant])
async def list_grants(request: ApiRequest) -> Response:
    """List the common roles of those identities and provider's groups that the caller may view."""
    view = await request.view()
    grants = await compute(
        lambda: sorted(common_roles.list_grants(view), key=lambda grant: (grant.holder.name, grant.entity))
    )
    return sync_list(
        _render(grant)
        for grant in grants
        if request.caller.grants.allows(
            Entitlement.VIEW_IDENTITIES if grant.holder.entry else Entitlement.VIEW_MAPPINGS
        )
    )


@_write("POST", _GRANTS, permission=Permission.EDIT_GROUPS)
async def grant_role(request: ApiRequest) -> Response:
    """Grant a common role, by way of a group that is created if needed. This takes `permission_manager`."""
    return await _change(request, common_roles.grant)


@_write("POST", f"{_GRANTS}/revoke", permission=Permission.EDIT_GROUPS)
async def revoke_role(request: ApiRequest) -> Response:
    """Revoke a common role, and delete its group if that is then empty. This takes `permission_manager`."""
    return await _change(request, common_roles.revoke)


def require_permission_manager(request: ApiRequest) -> None:
    """Raise Forbidden unless the client may do all that granting a role involves."""
    for action in sorted(ENTITLEMENTS[SERVER]["permission_manager"].actions):
        request.require_on_server(action)


def entity_of(project: str, instance: str) -> Entity:
    """Return the server, project or instance that a request for a role names."""
    return Entity(project or (DEFAULT_PROJECT if instance else ""), instance)


async def _change(request: ApiRequest, change: Callable[[Tx, Holder, str, Entity], list[str]]) -> Response:
    require_permission_manager(request)
    body = await request.json(GrantPost)
    entity = entity_of(body.project, body.instance)

    def apply(tx: Tx) -> list[str]:
        return change(tx, common_roles.find_holder(tx, body.identity, body.provider_group), body.role, entity)

    return sync(GrantResult(common_roles.describe(body.role, entity), await request.transact(apply, pure=True)))


def _render(grant: common_roles.Grant) -> Grant:
    entry = grant.holder.entry
    return Grant(
        role=grant.role,
        project=grant.entity.project,
        instance=grant.entity.instance,
        identity=f"{entry.method}/{entry.id}" if entry else "",
        provider_group="" if entry else grant.holder.name,
        name=grant.holder.name,
        description=common_roles.describe(grant.role, grant.entity),
        group=grant.group,
    )
