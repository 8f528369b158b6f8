"""The endpoints that read and change the power state of one instance, or of all instances in a project."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api import config_secrets
from lxdnode.api.auth import identity_headers
from lxdnode.api.permissions import Permission
from lxdnode.api.request import INSTANCES_URL, ApiRequest
from lxdnode.api.responses import operation, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.instances import find_local_instance, start_operation
from lxdnode.api.types.instances import InstancesPut, State, StatePut
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.node.errors import Invalid, NodeError, Unavailable, error_message
from lxdnode.node.failover import status as failover_status
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy, states
from lxdnode.node.instances.failures import failure_of
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import name_of
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.instances import (
    FAILURES,
    FROZEN,
    INSTANCES,
    RUNNING,
    STATUS,
    STOPPED,
    Instance,
    Status,
    update_error,
)
from lxdnode.node.records.projects import with_project
from lxdnode.node.store.tables import View

blueprint = ApiBlueprint("instance_state", __name__)

_BULK_FAILURE = "The following instances failed to update state:"


@dataclass(frozen=True)
class _Action:
    """A change of the power state. A bulk request applies it to the instances that are in one of `states`."""

    description: str
    states: tuple[str, ...]
    run: Callable[[Lifecycle, str, StatePut], Awaitable[None]]


_ACTIONS = {
    "start": _Action(
        "Starting instance", (STOPPED,), lambda lifecycle, id, body: lifecycle.start(id, stateful=body.stateful)
    ),
    "stop": _Action(
        "Stopping instance",
        (RUNNING, FROZEN),
        lambda lifecycle, id, body: lifecycle.stop(id, timeout=body.timeout, force=body.force, stateful=body.stateful),
    ),
    "restart": _Action(
        "Restarting instance",
        (RUNNING, FROZEN),
        lambda lifecycle, id, body: lifecycle.restart(id, timeout=body.timeout, force=body.force),
    ),
    "freeze": _Action("Freezing instance", (RUNNING,), lambda lifecycle, id, body: lifecycle.freeze(id)),
    "unfreeze": _Action("Unfreezing instance", (FROZEN,), lambda lifecycle, id, body: lifecycle.unfreeze(id)),
}


@blueprint.api_route("GET", "/1.0/instances/<name>/state", permission=Permission.VIEW, response=State)
async def show_state(request: ApiRequest) -> Response:
    """Get an instance's runtime state and resource usage."""
    instance = await find_local_instance(request)
    state, view = await states.read(request.services.instances.runner, instance), request.node.store.view()
    if failover_policy.is_requested(view, instance.record):
        state["failover"] = failover_status.status_of(view, instance, request.node.members)
    failure = failure_of(view, instance)
    if failure:
        state["failure"] = failure
    if error := update_error(view, instance.id, instance.record):
        state["update_error"] = error
    return sync(config_secrets.visible_state(state, request.caller.grants, instance.project, instance.id))


@blueprint.api_route("PUT", "/1.0/instances/<name>/state", permission=Permission.CHANGE_STATE, body=StatePut)
async def change_state(request: ApiRequest) -> Response:
    """Start, stop, restart, freeze or unfreeze an instance."""
    instance = await find_local_instance(request)
    body = await request.json(StatePut)
    action = _action(body)
    await request.services.instances.boot.may_start.wait()
    return start_operation(
        request,
        action.description,
        instance.name,
        lambda _op: action.run(request.services.instances.lifecycle, instance.id, body),
        delays_shutdown=False,
    )


@blueprint.api_route(
    "PUT",
    "/1.0/instances",
    permission=Permission.CHANGE_ALL_STATES,
    extension="instance_bulk_state_change",
    body=InstancesPut,
)
async def change_all_states(request: ApiRequest) -> Response:
    """Start, stop, restart, freeze or unfreeze all instances of a project in parallel, on all members.

    Instances that are already in the requested state are skipped. A failure does not stop the other instances, and
    the operation's error lists all failures.
    """
    body = await request.json(InstancesPut)
    action = _action(body.state)
    if body.state.action == "start":  # For a single frozen instance, `lxc start` asks to unfreeze it instead.
        action = _Action(action.description, (*action.states, FROZEN), _start_or_unfreeze)
    view = await request.view()
    request.node.watermark.check()
    await request.services.instances.boot.may_start.wait()
    selected = _select(request, view, action)
    work: dict[str, Callable[[], Awaitable[None]]] = {}
    for id, instance in selected.items():
        if instance.member == request.node.member:
            work[f"Instance: {instance.name}"] = partial(
                action.run, request.services.instances.lifecycle, id, body.state
            )
        else:
            work[f"Member: {name_of(view, instance.member)}"] = partial(_delegate, request, instance.member, body)

    async def run(_operation: Operation) -> None:
        await _run_all(work.items())

    return operation(
        request.node.operations.create(
            project=request.project,
            kind="task",
            description=action.description,
            resources={
                "containers": [instance_db.url(instance.project, instance.name) for instance in selected.values()]
            },
            run=run,
            delays_shutdown=False,
            requestor=request.caller.author,
        )
    )


async def _start_or_unfreeze(lifecycle: Lifecycle, id: str, body: StatePut) -> None:
    await _ACTIONS["unfreeze" if lifecycle.runner.state(id) == FROZEN else "start"].run(lifecycle, id, body)


def _action(body: StatePut) -> _Action:
    if body.action not in _ACTIONS:
        raise Invalid(f"Unknown action: '{body.action}'")
    return _ACTIONS[body.action]


def _select(request: ApiRequest, view: View, action: _Action) -> dict[str, Instance]:
    """Return the instances that a bulk request changes, by ID. A request from a member selects only local ones."""
    selected = {}
    for id, instance in view.in_project(INSTANCES, request.project):
        if instance.member == request.node.member:
            state = request.services.instances.runner.state(id)
        elif request.caller.member is None:
            state = (view.get(STATUS, id) or Status()).state
        else:
            continue
        failure = view.get(FAILURES, id)
        is_restarting = action is _ACTIONS["stop"] and failure is not None and failure.restarted_by == instance.member
        if instance.phase not in ("pending", "deleting") and (state in action.states or is_restarting):
            selected[id] = instance
    return selected


async def _run_all(work: Iterable[tuple[str, Callable[[], Awaitable[None]]]]) -> None:
    """Run labelled functions in parallel until all have ended, and then raise one NodeError for all failures."""
    failures = []

    async def run(label: str, function: Callable[[], Awaitable[None]]) -> None:
        lifecycle_events.continue_request()
        try:
            await function()
        except (NodeError, DriverError, OSError) as error:
            _heading, is_list, lines = error_message(error).partition(f"{_BULK_FAILURE}\n")
            failures.append(lines if is_list else f" - {label}: {error_message(error)}")

    async with trio.open_nursery() as nursery:
        for label, function in work:
            nursery.start_soon(run, label, function)
    if failures:
        raise NodeError("\n".join([_BULK_FAILURE, *sorted(failures)]))


async def _delegate(request: ApiRequest, member: int, body: InstancesPut) -> None:
    """Have another member apply a bulk request to its own instances, and wait for the result."""
    peers = request.node.peers
    headers = {name.decode(): value.decode() for name, value in identity_headers(request.caller)}

    async def exchange() -> str:
        path = with_project(INSTANCES_URL, request.project)
        started = await peers.request(member, "PUT", path, msgspec.to_builtins(body), headers)
        url = f"/1.0/operations/{started.metadata()['id']}/wait"
        done = (await peers.request(member, "GET", url, headers=headers)).metadata()
        return with_remedy(done["err"], done.get("remedy", ""))

    error = await run_until(exchange, partial(peers.wait_offline, member))
    if error is None:
        raise Unavailable("it is offline")
    if error:
        raise NodeError(error)
