"""The endpoints that protect and unprotect an instance with its group. The command line and the web UI use them."""

from collections.abc import Callable
from typing import TypeVar

from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_local_instance, start_operation
from lxdnode.api.routes.network_forwards import check_unanswered
from lxdnode.drivers.config import is_true, split_list
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import instance_busy
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import groups
from lxdnode.node.machinery.locks import Action
from lxdnode.node.networks.external import moves
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.projects import restrictions
from lxdnode.node.protection import address, db, prerequisites
from lxdnode.node.protection.db import GroupProtection, Prerequisites, ProtectionPut
from lxdnode.node.protection.first_copies import FirstCopies
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.records.projects import NETWORKS_FEATURE
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

blueprint = ApiBlueprint("protection", __name__)
_ONE = "/1.0/instances/<name>/protection"
T = TypeVar("T")


@blueprint.api_route("GET", "/1.0/protection", permission=Permission.IN_PROJECT, response=Prerequisites)
async def show_prerequisites(request: ApiRequest) -> Response:
    """Get what is missing to protect a new instance of the project. `pools` lists its pools, separated by commas."""
    view = await request.view()
    pools = prerequisites.of_pools(view, request.project, split_list(request.query.get("pools", "")))
    return sync(Prerequisites(prerequisites.of_cluster(view) + pools, prerequisites.of_backups(view, request.project)))


@blueprint.api_route("GET", _ONE, permission=Permission.VIEW, response=GroupProtection)
async def show_protection(request: ApiRequest) -> Response:
    """Get the protection of an instance's group, with its fixed addresses and with what is missing."""
    view = await request.view()
    instance = expand(view, instance_db.find(view, request.project, request.arguments["name"]))
    protection = db.describe(view, instance, groups.of(view, instance))
    if not all(request.may(Entitlement.VIEW, instance=name) for name in protection.instances):
        protection = db.describe(view, instance, [instance])
    return sync(protection)


@blueprint.api_route("PUT", _ONE, permission=Permission.EDIT, body=ProtectionPut)
async def protect(request: ApiRequest) -> Response:
    """Give an instance and its group failover, daily backups unless they have a schedule, and optionally an address.

    The client must be allowed to edit each instance of the group, and for an address also the project's networks.
    The settings are saved before the response. The operation then makes the first replica and the first backup, and
    its metadata gets lists of text for the user: `instances`, `summary`, `warnings` and `costs`.
    """
    instance = await find_local_instance(request)
    body = await request.json(ProtectionPut)

    def write(tx: Tx, group: list[Expanded]) -> None:
        db.protect(tx, expand(tx, instance.id), group, body)

    if body.address:
        _require_networks(request)
        # First the other checks, because a client may have only its own addresses probed.
        await request.node.store.evaluate(lambda tx: write(tx, _editable_group(request, tx, instance.id)))
        await check_unanswered(request, address.parse(body.address))
    await _change_group(request, instance.id, write)
    view = request.node.store.view()
    may_back_up = request.may(Entitlement.BACKUPS) and restrictions.allows(view, request.project, restrictions.BACKUPS)
    may_repeat = request.caller.is_admin or may_back_up
    shows_unbound = request.caller.grants.allows(Entitlement.VIEW_RESOURCES)

    async def run(operation: Operation) -> None:
        copies = FirstCopies(request.node, instance.id, operation)
        await copies.replicate(request.services.instances.failover)
        if not body.skip_backups:
            await copies.back_up(request.services.offsite, may_repeat=may_repeat)
        if body.address:
            with interruptible():
                await moves.wait_until_applied(request.node, address.parse(body.address))
        copies.describe_addresses(shows_unbound=shows_unbound)
        operation.update(metadata=copies.report())

    # After a crash, the replication and the backup schedule make the first copies.
    return start_operation(
        request, "Protecting instance", instance.name, run, deferred_cancel=True, delays_shutdown=False
    )


@blueprint.api_route("DELETE", _ONE, permission=Permission.EDIT)
async def unprotect(request: ApiRequest) -> Response:
    """Switch off the failover of an instance and its group. The backups and their schedule stay.

    The fixed addresses stay too, unless `addresses` is true. The permissions are the same as for PUT.
    """
    instance = await find_local_instance(request)
    deletes_addresses = is_true(request.query.get("addresses"))
    if deletes_addresses:
        _require_networks(request)
    released = await _change_group(
        request, instance.id, lambda tx, group: db.unprotect(tx, group, deletes_addresses=deletes_addresses)
    )
    for listen_address in released:
        await moves.wait_until_applied(request.node, listen_address)
    return empty()


def _require_networks(request: ApiRequest) -> None:
    request.require(Entitlement.EDIT_NETWORKS)
    if request.project_for(NETWORKS_FEATURE) == DEFAULT_PROJECT:  # All projects share these networks.
        request.require_admin("a fixed address on a network of the default project")


def _editable_group(request: ApiRequest, view: View, id: str) -> list[Expanded]:
    """Return an instance's group, or raise Forbidden unless the client may edit each of its instances."""
    group = groups.of(view, expand(view, id))
    for instance in group:
        request.require(Entitlement.EDIT, instance=instance.name)
    return group


async def _change_group(request: ApiRequest, id: str, change: Callable[[Tx, list[Expanded]], T]) -> T:
    """Commit a change of an instance's group while all of its instances are locked."""
    locked = {instance.id for instance in _editable_group(request, request.node.store.view(), id)}

    def write(tx: Tx) -> T:
        group = _editable_group(request, tx, id)
        if {instance.id for instance in group} != locked:
            raise instance_busy("update")
        return change(tx, group)

    async with request.services.instances.lifecycle.queued(id, Action.UPDATE, locked - {id}):
        return await request.transact(write, pure=True)
