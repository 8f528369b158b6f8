"""Operations on custom volumes, and on the snapshots and trash entries of both volumes and instances."""

import itertools
import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from tests.harness.chaos.random_workload.generator import MOST, Builder, Generator, other, request
from tests.harness.chaos.random_workload.instance_operations import configure
from tests.harness.chaos.random_workload.model import (
    POOLS,
    PROFILE_DISK,
    PROJECTS,
    SCHEDULED,
    Item,
    Model,
    need,
    nothing,
)
from tests.harness.chaos.random_workload.observer import BLOCK_SIZE, volume_path
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.site import OFTEN, SIZE, call, collection, url
from tests.harness.daemons import ApiError, Daemon

_UNUSABLE_DISK = re.compile("would attach the wrong data|fails over together with|another project|block volumes cannot")
_NEVER = "0001-01-01T00:00:00Z"


def create_volume(g: Generator) -> Operation:
    beside = g.one_of(g.model.live("instance"))
    member = beside.member if g.chance(0.7) else g.member()
    new = g.new("volume", beside.project, g.pool(), member, "block" if g.chance(0.4) else "")
    body = {"name": new.name, "content_type": new.flavor or "filesystem", "config": {"size": SIZE}}
    run = request("POST", collection(new), body)
    return Operation(f"create {new.label} {new.flavor}", run, [lambda model: model.add(new)], members=[member])


def write_block(g: Generator) -> Operation:
    """Add a marker to a block volume, on the host because a container cannot attach it."""
    volume = g.volume(lambda candidate: candidate.flavor)
    name = f"m{g.number()}"

    def run(_api: Daemon) -> None:
        with open(volume_path(g.site, volume) / "root.img", "r+b") as disk:
            disk.write(" ".join(volume.markers | {name}).encode().ljust(BLOCK_SIZE, b"\0"))

    def effect(model: Model) -> None:
        model.find(volume).data = volume.markers | {name}

    return Operation(f"write {name} to {volume.label}", run, [effect], is_alone=True, can_be_killed=False)


def move_volume(g: Generator) -> Operation:
    """Rename a volume, or move it to another pool, project or member. Only in the first two cases can disks follow."""
    way = g.one_of(["name", "pool", "project", "member", "member"])
    disks_follow = way in ("name", "pool")
    volume = g.volume(g.is_idle if disks_follow or g.chance(0.1) else g.is_unused)
    places = {
        "pool": other(POOLS, volume.pool),
        "project": other(PROJECTS, volume.project),
        "member": g.member(volume.member),
    }
    new = volume.copy()
    setattr(new, way, g.name("volume") if way == "name" else places[way])

    def moved(model: Model) -> None:
        now = model.find(volume)
        need(not model.namesake(new) and (disks_follow or not model.users(now)))
        for user in model.users(now):
            for device, disk in user.disks.items():
                if model.resolve(user, disk) is now:
                    user.disks[device] = disk._replace(pool=new.pool, volume=new.name)
        setattr(now, way, getattr(new, way))
        now.moves += way != "name"

    body: dict[str, object] = {"name": new.name}
    if way in ("pool", "project"):
        body[way] = places[way]
    elif way == "member":
        body["source"] = {"location": volume.member}
    return Operation(
        f"move {volume.label} to {new.label}",
        request("POST", url(volume, target=new.member), body),
        [moved],
        members=[volume.member, new.member],
        borrows=1,
    )


def copy_volume(g: Generator) -> Operation:
    """Copy a volume, or refresh another one from it."""
    volume = g.volume()
    alike = (peer for peer in g.model.live("volume") if (peer.project, peer.flavor) == (volume.project, volume.flavor))
    peers = [peer for peer in alike if peer is not volume and g.is_idle(peer)]
    refreshes = bool(peers) and g.chance(0.5)
    if refreshes:
        new = replace(g.one_of(peers), id=g.number())
        g.about.append(new.name)
    else:
        new = g.new("volume", volume.project, g.pool(), g.member(), volume.flavor)

    def effect(model: Model) -> None:
        now = model.find(volume)
        target = (refreshes and model.namesake(new)) or model.add(new)
        target.data = now.data
        target.snapshots = dict(now.snapshots)

    source = {"type": "copy", "name": volume.name, "pool": volume.pool, "location": volume.member, "refresh": refreshes}
    return Operation(
        f"{'refresh' if refreshes else 'copy'} {volume.label} into {new.label}",
        request("POST", collection(new), {"name": new.name, "source": source}),
        [effect],
        members=[volume.member, new.member],
    )


def snapshot(g: Generator) -> Operation:
    item = g.item(lambda candidate: len(candidate.snapshots) < 3)
    name = f"s{g.number()}"
    expires = g.chance(0.1)

    def run(api: Daemon) -> Any:
        expiry = (datetime.now(UTC) + timedelta(seconds=2)).isoformat() if expires else _NEVER
        return call(api, "POST", url(item, "/snapshots"), {"name": name, "expires_at": expiry})

    return Operation(
        f"snapshot {item.label} {name}{' that expires' if expires else ''}",
        run,
        [nothing if expires else lambda model: model.find(item).take_snapshot(name)],
        members=[item.member],
        is_alone=expires,
    )


def schedule_snapshots(g: Generator) -> Operation:
    """Turn on or off snapshots that come and expire every few seconds."""
    item = g.item()
    config = {
        "snapshots.schedule": "" if item.config.get("snapshots.schedule") else OFTEN,
        "snapshots.pattern": f"{SCHEDULED}%d",
        "snapshots.expiry": "8S",
    }
    return configure(item, config | ({"snapshots.schedule.stopped": "true"} if item.kind == "instance" else {}))


def snapshot_restore(item: Item, name: str) -> Operation:
    """Return the operation that restores a snapshot."""

    def restored(model: Model) -> Item:
        now = model.find(item)
        saved = need(now.snapshots.get(name))
        now.data = saved.data
        now.disks = dict(saved.disks)
        return now

    def reattached(model: Model) -> None:  # A disk follows its volume, if that was renamed or moved since the snapshot.
        present = model.find(item).disks
        now = restored(model)
        now.disks |= need({device: present[device] for device in model.missing_disks(now) if device in present})

    def not_started(model: Model) -> None:  # The snapshot may attach a volume that is gone.
        now = restored(model)
        need(now.disks and now.is_running)
        now.is_running = False

    run = request("PUT", url(item), {"restore": name})
    return Operation(f"restore {item.label} {name}", run, [restored, reattached], [not_started], members=[item.member])


def restore_snapshot(g: Generator) -> Operation:
    item = g.item(lambda candidate: candidate.snapshots and (candidate.kind == "instance" or g.is_idle(candidate)))
    return snapshot_restore(item, g.one_of(item.snapshots))


def delete_snapshot(g: Generator) -> Operation:
    item = g.item(lambda candidate: candidate.snapshots)
    name = g.one_of(item.snapshots)
    return Operation(
        f"delete {item.label} {name}",
        request("DELETE", url(item, f"/snapshots/{name}")),
        [lambda model: need(model.find(item).snapshots.pop(name, None))],
        members=[item.member],
    )


def rename_snapshot(g: Generator) -> Operation:
    item = g.item(lambda candidate: candidate.snapshots)
    name = g.one_of(item.snapshots)
    new = f"s{g.number()}"

    def effect(model: Model) -> None:
        snapshots = model.find(item).snapshots
        snapshots[new] = need(snapshots.pop(name, None))

    run = request("POST", url(item, f"/snapshots/{name}"), {"name": new})
    return Operation(f"rename {item.label} {name} to {new}", run, [effect], members=[item.member])


def delete(g: Generator) -> Operation:
    item = g.item(lambda candidate: not candidate.is_running and g.is_unused(candidate))

    def effect(model: Model, find_moved: bool) -> None:
        now = need(model.by_id(item.id)) if find_moved else model.find(item)
        need(not now.is_trashed and not model.users(now))
        model.put_into_trash(now)

    # A request that has waited for a move may delete the object in its new place.
    effects = [partial(effect, find_moved=find_moved) for find_moved in (False, True)]
    return Operation(f"delete {item.label}", request("DELETE", url(item)), effects, members=[item.member])


def _entry(model: Model, entry: Item) -> Item:
    return need(next((candidate for candidate in model.trash() if candidate.entry == entry.entry), None))


def trash_restore(model: Model, trashed: Item, name: str) -> Operation:
    """Return the operation that restores a trash entry under a name. An instance brings back its volumes too."""

    def bring_back(model: Model, item: Item, name: str) -> None:
        need(item.is_trashed)
        model.remove(item)
        is_copy = name != item.name or model.original(item) is not None
        restored = replace(item.as_copy() if is_copy else item, name=name, is_trashed=False, entry="")
        if any(other.member != item.member for other in model.stack(item.project, item.stack)):
            restored.stack = ""  # The stack has moved, but the trash entry is still on the old member.
        model.add(restored)

    def effect(model: Model, volumes: Sequence[Item], is_whole: bool) -> None:
        need(operation.error or sorted(volume.name for volume in volumes) == sorted(operation.result["volumes"]))
        for volume in volumes:
            bring_back(model, need(model.by_id(volume.id)), volume.name)
        if is_whole:
            bring_back(model, _entry(model, trashed), name)

    def with_new_id(model: Model, volumes: Sequence[Item]) -> None:
        """An entry gets a new ID before it is restored as a copy, and keeps that ID if the restore fails."""
        effect(model, volumes, is_whole=False)
        _entry(model, trashed).entry = ""

    def run(member: Daemon) -> Any:
        path = f"/1.0/trash/{trashed.entry}?project={trashed.project}"
        try:
            return request("POST", path, {"name": name})(member)
        except ApiError as error:
            if not _UNUSABLE_DISK.search(str(error)):
                raise
        return request("POST", path, {"name": name, "without_devices": [*trashed.disks]})(member)

    beside = ("volume", trashed.project, trashed.member)
    # A simultaneous request may put a further volume into the trash first.
    near = [item for item in model.items if (item.kind, item.project, item.member) == beside]
    # The volume that the profile attached at the time of the deletion returns too, even if the profile has lost it.
    most = len({*trashed.disks, PROFILE_DISK} if trashed.has_profile else trashed.disks)
    choices = [chosen for size in range(most + 1) for chosen in itertools.combinations(near, size)]
    operation = Operation(
        f"undelete {trashed.label} as {name}",
        run,
        [partial(effect, volumes=chosen, is_whole=True) for chosen in choices],
        failed=[partial(effect, volumes=chosen, is_whole=False) for chosen in choices if chosen]
        + [
            partial(with_new_id, volumes=chosen)
            for chosen in choices
            if trashed.kind == "instance" and name != trashed.name
        ],
        members=[trashed.member],
    )
    return operation


def undelete(g: Generator) -> Operation:
    item = g.pick(g.model.trash())
    g.require(len(g.model.live(item.kind)) < MOST + 2)
    return trash_restore(g.model, item, g.name(item.kind) if g.chance(0.4) else item.name)


def purge(g: Generator) -> Operation:
    item = g.pick(g.model.trash())
    g.require(len(g.model.trash()) > MOST // 2 or g.chance(0.2))
    run = request("DELETE", f"/1.0/trash/{item.entry}?project={item.project}")
    return Operation(
        f"purge {item.label}", run, [lambda model: model.remove(_entry(model, item))], members=[item.member]
    )


WEIGHTS: dict[Builder, float] = {
    create_volume: 2,
    write_block: 2,
    move_volume: 6,
    copy_volume: 4,
    snapshot: 8,
    schedule_snapshots: 2,
    restore_snapshot: 5,
    delete_snapshot: 3,
    rename_snapshot: 1,
    delete: 8,
    undelete: 5,
    purge: 3,
}
