"""/1.0/containers: the containers of all members, through any member (spec/rest.md 3)."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import msgspec
from quart.wrappers import Response

from lxdnode.api.filtering import chosen
from lxdnode.api.forward import Elsewhere, forward
from lxdnode.api.rendering import RenderedContainers, Seen, show, show_backup, show_snapshot
from lxdnode.api.request import Call
from lxdnode.api.responses import empty, etag_of, operation, sync
from lxdnode.api.route import route
from lxdnode.api.routes.migrations import receive_container, send_container
from lxdnode.api.types.containers import (
    ChangedProfile,
    Container,
    ContainerPost,
    ContainerPut,
    ContainersPost,
    State,
    StatePut,
)
from lxdnode.drivers.config import is_true
from lxdnode.drivers.images.architectures import canonical, number
from lxdnode.drivers.runtime import checkpoint
from lxdnode.node.containers import configuration, creation, names, rules, source, states
from lxdnode.node.containers.backups import rules as backup_rules
from lxdnode.node.containers.backups import tarballs
from lxdnode.node.containers.containers import Containers
from lxdnode.node.containers.moves import rules as move_rules
from lxdnode.node.containers.records import CONTAINERS, STOPPED, Expanded, expand
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.errors import Forbidden, Invalid, NodeError
from lxdnode.node.operations.cancellation import point_of_no_return
from lxdnode.node.operations.operations import Operation
from lxdnode.node.storage.records import POOLS
from lxdnode.node.store.documents import View

BACKUP = "application/octet-stream"
_rendered = RenderedContainers()


@route("GET", "/1.0/containers", answer=list[Container])
async def list_containers(call: Call) -> Response:
    """URLs, or objects with recursion, sorted by name; `filter` keeps those that match. With recursion=2 the objects
    have `state`, `snapshots` and `backups` (container_full)."""
    view = await call.view()
    found = sorted((container.name, id) for id, container in view.all(CONTAINERS))
    seen = _seen(call, call.node.members.reachable())
    if not _of_containers(call.query.get("instance-type", "")):
        found = []
    text = call.query.get("filter", "")
    if text:
        found = await chosen(text, ((one, show(view, expand(view, one[1]), seen)) for one in found))
    if not call.recursion:
        return sync([f"{call.containers}/{quote(name)}" for name, _ in found])
    ids = [id for _, id in found]
    if call.query["recursion"] == "2":
        return sync(await _full(call, view, ids))
    return sync(await _rendered.render_all(view, ids, seen))


def _of_containers(kind: str) -> bool:
    """Whether a list of one type of instances has containers. NodeError with LXD's words."""
    if kind not in ("", "container", "virtual-machine"):
        raise NodeError("Invalid instance type")
    return kind != "virtual-machine"


async def _full(call: Call, view: View, ids: list[str]) -> msgspec.Raw:
    """Containers with all that belongs to them. Those of a member that does not answer are Error, their state null."""
    members = {id: container.member for id, container in view.all(CONTAINERS)}
    found = await states.of_members(call.node, call.parts.containers.runner, view, {members[id] for id in ids})

    def more(id: str) -> dict[str, Any]:
        snapshots = [show_snapshot(view, id, one) for _, one in snapshot_rules.all_of(view, id)]
        name = expand(view, id).name
        backups = [show_backup(name, one) for _, one in backup_rules.all_of(view, id)]
        return {"state": found.get(members[id], {}).get(id), "snapshots": snapshots, "backups": backups}

    return await _rendered.render_all(view, ids, _seen(call, found), more)


@route("POST", "/1.0/containers", target=True, body=ContainersPost)
async def create_container(call: Call) -> Response:
    """Makes a container, on `target` or on the member with the fewest; a copy is made where its source is."""
    if call.headers.get("content-type", "") == BACKUP:
        return await _import(call)
    body = await call.json(ContainersPost)
    if body.type == "virtual-machine":
        raise Invalid("lxd-node has containers only: make the virtual machine on another server")
    if body.type not in ("", "container"):
        raise Invalid("Invalid instance type")
    view = await call.view()
    member = creation.member_for(view, call.node, body, call.query.get("target", ""), call.caller.member is not None)
    if member != call.node.member:
        return forward(call, member)
    wanted, origin = creation.decide(view, call.node, body)
    if body.source.type == "migration" or isinstance(origin, source.OtherMember):
        return await receive_container(call, body.source, wanted)
    parts, author = call.parts, call.caller.author

    async def create(operation: Operation) -> None:
        id = await creation.create(parts.node, parts.containers, parts.downloads, wanted, origin, operation, author)
        if body.start:
            await parts.containers.start(id)

    return begin(call, "Creating container", wanted.name, create, *origin.resources, deferred_cancel=True)


async def _import(call: Call) -> Response:
    """Makes a container of a backup's tarball, on `target` or here; X-LXD-name and X-LXD-pool give it others than the
    backup's. With `trusted=true`, or the setting of that name, one may have rights on the host."""
    view, target = await call.view(), call.query.get("target", "")
    member = creation.choose_member(view, call.node, target, forwarded=True)
    if member != call.node.member:
        return forward(call, member)
    tarball = await tarballs.receive(call.parts.containers.backups.directory, call.stream())
    wish = tarballs.Wish(
        name=call.headers.get("x-lxd-name", ""),
        pool=call.headers.get("x-lxd-pool", ""),
        trusted=is_true(call.query.get("trusted")) or call.node.settings.flag("backups.trusted"),
    )

    async def restore(operation: Operation) -> None:
        await tarballs.restore(call.node, call.parts.containers, tarball, operation.id, call.caller.author, wish)

    return begin(call, "Restoring backup", wish.name or tarball.index.name, restore, deferred_cancel=True)


@route("GET", "/1.0/containers/<name>", answer=Container)
async def show_container(call: Call) -> Response:
    """One container, with its ETag."""
    view = await call.view()
    found = expand(view, rules.find(view, call.arguments["name"]))
    return sync(show(view, found, _seen(call, call.node.members.reachable())), etag=_etag(found))


@route("PUT", "/1.0/containers/<name>", body=ContainerPut)
async def replace_container(call: Call) -> Response:
    """Replaces config, devices, profiles, ephemeral and description, by an operation."""
    here = await find_here(call)
    call.match(_etag(here))
    body = await call.json(ContainerPut)
    if body.restore:
        restore, author = call.parts.containers.snapshots.restore, call.caller.author
        return begin(
            call,
            "Restoring snapshot",
            here.name,
            lambda _op: restore(here.id, body.restore, body.stateful, author),
        )

    async def update(_op: Any) -> None:
        fields = {
            "config": body.config or {},
            "devices": body.devices or {},
            "profiles": body.profiles or [],
            "ephemeral": bool(body.ephemeral),
            "description": body.description or "",
        }
        await _update(call, here.id, lambda old: fields | _kept_architecture(old, body))

    return begin(call, "Updating container", here.name, update)


@route("PATCH", "/1.0/containers/<name>", extension="patch", body=ContainerPut)
async def patch_container(call: Call) -> Response:
    """Lays config over by key and devices by name; what is absent stays."""
    here = await find_here(call)
    call.match(_etag(here))
    body = await call.json(ContainerPut)
    if body.restore:
        raise Invalid("Can't call PATCH in restore mode.")
    await call.node.operations.carry_out(lambda: _update(call, here.id, lambda old: _merged(old, body)))
    return empty()


def _merged(old: Expanded, body: ContainerPut) -> dict[str, Any]:
    return {
        "config": old.local | (body.config or {}),
        "devices": old.container.devices | (body.devices or {}),
        "profiles": old.profiles if body.profiles is None else body.profiles,
        "ephemeral": old.container.ephemeral if body.ephemeral is None else body.ephemeral,
        "description": old.container.description if body.description is None else body.description,
    } | _kept_architecture(old, body)


def _kept_architecture(old: Expanded, body: ContainerPut) -> dict[str, str]:
    """Another architecture; an unknown or absent one keeps the old."""
    try:
        return {"architecture": canonical(body.architecture)}
    except ValueError:
        return {"architecture": old.container.architecture}


async def _update(call: Call, id: str, change: Callable[[Expanded], Mapping[str, Any]]) -> None:
    await call.parts.containers.update(id, call.caller.author, lambda old: call.match(_etag(old)), change)


@route("POST", "/1.0/containers/<name>", target=True, body=ContainerPost)
async def rename_or_move_container(call: Call) -> Response:
    """Gives the container another name, moves it to the member `target` or another pool, or sends it to another
    server."""
    body = await call.json(ContainerPost)
    if body.migration and call.query.get("target") and (taken := await _take(call, body.name)):
        return taken
    here = await find_here(call)
    if body.migration and body.pool:
        return _change_pool(call, here, body)
    if body.migration and call.query.get("target"):
        return _move(call, here, body.name or here.name, body.live and checkpoint.is_installed())
    if body.migration:
        live = call.parts.containers.migrations.is_live(here.id, body.live)
        container_only = body.container_only or body.instance_only
        return await send_container(call, here, body.target, container_only=container_only, live=live)
    names.check_free(call.node.store.view(), body.name, here.id)
    return begin(
        call,
        "Renaming container",
        here.name,
        lambda _op: call.parts.containers.rename(here.id, body.name, call.caller.author),
    )


def _change_pool(call: Call, here: Expanded, body: ContainerPost) -> Response:
    """Moves a stopped container to another pool of its member; it may get another name then."""
    if call.query.get("target"):
        raise Invalid("A container moves to another member, or to another pool: do one after the other")
    _check_movable(call.node.store.view(), here, name := body.name or here.name)
    pool = call.node.store.view().named(POOLS, body.pool)[1].name
    own, author, alone = call.parts.containers, call.caller.author, body.container_only or body.instance_only

    async def move(operation: Operation) -> None:
        if pool != here.container.pool:
            await own.moves.change_pool(here.id, pool, operation.id, author, container_only=alone)
        point_of_no_return()
        if name != here.name:
            await own.rename(here.id, name, author)

    return begin(call, "Moving container", here.name, move, deferred_cancel=True)


def _check_movable(view: View, here: Expanded, name: str, live: bool = False) -> None:
    if here.status.state != STOPPED and not live:
        raise Invalid(move_rules.RUNNING)
    if name != here.name:
        configuration.check_name(name, "Invalid container name")
        names.check_free(view, name, here.id)


async def _take(call: Call, name: str) -> Response | None:
    """Moves a container whose member is away, if all members see its data: the new one does it alone."""
    view, moves = await call.view(), call.parts.containers.moves
    found = expand(view, rules.find(view, call.arguments["name"]))
    if found.container.member in {*call.node.members.reachable(), call.node.member} or not moves.is_shared(found.id):
        return None
    target = creation.choose_member(view, call.node, call.query["target"], forwarded=True)
    if target != call.node.member:
        return forward(call, target)
    new, author = name or found.name, call.caller.author
    return begin(call, "Moving container", found.name, lambda op: moves.take(found.id, new, op.id, author))


def _move(call: Call, here: Expanded, name: str, live: bool) -> Response:
    """Moves a container to another member, data and all (spec/clustering.md 8); `live`: also one that runs."""
    view, author = call.node.store.view(), call.caller.author
    target = creation.choose_member(view, call.node, call.query["target"], forwarded=True)
    if target == call.node.member:
        raise Invalid(f"Container {here.name} is on member {call.query['target']} already")
    if target not in call.node.members.reachable():
        raise Invalid("Target node is offline")
    _check_movable(view, here, name, live)
    send = call.parts.containers.moves.send
    return begin(
        call,
        "Moving container",
        here.name,
        lambda op: send(here.id, target, name, op.id, author, with_processes=live),
        deferred_cancel=True,
    )


@route("DELETE", "/1.0/containers/<name>")
async def delete_container(call: Call) -> Response:
    """Deletes a stopped container."""
    here = await find_here(call)
    rules.check_stopped(here)
    return begin(
        call, "Deleting container", here.name, lambda _op: call.parts.containers.delete(here.id, call.caller.author)
    )


@route("GET", "/1.0/containers/<name>/state", answer=State)
async def show_state(call: Call) -> Response:
    """What the container uses now."""
    here = await find_here(call)
    return sync(await states.read(call.parts.containers.runner, here))


@dataclass(frozen=True)
class _Action:
    description: str
    run: Callable[[Containers, str, StatePut], Awaitable[None]]


_ACTIONS = {
    "start": _Action("Starting container", lambda containers, id, body: containers.start(id, stateful=body.stateful)),
    "stop": _Action(
        "Stopping container",
        lambda containers, id, body: containers.stop(
            id, timeout=body.timeout, force=body.force, stateful=body.stateful
        ),
    ),
    "restart": _Action(
        "Restarting container",
        lambda containers, id, body: containers.restart(id, timeout=body.timeout, force=body.force),
    ),
    "freeze": _Action("Freezing container", lambda containers, id, body: containers.freeze(id)),
    "unfreeze": _Action("Unfreezing container", lambda containers, id, body: containers.unfreeze(id)),
}


@route("PUT", "/1.0/containers/<name>/state", body=StatePut)
async def change_state(call: Call) -> Response:
    """Starts, stops, restarts, freezes or unfreezes the container."""
    here = await find_here(call)
    body = await call.json(StatePut)
    action = _ACTIONS.get(body.action)
    if action is None:
        raise Invalid(f"unknown action {body.action}")
    await call.parts.containers.boot.may_start.wait()
    return begin(call, action.description, here.name, lambda _op: action.run(call.parts.containers, here.id, body))


@route("GET", "/internal/containers/states")
async def list_states(call: Call) -> Response:
    """The states of this member's containers by id; only members may ask."""
    if call.caller.member is None:
        raise Forbidden()
    return sync(await states.here(call.node, call.parts.containers.runner, call.node.store.view()))


@route("POST", "/internal/containers/settle", body=ChangedProfile)
async def apply_profile(call: Call) -> Response:
    """Brings a profile that another member changed to the containers of this one; only members may ask."""
    if call.caller.member is None:
        raise Forbidden()
    body = await call.json(ChangedProfile)
    await call.view()
    await call.parts.containers.profile_changes.apply(body.profile, check=True)
    return empty()


async def find_here(call: Call) -> Expanded:
    """The container that a request names. Elsewhere when another member holds it; Unavailable while the
    documents of this one are older than its host."""
    view: View = await call.view()
    found = expand(view, rules.find(view, call.arguments["name"]))
    if found.container.member != call.node.member:
        raise Elsewhere(found.container.member)
    call.node.bookmark.check()
    return found


def _seen(call: Call, members: Iterable[int]) -> Seen:
    reports = call.parts.containers.runner.reports
    return Seen({call.node.member, *members}, reports.missing(), reports.stored())


def quoted_url(name: str) -> str:
    """Where a container is read; a snapshot's `CT/SNAP` keeps its slash."""
    return f"/1.0/containers/{quote(name)}"


def begin(
    call: Call,
    description: str,
    name: str,
    run: Callable[[Any], Awaitable[None]],
    *more: str,
    deferred_cancel: bool = False,
) -> Response:
    """202 with an operation on a container (and on others). `deferred_cancel`: see `Operations.create`."""
    resources = {"containers": [quoted_url(name), *(quoted_url(one) for one in more)]}
    return operation(
        call.node.operations.create(
            kind="task",
            description=description,
            resources=resources,
            run=run,
            deferred_cancel=deferred_cancel,
            author=call.caller.author,
        )
    )


def _etag(found: Expanded) -> str:
    container = found.container
    return etag_of(
        [number(container.architecture), found.local, container.devices, container.ephemeral, found.profiles]
    )
