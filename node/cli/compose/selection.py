"""Narrow a stack down to the services that a command names. The functions are pure."""

import json
import shlex
from collections.abc import Collection, Sequence, Set
from dataclasses import replace

from lxdnode.drivers.oci.invocation import TOOLS
from lxdnode.node.cli import application_spec
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import plan
from lxdnode.node.cli.compose.model import (
    ADDRESS,
    COPY,
    DEPENDS_ON,
    KEYS,
    SERVICE,
    UNFINISHED,
    Dependency,
    Json,
    Owner,
    ProjectObjects,
    Service,
    Stack,
    is_awaited_job,
)

_WAIT_FOR_COMMAND = f"""idle=0
while [ $idle -lt 30 ] && {TOOLS}/busybox sleep 2; do
    idle=$((idle + 1))
    {TOOLS}/busybox grep -qs '^PPid:.0$' /proc/[2-9]/status /proc/[1-9][0-9]*/status && idle=0
done"""
"""The main process of a one-off. It ends a minute after the last `exec`, in case the client was killed."""
_ONE_OFF_KEYS = {
    "oci.entrypoint": shlex.join([f"{TOOLS}/busybox", "sh", "-c", _WAIT_FOR_COMMAND]),
    "oci.init": "true",
    "healthcheck": "false",
    "boot.autorestart": "false",
    "cluster.failover": "false",
}
_NOT_IN_ONE_OFF = ("boot.", "healthcheck.", "oci.command", ADDRESS, DEPENDS_ON)


def with_dependencies(services: Sequence[Service], names: Collection[str]) -> set[str]:
    """Return `names` plus the names of all their dependencies. `services` must list each after its dependencies."""
    found = set(names)
    for service in reversed(services):
        if service.name in found:
            found |= service.after.keys()
    return found


def with_restarted_dependents(services: Sequence[Service], names: Collection[str]) -> set[str]:
    """Return `names` plus the names of the services that `depends_on` restarts together with the named services."""
    found = set(names)
    for service in services:
        if not service.is_job and any(
            dependency.restart and name in found for name, dependency in service.after.items()
        ):
            found.add(service.name)
    return found


def check_names(known: Collection[str], names: Collection[str]) -> None:
    """Raise ApiError unless each of `names` is among the `known` services of a file."""
    for name in names:
        if name not in known:
            raise ApiError(f'The Compose file has no service "{name}". Name one of: {", ".join(sorted(known))}')


def named(stack: Stack, site: ProjectObjects, names: Collection[str], *, with_needed: bool) -> Stack:
    """Return the part of a stack that the named services need, or the whole stack if `names` is empty."""
    if not names:
        instances = {service.instance for service in stack.services}
        return replace(stack, forward=_narrowed_forward(stack, site, instances, stack.inactive))
    check_names([service.name for service in stack.services], names)
    chosen = with_dependencies(stack.services, names) if with_needed else names
    return narrowed(stack, site, [service for service in stack.services if service.name in chosen])


def narrowed(stack: Stack, site: ProjectObjects, services: Sequence[Service]) -> Stack:
    """Return `stack` reduced to `services` and what they use. The other services and their ports are left alone."""
    instances = {service.instance for service in services}
    left = {service.instance for service in stack.services} - instances
    started = {service.instance for service in services if not service.stays_stopped}
    forward = _narrowed_forward(stack, site, started, left | stack.inactive)
    volumes = {name for service in services for name in service.volumes}
    networks = {device.get("network") for service in services for device in service.devices.values()}
    networks.add(forward["network"] if forward else None)
    return replace(
        stack,
        services=tuple(services),
        volumes={name: volume for name, volume in stack.volumes.items() if name in volumes},
        networks={name: config for name, config in stack.networks.items() if name in networks},
        forward=forward,
        inactive=stack.inactive | left,
    )


def _narrowed_forward(stack: Stack, site: ProjectObjects, instances: Set[str], left: Set[str]) -> Json | None:
    """Return a forward with the wanted ports of some instances, and the present ports of those `left` alone."""
    present = next(iter(plan.own_forwards(stack.owner, site)), None)
    ports = [port for port in plan.bound_ports(present) if port.get("target_instance") in left] if present else []
    ports += [port for port in stack.forward["ports"] if port["target_instance"] in instances] if stack.forward else []
    base = stack.forward or present
    if not (base and ports):
        return None
    return {key: base[key] for key in ("network", "listen_address", "config")} | {"ports": ports}


def for_run(stack: Stack, site: ProjectObjects, service: Service, instance: str, *, with_needed: bool) -> Stack:
    """Return the part of a stack that `compose run` needs. Its last service is the temporary container `instance`.

    If the service has no instance and nothing else would mount its data, the service gets a stopped instance. Without
    that instance, the data would not be moved, replicated and backed up with the stack.
    """
    needed = with_dependencies(stack.services, service.after) if with_needed else set()
    services = [found for found in stack.services if found.name in needed]
    one_off = as_one_off(stack, service, instance)
    devices = (found["devices"].values() for found in plan.owned_instances(stack.owner, site).values())
    mounted = {part for disks in devices for disk in disks for part in disk.get("source", "").split("/")}
    mounted.update(name for found in services for name in found.volumes)
    data = {name for name in one_off.volumes if name in stack.volumes and COPY not in stack.volumes[name].config}
    if (service.instance not in site.instances and data - mounted) or _is_unfinished(service, site):
        config = {key: value for key, value in service.config.items() if key != "boot.autostart"}
        services.append(replace(service, config=config, stays_stopped=True))
    return narrowed(stack, site, [*services, one_off])


def _is_unfinished(service: Service, site: ProjectObjects) -> bool:
    """Return whether the instance of a service has been created, but has not got its volumes yet."""
    config = site.instances.get(service.instance, {}).get("config", {})
    return UNFINISHED in json.loads(config.get(KEYS) or "[]")


def as_one_off(stack: Stack, service: Service, instance: str) -> Service:
    """Return the temporary container of `compose run`, which only waits for its command.

    As in Docker, it has neither the service's DNS names, nor its ports, nor its anonymous volumes.
    """
    anonymous = {
        name for name, volume in stack.volumes.items() if SERVICE in volume.config and COPY not in volume.config
    }
    devices = {
        name: {key: value for key, value in device.items() if key != "dns.aliases"}
        for name, device in service.devices.items()
        if device["type"] != "proxy" and device.get("source") not in anonymous
    }
    if "oci.readonly" in service.config:  # It could not write to the paths of those volumes.
        paths = [device["path"] for device in service.devices.values() if device.get("source") in anonymous]
        devices |= application_spec.devices(mounts=map(application_spec.Tmpfs, paths))
    config = {key: value for key, value in service.config.items() if not key.startswith(_NOT_IN_ONE_OFF)}
    return replace(
        service,
        instance=instance,
        config=config | _ONE_OFF_KEYS,
        devices=devices,
        volumes=tuple(name for name in service.volumes if name not in anonymous),
        is_job=False,
        is_one_off=True,
        stays_stopped=True,
    )


def as_deployed(owner: Owner, site: ProjectObjects) -> Stack:
    """Build a `Stack` from the existing instances, with only the information that is needed to start them."""
    instances = list(plan.owned_instances(owner, site).values())[::-1]
    dependencies = [_recorded_dependencies(instance) for instance in instances]
    services = []
    for instance, after in zip(instances, dependencies, strict=True):
        name = instance["config"].get(SERVICE, instance["name"])
        is_job = is_awaited_job(name, dependencies)
        services.append(Service(name=name, instance=instance["name"], after=after, is_job=is_job))
    return Stack(owner=owner, services=tuple(services), volumes={}, networks={}, forward=None, notes=())


def _recorded_dependencies(instance: Json) -> dict[str, Dependency]:
    try:
        recorded = json.loads(instance["config"].get(DEPENDS_ON) or "{}")
        return {name: Dependency(*entry) for name, entry in recorded.items()}
    except (ValueError, TypeError, AttributeError):
        raise ApiError(
            f'{instance["name"]} has an invalid {DEPENDS_ON}. To repair it, run "lxd-node compose up"'
        ) from None
