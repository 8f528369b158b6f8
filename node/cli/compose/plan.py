"""Compare the wanted stack with the existing objects of its project, and list the steps that make them match.

The functions are pure. A plan depends on an earlier `up` only through the objects and their keys. So after an
interruption, the next plan has exactly the steps that are left.
"""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import Literal
from urllib.parse import unquote, urlsplit

from lxdnode.drivers.config import is_true
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.application_spec import Devices
from lxdnode.node.cli.compose import edits
from lxdnode.node.cli.compose.local_files import FILES
from lxdnode.node.cli.compose.model import (
    ADDRESS,
    BOUND,
    COPY,
    DEVICES,
    KEYS,
    MOUNTS,
    PENDING,
    RESUME,
    SERVICE,
    SOURCE,
    STACK,
    Json,
    Owner,
    ProjectObjects,
    Refused,
    Resumption,
    Service,
    Stack,
    Volume,
)

Action = Literal["pull", "create", "change", "update", "start", "restart", "stop", "delete", "bind", "unbind"]
Kind = Literal["image", "network", "instance", "volume", "forward", "path"]

_LIVE_KEYS = ("boot.", "cluster.", "healthcheck", "limits.cpu", "limits.memory", "limits.processes", "stack.", "user.")
"""The beginnings of the keys whose change needs no restart."""
_MAX_NAMED_EDITS = 10


@dataclass(frozen=True)
class Step:
    """One change of one object. `detail` is shown to the user, so it omits the values of keys, which may be secret."""

    action: Action
    kind: Kind
    name: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.action} {self.kind} {self.name}" + (f" ({self.detail})" if self.detail else "")


def owned_instances(owner: Owner, site: ProjectObjects) -> dict[str, Json]:
    """Return a stack's instances by name, ordered so that an instance comes before its dependencies."""
    found = sorted(
        filter(owner.owns, site.instances.values()),
        key=lambda instance: (-int(instance["config"].get("boot.stop.priority") or 0), instance["name"]),
    )
    return {instance["name"]: instance for instance in found}


def other_instances(owner: Owner, site: ProjectObjects) -> dict[str, Json]:
    """Return, by name, the instances that are in a stack although `compose up` has not created them.

    An instance that `compose up` has created also counts if it has been renamed since.
    """
    in_stack = (found for found in site.instances.values() if found["config"].get(STACK) == owner.stack)
    return {found["name"]: found for found in in_stack if not owner.owns(found) and not found.get("ephemeral")}


def _deletable_instances(owner: Owner, site: ProjectObjects) -> dict[str, Json]:
    """Return what `down` deletes. The one-off of an offline member is left to that member, for when it returns."""
    reachable = {name: found for name, found in one_offs(owner, site).items() if found["status"] != "Error"}
    return reachable | owned_instances(owner, site)


def one_offs(owner: Owner, site: ProjectObjects) -> dict[str, Json]:
    """Return the temporary containers of `compose run` that belong to a stack, by name."""
    ephemeral = (found for found in site.instances.values() if found.get("ephemeral"))
    return {found["name"]: found for found in ephemeral if found["config"].get(STACK) == owner.stack}


def _is_from_protect(owner: Owner, site: ProjectObjects, forward: Json) -> bool:
    """Return whether a forward is the address that `lxd-node protect STACK --address` has given a stack."""
    targets = {port.get("target_instance") for port in forward["ports"]}
    is_bound = targets <= owned_instances(owner, site).keys() and "target_address" not in forward["config"]
    return forward.get("description") == owner.stack and bool(targets) and is_bound


def own_forwards(owner: Owner, site: ProjectObjects) -> list[Json]:
    """Return the network forwards that `up` keeps in line with the Compose file.

    These are the stack's own forwards. If there are none, `up` adopts the first forward from `lxd-node protect`.
    """
    adopted = [forward for forward in site.forwards if _is_from_protect(owner, site, forward)]
    return list(filter(owner.owns, site.forwards)) or adopted[:1]


def data_volumes(owner: Owner, site: ProjectObjects) -> list[Json]:
    """Return the stack's volumes that `down` keeps, sorted by name."""
    volumes = (volume for _name, volume in sorted(site.volumes.items()) if owner.owns(volume))
    return [volume for volume in volumes if COPY not in volume["config"]]


def resumption(owner: Owner, site: ProjectObjects) -> Resumption:
    """Return the protection and the fixed address that a stack had before `compose down`.

    `down` saves both on the stack's volumes, and the next successful `up` clears them.
    """
    for volume in data_volumes(owner, site):
        with suppress(KeyError, TypeError, ValueError):
            is_protected, address = json.loads(volume["config"][RESUME])
            return Resumption(bool(is_protected), str(address))
    return Resumption()


def last_mounts(owner: Owner, site: ProjectObjects, volume: Json) -> list[tuple[str, str]]:
    """Return (service, path) for each mount of a volume, including the mounts of instances that `down` has deleted."""
    instances = {found["config"].get(SERVICE, name): found for name, found in owned_instances(owner, site).items()}
    mounts = []
    with suppress(TypeError, ValueError):
        recorded = json.loads(volume["config"].get(MOUNTS) or "[]")
        mounts = [(str(service), str(path)) for service, path in recorded if service not in instances]
    for service, instance in instances.items():
        disks = (device for device in instance["devices"].values() if _volume_of(device) == volume["name"])
        mounts += [(service, disk.get("path", "")) for disk in disks]
    return sorted(mounts)


def _volume_of(device: Mapping[str, str]) -> str:
    """Return the name of the custom volume that a device mounts wholly or in part, or ""."""
    return device.get("source", "").removeprefix("custom/").partition("/")[0] if "pool" in device else ""


def present_address(owner: Owner, site: ProjectObjects, services: Collection[str]) -> str:
    """Return the fixed address that a stack has, or that its `services` had when they were backed up, or ""."""
    forwarded = [forward["listen_address"] for forward in own_forwards(owner, site)]
    configs = (instance["config"] for instance in owned_instances(owner, site).values())
    recorded = [config.get(ADDRESS) for config in configs if config.get(SERVICE) in services]
    return next(filter(None, forwarded + recorded), "")


def is_protected(owner: Owner, site: ProjectObjects) -> bool:
    """Return whether a stack is protected, be it by an earlier `up`, by `protect` or in the web UI."""
    instances = owned_instances(owner, site).values()
    return any(is_true(instance["expanded_config"].get("cluster.failover")) for instance in instances)


def merged(service: Service, instance: Json) -> Json:
    """Return an instance's wanted `config` and `devices`: the entries from the Compose file, plus the user's own."""
    config = instance["config"]
    result = {}
    for part, record, wanted in (("config", KEYS, service.config), ("devices", DEVICES, service.devices)):
        managed = json.loads(config.get(record) or "[]")
        result[part] = {key: value for key, value in instance[part].items() if key not in managed} | wanted
    result["config"] |= {KEYS: json.dumps(sorted(service.config)), DEVICES: json.dumps(sorted(service.devices))}
    return result


def differences(service: Service, instance: Json) -> list[str]:
    """Return the names of the instance's keys that have to change, and `device NAME` for each device that has to."""
    wanted = merged(service, instance)
    names = []
    for part, prefix in (("config", ""), ("devices", "device ")):
        for key in sorted((wanted[part].keys() | instance[part].keys()) - {KEYS, DEVICES}):
            if wanted[part].get(key, "") != instance[part].get(key, ""):
                names.append(prefix + key)
    return names


def patch(service: Service, instance: Json) -> Json:
    """Return only the `config` and `devices` entries that have to change. An entry to be removed has an empty value."""
    wanted = merged(service, instance)
    return {
        part: {
            key: wanted[part].get(key, empty)
            for key in wanted[part].keys() | instance[part].keys()
            if wanted[part].get(key) != instance[part].get(key)
        }
        for part, empty in (("config", ""), ("devices", {}))
    }


def needs_restart(changes: list[str]) -> bool:
    """Return whether an instance must restart to apply these changed keys and devices, as listed by `differences`."""
    return not all(name.startswith(_LIVE_KEYS) for name in changes)


def network_changes(wanted: dict[str, str], network: Json) -> dict[str, str]:
    """Return the keys to set on an existing network. If a subnet is `auto`, the subnet already chosen is kept."""
    have = network["config"]
    return {
        key: value
        for key, value in wanted.items()
        if have.get(key) != value and (value != "auto" or have.get(key, "none") == "none")
    }


def kept_volumes(stack: Stack, site: ProjectObjects) -> list[Json]:
    """Return the existing volumes that a stack's services will mount, and that only one member can reach."""
    mounted = {name for service in stack.services for name in service.volumes}
    # The volumes of an image's VOLUME paths are not in `Service.volumes` before the instance exists.
    unborn = {service.name for service in stack.services if service.instance not in site.instances}
    found = []
    for name, volume in sorted(site.volumes.items()):
        config = volume["config"]
        is_kept = stack.owner.owns(volume) and config.get(SERVICE) in unborn and COPY not in config
        if (name in mounted or is_kept) and volume["location"] not in ("", "none"):
            found.append(volume)
    return found


def members(stack: Stack, site: ProjectObjects) -> set[str]:
    """Return the members that have a part of a stack. If the set is empty, the cluster may choose any member."""
    parts = [*owned_instances(stack.owner, site).values(), *kept_volumes(stack, site)]
    parts += [site.volumes[volume.name] for volume in stack.bound.values() if volume.name in site.volumes]
    found = {part["location"] for part in parts}
    if any(service.uses_host for service in stack.services):
        found.add(site.member)
    return found - {"", "none"}


def _conflicts(stack: Stack, site: ProjectObjects) -> list[str]:
    problems = []
    for kind, names, present in (
        ("instance", [service.instance for service in stack.services if not service.is_one_off], site.instances),
        ("volume", [*stack.volumes, *(volume.name for volume in stack.bound.values())], site.volumes),
        ("network", list(stack.networks), site.networks),
    ):
        for name in names:
            if name in present and not stack.owner.owns(present[name]):
                problems.append(
                    f'The {kind} "{name}" exists, but does not belong to this stack. '
                    f"Rename the {kind}, or give the stack another name with --name"
                )
    foreign = other_instances(stack.owner, site)
    # A second instance of such a service would take neither its DNS name nor its ports, but would write to its data.
    renamed = {name: found["config"].get("user.compose.name") for name, found in foreign.items()}
    missing = {service.instance for service in stack.services} - site.instances.keys()
    renames = [shell_command("lxd-node rename", name, former) for name, former in renamed.items() if former in missing]
    if renames:
        problems.append(
            f"An instance of a service has been renamed. Stop the instance, and run: {' && '.join(renames)}"
        )
    elif foreign and not owned_instances(stack.owner, site):
        problems.append(
            f'A stack "{stack.owner.stack}" exists with {", ".join(sorted(foreign))}, and is not from a Compose '
            f"file. Unset {STACK} on those instances, or give the new stack another name with --name"
        )
    if len(places := members(stack, site)) > 1:
        problems.append(
            "A stack runs on one member, but its instances, volumes and host paths are on "
            f'{", ".join(sorted(places))}. Move them with "lxd-node move" or "lxd-node storage volume move"'
        )
    return problems


def _second_writers(stack: Stack, site: ProjectObjects) -> list[str]:
    """Return a problem for each new service that would write where an orphan does, as after a renaming.

    A database does not notice the lock of a server in another container, and the two would corrupt its files.
    """

    def written(devices: Devices) -> set[tuple[str, str]]:
        disks = (
            device for device in devices.values() if device.get("source", "tmpfs:") != "tmpfs:" and "path" in device
        )
        return {(disk["source"], disk["path"]) for disk in disks if disk.get("readonly") != "true"}

    return [
        f"{service.name} would write to the data in {path} together with {name}, which is no longer in the Compose "
        f"file. Pass --remove-orphans to delete {name}, or put its service back into the file"
        for service in stack.services
        if service.instance not in site.instances and not service.is_one_off
        for name, orphan in orphans(stack, site).items()
        for _source, path in sorted(written(service.devices) & written(orphan["devices"]))
    ]


def _abandoned_copies(stack: Stack, site: ProjectObjects) -> list[str]:
    """Return a problem for each mount that would change from its data to a new copy, as after a renaming.

    The local files lack what the service has written, so it would return to the state of its first day.
    """
    new = {
        (service.name, device["path"]): volume.config[SOURCE]
        for service in stack.services
        for device in service.devices.values()
        if (volume := stack.volumes.get(_volume_of(device))) and SOURCE in volume.config
        if volume.name not in site.volumes
    }
    problems = []
    for old in data_volumes(stack.owner, site):
        if SOURCE not in old["config"] or old["name"] in stack.volumes:
            continue
        for service, path in new.keys() & last_mounts(stack.owner, site, old):
            selector = (old["pool"], old["name"])
            project = stack.owner.project
            keep = shell_command(
                "lxd-node storage volume set", *selector, f"{SOURCE}={new[service, path]}", project=project
            )
            unset = shell_command("lxd-node storage volume unset", *selector, MOUNTS, project=project)
            problems.append(
                f'{service} has its data for {path} in the volume "{old["name"]}", but would now get a new copy of '
                f'./{new[service, path]} without that data. If you have only renamed the directory, run "{keep}". '
                f'To start from a new copy, run "lxd-node compose down" and "{unset}"'
            )
    return problems


def inactive_user(stack: Stack, site: ProjectObjects, volume: str) -> str:
    """Return the service that last mounted `volume`, if that service's Compose profile is inactive, or else ""."""
    services = (service for service, _path in last_mounts(stack.owner, site, site.volumes[volume]))
    return next((service for service in services if stack.owner.instance_name(service) in stack.inactive), "")


def has_completed(instance: Json) -> bool:
    """Return whether the instance of a job has exited with status 0 since it was last changed."""
    is_stopped = instance["status"] == "Stopped"
    return is_stopped and instance["state"].get("exit_status") == 0 and PENDING not in instance["config"]


def _pull_steps(stack: Stack, site: ProjectObjects) -> list[Step]:
    """Return the pulls that come before anything is interrupted. The creation of an instance pulls by itself."""
    references = (
        service.image
        for service in stack.services
        if service.always_pulls
        or (site.is_outdated(service.instance, service.image) and not site.image_for(service.instance, service.image))
    )
    return [Step("pull", "image", reference) for reference in dict.fromkeys(references)]


def mounted_paths(volume: str, devices: Devices) -> list[str]:
    """Return the paths in a writable copy that `devices` mount, relative to the top of the copy."""
    top = f"custom/{volume}/{FILES}"
    sources = (device.get("source", "") for device in devices.values())
    return [source[len(top) + 1 :] for source in sources if edits.is_within(source, top)]


def sees_edits(volume: Volume, devices: Devices) -> bool:
    """Return whether `devices` mount a file of `volume` to which a local edit is about to be applied."""
    mounted = mounted_paths(volume.name, devices)
    changes = volume.comparison.edits if volume.comparison else []
    return any(edits.is_within(edit.path, path) for path in mounted for edit in changes)


def _volume_steps(stack: Stack, site: ProjectObjects) -> list[Step]:
    steps = []
    for name, volume in stack.volumes.items():
        source = volume.content.path if volume.content else ""
        if name not in site.volumes:
            steps.append(Step("create", "volume", name, source and f"a copy of {source}"))
        elif volume.comparison and volume.comparison.edits:
            changes = sorted(volume.comparison.edits, key=lambda edit: edit.wanted is not None)
            named = [
                f"{'delete' if not wanted else 'change' if present else 'add'} {PurePosixPath(source, path)}"
                for path, present, wanted in changes[:_MAX_NAMED_EDITS]
            ]
            named += [f"{len(changes) - len(named)} more"] if changes[_MAX_NAMED_EDITS:] else []
            steps.append(Step("change", "volume", name, ", ".join(named)))
    return steps


def _service_steps(stack: Stack, service: Service, site: ProjectObjects, restarted: set[str]) -> list[Step]:
    """Return the steps for one service.

    Args:
        restarted: The names of the services that earlier steps restart. This service is added if it is one.
    """
    instance = site.instances.get(service.instance)
    start = [] if service.stays_stopped else [Step("start", "instance", service.instance)]
    if instance is None:
        return start
    steps = []
    changes = differences(service, instance)
    is_outdated = site.is_outdated(service.instance, service.image)
    if is_outdated:
        steps.append(Step("update", "instance", service.instance, ", ".join([service.image, *changes])))
    elif changes:
        steps.append(Step("change", "instance", service.instance, ", ".join(changes)))
    is_replaced = is_outdated or needs_restart(changes)
    is_stopped = instance["status"] == "Stopped"
    causes = sorted(name for name, dependency in service.after.items() if dependency.restart and name in restarted)
    is_edited = any(sees_edits(volume, instance["devices"]) for volume in stack.volumes.values())
    if is_edited or PENDING in instance["config"]:
        causes.append("an edit of its files")
    if is_replaced:
        restarted.add(service.name)
    elif causes and not is_stopped and not service.is_job:
        restarted.add(service.name)
        steps.append(Step("restart", "instance", service.instance, f"after {', '.join(causes)}"))
    must_start = is_replaced or is_edited or not has_completed(instance) if service.is_job else is_stopped
    return steps + (start if must_start else [])


def up(stack: Stack, site: ProjectObjects, *, remove_orphans: bool = False) -> list[Step]:
    """Return the steps that bring up a stack, in their order.

    Raises:
        Refused: A name belongs to an object outside of the stack. Or objects that must be on one member are on several.
            Or the instance of a removed service has the data of a new service. Or a new copy of local files would
            replace a service's data.
    """
    problems = _conflicts(stack, site) + _abandoned_copies(stack, site)
    problems += [] if remove_orphans else _second_writers(stack, site)
    if problems:
        raise Refused(problems)
    owner = stack.owner
    steps = _pull_steps(stack, site)
    # These come early, so that the instances never have a choice that the volumes contradict.
    steps += [Step("unbind", "path", path) for path in stack.unbound]
    steps += [Step("bind", "path", path) for path, volume in stack.bound.items() if volume.name not in site.volumes]
    for name, config in stack.networks.items():
        if name not in site.networks:
            steps.append(Step("create", "network", name))
        elif network_changes(config, site.networks[name]):
            steps.append(Step("change", "network", name, ", ".join(network_changes(config, site.networks[name]))))
    left = orphans(stack, site)
    if remove_orphans:  # First, because their successors may need their ports.
        steps += [Step("delete", "instance", name) for name in left]
        left = {}
    left |= {name: instance for name, instance in site.instances.items() if name in stack.inactive}
    left |= one_offs(owner, site)
    steps += [
        Step("create", "instance", service.instance, service.image)
        for service in stack.services
        if service.instance not in site.instances
    ]
    steps += _volume_steps(stack, site)
    restarted = set[str]()
    for service in stack.services:
        steps += _service_steps(stack, service, site, restarted)
    steps += _forward_steps(stack, site)
    in_use = {
        value for instance in left.values() for device in instance["devices"].values() for value in device.values()
    }
    in_use |= {part for value in in_use for part in value.split("/")}
    keep = in_use | stack.volumes.keys() | stack.networks.keys()
    return steps + [step for step in _cleanup(owner, site, with_data=False) if step.name not in keep]


def orphans(stack: Stack, site: ProjectObjects) -> dict[str, Json]:
    """Return the stack's instances whose services are no longer in the file."""
    wanted = {service.instance for service in stack.services} | stack.inactive
    return {name: instance for name, instance in owned_instances(stack.owner, site).items() if name not in wanted}


def unused_volumes(stack: Stack, site: ProjectObjects) -> list[str]:
    """Return the stack's volumes with data that nothing mounts once the plan has been carried out."""
    used = {name for service in stack.services for name in service.volumes}
    for instance in site.instances.values():
        # The devices that come from the file are about to be replaced.
        service = next((candidate for candidate in stack.services if candidate.instance == instance["name"]), None)
        devices = (merged(service, instance) if service else instance)["devices"]
        used |= {part for device in devices.values() for part in device.get("source", "").split("/")}
    # The VOLUME paths of these services are not known yet.
    unborn = {service.name for service in stack.services if service.instance not in site.instances}
    return sorted(
        name
        for name, volume in site.volumes.items()
        if stack.owner.owns(volume)
        and name not in used
        and not volume["config"].keys() & {COPY, BOUND}
        and volume["config"].get(SERVICE) not in unborn
    )


def _forward_steps(stack: Stack, site: ProjectObjects) -> list[Step]:
    steps = []
    wanted = stack.forward
    present = None
    instances = owned_instances(stack.owner, site)
    own = own_forwards(stack.owner, site)
    for forward in site.forwards:
        is_wanted = wanted and all(forward[key] == wanted[key] for key in ("network", "listen_address"))
        targets = {port.get("target_instance") for port in forward["ports"]}
        leads_to_stack = targets and targets <= instances.keys() and "target_address" not in forward["config"]
        if is_wanted and (forward in own or leads_to_stack):
            present = forward
        elif forward in own:
            steps.append(Step("delete", "forward", forward["listen_address"]))
    if wanted and (present is None or not stack.owner.owns(present) or not _has_ports(present, wanted["ports"])):
        ports = ", ".join(f"{port['listen_port']}/{port['protocol']}" for port in wanted["ports"])
        steps.append(Step("change" if present else "create", "forward", wanted["listen_address"], ports))
    return steps


def _has_ports(forward: Json, ports: list[Json]) -> bool:
    present = bound_ports(forward)
    return len(present) == len(ports) and all(port in present for port in ports)


def bound_ports(forward: Json) -> list[Json]:
    """Return the ports of a network forward without their target addresses, which the daemon fills in by itself."""
    return [{key: value for key, value in port.items() if key != "target_address"} for port in forward["ports"]]


def _all_forwards(owner: Owner, site: ProjectObjects) -> list[Json]:
    return [forward for forward in site.forwards if owner.owns(forward) or _is_from_protect(owner, site, forward)]


def networks_in_use(owner: Owner, site: ProjectObjects) -> dict[str, list[str]]:
    """Return, for each network of a stack, the instances, profiles and forwards that prevent its deletion.

    Forwards count because deleting a network would delete the forwards that the user has added to it.
    """
    own = _all_forwards(owner, site)
    instances = _deletable_instances(owner, site)
    found = {}
    for name, network in site.networks.items():
        paths = (urlsplit(url).path.split("/") for url in network.get("used_by") or ())
        users = [unquote(path[-1]) for path in paths if path[-2] == "profiles" or unquote(path[-1]) not in instances]
        users += [other["listen_address"] for other in site.forwards if other["network"] == name and other not in own]
        if users and owner.owns(network):
            found[name] = users
    return found


def _cleanup(owner: Owner, site: ProjectObjects, *, with_data: bool) -> list[Step]:
    volumes = (
        volume for volume in site.volumes.values() if owner.owns(volume) and (with_data or COPY in volume["config"])
    )
    kept = networks_in_use(owner, site)
    networks = (network for network in site.networks.values() if owner.owns(network) and network["name"] not in kept)
    return [
        *(Step("delete", "volume", volume["name"]) for volume in volumes),
        *(Step("delete", "network", network["name"]) for network in networks),
    ]


def down(owner: Owner, site: ProjectObjects, *, with_data: bool, external: Collection[str] = ()) -> list[Step]:
    """Return the steps that delete a stack, in their order.

    Args:
        with_data: Also delete the volumes that hold data.
        external: The volumes that are never deleted, even if the stack has created them.
    """
    site = replace(site, volumes={name: volume for name, volume in site.volumes.items() if name not in external})
    return [
        *(Step("delete", "forward", forward["listen_address"]) for forward in _all_forwards(owner, site)),
        *(Step("delete", "instance", name) for name in _deletable_instances(owner, site)),
        *_cleanup(owner, site, with_data=with_data),
    ]
