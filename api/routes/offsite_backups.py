"""The /1.0/offsite-backups and /1.0/backup-status endpoints."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api import backup_stream
from lxdnode.api.forward import forward, leave_witness
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import operation, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.files import MAX_ENTRIES, Directory, DirectoryEntry
from lxdnode.api.types.offsite import (
    BackupStatus,
    BackupSubject,
    BackupVolume,
    OffsiteBackup,
    OffsiteBackupsPost,
    OffsiteRestorePost,
    OffsiteTestPost,
)
from lxdnode.drivers.restic.repository import DirectoryNode
from lxdnode.node.auth.grants import Entitlement, Grants
from lxdnode.node.errors import Invalid, NotFound, not_found
from lxdnode.node.images import db as image_db
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.placement import placement
from lxdnode.node.machinery.timeutil import optional_datetime, to_datetime
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import members, name_of
from lxdnode.node.offsite_backups import browse, catalog, coverage, restore_test, stack_copy
from lxdnode.node.offsite_backups.catalog import Found
from lxdnode.node.offsite_backups.coverage import Coverage, Subject
from lxdnode.node.offsite_backups.jobs import PROGRESS, check_not_paused
from lxdnode.node.offsite_backups.restore_files import normalized
from lxdnode.node.offsite_backups.restore_plan import RestoreOptions
from lxdnode.node.operations.operations import Operation, Run
from lxdnode.node.operations.visibility import shows_output, without_secrets
from lxdnode.node.projects import restrictions
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import PLACEMENT_GROUP
from lxdnode.node.records.instances import INSTANCES, expand, expanded_value
from lxdnode.node.records.offsite_backups import TARGETS, VolumeRef, is_paused, stored_id
from lxdnode.node.records.projects import IMAGES_FEATURE, VOLUMES_FEATURE, get_project, project_names
from lxdnode.node.records.storage import POOLS
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

blueprint = ApiBlueprint("offsite_backups", __name__)

_ALL = "/1.0/offsite-backups"
_ONE = f"{_ALL}/<id>"
_MAX_TEST_TIMEOUT = 3600
_VIEW = {"instance": Entitlement.VIEW, "volume": Entitlement.VIEW_VOLUMES, "image": Entitlement.VIEW_IMAGES}
_FILE_TYPES = {"dir": "directory", "file": "file", "symlink": "symlink"}
_BACK_UP = {"instance": Entitlement.BACKUPS, "volume": Entitlement.EDIT_VOLUMES, "image": Entitlement.EDIT_IMAGES}


@blueprint.api_route("GET", "/1.0/backup-status", permission=Permission.PROJECT_LIST, response=BackupStatus)
async def show_status(request: ApiRequest) -> Response:
    """Get the state of the backups of each instance, volume and image, and of the configuration, on each target."""
    view = await request.view()
    scan = request.services.offsite.coverages.scan(view, _own_projects(request))
    subjects = [
        _render_coverage(view, coverage, request.caller.grants, is_admin=request.caller.is_admin)
        async for coverage in scan
        if _includes(request, coverage.subject.project, coverage.subject.kind)
    ]
    subjects.sort(
        key=lambda subject: (subject.project, subject.kind, subject.stack or subject.name, subject.name, subject.target)
    )
    return sync(BackupStatus(is_paused(view), subjects))


@blueprint.api_route("GET", _ALL, permission=Permission.PROJECT_LIST, response=list[OffsiteBackup])
async def list_backups(request: ApiRequest) -> Response:
    """List off-site backups, newest first, as URLs or, with `recursion`, as objects.

    `name` selects those of one object or stack. A volume can also be given as POOL/VOLUME.
    """
    view = await request.view()
    name = request.query.get("name", "")
    found = []
    async for series in Sliced(catalog.visible_series(view, _own_projects(request))):
        if _includes(request, catalog.project_of(view, series), series.kind):
            for backup in catalog.backups_of(view, series):
                volumes = (
                    prefix + catalog.volume_name(view, volume)
                    for volume in backup.volumes
                    for prefix in ("", f"{volume.pool}/")
                )
                if name in ("", backup.stack, catalog.name_of(view, series)) or name in volumes:
                    found.append(Found(series, backup))
    found.sort(key=lambda backup: backup.order, reverse=True)
    return sync_list(
        _render(request, view, backup) if request.recursion else catalog.backup_url(view, backup) for backup in found
    )


@blueprint.api_route("POST", _ALL, permission=Permission.OFFSITE, body=OffsiteBackupsPost)
async def back_up(request: ApiRequest) -> Response:
    """Back up one object now, and an instance with its group.

    The operation's metadata gets the IDs of the new backups as `backups`, and the group's other instances as `group`.
    """
    body = await request.json(OffsiteBackupsPost)
    view = await request.view()
    if not request.caller.is_admin:
        restrictions.check_action(view, request.project, restrictions.BACKUPS)
    subject = _find_subject(request, view, body)
    if subject.kind in ("instance", "volume") and subject.member != request.node.member:
        return forward(request, subject.member)
    check_not_paused(view)
    targets = [view.get_by_name(TARGETS, body.backup_target)[0]] if body.backup_target else [*dict(view.all(TARGETS))]
    if not targets:
        raise Invalid('There is no backup target. An administrator adds one with "lxd-node backup target add"')
    offsite = request.services.offsite

    async def run(running: Operation) -> None:
        running.progress(PROGRESS)("Waiting for other backups")
        async with offsite.jobs.turn(subject.project):
            await offsite.backups.run(subject, targets, running)

    return _start(request, f"Backing up {subject.kind}", run, subject.url)


@blueprint.api_route("GET", _ONE, permission=Permission.VIEW_OFFSITE, response=OffsiteBackup)
async def show_backup(request: ApiRequest) -> Response:
    """Get an off-site backup."""
    view = await request.view()
    return sync(_render(request, view, await _find(request, view)))


@blueprint.api_route("DELETE", _ONE, permission=Permission.ADMIN)
async def delete_backup(request: ApiRequest) -> Response:
    """Delete an off-site backup, for all instances in it and even if it is their last one, and prune its target."""
    view = await request.view()
    found = await _find(request, view)
    maintenance = request.services.offsite.maintenance
    target = view.get(TARGETS, found.series.target)
    assert target is not None
    maintenance.check_prunable(found.series.target, target)
    run = partial(maintenance.prune, found.series.target, deleted={stored_id(found.backup.id)})
    return _start(request, "Deleting off-site backup", run, catalog.backup_url(view, found))


@blueprint.api_route("POST", f"{_ONE}/restore", permission=Permission.OFFSITE, body=OffsiteRestorePost)
async def restore_backup(request: ApiRequest) -> Response:
    """Restore a stack, an instance with its volumes, one volume, single files or an image, on the member `target`.

    The default is the member that has what is replaced or kept, and otherwise the one that made the backup. The
    operation's metadata gets `plan`, as in the request, and `snapshot`, the name under which the overwritten is kept.
    """
    body = await request.json(OffsiteRestorePost)
    if body.project:
        request.require(Entitlement.VIEW_PROJECT, body.project)
    view = await request.view()
    found = await _find_restorable(request, view)
    project = get_project(view, body.project or catalog.project_of(view, found.series)).name
    _authorize_restore(request, found, project, body)
    if body.destination and not body.path:
        raise Invalid(
            "A destination needs the path of the file or directory to restore. Give that path too, or leave out the "
            "destination"
        )
    if found.series.kind == "image" and (body.name or body.pool or body.volume or body.path or body.replace):
        raise Invalid("An image is restored as it was saved. Leave out all options except the project")
    if body.no_snapshot and not body.replace:
        raise Invalid("Only a restore with --replace takes a snapshot. Leave out --no-snapshot")
    if body.start and not body.stack:
        raise Invalid(
            "Only a whole stack is started by its restore. Leave out --start, and start the restored instance with "
            '"lxd-node start"'
        )
    options = _options(request, view, found, project, body)
    if body.stack:
        options = _for_stack(request, view, found, options, body)
    member = _choose_member(request, view, found, options, is_in_place=body.replace or bool(body.path))
    if member != request.node.member:
        return forward(request, member)
    run = partial(request.services.offsite.restore, found, options)
    return _start(request, "Restoring off-site backup", run, catalog.backup_url(view, found), heavy=True)


@blueprint.api_route("POST", f"{_ONE}/test", permission=Permission.OFFSITE, body=OffsiteTestPost)
async def test_backup(request: ApiRequest) -> Response:
    """Start a copy of a backed-up instance without a network, run a command in it, and remove it.

    The operation's metadata gets the end of the command's output as `output`.
    """
    body = await request.json(OffsiteTestPost)
    view = await request.view()
    found = await _find_restorable(request, view)
    project = get_project(view, catalog.project_of(view, found.series)).name
    request.require(Entitlement.EXEC, project)
    _authorize_restore(request, found, project, OffsiteRestorePost())
    if found.series.kind != "instance":
        raise Invalid("Only the backup of an instance can be tested")
    if not 0 <= body.timeout <= _MAX_TEST_TIMEOUT:
        raise Invalid(f"The timeout must be between 1 and {_MAX_TEST_TIMEOUT} seconds")
    config = expand(view, found.series.subject).config if view.get(INSTANCES, found.series.subject) else {}
    config[restore_test.COMMAND] = body.command or config.get(restore_test.COMMAND, "")
    config[restore_test.TIMEOUT] = str(body.timeout or config.get(restore_test.TIMEOUT, ""))
    if not config[restore_test.COMMAND]:
        raise Invalid(f"A restore test needs a command. Give one, or set {restore_test.COMMAND} on the instance")
    member = _choose_member(request, view, found, RestoreOptions(project), is_in_place=False)
    if member != request.node.member:
        return forward(request, member)
    offsite = request.services.offsite

    async def run(running: Operation) -> None:
        running.progress(PROGRESS)("Waiting for other tests and backups")
        async with request.node.operations.turns.restore_tests.turn(project):
            await offsite.tests.run(found, config, running)

    return _start(request, "Testing backup", run, catalog.backup_url(view, found))


@blueprint.api_route("GET", f"{_ONE}/directory", permission=Permission.OFFSITE, response=Directory)
async def list_directory(request: ApiRequest) -> Response:
    """List the directory `path` in the backup of a container or a volume, or in one `volume` of a backup."""
    found, options = await _find_files(request)
    async with request.turn(), request.services.offsite.reading(found) as backup:
        nodes, total = await browse.list_directory(backup, options, MAX_ENTRIES)
    return sync(Directory([_render_node(node) async for node in Sliced(nodes)], total))


@blueprint.api_route("GET", f"{_ONE}/files", permission=Permission.OFFSITE)
async def download_file(request: ApiRequest) -> Response:
    """Download the regular file `path` from a backup, or from one `volume` in it. A failure breaks the connection."""
    found, options = await _find_files(request)

    async def pack(descriptor: int) -> None:
        async with request.services.offsite.reading(found) as backup:
            await browse.write_file(backup, options, descriptor)

    resources = {"offsite_backups": [catalog.backup_url(request.node.store.view(), found)]}
    return await backup_stream.respond(request, "Downloading file from off-site backup", resources, pack)


async def _find_files(request: ApiRequest) -> tuple[Found, RestoreOptions]:
    """Return the backup and the path that a request reads. It needs the same rights as restoring that path."""
    view = await request.view()
    found = await _find_restorable(request, view)
    project = get_project(view, catalog.project_of(view, found.series)).name
    body = OffsiteRestorePost(path=request.query.get("path") or "/", volume=request.query.get("volume", ""))
    _authorize_restore(request, found, project, body)
    leave_witness(request)
    return found, _options(request, view, found, project, body)


def _render_node(node: DirectoryNode) -> DirectoryEntry:
    entry = DirectoryEntry(node.name, _FILE_TYPES.get(node.type, "special"), node.size, is_directory=node.type == "dir")
    with suppress(msgspec.ValidationError):
        entry.modified_at = msgspec.convert(node.mtime, datetime)
    return entry


def _own_projects(request: ApiRequest) -> Collection[str] | None:
    """Return the projects to which a restricted client's request is confined, or None for an administrator."""
    if request.caller.is_admin:
        return None
    return list(filter(request.includes, project_names(request.node.store.view())))


def _includes(request: ApiRequest, project: str, kind: str) -> bool:
    """Return whether a list has the backups of a project. Administrators see the configuration's in `default`."""
    if request.caller.is_admin:
        return request.includes(project or DEFAULT_PROJECT)
    return bool(project) and request.includes(project, _VIEW[kind])


async def _find(request: ApiRequest, view: View, needs: Mapping[str, Entitlement] = _VIEW) -> Found:
    """Return the backup in the request's path. `needs` has the entitlement that the caller needs for each kind."""
    found = await catalog.find(view, request.arguments["id"], None if request.caller.is_admin else [request.project])
    if not request.caller.is_admin:
        request.require(needs[found.series.kind])
    return found


async def _find_restorable(request: ApiRequest, view: View) -> Found:
    found = await _find(request, view, _BACK_UP)
    if found.series.kind == "configuration":
        raise Invalid(
            "A backup of the cluster's configuration cannot be restored with this command. Run \"lxd-node backup "
            'recover" on a new server instead'
        )
    if found.backup.is_missing:
        raise Invalid(f"Backup {found.backup.id} has disappeared from the repository. Choose another backup")
    return found


def _find_subject(request: ApiRequest, view: View, body: OffsiteBackupsPost) -> Subject:
    if body.kind == "configuration":
        request.require_admin("backing up the configuration")
        return coverage.configuration_subject(view, request.node)
    if body.kind == "instance":
        request.require(Entitlement.BACKUPS)  # In the whole project, and so for each instance of the group.
        instance = expand(view, instance_db.find(view, request.project, body.name))
        return coverage.instance_subject(view, instance.id, instance.record, {})
    feature = IMAGES_FEATURE if body.kind == "image" else VOLUMES_FEATURE
    request.require_feature(feature, _BACK_UP[body.kind])
    project = request.project_for(feature)
    if body.kind == "image":
        return coverage.image_subject(view, request.node, project, image_db.find(view, project, body.name)[0])
    holders = volumes_db.ids_by_member(view, view.get_by_name(POOLS, body.pool)[0], project, body.name)
    member = _holder(request, view, holders, body.name)
    if member is None:
        raise not_found("Storage pool volume", body.name)
    volume = volumes_db.locate(view, holders[member])[1]
    volumes_db.check_not_reserved(volume)
    return coverage.volume_subject(view, holders[member], body.pool, volume)


def _holder(request: ApiRequest, view: View, holders: Collection[int], name: str) -> int | None:
    """Return the member with the volume that a request means, or None if there is none."""
    if (target := request.target(view)) is not None:
        return target if target in holders else None
    if len(holders) > 1:
        raise Invalid(f'Several members have a volume "{name}". Choose one with --target')
    return next(iter(holders), None)


def _authorize_restore(request: ApiRequest, found: Found, project: str, body: OffsiteRestorePost) -> None:
    is_instance = found.series.kind == "instance" and not body.volume
    if is_instance:
        request.require(Entitlement.FILES if body.path else Entitlement.CREATE, project)
        if body.replace:
            request.require(Entitlement.EDIT, project)
    if found.series.kind == "image":
        request.require_feature(IMAGES_FEATURE, Entitlement.CREATE_IMAGES, project)
    if found.backup.volumes and not (body.path and is_instance):
        request.require(Entitlement.EDIT_VOLUMES)
        request.require_feature(VOLUMES_FEATURE, Entitlement.EDIT_VOLUMES, project)
        if not body.path:
            request.require_feature(VOLUMES_FEATURE, Entitlement.CREATE_VOLUMES, project)


def _may(request: ApiRequest, entitlement: Entitlement, project: str) -> bool:
    """Return whether a client has an entitlement for the volumes that a project uses."""
    return all(
        request.may(entitlement, project_name)
        for project_name in (project, request.project_for(VOLUMES_FEATURE, project))
    )


def _options(request: ApiRequest, view: View, found: Found, project: str, body: OffsiteRestorePost) -> RestoreOptions:
    """Return the options of a restore, in which an object that was renamed since the backup has its present name."""
    volumes = found.backup.volumes
    names = {volume.id: catalog.volume_name(view, volume) for volume in volumes}
    chosen = [
        volume.id
        for volume in volumes
        if body.volume in (volume.id, names[volume.id], f"{volume.pool}/{names[volume.id]}")
    ]
    if body.volume and len(chosen) != 1:
        known = ", ".join(f"{volume.pool}/{names[volume.id]}" for volume in volumes) or "none"
        raise NotFound(f'Backup {found.backup.id} does not have exactly one volume "{body.volume}". It has: {known}')
    is_instance = found.series.kind == "instance" and not body.volume
    present = catalog.name_of(view, found.series)
    is_copy = body.name not in ("", present)
    prefix = f"{body.name}-" if is_copy and not body.keep_volumes else ""
    named = [*body.overwrite_volumes]
    if body.name and not is_instance:
        names = dict.fromkeys(names, body.name)
        named += [
            f"{body.pool or volume.pool}/{body.name}" for volume in volumes if not body.volume or volume.id in chosen
        ]
    else:
        names = {id: prefix + name for id, name in names.items()}
    others = catalog.others_in(view, found) if is_instance and not body.keep_volumes else {}
    is_in_own_stack = found.backup.stack and not is_copy and project == catalog.project_of(view, found.series)
    return RestoreOptions(
        project=project,
        rest_of_stack=_names_in_stack(view, found, project) if is_in_own_stack else (),
        may_create_networks=_may_manage_networks(
            request, project, Entitlement.CREATE_NETWORKS, Entitlement.CREATE_ACLS
        ),
        may_edit_networks=_may_manage_networks(request, project, Entitlement.EDIT_NETWORKS),
        other_names={id: prefix + name for id, name in others.items()},
        name=body.name or present if is_instance else "",
        pool=body.pool,
        replace=body.replace,
        no_snapshot=body.no_snapshot,
        keep_volumes=body.keep_volumes,
        is_named=bool(body.name),
        is_copy=is_copy or project != catalog.project_of(view, found.series),
        keep_addresses=body.keep_addresses or not is_copy,
        volume=chosen[0] if body.volume else "",
        volume_names=names | body.volume_names,
        volume_prefix=prefix,
        overwrite_volumes=named,
        may_edit_volumes=request.may(Entitlement.EDIT_VOLUMES) and _may(request, Entitlement.EDIT_VOLUMES, project),
        may_create_volumes=_may(request, Entitlement.CREATE_VOLUMES, project),
        path=body.path and normalized(body.path),
        destination=body.path and normalized(body.destination or body.path),
        dry_run=body.dry_run,
        expected=body.plan,
    )


def _may_manage_networks(request: ApiRequest, project: str, *entitlements: Entitlement) -> bool:
    """Return whether a client has entitlements for a project's networks. All projects share those of `default`."""
    is_allowed = project != DEFAULT_PROJECT and all(request.may(entitlement, project) for entitlement in entitlements)
    return is_allowed or request.caller.is_admin


def _names_in_stack(view: View, found: Found, project: str) -> set[str]:
    """Return the names of the instances that a backup's stack had then, or has now."""
    ids = {instance.id for instance in found.backup.group if instance.stack == found.backup.stack}
    saved = {name for id, name in catalog.others_in(view, found).items() if id in ids}
    return saved | {record.name for record in stacks.instances(view, project, found.backup.stack).values()}


def _for_stack(
    request: ApiRequest, view: View, found: Found, options: RestoreOptions, body: OffsiteRestorePost
) -> RestoreOptions:
    """Return the options for the restore of the whole stack that a backup has, given those for its instance."""
    saved = found.backup.stack
    if not saved:
        raise Invalid(f"Backup {found.backup.id} is not the backup of a stack. Leave out --stack")
    if body.volume or body.path:
        raise Invalid(
            "A file or a volume is restored from one service of a stack. Name that instance or volume instead of the "
            "stack"
        )
    stack = body.name or saved
    origin = catalog.project_of(view, found.series)
    is_copy = stack != saved or (options.project != origin and bool(stacks.instance_ids(view, origin, saved)))
    if is_copy and (body.keep_volumes or body.keep_addresses):
        raise Invalid("The copy of a stack shares no volume and no address with the original. Leave out --keep-volumes")
    start = not is_copy if body.start is None else body.start
    if start or body.replace:
        request.require(Entitlement.CHANGE_STATE, options.project)
    rename = partial(stack_copy.renamed, stack=saved, new=stack)
    volumes = {volume.id: rename(catalog.volume_name(view, volume)) for volume in found.backup.volumes}
    return replace(
        options,
        stack=stack,
        start=start,
        rest_of_stack=(),
        name=rename(catalog.name_of(view, found.series)),
        other_names={id: rename(name) for id, name in catalog.others_in(view, found).items()},
        is_copy=is_copy,
        keep_addresses=not is_copy,
        volume_names=volumes | body.volume_names,
        volume_prefix=f"{stack}-" if stack != saved else "",
    )


def _choose_member(request: ApiRequest, view: View, found: Found, options: RestoreOptions, *, is_in_place: bool) -> int:
    node = request.node
    instance = view.get(INSTANCES, found.series.subject)
    # Only the chosen member reads the saved configuration, and checks the group that it names.
    is_copy = options.name and not options.keep_addresses
    group = expanded_value(view, instance, PLACEMENT_GROUP) if instance and is_copy else ""
    workload = placement.Workload(options.project, config={PLACEMENT_GROUP: group} if group else {})
    target = request.query.get("target")
    if is_in_place and options.name and (id := view.find(INSTANCES.kind, options.name, options.project)):
        owner = expand(view, id).record.member
        if target and not placement.is_in_target(view, owner, target):
            raise Invalid(
                f'Instance "{options.name}" is not on {target}. Leave out --target, or use --name to restore a copy '
                "there"
            )
        return owner
    stack = options.stack or (found.backup.stack if options.name and options.keep_addresses else "")
    if stack and (home := stacks.member_of(view, options.project, stack)) is not None:
        if target and not placement.is_in_target(view, home, target):
            raise Invalid(
                f'Stack "{stack}" is not on {target}. Leave out --target, or use --name to restore a copy there'
            )
        return home
    if request.caller.member is not None:
        return node.member  # The forwarding member has chosen.
    if target:
        if not request.may(Entitlement.CHOOSE_MEMBER):
            restrictions.check_action(view, options.project, restrictions.TARGET)
        return placement.resolve_target(view, node, workload, target)
    original = next((member.number for member in members(view) if member.name == found.backup.location), 0)
    # A stack fetches its volumes in a shared pool from whichever members hold them.
    volumes = [
        volume
        for volume in found.backup.volumes
        if not (options.stack and disks.by_name(view, options.project, original, volume.pool, volume.name).is_shared)
    ]
    holders = {_volume_holder(request, view, volume, options, original) for volume in volumes} - {None}
    if len(holders) > 1:
        names = " and ".join(sorted(name_of(view, member) for member in holders if member))
        raise Invalid(
            f"The volumes of this backup are now on {names}. Move them to one member, or use --name to restore a copy"
        )
    if holder := next(iter(holders), None):
        return holder
    is_reachable = original in node.members.reachable() | {node.member}
    if is_reachable and not group and placement.accepts(view, options.project, original):
        return original
    return placement.choose_member(view, node, workload)


def _volume_holder(
    request: ApiRequest, view: View, volume: VolumeRef, options: RestoreOptions, original: int
) -> int | None:
    """Return the member with the volume that a restore would meet, so that it makes no second one with older data."""
    name = options.volume_names.get(volume.id)
    if not name or options.volume not in ("", volume.id):
        return None
    is_reused = options.replace or options.keep_volumes or options.path
    pool = volume.pool if is_reused else options.pool or volume.pool
    holders = volumes_db.ids_for_disk(view, options.project, {"pool": pool, "source": f"custom/{name}"})
    own = next((member for member, id in holders.items() if id == volume.id), original)
    if own in holders:
        return own
    if not is_reused:  # Other instances may have a volume of this name on each member.
        holders = {member: id for member, id in holders.items() if not any(disks.users(view, id))}
    return _holder(request, view, holders, name)


def _start(request: ApiRequest, description: str, run: Run, resource: str, *, heavy: bool = False) -> Response:
    offsite = request.services.offsite
    return operation(offsite.start(description, request.project, run, request.caller.author, resource, heavy=heavy))


def _render(request: ApiRequest, view: View, found: Found) -> OffsiteBackup:
    series, backup = found
    target = view.get(TARGETS, series.target)
    return OffsiteBackup(
        id=backup.id,
        target=target.name if target else "",
        kind=series.kind,
        project=catalog.project_of(view, series),
        name=catalog.name_of(view, series),
        pool=series.pool,
        location=backup.location,
        created_at=to_datetime(backup.created_at),
        size=backup.size,
        added=backup.added if request.caller.is_admin else 0,  # It would tell what other projects have stored.
        volumes=[_render_volume(view, volume, backup.location) for volume in backup.volumes],
        status=catalog.condition(view, found),
        group=sorted(catalog.others_in(view, found).values()),
        stack=backup.stack,
    )


def _render_volume(view: View, volume: VolumeRef, location: str) -> BackupVolume:
    if present := catalog.present_volume(view, volume):
        return BackupVolume(volume.id, volume.pool, present.name, name_of(view, present.member))
    return BackupVolume(volume.id, volume.pool, volume.name, location)


def _render_coverage(view: View, state: Coverage, grants: Grants, *, is_admin: bool) -> BackupSubject:
    subject = state.subject
    message = without_secrets(state.message if is_admin else state.tenant_message(view))
    if state.output and shows_output(grants, subject.project):
        message += f": {state.output}"
    return BackupSubject(
        kind=subject.kind,
        project=subject.project,
        name=subject.name,
        pool=subject.pool,
        location=name_of(view, subject.member) if subject.member else "",
        target=state.target.name if state.target else "",
        schedule=subject.schedule,
        status=state.state,
        message=message,
        last_backup_at=optional_datetime(state.last.created_at if state.last else 0),
        next_backup_at=optional_datetime(state.due),
        tested_at=optional_datetime(state.series.test.succeeded_at),
        operation=state.job.operation if state.job else "",
        uncovered=list(subject.uncovered),
        group=sorted(name for id, name in subject.group.items() if id != subject.id),
        stack=subject.stack,
    )
