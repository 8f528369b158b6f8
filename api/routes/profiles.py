"""The /1.0/profiles endpoints."""

from collections.abc import Callable
from functools import cache, partial

import trio
from quart.wrappers import Response

from lxdnode.api import config_secrets
from lxdnode.api.permissions import Permission, listed_projects
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.profiles import Profile, ProfilePost, ProfilePut, ProfilesPost
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import NotFound, Unavailable, error_context
from lxdnode.node.instances.config import cloud_init
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.networks import is_on_overlay
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.profiles import Profile as Record
from lxdnode.node.records.projects import PROFILES_FEATURE, instance_url, profile_url
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("profiles", __name__)

Fields = tuple[str, dict[str, str], dict[str, dict[str, str]]]
Content = Callable[[Record, ProfilePut], Fields]
"""Function that computes a profile's new (description, config, devices) from its record and a request."""


@blueprint.api_route("GET", "/1.0/profiles", permission=Permission.LIST_PROFILES, response=list[Profile])
async def list_profiles(request: ApiRequest) -> Response:
    """List the profiles of a project, or with `all-projects` of all, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    owners = listed_projects(request, view, PROFILES_FEATURE, Entitlement.VIEW_PROFILES)
    records = (pair for owner in owners for pair in view.in_project(PROFILES, owner))
    if request.recursion:
        may_edit = cache(lambda owner: request.may(Entitlement.EDIT_PROFILES, owners[owner][0]))
        return sync_list(_render(request, view, id, record, may_edit(record.project)) for id, record in records)
    return sync_list(profile_url(record.project, record.name) for _id, record in records)


@blueprint.api_route("POST", "/1.0/profiles", permission=Permission.CREATE_PROFILES, body=ProfilesPost)
async def create_profile(request: ApiRequest) -> Response:
    """Create a profile."""
    body = await request.json(ProfilesPost)
    record = Record(
        name=body.name,
        project=_project(request),
        description=body.description,
        config=body.config,
        devices=body.devices,
    )
    await request.transact(lambda tx: profile_db.create(tx, record), pure=True)
    return created(profile_url(_project(request), body.name))


@blueprint.api_route("GET", "/1.0/profiles/<name>", permission=Permission.VIEW_PROFILES, response=Profile)
async def show_profile(request: ApiRequest) -> Response:
    """Get a profile and its ETag."""
    view = await request.view()
    with error_context("Fetch profile"):
        id, record = view.get_by_name(PROFILES, request.arguments["name"], _project(request))
    rendered = _render(request, view, id, record, request.may(Entitlement.EDIT_PROFILES, request.project))
    return sync(rendered, etag=_etag(rendered))


@blueprint.api_route("PUT", "/1.0/profiles/<name>", permission=Permission.EDIT_PROFILES, body=ProfilePut)
async def replace_profile(request: ApiRequest) -> Response:
    """Replace a profile's description, config and devices. Omitted fields become empty."""
    return await _change(request, lambda record, body: (body.description or "", body.config or {}, body.devices or {}))


@blueprint.api_route(
    "PATCH", "/1.0/profiles/<name>", permission=Permission.EDIT_PROFILES, extension="patch", body=ProfilePut
)
async def patch_profile(request: ApiRequest) -> Response:
    """Update a profile, merging config by key and devices by name. Omitted fields are unchanged."""
    return await _change(request, _merged)


@blueprint.api_route("POST", "/1.0/profiles/<name>", permission=Permission.EDIT_PROFILES, body=ProfilePost)
async def rename_profile(request: ApiRequest) -> Response:
    """Rename a profile."""
    body = await request.json(ProfilePost)
    await request.transact(lambda tx: profile_db.rename(tx, _project(request), request.arguments["name"], body.name))
    return created(profile_url(_project(request), body.name))


@blueprint.api_route("DELETE", "/1.0/profiles/<name>", permission=Permission.DELETE_PROFILES)
async def delete_profile(request: ApiRequest) -> Response:
    """Delete a profile that no instance uses."""
    await request.transact(lambda tx: profile_db.remove(tx, _project(request), request.arguments["name"]))
    return empty()


def _merged(record: Record, body: ProfilePut) -> Fields:
    description = record.description if body.description is None else body.description
    return description, record.config | (body.config or {}), record.devices | (body.devices or {})


async def _change(request: ApiRequest, content: Content) -> Response:
    """Update a profile with the fields computed by `content`, and apply it to the instances that use it."""
    project, name = _project(request), request.arguments["name"]
    request.check_etag(_etag(_find(await request.view(), project, name)))
    body = await request.json(ProfilePut)

    def change(tx: Tx) -> tuple[str, list[str]]:
        record = _find(tx, project, name)
        request.check_etag(_etag(record))
        description, config, devices = content(record, body)
        added = {key: _attached(tx, project, device) for key, device in devices.items() if key not in record.devices}
        id = profile_db.replace(tx, project, name, description, config, devices | added)
        affected = cloud_init.affected_by_profile(tx, id, record)
        cloud_init.renew(tx, affected[: cloud_init.BATCH])
        return id, affected

    id, affected = await request.transact(change, pure=True)
    # The profile is saved, so the remaining batches must follow even if the client disconnects.
    with trio.CancelScope(shield=True):
        await _renew_instance_ids(request, affected[cloud_init.BATCH :])
    await request.services.instances.profile_changes.apply_everywhere(id)
    return empty()


async def _renew_instance_ids(request: ApiRequest, ids: list[str]) -> None:
    """Give instances a new cloud-init instance ID, in batches, after their profile has been saved."""
    store = request.node.store
    for start in range(0, len(ids), cloud_init.BATCH):
        renew = partial(cloud_init.renew, ids=ids[start : start + cloud_init.BATCH])
        try:
            await store.transact(renew, requestor=request.caller.author, request=request.description, pure=True)
        except Unavailable as error:  # Its text would say that nothing was changed.
            raise Unavailable(
                "The profile was saved, but the cluster became unavailable, so cloud-init may not apply it to "
                f"{len(ids) - start} of its instances. Restore quorum, then change the profile's cloud-init "
                "configuration again"
            ) from error


def _attached(view: View, project: str, device: dict[str, str]) -> dict[str, str]:
    """Correct a NIC from `lxc network attach-profile`, which in version 5.0 takes an overlay for a host interface."""
    parent = device.get("parent", "")
    common = {key: value for key, value in device.items() if key in ("type", "name")}
    corrected = common | {"network": parent}
    is_from_lxc = device == common | {"nictype": "macvlan", "parent": parent}
    return corrected if is_from_lxc and is_on_overlay(view, corrected, project) else device


def _find(view: View, project: str, name: str) -> Record:
    """Return the named profile's record.

    Raises:
        NotFound: There is no such profile. LXD 3.3 returned 500 for this; later versions return 404.
    """
    try:
        _id, record = view.get_by_name(PROFILES, name, project)
    except NotFound:
        raise NotFound(f'Failed to retrieve profile "{name}": Profile not found') from None
    return record


def _etag(record: Record | Profile) -> str:
    return etag_of([record.config, record.description, record.devices])


def _project(request: ApiRequest) -> str:
    return request.project_for(PROFILES_FEATURE)


def _render(request: ApiRequest, view: View, id: str, record: Record, may_edit: bool) -> Profile:
    """Return a profile as the caller sees it. Only those who may edit it see its secrets."""
    used_by = [instance_url(user.project, user.name) for _, user in profile_db.instances_using(view, id)]
    config = record.config if may_edit else config_secrets.hide(record.config)
    return Profile(
        record.name, record.description, config, record.devices, request.caller.visible_urls(used_by), record.project
    )
