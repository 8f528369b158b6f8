"""Delete a project with its contents, for `DELETE /1.0/projects/NAME?force=1`.

Each object is deleted by a request of the caller's, so that its rules, events and crash recovery apply unchanged. If
the daemon is killed, or the client leaves, the member repeats the request itself.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
import trio

from lxdnode.api.request import ApiRequest
from lxdnode.api.subrequest import dispatch
from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Forbidden, Invalid, NodeError, Unavailable, error_context
from lxdnode.node.http import connection
from lxdnode.node.machinery.local_state import StateKind
from lxdnode.node.machinery.sagas import Abandoned, Progress, Saga
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.projects import db as project_db
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.profiles import DEFAULT as DEFAULT_PROFILE
from lxdnode.node.records.projects import profile_url, project_id, with_project
from lxdnode.node.records.storage import POOLS, custom_volume_ids, custom_volumes
from lxdnode.node.settings.keys import TRASH_RETENTION
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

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


class _Intent(msgspec.Struct, frozen=True):
    """Intent record for a forced deletion: the project's name and ID, and what `_contents` returned at its start."""

    project: str
    id: str
    contents: set[str]


_INTENTS = StateKind("project-deletions", _Intent)


def saga(node: Node) -> Saga[_Intent]:
    """Return the saga of forced deletions, which the daemon must register before its crash recovery."""
    return Saga(_INTENTS, partial(_repeat, node))


@asynccontextmanager
async def emptied(request: ApiRequest, project: str) -> AsyncIterator[None]:
    """Stop a project's instances, and delete all its objects but the default profile. The block deletes the project.

    Raises:
        NodeError: A step failed. Entitlements, protection and the trash are checked before anything is changed.
    """
    view = await request.view()
    with error_context(f'Cannot delete project "{project}"'):
        steps = await _plan(request, view, project)
    intent = _Intent(project, project_id(view, project) or "", _contents(view, project))
    async with request.node.sagas.run(saga(request.node), intent) as progress:
        try:
            with error_context(
                f'Project "{project}" was deleted only in part. Repeat the command after fixing this error'
            ):
                for method, url, body in steps:
                    await _call(request, method, url, body)
            await request.view()  # Other members have committed some of the deletions.
            yield
        except Exception:  # The client hears of it, and decides.
            await progress.end()
            raise
        await progress.end()


def _contents(view: View, project: str) -> set[str]:
    """Return the URLs of a project's objects, and the IDs of those that have data, whose names can be reused."""
    volumes = (id for pool_id, _pool in view.all(POOLS) for id in custom_volume_ids(view, pool_id, project))
    return {*project_db.used_by(view, project), *volumes, *(id for id, _one in view.in_project(INSTANCES, project))}


async def _repeat(node: Node, progress: Progress[_Intent]) -> None:
    """Complete an interrupted deletion, which was authorized when it began."""
    intent = progress.intent
    await node.store.confirm()
    view = node.store.view()
    if project_id(view, intent.project) != intent.id:
        return
    if not _contents(view, intent.project) <= intent.contents:
        raise Abandoned(
            f'Project "{intent.project}" was deleted only in part, and has got new objects since. To delete those '
            "objects too, delete the project again"
        )
    async with await trio.open_unix_socket(node.directory / "unix.socket") as stream:
        response = await connection.request(stream, "DELETE", f"/1.0/projects/{quote(intent.project, safe='')}?force=1")
    try:
        response.metadata()
    except NodeError as error:
        if response.status < 500:  # Somebody has protected an instance, or enabled the trash.
            raise Abandoned(str(error)) from None
        raise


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
        command = shell_command("lxd-node project set", project, f"{TRASH_RETENTION}=0d")
        raise Invalid(
            "Its instances and volumes could not be restored afterwards, because a project's trash is deleted with "
            f"the project. To delete them permanently, first run: {command}"
        )


def _collection(url: str) -> str:
    return url.split("/")[2]


async def _call(request: ApiRequest, method: str, url: str, body: object = None) -> Any:
    """Make a request, wait for its operation, and return its metadata, or None if the object no longer exists."""
    response = await dispatch(request, method, url, body)
    if response.status_code == 404:  # An ephemeral instance is deleted when it stops.
        return None
    result = msgspec.json.decode(await response.get_data(as_text=False))
    if response.status_code == 202:
        result = await _call(request, "GET", f"{result['operation'].partition('?')[0]}/wait") or {}
    if error := result.get("error") or result.get("err"):
        message = f"{url.partition('?')[0].removeprefix('/1.0/')}: {error}"
        raise _ERRORS.get(response.status_code, NodeError)(with_remedy(message, result.get("remedy", "")))
    return result.get("metadata")
