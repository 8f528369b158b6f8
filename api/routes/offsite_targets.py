"""The /1.0/backup-targets endpoints, and the internal ones for disaster recovery."""

from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, operation, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.offsite import (
    BackupTarget,
    BackupTargetPatch,
    BackupTargetPost,
    BackupTargetsPost,
    RecoveryPost,
)
from lxdnode.drivers.config import without_empty
from lxdnode.node.errors import Forbidden
from lxdnode.node.machinery.timeutil import optional_datetime
from lxdnode.node.offsite_backups import disaster, targets
from lxdnode.node.offsite_backups.maintenance import PROBE_URL
from lxdnode.node.operations.operations import Run
from lxdnode.node.records.offsite_backups import TARGETS, Secret, Target
from lxdnode.node.store.tables import View

blueprint = ApiBlueprint("offsite_targets", __name__)

_ALL = "/1.0/backup-targets"
_ONE = f"{_ALL}/<name>"
_RECOVERY = "/internal/backup-recovery"
_ADMIN = Permission.ADMIN


@blueprint.api_route("GET", _ALL, permission=_ADMIN, response=list[BackupTarget])
async def list_targets(request: ApiRequest) -> Response:
    """List the backup targets sorted by name, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    found = sorted(view.all(TARGETS), key=lambda item: item[1].name)
    return sync(
        [_render(view, id, target) if request.recursion else targets.target_url(target.name) for id, target in found]
    )


@blueprint.api_route("POST", _ALL, permission=_ADMIN, body=BackupTargetsPost)
async def add_target(request: ApiRequest) -> Response:
    """Add a backup target after checking it from all reachable members. An empty location gets a new repository."""
    body = await request.json(BackupTargetsPost)
    target = _changed(request, Target(name=body.name), body)
    await request.view()
    request.node.store.dry_run(partial(targets.add, id="new", target=target))
    return _start(request, "Adding backup target", target, partial(request.services.offsite.maintenance.add, target))


@blueprint.api_route("GET", _ONE, permission=_ADMIN, response=BackupTarget)
async def show_target(request: ApiRequest) -> Response:
    """Get a backup target, without its key and credentials."""
    view = await request.view()
    return sync(_render(view, *view.get_by_name(TARGETS, request.arguments["name"])))


@blueprint.api_route("PATCH", _ONE, permission=_ADMIN, body=BackupTargetPatch)
async def change_target(request: ApiRequest) -> Response:
    """Change a backup target. A new location, key or credential is checked first."""
    body = await request.json(BackupTargetPatch)
    id, old = (await request.view()).get_by_name(TARGETS, request.arguments["name"])
    new = _changed(request, old, body)
    request.node.store.dry_run(partial(targets.update, id=id, old=old, new=new))
    update = partial(request.services.offsite.maintenance.update, id, old, new)
    return _start(request, "Updating backup target", new, update)


@blueprint.api_route("POST", _ONE, permission=_ADMIN, body=BackupTargetPost)
async def maintain_target(request: ApiRequest) -> Response:
    """Check a backup target's connection and list its backups again, read its data back, or prune it."""
    action = (await request.json(BackupTargetPost)).action
    id, target = (await request.view()).get_by_name(TARGETS, request.arguments["name"])
    maintenance = request.services.offsite.maintenance
    if action == "check":
        return _start(request, "Checking backup target", target, partial(maintenance.check, id, target))
    if action == "verify":
        return _start(request, "Verifying backup target", target, partial(maintenance.verify, id))
    maintenance.check_prunable(id, target)
    return _start(request, "Pruning backup target", target, partial(maintenance.prune, id))


@blueprint.api_route("DELETE", _ONE, permission=_ADMIN)
async def remove_target(request: ApiRequest) -> Response:
    """Remove a backup target and forget its key. The backups stay in the repository."""
    await request.transact(lambda tx: targets.remove(tx, request.arguments["name"]))
    return empty()


@blueprint.api_route("POST", PROBE_URL, permission=_ADMIN, long_running=True, body=Target)
async def probe_target(request: ApiRequest) -> Response:
    """Open a repository from this member, for the calling member, and return its ID."""
    if request.caller.member is None:
        raise Forbidden()
    return sync(await request.services.offsite.maintenance.probe(await request.json(Target)))


@blueprint.api_route("POST", f"{_RECOVERY}/plan", permission=_ADMIN, long_running=True, body=RecoveryPost)
async def plan_recovery(request: ApiRequest) -> Response:
    """Describe the disaster recovery from a repository, or the one that is in progress."""
    body = await request.json(RecoveryPost)
    await request.view()
    target = _changed(request, Target(name="recovery"), body) if body.location else None
    return sync(await request.services.offsite.disaster.plan(target, body.before, body.members))


@blueprint.api_route("POST", _RECOVERY, permission=_ADMIN, body=RecoveryPost)
async def begin_recovery(request: ApiRequest) -> Response:
    """Restore a cluster's configuration from a repository, paused, and return the problems with pools and networks."""
    body = await request.json(RecoveryPost)
    target = _changed(request, Target(name="recovery"), body)
    return sync(await request.services.offsite.disaster.begin(target, body.before, body.configuration))


@blueprint.api_route("POST", f"{_RECOVERY}/catalog", permission=_ADMIN)
async def list_recovered_backups(request: ApiRequest) -> Response:
    """Add the backups that are newer than a recovered configuration to its catalogue."""
    pending = disaster.require_pending(await request.view())
    run = partial(request.services.offsite.maintenance.synchronize, pending.target)
    return operation(request.services.offsite.start("Listing backups", "", run, request.caller.author))


@blueprint.api_route("DELETE", _RECOVERY, permission=_ADMIN)
async def confirm_recovery(request: ApiRequest) -> Response:
    """Confirm that the old cluster is gone, which resumes backups, pruning and fixed addresses."""
    await request.transact(disaster.confirm)
    return empty()


def _changed(request: ApiRequest, old: Target, body: BackupTargetPatch) -> Target:
    """Return a target with the requested changes, or raise Invalid."""
    credentials = without_empty(old.secret.credentials | body.credentials)
    new = msgspec.structs.replace(
        old,
        description=old.description if body.description is None else body.description,
        location=body.location or old.location,
        config=without_empty(old.config | body.config),
        secret=Secret(key=body.key or old.secret.key, credentials=credentials),
    )
    targets.validate(new, request.node.directory)
    return new


def _start(request: ApiRequest, description: str, target: Target, run: Run) -> Response:
    resource = targets.target_url(target.name)
    return operation(request.services.offsite.start(description, "", run, request.caller.author, resource))


def _render(view: View, id: str, target: Target) -> BackupTarget:
    state = targets.state_of(view, id)
    return BackupTarget(
        name=target.name,
        description=target.description,
        location=target.location,
        config=target.config,
        credentials=sorted(target.secret.credentials),
        verified_at=optional_datetime(state.verification.succeeded_at),
        pruned_at=optional_datetime(state.pruning.succeeded_at),
        damage=state.damage,
        error=targets.maintenance_error(target, state),
    )
