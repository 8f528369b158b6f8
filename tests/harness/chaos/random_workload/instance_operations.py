"""Operations on instances: their lifecycle, configuration, disks, moves, copies and image updates."""

from dataclasses import replace
from functools import partial
from itertools import combinations
from typing import Any
from urllib.parse import quote

from tests.harness.chaos.random_workload.generator import Builder, Generator, other, request
from tests.harness.chaos.random_workload.model import (
    BEFORE_UPDATE,
    POOLS,
    PROFILE_DISK,
    PROJECTS,
    UNNAMED,
    Disk,
    Item,
    Model,
    need,
)
from tests.harness.chaos.random_workload.observer import ROOT_MARKERS, SUBPATH, marker_size
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.site import IMAGE, SIZE, call, collection, edit, url
from tests.harness.daemons import ApiError, Daemon

_DEVICES = ("d0", "d1")
_OWNER = "1000:1001"
_BALLAST = 128 << 10
"""Bytes that each write replaces with random ones. Markers compress so well that a backup of them takes no time."""


def launch(g: Generator) -> Operation:
    new = g.new("instance", g.project(), g.pool(), g.member(), "app" if g.chance(0.2) else "")
    body = {
        "name": new.name,
        "source": g.site.application("one") if new.flavor else IMAGE,
        "config": {"healthcheck.command": "sleep 1"} if new.flavor else {},
        "devices": {"root": {"type": "disk", "path": "/", "pool": new.pool, "size": SIZE}},
        "start": True,
    }
    return Operation(
        f"launch {new.label} {new.pool} {new.flavor}",
        request("POST", collection(new), body),
        [lambda model: model.add(replace(new, is_running=True))],
        failed=[lambda model: model.add(new)],
        members=[new.member],
    )


def change_state(one: Item, action: str, force: bool) -> Operation:
    """Return the operation that starts, stops or restarts an instance."""

    def effect(model: Model, is_running: bool) -> None:
        model.find(one).is_running = is_running

    return Operation(
        f"{action} {one.label} force={force}",
        request("PUT", url(one, "/state"), {"action": action, "force": force, "timeout": 20}),
        [partial(effect, is_running=action != "stop")],
        failed=[partial(effect, is_running=False)] if action == "restart" else [],
        members=[one.member],
        needs_quorum=False,
    )


def start(g: Generator) -> Operation:
    one = g.instance(lambda one: not one.is_running and not g.model.missing_disks(one))
    return change_state(one, "start", False)


def stop(g: Generator) -> Operation:
    return change_state(g.instance(lambda one: one.is_running), "stop", g.chance(0.8))


def restart(g: Generator) -> Operation:
    return change_state(g.instance(lambda one: one.is_running), "restart", g.chance(0.6))


def mounted_at(model: Model, instance: Item, device: str) -> tuple[Item, str]:
    """Return the item behind a disk, or behind the root disk for "", and the prefix of the markers that are visible."""
    if not device:
        return instance, ""
    disk = need(instance.disks.get(device))
    return need(model.resolve(instance, disk)), f"{disk.subpath}/" if disk.subpath else ""


def visible(item: Item, prefix: str) -> list[str]:
    """Return the names of an item's markers in the directory with a prefix."""
    return sorted(name.removeprefix(prefix) for name in item.markers if name.startswith(f"{prefix}m"))


def guest_directory(device: str) -> str:
    """Return the directory in which a guest has the markers of a disk, or of its root disk for ""."""
    return f"/mnt/{device}" if device else ROOT_MARKERS


def write(g: Generator) -> Operation:
    """Add or remove a marker from inside the guest, which first lists the names and owners that it sees."""
    one = g.instance(lambda one: one.is_running and not g.model.missing_disks(one))
    device = g.one_of(["", *sorted(one.disks.keys() - one.read_only) * 2])
    names = visible(*mounted_at(g.model, one, device))
    removes = len(names) > 2 and g.chance(0.4)
    name = g.one_of(names) if removes else f"m{g.number()}"
    directory = guest_directory(device)
    create = f"yes {name} | head -c {marker_size(name)} > .{name}; chown {_OWNER} .{name}; mv .{name} {name}"
    script = [
        f"grep -q ' {directory} ' /proc/mounts" if device else f"mkdir -p {directory}",
        f"cd {directory}",
        "stat -c %n:%u:%g m* 2> /dev/null || true",
        f"head -c {_BALLAST} /dev/urandom > ballast",
        f"rm {name}" if removes else create,
    ]

    def run(api: Daemon) -> Any:
        body = {"command": ["/bin/sh", "-ec", "; ".join(script)], "record-output": True}
        result = call(api, "POST", url(one, "/exec"), body)
        if result.get("return"):
            raise ApiError(f"The command ended with status {result['return']}", 400)
        return result

    def effect(model: Model) -> None:
        item, prefix = mounted_at(model, model.find(one), device)
        item.data = item.markers - {prefix + name} if removes else item.markers | {prefix + name}

    def check(_before: Model, _after: Model) -> str:
        log = operation.result["output"]["1"].partition("?")[0]
        seen = sorted(g.site.api.request("GET", f"{log}?project={one.project}")[2].decode().split())
        wanted = sorted(f"{name}:{_OWNER}" for name in names)
        return "" if seen == wanted else f"the guest sees {seen} instead of {wanted}"

    text = f"{'remove' if removes else 'write'} {name} in {one.label} {directory}"
    operation = Operation(text, run, [effect], failed=[effect], members=[one.member], must_succeed=True, check=check)
    return operation


def configure(one: Item, config: dict[str, str]) -> Operation:
    """Return the operation that sets keys of an instance or volume."""
    text = f"set {one.label} " + " ".join(f"{key}={value}" for key, value in config.items())
    return Operation(text, request("PATCH", url(one), {"config": config}), members=[one.member])


def change_id_map(g: Generator) -> Operation:
    one = g.instance(g.is_idle)
    keys = ("security.privileged", "security.idmap.isolated")
    key = g.one_of(keys)
    return replace(
        configure(one, dict.fromkeys(keys, "") | {key: "" if one.config.get(key) else "true"}), is_alone=True
    )


def revert(g: Generator) -> Operation:
    one = g.instance()
    value = f"revert-{g.number()}"

    def run(api: Daemon) -> None:
        call(api, "PATCH", url(one), {"config": {"user.workload": value}})
        entries = call(api, "GET", f"/1.0/history?limit=10&object={quote(url(one))}")["entries"]
        for entry in entries:
            if entry.get("revertible") and value in str(entry):
                call(api, "POST", f"/1.0/history/{entry['id']}/revert")
                return

    return Operation(f"change and revert {one.label}", run, members=[one.member])


def disk_device(name: str, disk: Disk) -> dict[str, dict[str, str]]:
    """Return the `devices` of a request that attach a disk under a name."""
    source = f"{disk.volume}/{disk.subpath}".rstrip("/")
    return {name: {"type": "disk", "pool": disk.pool, "source": source, "path": guest_directory(name)}}


def has_free_device(one: Item) -> bool:
    """Return whether an instance can attach a further volume."""
    return len(one.disks) < len(_DEVICES)


def attachment(g: Generator, one: Item, volume: Item) -> Operation:
    """Return the operation that attaches a volume to an instance."""
    device = next(name for name in _DEVICES if name not in one.disks)
    disk = Disk(volume.pool, volume.name, SUBPATH if g.chance(0.3) else "")
    body = {"devices": disk_device(device, disk)}

    def effect(model: Model) -> None:
        now = model.find(one)
        need(model.resolve(now, disk))
        now.disks[device] = disk

    text = f"attach {volume.label} to {one.name} as {device} {disk.subpath}"
    return Operation(text, request("PATCH", url(one), body), [effect], members=[one.member])


def attach(g: Generator) -> Operation:
    one = g.instance(has_free_device)
    volume = g.one_of(
        volume
        for volume in g.model.live("volume")
        if (volume.project, volume.member, volume.flavor) == (one.project, one.member, "") and g.is_unused(volume)
    )
    g.about.append(volume.name)
    return attachment(g, one, volume)


def create_and_attach(g: Generator) -> Operation:
    most = 1 + g.chance(0.3)
    one = g.instance(lambda one: len(one.disks) < most)
    new = g.new("volume", one.project, one.pool if g.chance(0.85) else g.pool(), one.member)
    attaching = attachment(g, one, new)

    def run(api: Daemon) -> Any:
        call(api, "POST", collection(new), {"name": new.name, "config": {"size": SIZE}})
        return attaching.run(api)

    created = [lambda model: model.add(new)]
    return Operation(f"create and {attaching.text}", run, created, created, members=[one.member], is_alone=True)


def detachment(one: Item, device: str) -> Operation:
    """Return the operation that removes one of an instance's own disks."""

    def run(api: Daemon) -> Any:
        return edit(api, url(one), lambda body: body["devices"].pop(device, None))

    effects = [lambda model: model.find(one).disks.pop(device, None)]
    return Operation(f"detach {device} from {one.label}", run, effects, members=[one.member])


def detach(g: Generator) -> Operation:
    """Remove a disk, usually one whose volume is missing."""
    is_any = g.chance(0.3)

    def devices(one: Item) -> list[str]:
        return [name for name in (sorted(one.disks) if is_any else g.model.missing_disks(one)) if name != PROFILE_DISK]

    one = g.instance(devices)
    return detachment(one, g.one_of(devices(one)))


def _rename(model: Model, instance: Item, name: str) -> None:
    need(name == instance.name or not model.instance(instance.project, name))
    instance.name = name


def rename(g: Generator) -> Operation:
    one = g.instance(g.is_idle)
    name = g.name("instance")
    run = request("POST", url(one), {"name": name})
    return Operation(
        f"rename {one.label} to {name}",
        run,
        [lambda model: _rename(model, model.find(one), name)],
        members=[one.member],
    )


def move(g: Generator) -> Operation:
    one = g.instance()
    member = g.member(one.member)
    name = g.name("instance") if g.chance(0.15) else one.name

    def effect(model: Model) -> None:
        now = model.find(one)
        model.move(now, now.project, member)
        _rename(model, now, name)

    run = request("POST", url(one, target=member), {"migration": True, "live": False, "name": name})
    return Operation(f"move {one.label} to {name}@{member}", run, [effect], members=[one.member, member])


def move_combined(g: Generator) -> Operation:
    """Move an instance to another pool or project, and perhaps member. A killed daemon may leave no part of that."""
    one = g.instance(g.is_idle)
    pool = other(POOLS, one.pool) if g.chance(0.6) else ""
    project = other(PROJECTS, one.project) if g.chance(0.4) else ""
    member = g.member(one.member) if g.chance(0.5) else ""
    g.require(pool or project)

    def effect(model: Model, project: str = project, member: str = member) -> None:
        now = model.find(one)
        now.pool = pool or now.pool
        model.move(now, project or now.project, member or now.member)

    def set_pool(model: Model, name: str) -> None:
        if (now := model.by_id(one.id)) and not now.is_trashed:
            now.pool = name

    halfway = (partial(set_pool, name=pool), partial(set_pool, name=one.pool))
    body = {"migration": True, "live": False, "name": one.name, "pool": pool, "project": project}
    return Operation(
        f"move {one.label} to pool={pool} project={project} member={member}",
        request("POST", url(one, target=member), body),
        [effect],
        abandoned=[partial(effect, member=""), partial(effect, project="", member="")],
        halfway=halfway if pool and (project or member) else None,
        members=[one.member, member or one.member],
        borrows=1,
    )


def copy(g: Generator) -> Operation:
    one = g.instance()
    new = g.new("instance", one.project, one.pool, g.member())
    snapshot = g.one_of(["", "", *one.snapshots])

    def effect(model: Model) -> None:
        now = model.find(one)
        copied = model.add(replace(now.as_copy(), name=new.name, member=new.member, id=new.id, config={}))
        copied.is_running = False
        copied.is_down = False
        if snapshot:
            saved = need(now.snapshots.get(snapshot))
            copied.data = saved.data
            copied.disks = dict(saved.disks)
            copied.snapshots = {}

    body = {"name": new.name, "source": {"type": "copy", "source": f"{one.name}/{snapshot}".rstrip("/")}}
    text = f"copy {one.label} {snapshot} to {new.label}"
    return Operation(text, request("POST", collection(new), body), [effect], members=[one.member, new.member])


def refresh(g: Generator) -> Operation:
    target = g.instance(lambda one: not one.is_running and not one.flavor)
    peers = (one for one in g.model.live("instance") if one.project == target.project and not one.flavor)
    source = g.one_of(one for one in peers if one is not target)
    g.about.append(source.name)
    id = g.number()

    def effect(model: Model) -> None:
        now = model.find(source)
        refreshed = model.namesake(target) or model.add(Item("instance", now.project, target.name, now.pool, "", id=id))
        refreshed.data = now.data
        refreshed.snapshots = dict(now.snapshots)

    body = {"name": target.name, "source": {"type": "copy", "source": source.name, "refresh": True}}
    run = request("POST", f"/1.0/instances?project={source.project}", body)
    return Operation(
        f"refresh {target.label} from {source.label}", run, [effect], members=[source.member, target.member]
    )


def rebuild(g: Generator) -> Operation:
    one = g.instance(lambda one: not one.is_running and not one.flavor)

    def effect(model: Model) -> None:
        model.find(one).data = frozenset()

    run = request("POST", url(one, "/rebuild"), {"source": IMAGE})
    return Operation(f"rebuild {one.label}", run, [effect], members=[one.member])


def update_image(g: Generator) -> Operation:
    one = g.instance(lambda one: one.flavor and len(one.snapshots) < 4)
    tag = g.one_of(["one", "two", *["bad"] * one.is_running])
    with_volumes = tag == "bad" or g.chance(0.5)
    snapshot = f"{BEFORE_UPDATE}{UNNAMED}{g.number()}"
    volumes = len([*_DEVICES, PROFILE_DISK]) if with_volumes else 0

    # Any snapshot can be refused, and those of the volumes are taken in no particular order.
    taken = [chosen for count in range(volumes + 1) for chosen in combinations(range(volumes), count)]

    def prepared(model: Model, chosen: tuple[int, ...] = taken[-1]) -> None:
        now = model.find(one)
        for item in (now, *(volume for index, volume in enumerate(model.attached(now)) if index in chosen)):
            item.take_snapshot(snapshot)

    def installed(model: Model) -> None:
        if operation.error or operation.result["updated"]:
            prepared(model)
            model.find(one).data = frozenset()

    body = {"reference": f"{g.site.registry}/app:{tag}", "rollback_volumes": with_volumes}
    operation = Operation(
        f"update {one.label} to {tag} volumes={with_volumes}",
        request("POST", url(one, "/update"), body),
        [] if tag == "bad" else [installed],
        failed=[partial(prepared, chosen=chosen) for chosen in taken],
        members=[one.member],
        is_alone=tag == "bad",
    )
    return operation


WEIGHTS: dict[Builder, float] = {
    launch: 9,
    start: 10,
    stop: 6,
    restart: 1,
    write: 28,
    change_id_map: 2,
    revert: 1,
    attach: 9,
    create_and_attach: 12,
    detach: 4,
    rename: 3,
    move: 8,
    move_combined: 4,
    copy: 3,
    refresh: 3,
    rebuild: 1,
    update_image: 4,
}
