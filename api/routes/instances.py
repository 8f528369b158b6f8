"""The /1.0/instances endpoints. Any member serves them for the whole cluster."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
import structlog
from quart.wrappers import Response

from lxdnode.api import config_secrets
from lxdnode.api.filtering import apply_filter
from lxdnode.api.forward import OnOtherMember, forward
from lxdnode.api.instance_json import InstanceJsonCache, LiveState, render_backup, render_instance, render_snapshot
from lxdnode.api.permissions import (
    Permission,
    check_target_allowed,
    limit_decompression,
    limit_upload,
    may_choose_member,
)
from lxdnode.api.request import ApiRequest
from lxdnode.api.request import fields as parse_fields
from lxdnode.api.responses import WithList, empty, encoder, etag_of, operation, sync, sync_list, sync_with_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instance_migration import receive_instance, receive_refresh, send_instance
from lxdnode.api.types.instances import (
    ChangedProfile,
    Instance,
    InstancePost,
    InstancePut,
    InstancesPost,
    RebuildPost,
    Source,
)
from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.images.architectures import canonical, number
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.drivers.storage.snapshot_keys import is_never
from lxdnode.node.auth import attachments
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.cluster_admin import groups as cluster_groups
from lxdnode.node.errors import Forbidden, Invalid, NodeError
from lxdnode.node.evacuation.manager import Job
from lxdnode.node.evacuation.policy import LIVE_MIGRATE, announce_pause, live_obstacle, moves_saved_state, needs_restart
from lxdnode.node.exports import importer
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import groups, name_reservations, snapshot_db, states
from lxdnode.node.instances.config import validation, volatile
from lxdnode.node.instances.intents import wait_for_recovery
from lxdnode.node.instances.lifecycle import creation
from lxdnode.node.instances.lifecycle.overrides import MoveOverrides
from lxdnode.node.instances.placement import placement
from lxdnode.node.instances.volumes import source
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import hosts, name_of
from lxdnode.node.moves import db as move_db
from lxdnode.node.moves import volumes as move_volumes
from lxdnode.node.moves.combined import Step
from lxdnode.node.operations.cancellation import point_of_no_return
from lxdnode.node.operations.operations import Operation
from lxdnode.node.operations.turns import waiting_for_guest
from lxdnode.node.projects import restrictions
from lxdnode.node.records.images import is_remote
from lxdnode.node.records.instance_keys import CLUSTER_GROUP
from lxdnode.node.records.instances import INSTANCES, STOPPED, Expanded, expand
from lxdnode.node.records.offsite_backups import SCHEDULE
from lxdnode.node.records.projects import IMAGES_FEATURE, get_project, qualify, with_project
from lxdnode.node.records.storage import POOLS
from lxdnode.node.storage import backup_db, disks
from lxdnode.node.store.tables import Tx, View

logger = structlog.get_logger(__name__)
blueprint = ApiBlueprint("instances", __name__)

BACKUP = "application/octet-stream"
_rendered = InstanceJsonCache()


@blueprint.api_route(
    "GET", "/1.0/instances", permission=Permission.PROJECT_LIST, response=list[Instance], query=("filter",)
)
async def list_instances(request: ApiRequest) -> Response:
    """List the instances sorted by name, as URLs or, with `recursion`, as objects.

    `filter` restricts the list, and `all-projects` extends it to every project. With `recursion=2`, each object
    includes `state`, `snapshots` and `backups`.
    """
    view = await request.view()
    instances = view.all(INSTANCES) if request.all_projects else view.in_project(INSTANCES, request.project)
    kind = _listed_type(request)
    grants = request.caller.grants
    is_visible = grants.instance_filter(Entitlement.VIEW)
    entries = [
        (instance.name, instance.project, id)
        async for id, instance in Sliced(instances)
        if kind in ("", instance.type) and is_visible(instance.project, id)
    ]
    entries.sort()
    live_state = _live_state(request, request.node.members.reachable())
    text = request.query.get("filter", "")
    if text:
        entries = await apply_filter(
            text, ((entry, render_instance(view, expand(view, entry[2]), live_state, grants)) for entry in entries)
        )
    if not request.recursion:
        url = request.instances_url
        return sync_list(with_project(f"{url}/{quote(name)}", project) for name, project, _ in entries)
    ids = [id for _, _, id in entries]
    if request.query["recursion"] == "2":
        return sync_list(await _render_full(request, view, ids))
    return sync_list(_rendered.render_all(view, ids, live_state, grants))


def _listed_type(request: ApiRequest) -> str:
    """Return the instance type that a listing is limited to, or "" for all. Raises NodeError if it is invalid."""
    kind = request.query.get("instance-type", "")
    if kind not in ("", *INSTANCE_TYPES):
        raise NodeError('Invalid instance type: use "container" or "virtual-machine"')
    return request.instance_type or kind


async def _render_full(request: ApiRequest, view: View, ids: list[str]) -> Iterator[WithList]:
    """Render instances with their state, snapshots and backups (API extension `container_full`).

    Instances on a member that does not respond have status Error and a null state.
    """
    instances = {id: instance async for id in Sliced(ids) if (instance := view.get(INSTANCES, id))}
    project = None if request.all_projects else request.project
    member_states = await states.states_by_member(
        request.node, request.services.instances.runner, view, instances, project
    )

    def more(id: str) -> dict[str, Any]:
        reported = member_states.get(instances[id].member, {}).get(id)
        state = config_secrets.visible_state(reported, request.caller.grants, instances[id].project, id)
        return {"state": state, "backups": _backups(request, view, id, instances[id].name)}

    texts = _rendered.render_all(view, ids, _live_state(request, member_states), request.caller.grants, more)
    return (_with_snapshots(request, view, id, bytes(text)) for id, text in zip(ids, texts, strict=True))


def _backups(request: ApiRequest, view: View, id: str, name: str) -> list[Any]:
    return [
        render_backup(name, backup, legacy=request.is_legacy)
        for _, backup in backup_db.instances.list_backups(view, id)
    ]


def _with_snapshots(request: ApiRequest, view: View, id: str, text: bytes) -> WithList:
    """Add the snapshots to an instance's JSON. Each repeats the profiles, so they are rendered as they are sent."""
    records = snapshot_db.list_snapshots(view, id)
    rendered = (
        render_snapshot(view, id, snapshot, request.caller.grants, legacy=request.is_legacy) for _, snapshot in records
    )
    return WithList(text, "snapshots", rendered)


@blueprint.api_route("POST", "/1.0/instances", permission=Permission.CREATE, target=True, body=InstancesPost)
async def create_instance(request: ApiRequest) -> Response:
    """Create an instance on the member `target`, or on the best member of the cluster or of the group `@GROUP`.

    By default, a copy is created on the member that has its source. With `source.refresh`, an existing
    instance of that name is updated from the source.
    """
    await check_target_allowed(request)
    if request.headers.get("content-type", "") == BACKUP:
        return await _import(request)
    body = await request.json(InstancesPost)
    _authorize_source(request, body.source)
    if body.start:
        request.require(Entitlement.CHANGE_STATE)
    body.type = body.type or request.instance_type
    if body.type not in ("", *INSTANCE_TYPES):
        raise Invalid('Invalid instance type: use "container" or "virtual-machine"')
    if body.name:
        validation.check_name(body.name)
    view = await request.view()
    member = creation.member_for(
        view,
        request.node,
        request.services.instances.launches,
        request.project,
        body,
        request.query.get("target", ""),
        request.caller.member is not None,
    )
    if member != request.node.member:
        return forward(request, member)
    wanted, origin = creation.resolve_request(view, request.node, request.project, body)
    wanted = replace(wanted, config=placement.with_target(wanted.config, request.query.get("target", "")))
    if refreshed := creation.instance_to_refresh(view, request.project, body):
        request.require(Entitlement.EDIT, instance=body.name)
        replace(origin, type=origin.type or body.type).check_type(expand(view, refreshed).type)
        return await _refresh(request, refreshed, body, origin)
    if body.source.type == "migration" or isinstance(origin, source.RemoteCopySource):
        if body.start:  # A migrated instance that was running is started.
            wanted = replace(wanted, config={**wanted.config, "volatile.last_state.power": "RUNNING"})
        if left_out := creation.left_out(body, wanted):
            logger.info("leaving settings out of a copy", instance=wanted.name, project=wanted.project, keys=left_out)
        copied = origin if isinstance(origin, source.RemoteCopySource) else None
        return await receive_instance(request, body.source, wanted, copied)
    if isinstance(origin, source.RemoteImageSource):
        origin = _for_caller(request, origin)
    parts, requestor = request.services, request.caller.author
    sources = (instance_db.url(body.source.project or request.project, name) for name in origin.resources)

    async def create(operation: Operation) -> None:
        id = await creation.create(
            parts.node, parts.instances.lifecycle, parts.downloads, wanted, origin, operation, requestor
        )
        if body.start:
            with waiting_for_guest():
                await parts.instances.lifecycle.start(id)

    heavy = body.source.type != "none"
    return start_operation(
        request, "Creating instance", wanted.name, create, *sources, deferred_cancel=True, heavy=heavy
    )


async def _refresh(request: ApiRequest, id: str, body: InstancesPost, origin: source.InstanceSource) -> Response:
    """Start the operation that refreshes an existing instance on this member."""
    refreshes, requestor = request.services.instances.refreshes, request.caller.author
    request.node.watermark.check()
    refreshes.check_stopped(id)
    await request.transact(lambda tx: instance_db.record_refresh(tx, id, body.config.get(volatile.UUID, "")))
    if not isinstance(origin, source.CopySource | source.SnapshotSource):
        return await receive_refresh(request, body.source, id, body.name)
    return start_operation(
        request,
        "Creating instance",
        body.name,
        lambda _op: refreshes.from_local(id, origin, requestor, body.source.refresh_exclude_older),
        instance_db.url(body.source.project or request.project, body.source.source),
        deferred_cancel=True,
        heavy=True,
    )


@blueprint.api_route(
    "POST",
    "/1.0/instances/<name>/rebuild",
    permission=Permission.EDIT,
    extension="instances_rebuild",
    body=RebuildPost,
)
async def rebuild_instance(request: ApiRequest) -> Response:
    """Replace the root file system of a stopped instance with an image. Its configuration and snapshots are kept."""
    instance, body = await find_local_instance(request), await request.json(RebuildPost)
    _authorize_source(request, body.source)
    if body.source.type == "image" and not request.may(Entitlement.EDIT):  # It may be another instance, published.
        request.require(Entitlement.VIEW_IMAGES)
    parts, requestor = request.services, request.caller.author
    parts.instances.refreshes.check_stopped(instance.id, "rebuild")
    requested = creation.rebuild_source(request.node.store.view(), request.project, body.source, instance.type)
    if isinstance(requested, source.RemoteImageSource):
        requested = _for_caller(request, requested)

    async def rebuild(operation: Operation) -> None:
        origin = requested
        if isinstance(origin, source.RemoteImageSource):
            origin = await creation.download(parts.node, parts.downloads, request.project, origin, operation, requestor)
        await parts.instances.refreshes.rebuild(instance.id, origin, requestor)

    return start_operation(request, "Rebuilding instance", instance.name, rebuild, deferred_cancel=True, heavy=True)


def _for_caller(request: ApiRequest, origin: source.RemoteImageSource) -> source.RemoteImageSource:
    return replace(origin, source=msgspec.structs.replace(origin.source, restricted=not request.caller.is_admin))


def _resolve_target(
    request: ApiRequest, view: View, workload: placement.Workload, *companions: placement.Workload
) -> int:
    """Return the ID of the member that `target` selects, for a request that is forwarded to that member."""
    target = request.query["target"]
    if request.caller.member is not None and target.startswith(placement.GROUP_PREFIX):
        return request.node.member  # The forwarding member has chosen.
    return placement.resolve_target(view, request.node, workload, target, companions=companions)


def _authorize_source(request: ApiRequest, requested: Source) -> None:
    """Raise Forbidden if the caller may not create an instance from a source."""
    if requested.type == "image" and is_remote(requested):  # The image is downloaded into the project.
        request.require_if_inherited(IMAGES_FEATURE, Entitlement.CREATE_IMAGES)
    elif requested.type == "copy":
        request.require(Entitlement.FILES, requested.project, requested.source)
    elif requested.project not in ("", request.project):  # The new instance reveals the image's files.
        request.require(Entitlement.EDIT_IMAGES, requested.project)
    if requested.live and requested.type != "copy":  # CRIU restores whatever the other server sends as root.
        request.require_admin("accepting a live migration (use --stateless instead)")


async def _import(request: ApiRequest) -> Response:
    """Create an instance from an uploaded backup tarball, on the member `target` or on this one.

    A disk image in place of the tarball becomes a virtual machine.

    X-LXD-name and X-LXD-pool override the backup's name and pool. A configuration that grants host privileges requires
    `trusted=true` or the `backups.trusted` setting, and an administrator. X-LXD-devices overrides device keys: it is a
    URL-encoded form of device names, whose values are forms of keys.
    """
    if is_trusted := is_true(request.query.get("trusted")):
        request.require_admin("importing a backup as trusted")
    view, target = await request.view(), request.query.get("target", "")
    workload = placement.Workload(request.project)
    if target:
        member = _resolve_target(request, view, workload)
    elif placement.accepts(view, request.project, request.node.member) or request.caller.member is not None:
        member = request.node.member
    else:
        member = placement.choose_member(view, request.node, workload)
    if member != request.node.member:
        return forward(request, member)
    overridden = parse_fields(request.headers.get("x-lxd-devices", ""))
    devices = {name: parse_fields(keys) for name, keys in overridden.items()}
    tarball = await importer.receive(
        request.services.instances.backups.directory,
        request.stream(),
        limit_decompression(request),
        limit_upload(request),
        turn=request.turn(),
    )
    options = importer.ImportOptions(
        name=request.headers.get("x-lxd-name", ""),
        pool=request.headers.get("x-lxd-pool", ""),
        trusted=is_trusted or (request.caller.is_admin and request.node.settings.flag("backups.trusted")),
        devices=devices,
        project=request.project,
        is_member_fixed=not may_choose_member(request, view),
    )

    async def restore(operation: Operation) -> None:
        warnings = await importer.restore(
            request.node, request.services.instances.lifecycle, tarball, operation.id, request.caller.author, options
        )
        if warnings:  # lxc shows no metadata of this operation.
            name = options.name or tarball.index.name
            logger.warning("importing outside a stack", instance=name, project=options.project, reason=warnings[0])
            operation.update(metadata={"warnings": warnings})

    return start_operation(
        request,
        "Restoring backup",
        options.name or tarball.index.name,
        restore,
        deferred_cancel=True,
        heavy=True,
        discard=tarball.discard,
    )


@blueprint.api_route(
    "GET", "/1.0/instances/<name>", permission=Permission.VIEW, response=Instance, query=("recursion",)
)
async def show_instance(request: ApiRequest) -> Response:
    """Get an instance and its ETag. With `recursion`, it includes `state`, `snapshots` and `backups`.

    The state is null if the instance's member is offline.
    """
    view, reachable = await request.view(), request.node.members.reachable()
    instance = expand(view, instance_db.find(view, request.project, request.arguments["name"]))
    live_state = _live_state(request, reachable)
    rendered = render_instance(view, instance, live_state, request.caller.grants)
    is_complete = config_secrets.may_read(request.caller.grants, instance.project, instance.id)
    etag = _etag(instance) if is_complete else etag_of(rendered)  # The hash would confirm a guessed secret.
    if not request.recursion:
        return sync(rendered, etag=etag)
    state = None
    if instance.record.member in live_state.members:
        state = await states.read(request.services.instances.runner, await find_local_instance(request))
    full = {key: value for key, value in msgspec.structs.asdict(rendered).items() if value is not msgspec.UNSET}
    full["state"] = config_secrets.visible_state(state, request.caller.grants, instance.project, instance.id)
    full["backups"] = _backups(request, view, instance.id, instance.name)
    return sync_with_list(_with_snapshots(request, view, instance.id, encoder.encode(full)), etag)


@blueprint.api_route("PUT", "/1.0/instances/<name>", permission=Permission.EDIT, body=InstancePut)
async def replace_instance(request: ApiRequest) -> Response:
    """Replace an instance's config, devices, profiles, ephemeral flag and description, or restore a snapshot."""
    instance = await find_local_instance(request)
    request.check_etag(_etag(instance))
    body = await request.json(InstancePut)
    if body.restore:
        restore, requestor = request.services.instances.snapshots.restore, request.caller.author
        return start_operation(
            request,
            "Restoring snapshot",
            instance.name,
            lambda _op: restore(instance.id, body.restore, body.stateful, requestor),
            heavy=True,
        )
    validation.find_profiles_for_update(request.node.store.view(), instance.project, body.profiles or [])

    async def update(_op: Any) -> None:
        fields = {
            "config": body.config or {},
            "devices": body.devices or {},
            "profiles": body.profiles or [],
            "ephemeral": bool(body.ephemeral),
            "description": body.description or "",
        }
        await _update(request, instance.id, lambda old: fields | _kept_architecture(old, body))

    return start_operation(request, "Updating instance", instance.name, update)


@blueprint.api_route("PATCH", "/1.0/instances/<name>", permission=Permission.EDIT, extension="patch", body=InstancePut)
async def patch_instance(request: ApiRequest) -> Response:
    """Update an instance, merging config by key and devices by name. Omitted fields are unchanged."""
    instance = await find_local_instance(request)
    request.check_etag(_etag(instance))
    body = await request.json(InstancePut)
    if body.restore:
        raise Invalid(with_remedy("Can't call PATCH in restore mode", "Use PUT to restore a snapshot"))
    await request.node.operations.run_synchronous(lambda: _update(request, instance.id, lambda old: _merged(old, body)))
    return empty()


def _merged(old: Expanded, body: InstancePut) -> dict[str, Any]:
    return {
        "config": old.local | (body.config or {}),
        "devices": old.record.devices | (body.devices or {}),
        "profiles": old.profiles if body.profiles is None else body.profiles,
        "ephemeral": old.record.ephemeral if body.ephemeral is None else body.ephemeral,
        "description": old.record.description if body.description is None else body.description,
    } | _kept_architecture(old, body)


def _kept_architecture(old: Expanded, body: InstancePut) -> dict[str, str]:
    """Return the architecture field for an update: the requested one if valid, otherwise the current one."""
    try:
        return {"architecture": canonical(body.architecture)}
    except ValueError:
        return {"architecture": old.record.architecture}


def authorize_change(request: ApiRequest, id: str, change: Callable[[Expanded], Mapping[str, Any]]) -> None:
    """Raise Forbidden if a change of an instance, as for `Lifecycle.update`, affects others without permission."""
    view = request.node.store.view()
    instance = expand(view, id)
    schedule = change(instance)["config"].get(SCHEDULE, "")
    if schedule not in ("", instance.local.get(SCHEDULE)) and not is_never(schedule):
        for other in groups.of(view, instance):  # Each backup freezes them all.
            request.require(Entitlement.EDIT, instance=other.name)


async def _update(request: ApiRequest, id: str, change: Callable[[Expanded], Mapping[str, Any]]) -> None:
    authorize_change(request, id, change)
    await request.services.instances.lifecycle.update(
        id, request.caller.author, lambda old: request.check_etag(_etag(old)), change, needs_volumes=True
    )


@blueprint.api_route(
    "POST", "/1.0/instances/<name>", permission=Permission.EDIT_OR_COPY, target=True, body=InstancePost
)
async def rename_or_move_instance(request: ApiRequest) -> Response:
    """Rename an instance, move it to the member `target`, a pool or a project, or migrate it to another server."""
    await check_target_allowed(request)
    body = await request.json(InstancePost)
    _authorize_move(request, body)
    overrides = MoveOverrides(
        body.config | body.Config,
        body.devices | body.Devices,
        body.Profiles if body.profiles is None else body.profiles,
    )
    if overrides and not (body.migration and (body.pool or body.project or request.query.get("target"))):
        raise Invalid(
            "Only a move to a member, pool or project can override settings. To change the settings without such a "
            "move, update the instance instead"
        )
    is_local_move = body.migration and (overrides or body.pool or body.project not in ("", request.project))
    if body.with_group and (is_local_move or not (body.migration and request.query.get("target"))):
        raise Invalid(
            '"with_group" needs "migration" and a target member, and cannot be combined with a change of the pool, '
            "project or settings"
        )
    if (
        not is_local_move
        and body.migration
        and request.query.get("target")
        and (taken := await _move_from_offline_member(request, body))
    ):
        return taken
    instance = await find_local_instance(request)
    others = _rest_of_group(request, instance) if body.with_group else []
    if is_local_move or (body.migration and body.project and not request.query.get("target")):
        return await _move_in_steps(request, instance, body, overrides)
    if body.migration and request.query.get("target"):
        move = _plan_member_move(request, instance, body.name or instance.name, body.live, others)
        return start_operation(request, "Moving instance", instance.name, move, deferred_cancel=True, heavy=True)
    if body.migration:
        live = request.services.instances.remote_copies.is_live(instance.id, body.live)
        if live:  # It stops the source.
            request.require(Entitlement.EDIT, instance=instance.name)
        container_only = body.container_only or body.instance_only
        return await send_instance(
            request,
            instance,
            body.target,
            container_only=container_only,
            live=live,
            allow_inconsistent=body.allow_inconsistent,
        )
    validation.check_name(body.name)
    name_reservations.check_free(request.node.store.view(), qualify(instance.project, body.name), instance.id)
    return start_operation(
        request,
        "Renaming instance",
        instance.name,
        lambda _op: request.services.instances.lifecycle.rename(instance.id, body.name, request.caller.author),
    )


def _authorize_move(request: ApiRequest, body: InstancePost) -> None:
    name = request.arguments["name"]
    is_copy = body.migration and not (body.pool or body.project or request.query.get("target"))
    request.require(Entitlement.FILES if is_copy else Entitlement.EDIT, instance=name)
    if body.project not in ("", request.project):  # The client may be able to do anything in the other project.
        request.require(Entitlement.CREATE, body.project)
        request.require(Entitlement.FILES, instance=name)
        request.require(Entitlement.DELETE, instance=name)


def _rest_of_group(request: ApiRequest, instance: Expanded) -> list[Expanded]:
    """Return the other instances of an instance's group, or raise Forbidden unless the client may move each."""
    others = [other for other in groups.of(request.node.store.view(), instance) if other.id != instance.id]
    for companion in others:
        request.require(Entitlement.EDIT, instance=companion.name)
    return others


async def _move_in_steps(
    request: ApiRequest, instance: Expanded, body: InstancePost, overrides: MoveOverrides
) -> Response:
    """Change an instance's pool, then its project, name and settings, and then its member.

    All steps are checked before the first begins. Each is atomic, and is undone if a later one fails.
    """
    store = request.node.store
    view = store.view()
    id = instance.id
    name = body.name or instance.name
    project = get_project(view, body.project or instance.project).name
    pool = view.get_by_name(POOLS, body.pool or overrides.pool or instance.record.pool)[1].name
    target = request.query.get("target", "")
    changes_pool = pool != instance.record.pool
    changes_project = project != instance.project
    changes_member = target not in ("", name_of(view, request.node.member))
    renames = changes_project or (name != instance.name and not changes_member)
    if instance.status.state != STOPPED and (changes_pool or changes_project or not changes_member):
        raise Invalid(move_db.RUNNING_ERROR)
    _check_new_name(view, instance, project, name)
    if changes_project:
        placement.check_project(view, project, request.node.member)
        if target and not request.may(Entitlement.CHOOSE_MEMBER, project):
            restrictions.check_action(view, project, restrictions.TARGET)
    own = request.services.instances
    requestor = request.caller.author
    instance_only = body.container_only or body.instance_only
    reconfigure = partial(overrides.apply, id=id, host=own.lifecycle.host) if overrides else None

    def preview(tx: Tx) -> Expanded:
        if changes_pool:
            move_db.begin(tx, id, instance.name, "")
            move_db.change_pool(tx, id, pool, "", instance_only)
        if changes_project:
            instance_db.rename(tx, id, name, project, reconfigure)
        elif reconfigure:
            reconfigure(tx)
        return expand(tx, id)

    moved = await store.dry_run_pure(preview) if changes_project or changes_member or overrides else instance
    move_to_member = _plan_member_move(request, moved, name, body.live) if changes_member else None
    overridden = [disk for disk in disks.of_instance(view, moved) if disk.device in overrides.devices]
    unplaced = [disk for disk in overridden if not (changes_member and disk.namesakes)]  # The plan covers the others.
    disks.check_attachable(view, request.node.locks, unplaced)

    async def delete_snapshots() -> None:
        for _id, snapshot in snapshot_db.list_snapshots(store.view(), id):
            await own.snapshots.delete(id, snapshot.name, requestor)

    async def move(operation: Operation) -> None:
        steps: list[Step] = []
        if changes_pool:
            steps.append(
                partial(own.move_source.change_pool, id, pool, operation.id, requestor, container_only=instance_only)
            )
        else:
            point_of_no_return()
        if overrides and not changes_project:
            settings = partial(overrides.settings, store.view())
            steps.append(partial(own.lifecycle.update, id, requestor, lambda _old: None, settings))
        if renames:
            in_project = reconfigure if changes_project else None
            steps.append(partial(own.lifecycle.rename, id, name, requestor, project, in_project))
        if instance_only and changes_project:
            steps.append(delete_snapshots)
        if move_to_member:
            steps.append(partial(move_to_member, operation))
        record = msgspec.structs.replace(moved.record, name=name, pool=pool)
        await own.combined_moves.run(replace(moved, record=record), steps, requestor)

    return start_operation(request, "Moving instance", instance.name, move, deferred_cancel=True, heavy=True)


def _check_new_name(view: View, instance: Expanded, project: str, name: str) -> None:
    if (project, name) != (instance.project, instance.name):
        validation.check_name(name)
        name_reservations.check_free(view, qualify(project, name), instance.id)


async def _move_from_offline_member(request: ApiRequest, body: InstancePost) -> Response | None:
    """Move an instance on shared storage away from an offline member, which takes no part in the move.

    Returns None if the member is reachable or the storage is not shared.
    """
    view = await request.view()
    instances = request.services.instances
    instance = expand(view, instance_db.find(view, request.project, request.arguments["name"]))
    is_reachable = instance.record.member in {*request.node.members.reachable(), request.node.member}
    if is_reachable:
        return None
    others = _rest_of_group(request, instance) if body.with_group else []
    group = [instance, *others]
    if not all(instances.move_source.is_shared(other.id) for other in group):
        return None
    target = _resolve_target(request, view, *map(placement.Workload.of, group))
    if target != request.node.member:
        return forward(request, target)
    if reason := _forbidden_targets(request, view, group).get(target):
        raise Forbidden(reason)
    ids = [other.id for other in others]
    move_volumes.check_whole_stack(view, instance, target, ids)
    namesakes = move_volumes.namesake_ids(view, group, target)
    name = body.name or instance.name

    async def take(operation: Operation) -> None:
        requestor = request.caller.author
        await instances.move_target.take_from_offline_member(instance.id, name, operation.id, requestor, namesakes, ids)
        moved = sorted([name, *(other.name for other in others)])
        operation.update(metadata={"instances": moved, "location": name_of(view, target), "notice": ""})

    return start_operation(request, "Moving instance", instance.name, take)


def _forbidden_targets(request: ApiRequest, view: View, group: Sequence[Expanded]) -> dict[int, str]:
    """Return an error, by member ID, for each member on which instances would use a volume the caller cannot attach."""
    project = group[0].project
    if attachments.may_attach(view, request.may, project):
        return {}
    return {
        member.number: (
            f'not authorized: a move to {member.name} attaches that member\'s own volume "{disk.name}", which needs '
            f'can_edit_storage_volumes on project "{project}": choose another target, or ask an administrator'
        )
        for member in hosts(view)
        for disk in move_volumes.namesakes(view, group, member.number)
    }


def _plan_member_move(
    request: ApiRequest, instance: Expanded, name: str, live: bool, others: Sequence[Expanded] = ()
) -> Callable[[Operation], Awaitable[None]]:
    """Check a move to the member `target`, and return its work. A running instance restarts unless it moves `live`.

    Args:
        others: The rest of its group, which moves with it by a restart.
    """
    group = [instance, *others]
    move_volumes.check_no_host_paths(group)
    live = live and not others
    view = request.node.store.view()
    requestor = request.caller.author
    own = request.services.instances
    # Clients ask for a live move by default, so only the instance's key says that a restart is not acceptable.
    if instance.config.get("cluster.evacuate") != LIVE_MIGRATE:
        live = live and own.runner.can_checkpoint(instance.type) and not needs_restart(view, instance)
    forbidden = _forbidden_targets(request, view, group)
    obstacles = move_volumes.obstacles(view, group)
    excluded = forbidden | obstacles
    workload = move_volumes.workload(view, instance, is_live=live)
    companions = [move_volumes.workload(view, other, is_live=False) for other in others]
    try:
        target = placement.resolve_target(
            view, request.node, workload, request.query["target"], {request.node.member, *excluded}, companions
        )
    except placement.NoMemberFits as error:
        raise NodeError(". ".join(dict.fromkeys([str(error), *excluded.values()]))) from None
    if target == request.node.member:
        raise Invalid(f"Instance {instance.name} is on member {request.query['target']} already")
    if target not in request.node.members.reachable():
        raise Invalid(with_remedy("Target node is offline", "Start that cluster member, or choose another target"))
    is_running = any(grouped.status.state != STOPPED for grouped in group)
    # An instance that waits for its start on this member must be started on the target instead.
    is_waiting = not is_running and any(own.boot.runs_or_will_run(grouped.id) for grouped in group)
    if target in obstacles:
        raise Invalid(obstacles[target])
    if target in forbidden:
        raise Forbidden(forbidden[target])
    if is_running and live and not own.runner.can_checkpoint(instance.type):
        raise Invalid(
            "Unable to perform container live migration. CRIU isn't installed on the source server. Install the "
            "package criu, or use --stateless to restart the container on the target"
        )
    if is_running and live and (reason := live_obstacle(instance)):
        raise Invalid(f"{reason}. To restart it on the target instead, use --stateless")
    _check_new_name(view, instance, instance.project, name)
    for moving in group:
        if backups := ", ".join(backup_db.names_preventing_move(view, moving.id)):
            which = f'Instance "{moving.name}"' if others else "Instance"
            raise Invalid(f"{which} has backups, which a move would delete: download and delete them first ({backups})")
    ids = [other.id for other in others]
    namesakes = move_volumes.namesake_ids(view, group, target)
    notice = move_volumes.announce_namesakes(view, group, target)
    cluster_group = placement.with_target({}, request.query["target"]).get(CLUSTER_GROUP, "")

    async def move(operation: Operation) -> None:
        if is_waiting or (is_running and (not live or moves_saved_state(view, instance))):
            stateful = live and is_running
            if stateful:
                operation.progress("move_progress")(announce_pause(view, instance))
            job = Job(requestor, lambda _text: None)
            await own.evacuations.move_with_restart(
                job, instance.id, target, name, stateful=stateful, others=ids, namesakes=namesakes
            )
        else:
            send = partial(own.move_source.send, instance.id, target, name, operation.id, requestor)
            await send(live_migration=is_running, others=ids, namesakes=namesakes)
        if changed := [grouped.id for grouped in group if grouped.config.get(CLUSTER_GROUP, "") != cluster_group]:
            record = partial(cluster_groups.record, ids=changed, group=cluster_group)
            await request.node.store.transact(record, requestor=requestor, request=f"move instance {name}")
        moved = sorted([name, *(other.name for other in others)])
        operation.update(metadata={"instances": moved, "location": name_of(view, target), "notice": notice})

    return move


@blueprint.api_route("DELETE", "/1.0/instances/<name>", permission=Permission.DELETE)
async def delete_instance(request: ApiRequest) -> Response:
    """Delete a stopped instance."""
    instance = await find_local_instance(request)
    reports = request.services.instances.reports
    if reports.pending_report(instance.id):  # Clients already see its state, as after an exit on a full disk.
        await reports.commit_pending(instance.id)
        instance = await find_local_instance(request)
    instance_db.check_stopped(instance)
    return start_operation(
        request,
        "Deleting instance",
        instance.name,
        lambda _op: request.services.instances.lifecycle.delete(instance.id, request.caller.author, to_trash=True),
    )


@blueprint.api_route("GET", "/internal/containers/states", permission=Permission.ADMIN)
async def list_states(request: ApiRequest) -> Response:
    """Get the runtime state of this member's instances by ID. For cluster members only."""
    if request.caller.member is None:
        raise Forbidden()
    runner, project = request.services.instances.runner, request.query.get("project")
    return sync(await states.local_states(request.node, runner, project))


@blueprint.api_route("POST", "/internal/containers/settle", permission=Permission.ADMIN, body=ChangedProfile)
async def apply_profile(request: ApiRequest) -> Response:
    """Apply a changed profile to this member's instances, at the request of the member that changed it.

    For cluster members only.
    """
    if request.caller.member is None:
        raise Forbidden()
    body = await request.json(ChangedProfile)
    await request.view()
    await request.services.instances.profile_changes.apply(body.profile, check=True)
    return empty()


async def find_instance_with_files(request: ApiRequest) -> Expanded:
    """Like `find_local_instance`, but first wait until crash recovery has finished with a stopped instance's files."""
    instance = await find_local_instance(request)
    if instance.id not in request.node.unrecovered or request.services.instances.runner.live(instance.id):
        return instance
    await wait_for_recovery(request.node, instance.id)
    return await find_local_instance(request)


async def find_local_instance(request: ApiRequest) -> Expanded:
    """Return the instance named in the request's path, which must be on this member.

    Raises:
        OnOtherMember: The instance is on another member, to which the request is then forwarded.
        Unavailable: This member's database has not caught up with its host's state, or its start is blocked.
    """
    view: View = await request.view()
    instance = expand(view, instance_db.find(view, request.project, request.arguments["name"]))
    if instance.record.member != request.node.member:
        raise OnOtherMember(instance.record.member)
    request.node.watermark.check()
    runner = request.services.instances.runner
    if runner.discovered.is_set():
        return instance
    await runner.wait_until_discovered()
    return expand(request.node.store.view(), instance.id)


def _live_state(request: ApiRequest, members: Iterable[int]) -> LiveState:
    reports = request.services.instances.reports
    return LiveState({request.node.member, *members}, reports.pending_states(), reports.pending_stateful())


def start_operation(
    request: ApiRequest,
    description: str,
    name: str,
    run: Callable[[Any], Awaitable[None]],
    *more: str,
    deferred_cancel: bool = False,
    delays_shutdown: bool = True,
    heavy: bool = False,
    discard: Callable[[], None] = lambda: None,
) -> Response:
    """Start an operation on the instance `name` (and those at the URLs in `more`), and return its 202 response."""
    resources = {"containers": [instance_db.url(request.project, name), *more]}
    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description=description,
            resources=resources,
            run=run,
            deferred_cancel=deferred_cancel,
            delays_shutdown=delays_shutdown,
            heavy=heavy,
            discard=discard,
            requestor=request.caller.author,
        )
    )


def _etag(instance: Expanded) -> str:
    """Return an instance's ETag, without the keys that a start or stop writes and an edit cannot overwrite."""
    record = instance.record
    config = {key: value for key, value in instance.local.items() if not volatile.is_protected(key)}
    return etag_of([number(record.architecture), config, record.devices, record.ephemeral, instance.profiles])
