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


def change_state(instance: Item, action: str, force: bool) -> Operation:
    """Return the operation that starts, stops or restarts an instance."""

    def effect(model: Model, is_running: bool) -> None:
        model.find(instance).is_running = is_running

    return Operation(
        f"{action} {instance.label} force={force}",
        request("PUT", url(instance, "/state"), {"action": action, "force": force, "timeout": 20}),
        [partial(effect, is_running=action != "stop")],
        failed=[partial(effect, is_running=False)] if action == "restart" else [],
        members=[instance.member],
        needs_quorum=False,
    )


def start(g: Generator) -> Operation:
    instance = g.instance(lambda candidate: not candidate.is_running and not g.model.missing_disks(candidate))
    return change_state(instance, "start", False)


def stop(g: Generator) -> Operation:
    return change_state(g.instance(lambda instance: instance.is_running), "stop", g.chance(0.8))


def restart(g: Generator) -> Operation:
    return change_state(g.instance(lambda instance: instance.is_running), "restart", g.chance(0.6))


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
    instance = g.instance(lambda candidate: candidate.is_running and not g.model.missing_disks(candidate))
    device = g.one_of(["", *sorted(instance.disks.keys() - instance.read_only) * 2])
    names = visible(*mounted_at(g.model, instance, device))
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
        result = call(api, "POST", url(instance, "/exec"), body)
        if result.get("return"):
            raise ApiError(f"The command ended with status {result['return']}", 400)
        return result

    def effect(model: Model) -> None:
        item, prefix = mounted_at(model, model.find(instance), device)
        item.data = item.markers - {prefix + name} if removes else item.markers | {prefix + name}

    def check(_before: Model, _after: Model) -> str:
        log = operation.result["output"]["1"].partition("?")[0]
        seen = sorted(g.site.api.request("GET", f"{log}?project={instance.project}")[2].decode().split())
        wanted = sorted(f"{name}:{_OWNER}" for name in names)
        return "" if seen == wanted else f"the guest sees {seen} instead of {wanted}"

    text = f"{'remove' if removes else 'write'} {name} in {instance.label} {directory}"
    operation = Operation(
        text, run, [effect], failed=[effect], members=[instance.member], must_succeed=True, check=check
    )
    return operation


def configure(item: Item, config: dict[str, str]) -> Operation:
    """Return the operation that sets keys of an instance or volume."""
    text = f"set {item.label} " + " ".join(f"{key}={value}" for key, value in config.items())
    return Operation(text, request("PATCH", url(item), {"config": config}), members=[item.member])


def change_id_map(g: Generator) -> Operation:
    instance = g.instance(g.is_idle)
    keys = ("security.privileged", "security.idmap.isolated")
    key = g.one_of(keys)
    return replace(
        configure(instance, dict.fromkeys(keys, "") | {key: "" if instance.config.get(key) else "true"}), is_alone=True
    )


def revert(g: Generator) -> Operation:
    instance = g.instance()
    value = f"revert-{g.number()}"

    def run(api: Daemon) -> None:
        call(api, "PATCH", url(instance), {"config": {"user.workload": value}})
        entries = call(api, "GET", f"/1.0/history?limit=10&object={quote(url(instance))}")["entries"]
        for entry in entries:
            if entry.get("revertible") and value in str(entry):
                call(api, "POST", f"/1.0/history/{entry['id']}/revert")
                return

    return Operation(f"change and revert {instance.label}", run, members=[instance.member])


def disk_device(name: str, disk: Disk) -> dict[str, dict[str, str]]:
    """Return the `devices` of a request that attach a disk under a name."""
    source = f"{disk.volume}/{disk.subpath}".rstrip("/")
    return {name: {"type": "disk", "pool": disk.pool, "source": source, "path": guest_directory(name)}}


def has_free_device(instance: Item) -> bool:
    """Return whether an instance can attach a further volume."""
    return len(instance.disks) < len(_DEVICES)


def attachment(g: Generator, instance: Item, volume: Item) -> Operation:
    """Return the operation that attaches a volume to an instance."""
    device = next(name for name in _DEVICES if name not in instance.disks)
    disk = Disk(volume.pool, volume.name, SUBPATH if g.chance(0.3) else "")
    body = {"devices": disk_device(device, disk)}

    def effect(model: Model) -> None:
        now = model.find(instance)
        need(model.resolve(now, disk))
        now.disks[device] = disk

    text = f"attach {volume.label} to {instance.name} as {device} {disk.subpath}"
    return Operation(text, request("PATCH", url(instance), body), [effect], members=[instance.member])


def attach(g: Generator) -> Operation:
    instance = g.instance(has_free_device)
    volume = g.one_of(
        volume
        for volume in g.model.live("volume")
        if (volume.project, volume.member, volume.flavor) == (instance.project, instance.member, "")
        and g.is_unused(volume)
    )
    g.about.append(volume.name)
    return attachment(g, instance, volume)


def create_and_attach(g: Generator) -> Operation:
    most = 1 + g.chance(0.3)
    instance = g.instance(lambda candidate: len(candidate.disks) < most)
    new = g.new("volume", instance.project, instance.pool if g.chance(0.85) else g.pool(), instance.member)
    attaching = attachment(g, instance, new)

    def run(api: Daemon) -> Any:
        call(api, "POST", collection(new), {"name": new.name, "config": {"size": SIZE}})
        return attaching.run(api)

    created = [lambda model: model.add(new)]
    return Operation(f"create and {attaching.text}", run, created, created, members=[instance.member], is_alone=True)


def detachment(instance: Item, device: str) -> Operation:
    """Return the operation that removes one of an instance's own disks."""

    def run(api: Daemon) -> Any:
        return edit(api, url(instance), lambda body: body["devices"].pop(device, None))

    effects = [lambda model: model.find(instance).disks.pop(device, None)]
    return Operation(f"detach {device} from {instance.label}", run, effects, members=[instance.member])


def detach(g: Generator) -> Operation:
    """Remove a disk, usually one whose volume is missing."""
    is_any = g.chance(0.3)

    def devices(candidate: Item) -> list[str]:
        return [
            name
            for name in (sorted(candidate.disks) if is_any else g.model.missing_disks(candidate))
            if name != PROFILE_DISK
        ]

    instance = g.instance(devices)
    return detachment(instance, g.one_of(devices(instance)))


def _rename(model: Model, instance: Item, name: str) -> None:
    need(name == instance.name or not model.instance(instance.project, name))
    instance.name = name


def rename(g: Generator) -> Operation:
    instance = g.instance(g.is_idle)
    name = g.name("instance")
    run = request("POST", url(instance), {"name": name})
    return Operation(
        f"rename {instance.label} to {name}",
        run,
        [lambda model: _rename(model, model.find(instance), name)],
        members=[instance.member],
    )


def move(g: Generator) -> Operation:
    instance = g.instance()
    member = g.member(instance.member)
    name = g.name("instance") if g.chance(0.15) else instance.name

    def effect(model: Model) -> None:
        now = model.find(instance)
        model.move(now, now.project, member)
        _rename(model, now, name)

    run = request("POST", url(instance, target=member), {"migration": True, "live": False, "name": name})
    return Operation(f"move {instance.label} to {name}@{member}", run, [effect], members=[instance.member, member])


def move_combined(g: Generator) -> Operation:
    """Move an instance to another pool or project, and perhaps member. A killed daemon may leave no part of that."""
    instance = g.instance(g.is_idle)
    pool = other(POOLS, instance.pool) if g.chance(0.6) else ""
    project = other(PROJECTS, instance.project) if g.chance(0.4) else ""
    member = g.member(instance.member) if g.chance(0.5) else ""
    g.require(pool or project)

    def effect(model: Model, project: str = project, member: str = member) -> None:
        now = model.find(instance)
        now.pool = pool or now.pool
        model.move(now, project or now.project, member or now.member)

    def set_pool(model: Model, name: str) -> None:
        if (now := model.by_id(instance.id)) and not now.is_trashed:
            now.pool = name

    halfway = (partial(set_pool, name=pool), partial(set_pool, name=instance.pool))
    body = {"migration": True, "live": False, "name": instance.name, "pool": pool, "project": project}
    return Operation(
        f"move {instance.label} to pool={pool} project={project} member={member}",
        request("POST", url(instance, target=member), body),
        [effect],
        abandoned=[partial(effect, member=""), partial(effect, project="", member="")],
        halfway=halfway if pool and (project or member) else None,
        members=[instance.member, member or instance.member],
        borrows=1,
    )


def copy(g: Generator) -> Operation:
    instance = g.instance()
    new = g.new("instance", instance.project, instance.pool, g.member())
    snapshot = g.one_of(["", "", *instance.snapshots])

    def effect(model: Model) -> None:
        now = model.find(instance)
        copied = model.add(replace(now.as_copy(), name=new.name, member=new.member, id=new.id, config={}))
        copied.is_running = False
        copied.is_down = False
        if snapshot:
            saved = need(now.snapshots.get(snapshot))
            copied.data = saved.data
            copied.disks = dict(saved.disks)
            copied.snapshots = {}

    body = {"name": new.name, "source": {"type": "copy", "source": f"{instance.name}/{snapshot}".rstrip("/")}}
    text = f"copy {instance.label} {snapshot} to {new.label}"
    return Operation(text, request("POST", collection(new), body), [effect], members=[instance.member, new.member])


def refresh(g: Generator) -> Operation:
    target = g.instance(lambda instance: not instance.is_running and not instance.flavor)
    peers = (peer for peer in g.model.live("instance") if peer.project == target.project and not peer.flavor)
    source = g.one_of(peer for peer in peers if peer is not target)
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
    instance = g.instance(lambda candidate: not candidate.is_running and not candidate.flavor)

    def effect(model: Model) -> None:
        model.find(instance).data = frozenset()

    run = request("POST", url(instance, "/rebuild"), {"source": IMAGE})
    return Operation(f"rebuild {instance.label}", run, [effect], members=[instance.member])


def update_image(g: Generator) -> Operation:
    instance = g.instance(lambda candidate: candidate.flavor and len(candidate.snapshots) < 4)
    tag = g.one_of(["one", "two", *["bad"] * instance.is_running])
    with_volumes = tag == "bad" or g.chance(0.5)
    snapshot = f"{BEFORE_UPDATE}{UNNAMED}{g.number()}"
    volumes = len([*_DEVICES, PROFILE_DISK]) if with_volumes else 0

    # Any snapshot can be refused, and those of the volumes are taken in no particular order.
    taken = [chosen for count in range(volumes + 1) for chosen in combinations(range(volumes), count)]

    def prepared(model: Model, chosen: tuple[int, ...] = taken[-1]) -> None:
        now = model.find(instance)
        for item in (now, *(volume for index, volume in enumerate(model.attached(now)) if index in chosen)):
            item.take_snapshot(snapshot)

    def installed(model: Model) -> None:
        if operation.error or operation.result["updated"]:
            prepared(model)
            model.find(instance).data = frozenset()

    body = {"reference": f"{g.site.registry}/app:{tag}", "rollback_volumes": with_volumes}
    operation = Operation(
        f"update {instance.label} to {tag} volumes={with_volumes}",
        request("POST", url(instance, "/update"), body),
        [] if tag == "bad" else [installed],
        failed=[partial(prepared, chosen=chosen) for chosen in taken],
        members=[instance.member],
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
