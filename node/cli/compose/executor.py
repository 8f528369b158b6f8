"""Carry out the steps that `plan` has listed for `compose up` or `down`, by sending requests to the API."""

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import copies, plan
from lxdnode.node.cli.compose.model import (
    IMAGE,
    PENDING,
    PULLED,
    UNFINISHED,
    Json,
    ProjectObjects,
    Service,
    Stack,
    Volume,
)
from lxdnode.node.cli.compose.plan import Step
from lxdnode.node.cli.compose.project import POLL_INTERVAL, Project, while_busy
from lxdnode.node.cli.oci_images import image_source
from lxdnode.node.cli.output import echo, escape_unprintable, progress

_Plan = tuple[Stack, ProjectObjects, list[Step]]
_SETTLE_TIME = 1.0
"""Seconds after the last start in which a program that exits at once is noticed."""
_REPORT_TIME = 10.0
"""Seconds in which the exit status of a stopped instance is expected."""
_MAX_RESTARTS = 3
"""Restarts in a row after which a service counts as failed. The daemon warns from then on."""


def delete(project: Project, site: ProjectObjects, step: Step) -> None:
    """Carry out a step that deletes an existing object of the project."""
    if step.kind == "instance" and site.instances[step.name].get("ephemeral"):
        project.delete_one_off(step.name)
        return
    if step.kind == "instance":
        project.stop(site.instances[step.name])
        url = project.url("instances", step.name)
    elif step.kind == "volume":
        volume = site.volumes[step.name]
        member = site.member and volume["location"]
        url = project.url("storage-pools", volume["pool"], "volumes", "custom", step.name, target=member)
    elif step.kind == "forward":
        network = next(forward["network"] for forward in site.forwards if forward["listen_address"] == step.name)
        url = project.url("networks", network, "forwards", step.name)
    else:
        url = project.url("networks", step.name)
    while_busy(partial(project.client.request, "DELETE", url))


def pull(project: Project, site: ProjectObjects, reference: str, instances: Iterable[str]) -> list[str]:
    """Pull an image for the named instances, and return the names of the existing instances that have another image."""
    fingerprint = project.pull(reference)
    outdated = []
    for name in (name for name in instances if name in site.instances):
        is_new = site.instances[name]["config"]["volatile.base_image"] != fingerprint
        project.set_keys(name, {PULLED: fingerprint if is_new else ""})
        outdated += [name] if is_new else []
    return outdated


def carry_out(steps: Iterable[Step], action: Callable[[Step], None]) -> None:
    """Call `action` for each step of a plan. If a step fails, raise an ApiError that names the step."""
    for step in steps:
        try:
            action(step)
        except (ApiError, OSError) as error:
            raise ApiError(
                f"Failed to {replace(step, detail='')}: "
                f"{error}\nFix this error, and then repeat the command to continue"
            ) from error


class Executor:
    """Creates, changes, starts and stops the services of a stack."""

    def __init__(self, project: Project) -> None:
        self._project = project
        self._client = project.client
        self._started: list[Service] = []
        self._last_start = 0.0

    def up(self, stack: Stack, site: ProjectObjects, steps: list[Step], survey: Callable[[], _Plan]) -> None:
        """Carry out a plan, and plan again whenever a step has revealed more, such as an instance's address.

        Args:
            survey: Returns the wanted stack, the project's existing objects, and the steps that currently remain.
        """

        def remaining() -> _Plan:
            stack, site, steps = survey()
            return stack, site, [step for step in steps if step.action != "pull"]

        if pulls := [step for step in steps if step.action == "pull"]:
            self.run(stack, site, pulls)
            stack, site, steps = remaining()
        # New instances come first, stopped and without volumes. That downloads their images before anything is
        # interrupted, and tells their members, addresses and VOLUME paths.
        count = max((number for number, step in enumerate(steps, 1) if _is_creation(step)), default=0)
        if count:
            self.run(stack, site, steps[:count])
            stack, site, steps = remaining()
        self.run(stack, site, [step for step in steps if step.kind != "forward" and not _is_cleanup(step)])
        stack, site, steps = remaining()  # A new NIC has its address now.
        self.run(stack, site, [step for step in steps if step.action not in ("start", "update")])
        self.check_started()

    def run(self, stack: Stack, site: ProjectObjects, steps: list[Step]) -> None:
        """Carry out the given steps without planning again."""
        instances = dict(site.instances)
        carry_out(steps, partial(self._step, stack, replace(site, instances=instances), instances))

    def _step(self, stack: Stack, site: ProjectObjects, instances: dict[str, Json], step: Step) -> None:
        if step.action == "delete":
            delete(self._project, site, step)
        elif step.action == "pull":
            users = [service.instance for service in stack.services if service.image == step.name]
            pull(self._project, site, step.name, users)
        elif step.kind == "network":
            self._network(stack.networks[step.name], site, step)
        elif step.action == "bind":
            self._create_volume(stack.bound[step.name], site.member)
        elif step.action == "unbind":
            delete(self._project, site, Step("delete", "volume", stack.unbound[step.name]))
        elif (step.action, step.kind) == ("create", "volume"):
            user = next(service for service in stack.services if step.name in service.volumes)
            self._create_volume(stack.volumes[step.name], site.member and site.instances[user.instance]["location"])
        elif step.kind == "volume":
            self._apply_edits(stack, site, stack.volumes[step.name])
        elif step.kind == "forward":
            self._forward(dict(stack.forward or {}), step)
        else:
            service = next(candidate for candidate in stack.services if candidate.instance == step.name)
            if step.action == "create":
                instances[step.name] = self._create_instance(stack, site, service)
            elif step.action == "change":
                self._change(stack, service)
            elif step.action == "update":
                self._update(stack, site, service)
            elif step.action == "stop":
                self._project.stop(site.instances[step.name])
            elif step.action == "restart":
                self.await_dependencies(stack, service)
                self._project.stop(site.instances[step.name])
                self._start(stack, service)
            else:
                self._start(stack, service)

    def _network(self, config: dict[str, str], site: ProjectObjects, step: Step) -> None:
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

    def _create_volume(self, volume: Volume, member: str) -> None:
        url = self._project.url("storage-pools", volume.pool, "volumes", "custom", target=member)
        if volume.content:
            copies.create(self._project, url, volume, volume.content)
        else:
            self._client.request("POST", url, {"name": volume.name, "config": volume.config})

    def _apply_edits(self, stack: Stack, site: ProjectObjects, volume: Volume) -> None:
        """Write local edits to a copy. Its services run on, and are restarted by a later step or a later `up`."""
        copies.check_still_stopped(self._project, volume)
        for name, instance in plan.owned_instances(stack.owner, site).items():
            if plan.sees_edits(volume, instance["devices"]):
                while_busy(partial(self._project.set_keys, name, {PENDING: "true"}))
        instances = site.instances.values()
        mounted = {path for instance in instances for path in plan.mounted_paths(volume.name, instance["devices"])}
        copies.apply(self._project, volume, mounted)

    def _create_instance(self, stack: Stack, site: ProjectObjects, service: Service) -> Json:
        _create_host_paths(service)
        # If `up` ends before the volumes are attached, nothing may start the service without its data.
        bare = replace(
            service,
            config=service.config | {UNFINISHED: "true"},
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
            if stack.wants_protection and not service.is_one_off and any(volume.get("used_by") for volume in kept):
                config["cluster.failover"] = "true"
        body = plan.merged(bare, {"config": config, "devices": {}})
        # A one-off gets the image of its service.
        image = site.image_for(stack.owner.instance_name(service.name), service.image)
        source = {"type": "image", "fingerprint": image["fingerprint"]} if image else image_source(service.image)
        body |= {"name": service.instance, "source": source, "ephemeral": service.is_one_off}
        member = site.member if any(other.uses_host for other in stack.services) else ""
        self._project.run(f"Creating {service.instance}", self._project.url("instances", target=member), body)
        return dict(self._project.get("instances", service.instance))

    def _change(self, stack: Stack, service: Service) -> None:
        _create_host_paths(service)
        instance = self._project.get("instances", service.instance)
        needs_restart = plan.needs_restart(plan.differences(service, instance))
        was_running = instance["status"] != "Stopped"
        if needs_restart:
            # If this is interrupted, the instance is stopped, and the next plan starts it.
            self._project.stop(instance)
            instance = self._project.get("instances", service.instance)
        body = instance | plan.merged(service, instance)
        has_run = "volatile.last_state.power" in instance["config"]
        if needs_restart and service.is_job and has_run:
            body["config"][PENDING] = "true"
        while_busy(partial(self._client.request, "PUT", self._project.url("instances", service.instance), body))
        if needs_restart and was_running and not service.is_job:
            self._start(stack, service)

    def _update(self, stack: Stack, site: ProjectObjects, service: Service) -> None:
        """Give an instance its new image and its new settings, which the daemon applies and rolls back as one."""
        image = site.image_for(service.instance, service.image)
        if image is None:
            raise ApiError(f"The image {service.image} has been deleted. Repeat the command to pull it again")
        _create_host_paths(service)
        if service.is_job:
            self._project.stop(site.instances[service.instance])
        elif site.instances[service.instance]["status"] != "Stopped":
            self.await_dependencies(stack, service)
        body = plan.patch(service, self._project.get("instances", service.instance))
        keys = {IMAGE: service.image, PULLED: ""} | {PENDING: "true" if service.is_job else ""}
        body["config"] |= keys
        body["fingerprint"] = image["fingerprint"]
        url = self._project.url("instances", service.instance, "update")
        if not while_busy(partial(self._project.run, f"Updating {service.instance}", url, body))["updated"]:
            self._change(stack, service)  # It had that image already, as after "lxd-node update".
            self._project.set_keys(service.instance, keys)

    def await_dependencies(self, stack: Stack, service: Service) -> None:
        """Wait for the dependencies that must be healthy before `service` starts, or raise ApiError."""
        for other in stack.services:
            if other.name in service.after and service.after[other.name].condition == "service_healthy":
                with progress(f"Waiting until {other.name} is healthy"):
                    _wait(partial(self._is_healthy, other))

    def _start(self, stack: Stack, service: Service) -> None:
        self.await_dependencies(stack, service)
        instance = self._project.get("instances", service.instance)
        if PENDING in instance["config"] and instance["status"] == "Stopped" and not service.is_job:
            while_busy(partial(self._project.set_keys, service.instance, {PENDING: ""}))
        self._project.start(service.instance)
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
        is_retried = failure.get("is_restarting") or (failure and instance["status"] != "Stopped")
        if is_retried and failure["restarts"] < _MAX_RESTARTS:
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
            raise ApiError(
                f'"{service.name}" has no health check. '
                "Add a healthcheck, or use the condition service_started in depends_on"
            )
        if state["health"]["status"] == "unhealthy":
            command = shell_command("lxd-node health", service.instance)
            raise ApiError(f'"{service.name}" is unhealthy. See "{command}"')
        return bool(state["health"]["status"] == "healthy")

    def check_started(self) -> None:
        """Raise ApiError if a service has failed right after it was started."""
        time.sleep(max(0.0, self._last_start + _SETTLE_TIME - time.monotonic()))
        failures = []
        for service in self._started:
            instance = self._project.get("instances", service.instance)
            deadline = time.monotonic() + _REPORT_TIME
            while instance["status"] == "Stopped" and _exit_status(instance) is None and time.monotonic() < deadline:
                time.sleep(POLL_INTERVAL)
                instance = self._project.get("instances", service.instance)
            status = _exit_status(instance)
            if status or (status == 0 and instance.get("failure")):
                failures.append(_exit_message(service, status))
            elif instance["status"] == "Stopped":
                echo(escape_unprintable(f"{service.name} has ended"))
        if failures:
            raise ApiError("\n".join(dict.fromkeys(failures)))


def _create_host_paths(service: Service) -> None:
    """Create the missing directories that a service mounts from this host, as Docker does."""
    for device in service.devices.values():
        if device.get("source", "").startswith("/") and not Path(device["source"]).exists():
            Path(device["source"]).mkdir(parents=True)


def _wait(is_done: Callable[[], bool]) -> None:
    while not is_done():
        time.sleep(POLL_INTERVAL)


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
    command = shell_command("lxd-node compose logs", service.name)
    return f'"{service.name}" has exited with status {status}. See "{command}"'
