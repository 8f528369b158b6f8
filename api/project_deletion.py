"""Delete the contents of a project, for `DELETE /1.0/projects/NAME?force=1`.

Each object is deleted by a request of the caller's, so that its rules, events and crash recovery apply unchanged.
"""

from datetime import UTC, datetime
from typing import Any

import msgspec

from lxdnode.api.request import ApiRequest
from lxdnode.api.subrequest import dispatch
from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import with_remedy
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Forbidden, Invalid, NodeError, Unavailable, error_context
from lxdnode.node.instances.records import INSTANCES, expand
from lxdnode.node.profiles.records import DEFAULT as DEFAULT_PROFILE
from lxdnode.node.projects import db as project_db
from lxdnode.node.projects import trash
from lxdnode.node.projects.records import profile_url, with_project
from lxdnode.node.settings.keys import TRASH_RETENTION
from lxdnode.node.storage.records import custom_volumes
from lxdnode.node.store.tables import View
from lxdnode.node.trio_util import Sliced

_COLLECTIONS = {
    "instances": Entitlement.DELETE,
    "images": Entitlement.DELETE_IMAGES,
    "registries": Entitlement.EDIT_IMAGES,
    "profiles": Entitlement.DELETE_PROFILES,
    "placement-groups": Entitlement.DELETE_PLACEMENT,
    "storage-pools": Entitlement.DELETE_VOLUMES,
    "networks": Entitlement.DELETE_NETWORKS,
    "network-acls": Entitlement.DELETE_ACLS,
}
"""What a caller needs to delete each kind of object. An object can only use those that come after it."""
_USED_BY_PROFILES = frozenset({"placement-groups", "storage-pools", "networks", "network-acls"})
_ERRORS: dict[int, type[NodeError]] = {400: Invalid, 403: Forbidden, 503: Unavailable}


async def delete_contents(request: ApiRequest, project: str) -> None:
    """Stop a project's instances, and delete all its objects but the default profile.

    Raises:
        NodeError: A step failed. Entitlements, protection and the trash are checked before anything is changed.
    """
    with error_context(f'Cannot delete project "{project}"'):
        steps = await _plan(request, await request.view(), project)
    with error_context(f'Project "{project}" was deleted only in part. Repeat the command after fixing this'):
        for method, url, body in steps:
            await _call(request, method, url, body)
    await request.view()  # Other members have committed some of the deletions.


async def _plan(request: ApiRequest, view: View, project: str) -> list[tuple[str, str, object]]:
    """Check that the caller can empty a project, and return (method, URL, body) of the requests that do so."""
    urls = sorted(project_db.used_by(view, project), key=lambda url: list(_COLLECTIONS).index(_collection(url)))
    steps: list[tuple[str, str, object]] = []
    async for url in Sliced(urls):
        if url != profile_url(project, DEFAULT_PROFILE):
            request.require(_COLLECTIONS[_collection(url)], project)
            steps.append(("DELETE", url, None))
        elif _USED_BY_PROFILES.intersection(map(_collection, urls)):
            request.require(Entitlement.EDIT_PROFILES, project)
            steps.append(("PUT", url, {}))
    await _check_unprotected(view, project)
    stops: list[tuple[str, str, object]] = []
    for _id, instance in view.in_project(INSTANCES, project):
        url = with_project(f"/1.0/instances/{instance.name}/state", project)
        state = await _call(request, "GET", url)  # This also fails if the instance's member is offline.
        if state and state["status"] != "Stopped":
            request.require(Entitlement.CHANGE_STATE, project)
            stops.append(("PUT", url, {"action": "stop", "force": True}))
    return stops + steps


async def _check_unprotected(view: View, project: str) -> None:
    members = {volume.member for _pool, volume in custom_volumes(view, project)}
    async for id, instance in Sliced(view.in_project(INSTANCES, project)):
        members.add(instance.member)
        if is_true(expand(view, id).config.get("security.protection.delete")):
            raise Invalid(f'Instance "{instance.name}" is protected. Unset security.protection.delete first')
    if any(trash.expiry_of_new_entry(view, project, member, datetime.now(UTC)) for member in members):
        raise Invalid(
            "Its instances and volumes could not be restored, because its trash is deleted with it. "
            f"To accept that, first run: lxc project set {project} {TRASH_RETENTION}=0d"
        )


def _collection(url: str) -> str:
    return url.split("/")[2]


async def _call(request: ApiRequest, method: str, url: str, body: object = None) -> Any:
    """Make a request, wait for its operation, and return its metadata, or None if the object no longer exists."""
    response = await dispatch(request, method, url, body, {"x-lxd-node-transaction": ""})
    if response.status_code == 404:  # An ephemeral instance is deleted when it stops.
        return None
    result = msgspec.json.decode(await response.get_data(as_text=False))
    if response.status_code == 202:
        result = await _call(request, "GET", f"{result['operation'].partition('?')[0]}/wait") or {}
    if error := result.get("error") or result.get("err"):
        message = f"{url.partition('?')[0].removeprefix('/1.0/')}: {error}"
        raise _ERRORS.get(response.status_code, NodeError)(with_remedy(message, result.get("remedy", "")))
    return result.get("metadata")
