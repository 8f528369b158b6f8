"""Operations on the profile `PROFILE`, which can give its instances a disk and protection."""

from typing import Any

from tests.harness.chaos.random_workload.failover_operations import PROTECTION
from tests.harness.chaos.random_workload.generator import Builder, Generator, request
from tests.harness.chaos.random_workload.instance_operations import disk_device
from tests.harness.chaos.random_workload.model import MEMBERS, PROFILE, PROFILE_DISK, Disk, Item, Model
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.site import SIZE, call, collection, edit, url
from tests.harness.daemons import Daemon


def _path(project: str) -> str:
    return f"/1.0/profiles/{PROFILE}?project={project}"


def _profile_change(one: Item, has_profile: bool) -> Operation:
    body = {"profiles": ["default", PROFILE] if has_profile else ["default"]}
    text = f"set the profiles of {one.label} to {','.join(body['profiles'])}"
    return Operation(text, request("PATCH", url(one), body), members=[one.member], is_alone=True)


def toggle_profile(g: Generator) -> Operation:
    """Add the profile to an instance, or take it away. On another member, its disk has no volume or a namesake."""
    one = g.instance()
    return _profile_change(one, not one.has_profile)


def _disk_change(project: str, volume: Item | None) -> Operation:
    """Return the operation that makes a volume the profile's disk, or that removes the disk."""
    disk = Disk(volume.pool, volume.name) if volume else None
    devices = disk_device(PROFILE_DISK, disk) if disk else {}

    def run(api: Daemon) -> Any:
        return edit(api, _path(project), lambda body: body.update(devices=devices))

    def effect(model: Model) -> None:
        for one in (one for one in model.items if one.project == project and one.has_profile):
            one.disks.pop(PROFILE_DISK, None)
            one.disks |= {PROFILE_DISK: disk} if disk else {}

    text = f"give the profile of {project} " + (f"the disk {volume.label}" if volume else "no disk")
    # A member that cannot update one of its instances reports an error, but the profile has changed.
    return Operation(text, run, [effect], failed=[effect], members=MEMBERS)


def change_profile_disk(g: Generator) -> Operation:
    one = g.instance(lambda one: one.has_profile)
    if PROFILE_DISK in one.disks and g.chance(0.7):
        return _disk_change(one.project, None)
    place = (one.project, one.member, "")
    volume = g.one_of(item for item in g.model.live("volume") if (item.project, item.member, item.flavor) == place)
    g.about.append(volume.name)
    return _disk_change(one.project, volume)


def attach_through_profile(g: Generator) -> Operation:
    """Create a volume beside an instance, make it the profile's disk, and add the profile to the instance."""
    one = g.instance(lambda one: PROFILE_DISK not in one.disks or g.model.missing_disks(one))
    new = g.new("volume", one.project, one.pool, one.member)

    def run(api: Daemon) -> Any:
        call(api, "POST", collection(new), {"name": new.name, "config": {"size": SIZE}})
        _disk_change(one.project, new).run(api)
        return _profile_change(one, True).run(api)

    created = [lambda model: model.add(new)]
    text = f"create {new.label} and attach it to {one.name} through the profile"
    return Operation(text, run, created, created, members=[one.member], is_alone=True)


def change_profile_protection(g: Generator) -> Operation:
    one = g.instance(lambda one: one.has_profile)
    config = PROTECTION if g.chance(0.6) else dict.fromkeys(PROTECTION, "")
    run = request("PATCH", _path(one.project), {"config": config})
    return Operation(
        f"set cluster.failover={config['cluster.failover']} in the profile of {one.project}", run, members=MEMBERS
    )


WEIGHTS: dict[Builder, float] = {
    toggle_profile: 2,
    change_profile_disk: 4,
    attach_through_profile: 2,
    change_profile_protection: 2,
}
