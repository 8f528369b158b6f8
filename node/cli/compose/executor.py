"""Carry out the steps of a plan."""

import tempfile
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import local_files, plan
from lxdnode.node.cli.compose.local_files import Content
from lxdnode.node.cli.compose.model import IMAGE, PENDING, PULLED, Json, Service, Site, Stack
from lxdnode.node.cli.compose.plan import Step
from lxdnode.node.cli.compose.project import Project
from lxdnode.node.cli.oci_images import image_source
from lxdnode.node.cli.output import escape_unprintable, progress

_POLL_INTERVAL = 0.25
_SETTLE_TIME = 1.0
"""Seconds after the last start in which a program that exits at once is noticed."""
_REPORT_TIME = 10.0
"""Seconds in which the exit status of a stopped instance is expected."""
_MAX_RESTARTS = 3
"""Restarts in a row after which a service counts as failed. The daemon warns from then on."""


def delete(project: Project, site: Site, step: Step) -> None:
    """Carry out a step that deletes an object of `site`."""
    if step.kind == "instance":
        project.stop(site.instances[step.name])
        url = project.url("instances", step.name)
    elif step.kind == "volume":
        volume = site.volumes[step.name]
        member = site.member and volume["location"]
        url = project.url("storage-pools", volume["pool"], "volumes", "custom", step.name, target=member)
    elif step.kind == "forward":
        network = next(one["network"] for one in site.forwards if one["listen_address"] == step.name)
        url = project.url("networks", network, "forwards", step.name)
    else:
        url = project.url("networks", step.name)
    project.client.request("DELETE", url)


def carry_out(steps: Iterable[Step], action: Callable[[Step], None]) -> None:
    """Apply `action` to each step, and name the step in its error."""
    for step in steps:
        try:
            action(step)
        except (ApiError, OSError) as error:
            raise ApiError(
                f"Failed to {replace(step, detail='')}: {error}\nOnce that is solved, repeat the command to continue"
            ) from error


class Executor:
    """Brings up a stack.

    Args:
        survey: Returns the stack, what its project has, and the steps that are left, as they are at that moment.
    """

    def __init__(self, project: Project, survey: Callable[[], tuple[Stack, Site, list[Step]]]) -> None:
        self._project = project
        self._client = project.client
        self._survey = survey
        self._started: list[Service] = []
        self._last_start = 0.0

    def up(self, stack: Stack, site: Site, steps: list[Step]) -> None:
        """Carry out a plan, which is made again whenever more has become known."""
        # New instances come first, stopped and without volumes. That downloads their images before anything is
        # interrupted, and tells their members, addresses, users and VOLUME paths.
        count = max((number for number, step in enumerate(steps, 1) if _is_creation(step)), default=0)
        if count:
            self._run(stack, site, steps[:count])
            stack, site, steps = self._survey()
        self._run(stack, site, [step for step in steps if step.kind != "forward" and not _is_cleanup(step)])
        # A new NIC has its address now, and a new image may have other users and VOLUME paths.
        stack, site, steps = self._survey()
        self._run(stack, site, [step for step in steps if step.action not in ("start", "update")])
        self._check_started()

    def _run(self, stack: Stack, site: Site, steps: list[Step]) -> None:
        instances = dict(site.instances)
        carry_out(steps, partial(self._step, stack, replace(site, instances=instances), instances))

    def _step(self, stack: Stack, site: Site, instances: dict[str, Json], step: Step) -> None:
        if step.action == "delete":
            delete(self._project, site, step)
        elif step.kind == "network":
            self._network(stack.networks[step.name], site, step)
        elif step.kind == "volume":
            self._create_volume(stack, site, step.name)
        elif step.kind == "forward":
            self._forward(dict(stack.forward or {}), step)
        else:
            service = next(one for one in stack.services if one.instance == step.name)
            if step.action == "create":
                instances[step.name] = self._create_instance(stack, site, service)
            elif step.action == "change":
                self._change(stack, service)
            elif step.action == "update":
                self._update(service)
            else:
                self._start(stack, service)

    def _network(self, config: dict[str, str], site: Site, step: Step) -> None:
        if step.action == "create":
            body = {"name": step.name, "type": "overlay", "config": config}
            self._client.request("POST", self._project.url("networks"), body)
        else:
            changes = plan.network_changes(config, site.networks[step.name])
            self._client.request("PATCH", self._project.url("networks", step.name), {"config": changes})

    def _forward(self, forward: Json, step: Step) -> None:
        path = ("networks", forward.pop("network"), "forwards")
        if step.action == "create":
            self._client.request("POST", self._project.url(*path), forward)
        else:
            self._client.request("PATCH", self._project.url(*path, step.name), forward)

    def _create_volume(self, stack: Stack, site: Site, name: str) -> None:
        volume = stack.volumes[name]
        user = next(service for service in stack.services if name in service.volumes)
        body: object = {"name": name, "config": volume.config}
        if volume.content:
            body = local_files.pack(volume.content, name, volume.config)
        elif volume.text:
            with tempfile.TemporaryDirectory() as directory:
                path = Path(directory, local_files.FILE)
                path.write_text(volume.text)
                body = local_files.pack(Content(str(path), (0, 0, 0o644)), name, volume.config)
        member = site.member and site.instances[user.instance]["location"]
        url = self._project.url("storage-pools", volume.pool, "volumes", "custom", target=member)
        with progress(f"Creating {name}"):
            self._client.request("POST", url, body)

    def _create_instance(self, stack: Stack, site: Site, service: Service) -> Json:
        _create_host_paths(service)
        # If `up` ends before the volumes are attached, a reboot must not start the service without its data.
        bare = replace(
            service,
            config={key: value for key, value in service.config.items() if key != "boot.autostart"},
            devices={name: device for name, device in service.devices.items() if "pool" not in device},
        )
        config = {IMAGE: service.image}
        if not plan.owned_instances(stack.owner, site):
            kept = plan.kept_volumes(stack, site)
            # The daemon places the first instance, and with it the stack, where this disk is. A restricted client
            # may not name that member. The step that attaches the service's own volumes removes the disk.
            for volume in kept[:1]:
                disk = {"type": "disk", "pool": volume["pool"], "source": volume["name"], "path": "/.placement"}
                bare.devices["placement"] = disk | {"readonly": "true"}
            # Protection usually comes last. But the volume of a protected instance admits only protected ones.
            if stack.wants_protection and any(volume.get("used_by") for volume in kept):
                config["cluster.failover"] = "true"
        body = plan.merged(bare, {"config": config, "devices": {}})
        body |= {"name": service.instance, "source": image_source(service.image)}
        member = site.member if any(other.uses_host for other in stack.services) else ""
        self._project.run(f"Creating {service.instance}", self._project.url("instances", target=member), body)
        return dict(self._project.get("instances", service.instance))

    def _change(self, stack: Stack, service: Service) -> None:
        _create_host_paths(service)
        instance = self._project.get("instances", service.instance)
        needs_restart = plan.needs_restart(plan.differences(service, instance))
        if needs_restart:
            # If this is interrupted, the instance is stopped, and the next plan starts it.
            self._project.stop(instance)
            instance = self._project.get("instances", service.instance) | {"status": instance["status"]}
        body = instance | plan.merged(service, instance)
        has_run = "volatile.last_state.power" in instance["config"]
        if needs_restart and service.is_job and has_run:
            body["config"][PENDING] = "true"
        self._client.request("PUT", self._project.url("instances", service.instance), body)
        if needs_restart and instance["status"] != "Stopped" and not service.is_job:
            self._start(stack, service)

    def _update(self, service: Service) -> None:
        if service.is_job:
            self._project.stop(self._project.get("instances", service.instance))
            self._project.set_keys(service.instance, {PENDING: "true"})
        url = self._project.url("instances", service.instance, "update")
        self._project.run(f"Updating {service.instance}", url, {"reference": service.image})
        self._project.set_keys(service.instance, {IMAGE: service.image, PULLED: ""})

    def _start(self, stack: Stack, service: Service) -> None:
        for other in stack.services:
            if service.after.get(other.name) == "service_healthy":
                with progress(f"Waiting until {other.name} is healthy"):
                    _wait(partial(self._is_healthy, other))
        if self._project.get("instances", service.instance)["status"] == "Stopped":
            self._client.request("PUT", self._project.url("instances", service.instance, "state"), {"action": "start"})
        if service.is_job:
            with progress(f"Waiting until {service.name} has completed"):
                _wait(partial(self._has_completed, service))
            self._project.set_keys(service.instance, {PENDING: ""})
        else:
            self._started.append(service)
            self._last_start = time.monotonic()

    def _has_completed(self, service: Service) -> bool:
        """Return whether a service has exited with 0, or raise ApiError if it has failed for good."""
        instance = self._project.get("instances", service.instance)
        failure = instance.get("failure") or {}
        if failure.get("is_restarting") and failure["restarts"] < _MAX_RESTARTS:
            return False
        status = _exit_status(instance)
        if status or (failure and status == 0):
            raise ApiError(_exit_message(service, status))
        if failure:
            raise ApiError(f'"{service.name}" has failed: {failure["reason"]}')
        return status == 0

    def _is_healthy(self, service: Service) -> bool:
        """Return whether a service is healthy, or raise ApiError if it will not become so."""
        state = self._project.get("instances", service.instance, "state")
        if state["status"] != "Running":
            if self._has_completed(service):
                raise ApiError(_exit_message(service, 0))
            return False
        if "health" not in state:
            raise ApiError(f'"{service.name}" has no health check. Add one, or wait for service_started')
        if state["health"]["status"] == "unhealthy":
            raise ApiError(f'"{service.name}" is unhealthy. See "lxd-node health {service.instance}"')
        return bool(state["health"]["status"] == "healthy")

    def _check_started(self) -> None:
        time.sleep(max(0.0, self._last_start + _SETTLE_TIME - time.monotonic()))
        failures = []
        for service in self._started:
            instance = self._project.get("instances", service.instance)
            deadline = time.monotonic() + _REPORT_TIME
            while instance["status"] == "Stopped" and _exit_status(instance) is None and time.monotonic() < deadline:
                time.sleep(_POLL_INTERVAL)
                instance = self._project.get("instances", service.instance)
            status = _exit_status(instance)
            if status or (status == 0 and instance.get("failure")):
                failures.append(_exit_message(service, status))
            elif instance["status"] == "Stopped":
                click.echo(escape_unprintable(f"{service.name} has ended"))
        if failures:
            raise ApiError("\n".join(dict.fromkeys(failures)))


def _create_host_paths(service: Service) -> None:
    """Create the missing directories that a service mounts from this host, as Docker does."""
    for device in service.devices.values():
        if device.get("source", "").startswith("/") and not Path(device["source"]).exists():
            Path(device["source"]).mkdir(parents=True)


def _wait(is_done: Callable[[], bool]) -> None:
    while not is_done():
        time.sleep(_POLL_INTERVAL)  # Events need a WebSocket, which this client does not speak.


def _exit_status(instance: Json) -> int | None:
    """Return how an instance has ended since it was last started by a client, or None.

    The key alone does not tell: it outlasts a start, and is replaced a moment after the instance shows as stopped.
    """
    config = instance["config"]
    has_ended = instance.get("failure") or config.get("volatile.last_state.power") == "STOPPED"
    status = config.get("volatile.last_state.exit_status")
    return int(status) if has_ended and status else None


def _is_creation(step: Step) -> bool:
    return (step.action, step.kind) == ("create", "instance")


def _is_cleanup(step: Step) -> bool:
    return step.action == "delete" and step.kind != "instance"


def _exit_message(service: Service, status: int) -> str:
    return f'"{service.name}" has exited with status {status}. See "lxd-node compose logs {service.name}"'
