"""The /1.0/trash endpoints, for deleted instances and custom volumes. LXD has no equivalent."""

from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api import config_secrets
from lxdnode.api.forward import forward, leave_witness
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.trash import TrashEntry, TrashEntryFull, TrashEntryPost
from lxdnode.drivers.storage.usage import Usage
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Forbidden
from lxdnode.node.instances.lifecycle import undelete
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import name_of
from lxdnode.node.operations.operations import Operation
from lxdnode.node.projects import trash
from lxdnode.node.records.deletions import Requested
from lxdnode.node.records.instances import Status
from lxdnode.node.records.members import settings_of
from lxdnode.node.records.projects import project_names
from lxdnode.node.records.trash import TRASH, TrashedObject
from lxdnode.node.store.tables import Tx, View, in_batches

blueprint = ApiBlueprint("trash", __name__)

_ALL = "/1.0/trash"
_ONE = f"{_ALL}/<id>"
_USAGE = "/internal/trash-usage"
_VIEW = {"instance": Entitlement.VIEW, "volume": Entitlement.VIEW_VOLUMES}
_RESTORE = {"instance": Entitlement.CREATE, "volume": Entitlement.CREATE_VOLUMES}
_DELETE = {"instance": Entitlement.DELETE, "volume": Entitlement.DELETE_VOLUMES}


@blueprint.api_route("GET", _ALL, response=list[TrashEntry], permission=Permission.PROJECT_LIST)
async def list_entries(request: ApiRequest) -> Response:
    """List a project's trash, or with `all-projects` all, newest first, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    entries = [
        (project, id, entry)
        async for project in Sliced(filter(request.includes, project_names(view)))
        for id, entry in trash.restorable(view, project)
        if request.may(_VIEW[entry.type], project)
    ]
    entries.sort(key=lambda item: -item[2].deleted_at)
    usages = await _usages(request, {entry.member for _project, _id, entry in entries}) if request.recursion else {}
    return sync_list(
        _render(request, view, id, entry, usages.get(id)) if request.recursion else trash.url(project, id)
        for project, id, entry in entries
    )


@blueprint.api_route("DELETE", _ALL, permission=Permission.DELETE_TRASH)
async def empty_trash(request: ApiRequest) -> Response:
    """Delete all entries of a project's trash permanently. Their members free the space in the background."""
    entries = dict(trash.restorable(await request.view(), request.project))
    for kind in {entry.type for entry in entries.values()}:
        request.require(_DELETE[kind])
    for ids in in_batches(entries):
        discard = partial(trash.discard_settled, ids=ids, reason="deleted", deletion=Requested(request.caller.author))
        await request.transact(discard, pure=True)
    return empty()


@blueprint.api_route("GET", _ONE, response=TrashEntryFull, permission=Permission.VIEW_TRASH)
async def show_entry(request: ApiRequest) -> Response:
    """Get a trash entry with the configuration of its instance or volume."""
    view = await request.view()
    id = request.arguments["id"]
    entry, contents = trash.get(view, request.project, id)
    request.require(_VIEW[entry.type])
    saved = contents.instance or contents.volume
    assert saved is not None, "a restorable entry has contents"
    config = saved.config | (contents.status or Status()).volatile
    usages = await _usages(request, {entry.member})
    return sync(
        TrashEntryFull(
            **msgspec.structs.asdict(_render(request, view, id, entry, usages.get(id))),
            description=saved.description,
            config=config
            if config_secrets.may_read(request.caller.grants, request.project)
            else config_secrets.hide(config),
            devices=contents.instance.devices if contents.instance else {},
            profiles=contents.profiles,
        )
    )


@blueprint.api_route("POST", _ONE, body=TrashEntryPost, permission=Permission.RESTORE_TRASH)
async def restore_entry(request: ApiRequest) -> Response:
    """Restore an instance or volume with its snapshots. An instance's attached volumes in the trash are restored too.

    The operation's metadata has the object's `name`, the names of those `volumes`, and `warnings`.
    """
    body = await request.json(TrashEntryPost)
    view = await request.view()
    id = request.arguments["id"]
    entry = trash.get(view, request.project, id)[0]
    request.require(_RESTORE[entry.type])
    if entry.member != request.node.member:
        is_shared = request.services.storage.shared.is_shared(trash.pool_name(view, entry))
        is_available = (
            entry.member in request.node.members.reachable() and not settings_of(view, entry.member).evacuated
        )
        if not is_shared or (is_available and request.caller.member is None):
            return forward(request, entry.member)
        leave_witness(request)
    wanted = undelete.Request(
        project=request.project,
        id=id,
        requestor=request.caller.author,
        may_edit=partial(request.caller.grants.allows, Entitlement.CREATE_VOLUMES),
        **msgspec.structs.asdict(body),
    )
    restorer = request.services.instances.undelete
    await restorer.check(wanted)

    async def run(own: Operation) -> None:
        result = await restorer.restore(wanted, own.id)
        own.update(metadata={"name": result.name, "volumes": [*result.volumes.values()], "warnings": result.warnings})

    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description=f"Restoring {entry.type} from the trash",
            resources={"trash": [trash.url(request.project, id)]},
            run=run,
            requestor=request.caller.author,
        )
    )


@blueprint.api_route("DELETE", _ONE, permission=Permission.DELETE_TRASH)
async def delete_entry(request: ApiRequest) -> Response:
    """Delete a trash entry permanently. Its member frees the space in the background."""
    id = request.arguments["id"]

    def delete(tx: Tx) -> None:
        entry = tx.get(TRASH, id)
        # First, so that another project's entry is not found.
        trash.delete(tx, request.project, id, request.caller.author)
        assert entry is not None
        request.require(_DELETE[entry.type])

    await request.transact(delete, pure=True)
    return empty()


@blueprint.api_route("GET", _USAGE, permission=Permission.ADMIN)
async def list_usages(request: ApiRequest) -> Response:
    """Get the disk usage of this member's trash entries by ID. For cluster members only."""
    if request.caller.member is None:
        raise Forbidden()
    return sync(request.services.storage.estimates.of_trash())


async def _usages(request: ApiRequest, members: set[int]) -> dict[str, Usage]:
    """Return the disk usage of the trash entries on some members by ID, without the members that do not respond."""
    usages = request.services.storage.estimates.of_trash()
    if members - {request.node.member}:
        for answer in (await request.node.query_members(_USAGE)).values():
            usages |= msgspec.convert(answer, dict[str, Usage])
    return usages


def _render(request: ApiRequest, view: View, id: str, entry: TrashedObject, usage: Usage | None) -> TrashEntry:
    return TrashEntry(
        id=id,
        type=entry.type,
        name=entry.name,
        project=trash.project_name(view, entry),
        pool=trash.pool_name(view, entry),
        location=name_of(view, entry.member),
        size=entry.size,
        used=usage.used if usage else None,
        measured_at=to_datetime(usage.measured_at) if usage else None,
        snapshots=len(view.raw_records(trash.snapshot_table(entry).name, id)),
        deleted_at=to_datetime(entry.deleted_at),
        deleted_by=entry.deleted_by if request.caller.owns(entry.deleted_by) else "",
        expires_at=to_datetime(entry.expires_at),
    )
