"""Evacuating and restoring cluster members (API extension `clustering_evacuation`)."""

from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, operation, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.cluster import MemberStatePost
from lxdnode.node.errors import Forbidden, Invalid
from lxdnode.node.evacuation import db as evacuation_db
from lxdnode.node.evacuation import plan
from lxdnode.node.evacuation.manager import Job
from lxdnode.node.evacuation.policy import MODES, SKIP
from lxdnode.node.evacuation.steps import Relocation, Resumption
from lxdnode.node.members import db as member_db
from lxdnode.node.networks.external import moves as address_moves
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.lifecycle_events import attribute_to

blueprint = ApiBlueprint("cluster_evacuation", __name__, needs_project=False)


@blueprint.api_route(
    "POST",
    "/1.0/cluster/members/<name>/state",
    permission=Permission.ADMIN,
    extension="clustering_evacuation",
    body=MemberStatePost,
)
async def change_member_state(request: ApiRequest) -> Response:
    """Evacuate or restore a cluster member. Repeating the request finishes what an earlier one left undone."""
    body, evacuations = await request.json(MemberStatePost), request.services.instances.evacuations
    actions = {"evacuate": ("Evacuating", evacuations.evacuate), "restore": ("Restoring", evacuations.restore)}
    if body.action not in actions:
        raise Invalid(f'Unknown action "{body.action}": use evacuate or restore')
    _check_mode(body.mode, (*MODES, SKIP) if body.action == "restore" else MODES)
    member = member_db.get_by_name(await request.view(), request.arguments["name"]).number
    request.node.store.dry_run(lambda tx: evacuation_db.set_evacuated(tx, member, body.action == "evacuate"))
    if member != request.node.member:
        return forward(request, member)
    (verb, work), requestor = actions[body.action], request.caller.author

    async def run(running: Operation) -> None:
        stopped = []

        def report(**metadata: object) -> None:
            running.update(metadata={**(running.metadata or {}), **metadata})

        def on_stopped(instance: Expanded, reason: str) -> None:
            stopped.append({"name": instance.name, "project": instance.project, "reason": reason})
            report(evacuation_stopped=list(stopped))

        await work(Job(requestor, lambda text: report(evacuation_progress=text), body.mode, on_stopped))

    return operation(
        request.node.operations.create(
            kind="task", description=f"{verb} cluster member", run=run, requestor=requestor, deferred_cancel=True
        )
    )


@blueprint.api_route(
    "GET", "/1.0/cluster/members/<name>/evacuation", permission=Permission.ADMIN, extension="clustering_evacuation"
)
async def preview_evacuation(request: ApiRequest) -> Response:
    """Show what an evacuation with the optional `mode` would do with a member's instances and fixed addresses."""
    mode = request.query.get("mode", "")
    _check_mode(mode, MODES)
    view = await request.view()
    member = member_db.get_by_name(view, request.arguments["name"]).number
    request.node.store.dry_run(lambda tx: evacuation_db.set_evacuated(tx, member, True))
    addresses = [move._asdict() for move in address_moves.preview(request.node, member)]
    return sync({"instances": await plan.preview(view, request.node, member, mode), "addresses": addresses})


def _check_mode(mode: str, known: tuple[str, ...]) -> None:
    if mode not in ("", *known):
        raise Invalid(f'Invalid evacuation mode "{mode}": use one of {", ".join(known)}')


@blueprint.api_route(
    "POST", "/internal/containers/<id>/relocate", permission=Permission.ADMIN, long_running=True, body=Relocation
)
async def relocate_instance(request: ApiRequest) -> Response:
    """Move an instance for the calling member's evacuation or restore. The move continues if the caller dies."""
    if request.caller.member is None:
        raise Forbidden()
    body, author = await request.json(Relocation), request.caller.author
    attribute_to(author, body.requestor)
    await request.view()
    steps, id = request.services.instances.evacuations.steps, request.arguments["id"]
    await request.node.operations.run_synchronous(lambda: steps.relocate(id, body, author))
    return empty()


@blueprint.api_route(
    "POST", "/internal/containers/<id>/resume", permission=Permission.ADMIN, long_running=True, body=Resumption
)
async def resume_instance(request: ApiRequest) -> Response:
    """Start an instance that the calling member's evacuation or restore has stopped."""
    if request.caller.member is None:
        raise Forbidden()
    body, author = await request.json(Resumption), request.caller.author
    attribute_to(author, body.requestor)
    await request.view()
    steps, id = request.services.instances.evacuations.steps, request.arguments["id"]
    await request.node.operations.run_synchronous(lambda: steps.start(id, author))
    return empty()
