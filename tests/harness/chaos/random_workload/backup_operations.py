"""Operations on off-site backups: making, scheduling, testing and restoring them."""

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from tests.harness.chaos.random_workload.generator import MOST, Backup, Builder, Generator, request
from tests.harness.chaos.random_workload.instance_operations import configure, guest_directory, mounted_at, visible
from tests.harness.chaos.random_workload.model import (
    BEFORE_RESTORE,
    FAST,
    LIMITED,
    MEMBERS,
    UNNAMED,
    Capture,
    Disk,
    Effect,
    Item,
    Model,
    need,
)
from tests.harness.chaos.random_workload.observer import ROOT_MARKERS
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.site import OFTEN, Site, call
from tests.harness.daemons import Daemon
from tests.harness.offsite import BACKUPS

SCHEDULE = "backups.schedule"
_FATES = ("new", "same", "own", "named")
"""A saved volume is created, or overwrites itself, the restored instance's volume of its name, or one that is named."""
_MOST_STACK_VOLUMES = 4


def saved_contents(model: Model, item: Item) -> list[Item]:
    """Return what a backup of an item has: the item, followed by the volumes of its disks.

    A volume has no data if it has opted out, or if it did not exist. A restore creates an empty one for both.
    """
    saved = [replace(part.copy(), snapshots={}, is_running=False) for part in (item, *model.attached(item))]
    for volume in saved[1:]:
        volume.data = None if volume.config.get(SCHEDULE) == "@never" else volume.data
    missing = sorted({(disk.pool, disk.volume) for disk in item.disks.values() if not model.resolve(item, disk)})
    return [*saved, *(Item("volume", item.project, name, pool, item.member, None) for pool, name in missing)]


def _capture(model: Model, item: Item) -> Capture:
    instances = [other for other in model.service(item) if other.kind == "instance"] if item.stack else []
    volumes = {(saved.pool, saved.name): saved for other in instances for saved in saved_contents(model, other)[1:]}
    group = [*(replace(other.copy(), snapshots={}) for other in instances), *volumes.values()]
    return Capture(saved_contents(model, item), group)


def _shares_volumes(capture: Capture) -> bool:
    """Return whether another instance in the backup of a stack attaches a volume of the named instance."""
    own = {disk[:2] for disk in capture.own[0].disks.values()}
    return any(disk[:2] in own for other in capture.group[1:] for disk in other.disks.values())


def lacks_size(backup: Backup) -> bool:
    """Return whether a restore would ask for the size of a volume that did not exist, to check the project's limit."""
    missing = (item for items in backup.contents for item in items if not item.id)
    return any((item.project, item.pool) == (LIMITED, FAST) for item in missing)


def back_up(g: Generator) -> Operation:
    g.require(len(g.backups) < MOST + 2)
    item = g.instance() if g.chance(0.75) else g.volume()
    number = g.number()

    def effect(model: Model) -> None:
        model.captured[number] = _capture(model, model.find(item))

    is_volume = item.kind == "volume"
    path = f"{BACKUPS}?project={item.project}" + (f"&target={item.member}" if is_volume else "")
    run = request("POST", path, {"kind": item.kind, "name": item.name, "pool": item.pool if is_volume else ""})
    return Operation(f"back up {item.label}", run, [effect], members=[item.member], number=number)


def recorded(listed: dict[str, Any], number: int, captures: Sequence[Capture]) -> Backup:
    """Return an operation's backup as the API lists it, with the possible contents that have its volumes."""
    ids = {(volume["pool"], volume["name"]): volume["id"] for volume in listed["volumes"]}
    contents: list[list[Item]] = []
    stacks: list[list[Item]] = []
    is_group = bool(listed["group"]) and not listed["stack"]
    for capture in (capture for capture in captures if capture.own[0].stack == listed["stack"]):
        volumes = (item for item in capture.group or capture.own if item.kind == "volume")
        places = {(volume.pool, volume.name) for volume in volumes if volume.data is not None}
        if capture.group:
            others = sum(item.kind == "instance" for item in capture.group[1:])
            fits = others == len(listed["group"]) and places == set(ids)
        else:
            fits = places <= set(ids) if listed["group"] else places == set(ids)
        if fits and capture.own not in contents:
            contents.append(capture.own)
        if fits and capture.group and capture.group not in stacks:
            stacks.append(capture.group)
            is_group |= _shares_volumes(capture)
    return Backup(listed["id"], contents, ids, number, is_group, stacks)


def schedule_backups(g: Generator) -> Operation:
    """Turn on or off backups that are due all the time, or leave a volume out of its instances' backups."""
    item = g.item()
    schedule = g.one_of([OFTEN, "@never"] if item.kind == "volume" else [OFTEN])
    return replace(configure(item, {SCHEDULE: "" if item.config.get(SCHEDULE) else schedule}), is_alone=True)


def delete_backup(g: Generator) -> Operation:
    g.require(len(g.backups) > MOST // 2)
    id = g.one_of(g.backups.values()).id

    def run(api: Daemon) -> Any:
        g.backups.pop(id, None)
        return call(api, "DELETE", f"{BACKUPS}/{id}")

    return Operation(f"delete backup {id}", run, members=MEMBERS)


def _pick(g: Generator, kind: str = "") -> tuple[Backup, dict[str, Any]]:
    """Return a backup of a kind, or else one to restore as a whole, and its entry in the API with the present names."""
    backup = g.one_of(
        backup for backup in g.backups.values() if (backup.contents[0][0].kind == kind if kind else not backup.is_group)
    )
    listed = call(g.site.api, "GET", f"{BACKUPS}/{backup.id}")
    g.about += [listed["name"], *(volume["name"] for volume in listed["volumes"])]
    g.require(g.is_near(*g.about))
    return backup, listed


@dataclass(frozen=True)
class Restore:
    """A request to restore a backup, and the rules for what it may change. A refusal is always safe.

    Attributes:
        member: Where it goes, unless it replaces an instance.
        volume_names: The name for each volume that the backup has, by its saved pool and name.
        number: Is unique, and makes the IDs of what it creates so.
        replaces: It restores in place. Otherwise it makes a copy.
        names_volumes: The request allows it to overwrite whichever volumes have those names.
        stack: The name that the stack gets, if a whole stack is restored.
        other_names: The names for the other instances of that stack, by their IDs.
    """

    project: str
    name: str
    member: str
    volume_names: dict[tuple[str, str], str]
    number: int
    replaces: bool = False
    names_volumes: bool = False
    keeps_snapshot: bool = True
    stack: str = ""
    other_names: Mapping[int, str] = field(default_factory=dict)

    def effects(self, contents: Sequence[Item]) -> Iterator[Effect]:
        """Yield an effect for each choice of what becomes of the volumes."""
        volumes = [item for item in contents if item.kind == "volume"]
        instances = [item for item in contents if item.kind == "instance"]
        for fates in itertools.product(_FATES, repeat=len(volumes)):
            yield partial(self._apply, instances=instances, volumes=list(zip(volumes, fates, strict=True)))

    def _apply(self, model: Model, instances: Sequence[Item], volumes: Sequence[tuple[Item, str]]) -> None:
        names = [self.other_names.get(instance.id, self.name) for instance in instances]
        present = [model.instance(self.project, name) if self.replaces else None for name in names]
        replaced = [old for old in present if old]
        member = replaced[0].member if replaced else self.member
        places = {}
        for index, (saved, fate) in enumerate(volumes, 1):
            volume = self._new(saved, self._volume_name(model, saved), member, index)
            if fate == "new":
                model.add(volume)
            elif saved.data is None:  # It has opted out, and the instance gets an existing volume as it is.
                need(fate == "same")
            else:
                volume = self._overwrite(self._counterpart(model, saved, volume, replaced, fate), saved)
            places[saved.pool, saved.name] = volume.pool, volume.name
        for instance in model.stack(self.project, self.stack):  # Those that have joined since the backup stay stopped.
            need(self.replaces)
            instance.is_running = False
            instance.is_down = False
        for index, (saved, name, old) in enumerate(zip(instances, names, present, strict=True)):
            if old:
                now = self._overwrite(old, saved)
                now.aliases |= saved.aliases
            else:
                now = model.add(self._new_instance(model, saved, name, member, index and len(volumes) + index))
            now.is_running |= bool(self.stack) and self.replaces and saved.is_running
            for device, disk in saved.disks.items():
                now.disks[device] = Disk(*places.get(disk[:2], disk[:2]), disk.subpath)

    def _new_instance(self, model: Model, saved: Item, name: str, member: str, index: int) -> Item:
        new = self._new(saved, name, member, index)
        if self.replaces and not model.original(saved):
            return replace(new, stack=saved.stack, aliases=saved.aliases)
        return replace(new, stack=self.stack)

    def _volume_name(self, model: Model, saved: Item) -> str:
        if saved.data is not None:
            return self.volume_names[saved.pool, saved.name]
        now = model.by_id(saved.id)
        is_known = now and (now.project, now.pool, now.moves) == (self.project, saved.pool, saved.moves)
        name = now.name if now and is_known and not now.is_trashed else ""
        return ("" if self.replaces else f"{self.stack or self.name}-") + (name or saved.name)

    def _new(self, saved: Item, name: str, member: str, index: int) -> Item:
        id = -(self.number * 10 + index)
        data = saved.data or frozenset()
        return Item(saved.kind, self.project, name, saved.pool, member, data, flavor=saved.flavor, id=id)

    def _counterpart(self, model: Model, saved: Item, new: Item, instances: Sequence[Item], fate: str) -> Item:
        """Return the existing volume that a saved one may overwrite for one of the reasons in `_FATES`."""
        need(self.replaces)
        is_named = new.name == self.name  # The request is for this very volume.
        if fate == "named":
            need(is_named or self.names_volumes)
            return model.find(new)
        if fate == "same":
            volume = need(model.by_id(saved.id))
            need(not volume.is_trashed and (volume.project, volume.member) == (new.project, new.member))
        else:
            attached = (volume for instance in instances for volume in model.attached(instance))
            volume = need([volume for volume in attached if volume.name == new.name])[0]
        need(is_named or all(user in instances for user in model.users(volume)))
        return volume

    def _overwrite(self, item: Item, saved: Item) -> Item:
        if self.keeps_snapshot:
            item.take_snapshot(f"{BEFORE_RESTORE}{UNNAMED}{self.number}")
        item.data = saved.data
        item.disks = {}
        return item

    def operation(self, backup: Backup) -> Operation:
        """Return the operation that makes this request. A killed daemon may leave no part of the restore."""
        body: dict[str, object] = {"name": self.stack or self.name, "project": self.project}
        possible = backup.stacks if self.stack else backup.contents
        if self.stack:
            body["stack"] = True
        if self.replaces:
            body |= {"replace": True, "no_snapshot": not self.keeps_snapshot}
        else:
            body["volume_names"] = {backup.volume_ids[place]: name for place, name in self.volume_names.items()}
        if self.names_volumes:
            body["overwrite_volumes"] = [f"{pool}/{name}" for (pool, _saved), name in self.volume_names.items()]
        effects = [effect for contents in possible for effect in self.effects(contents)]

        def without_starts(model: Model, effect: Effect) -> None:
            """A profile can name a volume on another member. The restore then reports that an instance is down."""
            names = need(re.findall(r'"([^"]+)" did not start: Device \S+ cannot be added', str(operation.error)))
            effect(model)
            for name in names:
                instance = need(model.instance(self.project, name))
                instance.is_running = False
                instance.is_down = True

        operation = Operation(
            f"restore backup {backup.id} of {' + '.join(map(str, possible[0]))} on {self.member} with {body}",
            request("POST", f"{BACKUPS}/{backup.id}/restore?target={self.member}", body),
            effects,
            failed=[partial(without_starts, effect=effect) for effect in effects if self.stack],
            members=[self.member],
            is_alone=bool(self.stack),
        )
        return operation


def copy_restore(g: Generator, backup: Backup, project: str, name: str) -> Operation:
    """Return the operation that restores a backup under another name."""
    is_instance = backup.contents[0][0].kind == "instance"
    names = {place: f"{name}-{index}" if is_instance else name for index, place in enumerate(sorted(backup.volume_ids))}
    originals = {item.id for item in backup.contents[0]}

    def check(_before: Model, after: Model) -> str:
        copy = after.instance(project, name) if is_instance else None
        shared = [volume.label for volume in after.attached(copy) if volume.id in originals] if copy else []
        return f"the copy attaches the original's {shared}" if shared else ""

    return replace(Restore(project, name, g.member(), names, g.number()).operation(backup), check=check)


def restore_copy(g: Generator) -> Operation:
    backup, listed = _pick(g)
    new = g.new(listed["kind"], listed["project"], "", "")
    g.require(new.name != listed["name"])
    return copy_restore(g, backup, new.project, new.name)


def restore_in_place(g: Generator) -> Operation:
    """Restore a backup under the present names of its objects, which replaces those that exist."""
    backup, listed = _pick(g)
    saved = backup.contents[0][0]
    present = {volume["id"]: volume["name"] for volume in listed["volumes"]}
    names = {place: present[id] for place, id in backup.volume_ids.items()}
    key = (listed["project"], listed["name"])
    same = [candidate for candidate in g.model.live(saved.kind) if (candidate.project, candidate.name) == key]
    old = (
        g.pick(candidate for candidate in same if candidate.flavor == saved.flavor and g.is_idle(candidate))
        if same
        else None
    )
    g.require(old or len(g.model.live(saved.kind)) < MOST + 2)
    restore = Restore(
        *key,
        member=old.member if old else g.member(),
        volume_names=names,
        names_volumes=g.chance(0.25),
        number=g.number(),
        replaces=True,
        keeps_snapshot=not g.chance(0.3),
    )
    operation = restore.operation(backup)
    operation.must_succeed = old is not None and _is_unchanged(g.model, backup, old)
    return _slowed(g.site, operation) if old and old.is_protected and g.chance(0.5) else operation


def restore_stack(g: Generator) -> Operation:
    """Restore a whole stack: in place or after a deletion, where it then runs as it did, or else as a copy."""
    backup = g.one_of(backup for backup in g.backups.values() if len(backup.stacks) == 1)
    listed = call(g.site.api, "GET", f"{BACKUPS}/{backup.id}")
    [saved] = backup.stacks
    project = saved[0].project
    instances = [item for item in saved if item.kind == "instance"]
    names = {item.id: (g.model.original(item) or g.model.by_id(item.id) or item).name for item in instances}
    g.about += [*names.values(), *(volume["name"] for volume in listed["volumes"])]
    g.require(g.is_near(*g.about) and listed["project"] == project)
    g.require(sorted(names.values()) == sorted([listed["name"], *listed["group"]]))
    g.require(all(item.stack == saved[0].stack and not item.is_down for item in instances))
    # Each volume multiplies the outcomes, and a missing volume would keep an instance from starting.
    g.require(len(saved) - len(instances) <= _MOST_STACK_VOLUMES and all(item.id for item in saved))
    number = g.number()
    is_copy = g.chance(0.25)
    g.require(len(g.model.live("instance")) < MOST + 2 * (not is_copy))
    stack = f"{g.prefix}c{number}" if is_copy else saved[0].stack
    prefix = f"{stack}-" if is_copy else ""
    present = {volume["id"]: volume["name"] for volume in listed["volumes"]}
    elsewhere = g.member()
    restore = Restore(
        project,
        prefix + listed["name"],
        member=next((item.member for item in g.model.stack(project, stack)), elsewhere),
        volume_names={
            place: f"{prefix}{index}" if is_copy else present[id]
            for index, (place, id) in enumerate(sorted(backup.volume_ids.items()))
        },
        number=number,
        replaces=not is_copy,
        stack=stack,
        other_names={id: prefix + name for id, name in names.items()},
    )
    return restore.operation(backup)


def _slowed(site: Site, restore: Operation) -> Operation:
    """Make a restore take longer than the interval of replication."""

    def run(api: Daemon) -> Any:
        site.limit_downloads("1Mbit")
        return restore.run(api)

    return replace(restore, text=f"slowly {restore.text}", run=run, after=site.limit_downloads)


def _is_unchanged(model: Model, backup: Backup, now: Item) -> bool:
    """Return whether an instance is the saved one, and has the saved volumes, to itself and in the same places."""

    def places(items: Sequence[Item]) -> list[tuple[int, str, str, str]]:
        return [(item.id, item.project, item.pool, item.name) for item in items]

    volumes = model.attached(now)
    is_exclusive = all(len(model.users(volume)) == 1 for volume in volumes)
    is_same = all(places(items) == places([now, *volumes]) for items in backup.contents)
    is_usable = all(len(items[0].disks) == len(volumes) for items in backup.contents)
    return now.kind == "instance" and is_exclusive and is_same and is_usable


def restore_file(g: Generator) -> Operation:
    """Restore one marker into an instance that still has the disk from which it was saved."""
    backup, listed = _pick(g, "instance")
    g.require(len(backup.contents) == 1)
    saved = Model([item for item in backup.contents[0] if item.data is not None])
    then = saved.items[0]
    instance = g.instance(
        lambda candidate: (
            (candidate.project, candidate.name, candidate.id) == (listed["project"], listed["name"], then.id)
        )
    )
    same = (name for name, disk in sorted(then.disks.items()) if instance.disks.get(name) == disk)
    device = g.one_of(["", *(name for name in same if saved.resolve(then, then.disks[name]))])
    name = g.one_of(visible(*mounted_at(saved, then, device)))
    path = f"{guest_directory(device)}/{name}"

    def effect(model: Model) -> None:
        item, prefix = mounted_at(model, model.find(instance), device)
        item.data = item.markers | {prefix + name}

    run = request("POST", f"{BACKUPS}/{backup.id}/restore", {"path": path})
    return Operation(
        f"restore {path} of backup {backup.id} into {instance.label}", run, [effect], members=[instance.member]
    )


def run_restore_test(g: Generator) -> Operation:
    """Have the daemon test a backup, which may be a scheduled one. The copy must vanish, even after a kill."""
    everything = call(g.site.api, "GET", f"{BACKUPS}?recursion=1&all-projects=true")
    candidates = (
        candidate for candidate in everything if candidate["kind"] == "instance" and g.is_near(candidate["name"])
    )
    listed = g.one_of(candidates, label=lambda candidate: candidate["name"])
    g.about.append(listed["name"])
    backup = g.backups.get(listed["id"])

    def check(_before: Model, _after: Model) -> str:
        seen = sorted(name for name in operation.result["output"].split() if name.startswith("m"))
        wanted = [sorted(items[0].markers) for items in backup.contents] if backup else [seen]
        return "" if seen in wanted else f"the copy has {seen} instead of {wanted[0]}"

    operation = Operation(
        f"test backup {listed['id']} of {listed['project']}/{listed['name']}",
        request("POST", f"{BACKUPS}/{listed['id']}/test", {"command": f"ls {ROOT_MARKERS} || true"}),
        members=[listed["location"]],
        check=check,
    )
    return operation


WEIGHTS: dict[Builder, float] = {
    back_up: 6,
    schedule_backups: 2,
    delete_backup: 1.5,
    restore_copy: 3,
    restore_in_place: 9,
    restore_stack: 9,
    restore_file: 4,
    run_restore_test: 1,
}
