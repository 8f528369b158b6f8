"""The /1.0/auth endpoints for groups, the identity provider's groups, and permissions."""

from collections import defaultdict
from collections.abc import Iterable
from functools import partial

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types import access
from lxdnode.drivers.cpu_work import compute
from lxdnode.node.auth import directory, entities, groups
from lxdnode.node.auth.entitlements import ENTITLEMENTS
from lxdnode.node.auth.grants import Entitlement, Grants
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.records.auth import GROUPS, PROVIDER_GROUPS, Group, GroupPermission, ProviderGroup
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.projects import get_project
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

blueprint = ApiBlueprint("auth_groups", __name__, needs_project=False)

_route = partial(blueprint.api_route, extension="access_management")
_GROUPS = "/1.0/auth/groups"
_GROUP = f"{_GROUPS}/<name>"
_MAPPINGS = "/1.0/auth/identity-provider-groups"
_MAPPING = f"{_MAPPINGS}/<text:name>"
_group_url = partial(url, "auth", "groups")
_mapping_url = partial(url, "auth", "identity-provider-groups")


@_route("GET", _GROUPS, permission=Permission.VIEW_GROUPS, response=list[access.Group])
async def list_groups(request: ApiRequest) -> Response:
    """List the groups sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    records = view.in_project(GROUPS, DEFAULT_PROJECT)
    if request.recursion:
        return sync_list(await compute(_render_groups, view, request.caller.grants, records))
    return sync_list(_group_url(group.name) for _id, group in records)


@_route("POST", _GROUPS, permission=Permission.CREATE_GROUPS, body=access.GroupsPost)
async def create_group(request: ApiRequest) -> Response:
    """Create a group."""
    body = await request.json(access.GroupsPost)
    await request.transact(lambda tx: groups.create(tx, body.name, body.description, _resolve(tx, body)), pure=True)
    return created(_group_url(body.name))


@_route("GET", _GROUP, permission=Permission.VIEW_GROUPS, response=access.Group)
async def show_group(request: ApiRequest) -> Response:
    """Get a group and its ETag."""
    view = await request.view()
    id, group = view.get_by_name(GROUPS, request.arguments["name"])
    [rendered] = await compute(_render_groups, view, request.caller.grants, [(id, group)])
    return sync(rendered, etag=etag_of(group))


@_route("PUT", _GROUP, permission=Permission.EDIT_GROUPS, body=access.GroupPut)
@_route("PATCH", _GROUP, permission=Permission.EDIT_GROUPS, body=access.GroupPut)
async def change_group(request: ApiRequest) -> Response:
    """Change a group's description and permissions. PUT replaces the permissions, and PATCH adds to them."""
    body = await request.json(access.GroupPut)

    def change(tx: Tx) -> None:
        _id, old = tx.get_by_name(GROUPS, request.arguments["name"])
        request.check_etag(etag_of(old))
        kept = old if request.method == "PATCH" else Group(name=old.name)
        groups.update(tx, old.name, body.description or kept.description, kept.permissions + _resolve(tx, body))

    await request.transact(change, pure=True)
    return empty()


@_route("POST", _GROUP, permission=Permission.EDIT_GROUPS, body=access.GroupPost)
async def rename_group(request: ApiRequest) -> Response:
    """Rename a group."""
    body = await request.json(access.GroupPost)
    await request.transact(lambda tx: groups.rename(tx, request.arguments["name"], body.name))
    return created(_group_url(body.name))


@_route("DELETE", _GROUP, permission=Permission.DELETE_GROUPS)
async def delete_group(request: ApiRequest) -> Response:
    """Delete a group. Members that lose access by that are disconnected."""
    await request.transact(lambda tx: groups.delete(tx, request.arguments["name"]))
    return empty()


def _resolve(view: View, body: access.GroupPut) -> list[GroupPermission]:
    return [
        entities.resolve(view, permission.entity_type, permission.url, permission.entitlement)
        for permission in body.permissions
    ]


def render_permissions(view: View, permissions: Iterable[GroupPermission]) -> list[access.Permission]:
    """Return stored permissions as API objects, sorted by URL and without duplicates."""
    found = {
        (entity, permission.entitlement)
        for permission in permissions
        if (entity := entities.entity_of(view, permission)) is not None
    }
    return [access.Permission(entity.type, entity.url, entitlement) for entity, entitlement in sorted(found)]


def _render_groups(view: View, grants: Grants, records: Iterable[tuple[str, Group]]) -> list[access.Group]:
    """Render groups with those of their members that `grants` may view."""
    identities: dict[str, dict[str, list[str]]] = defaultdict(dict)
    if grants.allows(Entitlement.VIEW_IDENTITIES):
        for entry in directory.list_all(view):
            for id in entry.record.groups:
                identities[id].setdefault(entry.method, []).append(entry.id)
    mappings = defaultdict(list)
    if grants.allows(Entitlement.VIEW_MAPPINGS):
        for name, mapping in view.all(PROVIDER_GROUPS):
            for id in mapping.groups:
                mappings[id].append(name)
    return [
        access.Group(
            group.description, render_permissions(view, group.permissions), group.name, identities[id], mappings[id]
        )
        for id, group in records
    ]


@_route("GET", _MAPPINGS, permission=Permission.VIEW_MAPPINGS, response=list[access.ProviderGroup])
async def list_mappings(request: ApiRequest) -> Response:
    """List the identity provider's groups sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    names = sorted(view.raw_records(PROVIDER_GROUPS.name, ""))
    return sync_list(_render_mapping(view, name) if request.recursion else _mapping_url(name) for name in names)


@_route("POST", _MAPPINGS, permission=Permission.CREATE_MAPPINGS, body=access.ProviderGroup)
async def create_mapping(request: ApiRequest) -> Response:
    """Map a group of the identity provider to groups."""
    body = await request.json(access.ProviderGroup)
    await request.transact(lambda tx: groups.create_mapping(tx, body.name, groups.ids_of(tx, body.groups)), pure=True)
    return created(_mapping_url(body.name))


@_route("GET", _MAPPING, permission=Permission.VIEW_MAPPINGS, response=access.ProviderGroup)
async def show_mapping(request: ApiRequest) -> Response:
    """Get a group of the identity provider and its ETag."""
    rendered = _render_mapping(await request.view(), request.arguments["name"])
    return sync(rendered, etag=etag_of(rendered))


@_route("PUT", _MAPPING, permission=Permission.EDIT_MAPPINGS, body=access.ProviderGroupPut)
@_route("PATCH", _MAPPING, permission=Permission.EDIT_MAPPINGS, body=access.ProviderGroupPut)
async def change_mapping(request: ApiRequest) -> Response:
    """Change the groups that a group of the identity provider maps to. PUT replaces them, and PATCH adds to them."""
    body = await request.json(access.ProviderGroupPut)

    def change(tx: Tx) -> None:
        old = _render_mapping(tx, request.arguments["name"])
        request.check_etag(etag_of(old))
        kept = old.groups if request.method == "PATCH" else []
        tx.put(PROVIDER_GROUPS, old.name, ProviderGroup(groups=groups.ids_of(tx, kept + body.groups)))

    await request.transact(change, pure=True)
    return empty()


@_route("POST", _MAPPING, permission=Permission.EDIT_MAPPINGS, body=access.GroupPost)
async def rename_mapping(request: ApiRequest) -> Response:
    """Rename a group of the identity provider."""
    body = await request.json(access.GroupPost)
    name = request.arguments["name"]
    await request.transact(lambda tx: groups.create_mapping(tx, body.name, groups.delete_mapping(tx, name)))
    return created(_mapping_url(body.name))


@_route("DELETE", _MAPPING, permission=Permission.DELETE_MAPPINGS)
async def delete_mapping(request: ApiRequest) -> Response:
    """Stop mapping a group of the identity provider."""
    await request.transact(lambda tx: groups.delete_mapping(tx, request.arguments["name"]))
    return empty()


def _render_mapping(view: View, name: str) -> access.ProviderGroup:
    return access.ProviderGroup(groups.names_of(view, groups.get_mapping(view, name).groups), name)


@_route(
    "GET",
    "/1.0/auth/permissions",
    permission=Permission.VIEW_PERMISSIONS,
    response=list[access.PermissionInfo],
    query=("project", "recursion"),
)
async def list_permissions(request: ApiRequest) -> Response:
    """List the permissions that can be granted, and with `recursion` the groups that have them.

    `entity-type` and `project` restrict the list.
    """
    view = await request.view()
    if entity_type := request.query.get("entity-type", ""):
        entities.check_type(entity_type)
    if project := request.query.get("project", ""):
        get_project(view, project)
    holders = defaultdict(list)
    if request.recursion and request.caller.grants.allows(Entitlement.VIEW_GROUPS):
        async for _id, group in Sliced(view.in_project(GROUPS, DEFAULT_PROJECT)):
            for permission in group.permissions:
                holders[entities.entity_of(view, permission), permission.entitlement].append(group.name)
    return sync_list(
        access.PermissionInfo(entity.type, entity.url, name, holders.get((entity, name), []))
        if request.recursion
        else access.Permission(entity.type, entity.url, name)
        for entity in entities.list_all(view)
        if entity_type in ("", entity.type) and project in ("", entity.project)
        for name in ENTITLEMENTS[entity.type]
    )
