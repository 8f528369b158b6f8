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


def _profile_change(instance: Item, has_profile: bool) -> Operation:
    body = {"profiles": ["default", PROFILE] if has_profile else ["default"]}
    text = f"set the profiles of {instance.label} to {','.join(body['profiles'])}"
    return Operation(text, request("PATCH", url(instance), body), members=[instance.member], is_alone=True)


def toggle_profile(g: Generator) -> Operation:
    """Add the profile to an instance, or take it away. On another member, its disk has no volume or a namesake."""
    instance = g.instance()
    return _profile_change(instance, not instance.has_profile)


def _disk_change(project: str, volume: Item | None) -> Operation:
    """Return the operation that makes a volume the profile's disk, or that removes the disk."""
    disk = Disk(volume.pool, volume.name) if volume else None
    devices = disk_device(PROFILE_DISK, disk) if disk else {}

    def run(api: Daemon) -> Any:
        return edit(api, _path(project), lambda body: body.update(devices=devices))

    def effect(model: Model) -> None:
        for instance in (
            candidate for candidate in model.items if candidate.project == project and candidate.has_profile
        ):
            instance.disks.pop(PROFILE_DISK, None)
            instance.disks |= {PROFILE_DISK: disk} if disk else {}

    text = f"give the profile of {project} " + (f"the disk {volume.label}" if volume else "no disk")
    # A member that cannot update one of its instances reports an error, but the profile has changed.
    return Operation(text, run, [effect], failed=[effect], members=MEMBERS)


def change_profile_disk(g: Generator) -> Operation:
    instance = g.instance(lambda candidate: candidate.has_profile)
    if PROFILE_DISK in instance.disks and g.chance(0.7):
        return _disk_change(instance.project, None)
    place = (instance.project, instance.member, "")
    volume = g.one_of(item for item in g.model.live("volume") if (item.project, item.member, item.flavor) == place)
    g.about.append(volume.name)
    return _disk_change(instance.project, volume)


def attach_through_profile(g: Generator) -> Operation:
    """Create a volume beside an instance, make it the profile's disk, and add the profile to the instance."""
    instance = g.instance(lambda candidate: PROFILE_DISK not in candidate.disks or g.model.missing_disks(candidate))
    new = g.new("volume", instance.project, instance.pool, instance.member)

    def run(api: Daemon) -> Any:
        call(api, "POST", collection(new), {"name": new.name, "config": {"size": SIZE}})
        _disk_change(instance.project, new).run(api)
        return _profile_change(instance, True).run(api)

    created = [lambda model: model.add(new)]
    text = f"create {new.label} and attach it to {instance.name} through the profile"
    return Operation(text, run, created, created, members=[instance.member], is_alone=True)


def change_profile_protection(g: Generator) -> Operation:
    instance = g.instance(lambda candidate: candidate.has_profile)
    config = PROTECTION if g.chance(0.6) else dict.fromkeys(PROTECTION, "")
    run = request("PATCH", _path(instance.project), {"config": config})
    return Operation(
        f"set cluster.failover={config['cluster.failover']} in the profile of {instance.project}", run, members=MEMBERS
    )


WEIGHTS: dict[Builder, float] = {
    toggle_profile: 2,
    change_profile_disk: 4,
    attach_through_profile: 2,
    change_profile_protection: 2,
}
