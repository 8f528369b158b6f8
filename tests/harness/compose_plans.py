"""Stacks and sites for tests of Compose's translation and plans, which need no daemon."""

import json
from dataclasses import replace
from typing import Any

from lxdnode.node.cli.compose import plan
from lxdnode.node.cli.compose.local_files import Content, LocalFiles
from lxdnode.node.cli.compose.model import (
    IMAGE,
    Json,
    Options,
    Owner,
    ProjectObjects,
    Stack,
    Volume,
)
from lxdnode.node.cli.compose.translation import translate

OWNER = Owner("shop")
NETWORK = OWNER.network_name("default")
SITE = ProjectObjects(
    profile={"eth0": {"type": "nic", "network": "lxdbr0"}},
    pool={"name": "fast", "driver": "btrfs", "config": {}},
    networks={"lxdbr0": {"name": "lxdbr0", "type": "bridge", "config": {}}},
    member="m1",
)
RESTRICTED = replace(SITE, project={"restricted": "true", "features.networks": "true"})
AFTER_JOB = {"depends_on": {"job": {"condition": "service_completed_successfully"}}}


class FakeFiles(LocalFiles):
    """A path with a dot is a file, and any other a directory."""

    def __init__(self, version: str = "1") -> None:
        self._version = version

    def kind(self, path: str) -> str:
        return "file" if "." in path or "localtime" in path else "directory"

    def version(self, content: Content) -> str:
        return self._version

    def resolve(self, path: str) -> str:
        return path

    def identity(self, directory: str) -> str:
        return "here"


def stack_of(
    services: Json, site: ProjectObjects = SITE, top: Json | None = None, version: str = "1", **options: Any
) -> Stack:
    """Translate the services of a file in /shop. `top` has its other sections, and `version` that of local files."""
    document = {"services": {name: {"image": "app"} | definition for name, definition in services.items()}} | (
        top or {}
    )
    return translate(document, replace(Options(owner=OWNER, directory="/shop"), **options), site, FakeFiles(version))


def brought_up(stack: Stack, site: ProjectObjects = SITE) -> ProjectObjects:
    """Return the site after a successful `up` on member m2."""
    instances = {}
    for service in stack.services:
        instance = plan.merged(service, {"config": {IMAGE: service.image, "volatile.base_image": "a"}, "devices": {}})
        state = {"status": "Stopped", "state": {"exit_status": 0}} if service.is_job else {"status": "Running"}
        instances[service.instance] = instance | state | {"name": service.instance, "location": "m2"}
    volumes = {
        name: {"name": name, "pool": volume.pool, "config": volume.config, "location": "m2"}
        for name, volume in stack.volumes.items()
    }
    networks = {name: {"name": name, "type": "overlay", "config": config} for name, config in stack.networks.items()}
    forwards = (stack.forward,) if stack.forward else ()
    return replace(
        site, instances=instances, volumes=volumes, networks={**site.networks, **networks}, forwards=forwards
    )


def text_of(volume: Volume) -> str:
    return volume.content.text if volume.content else ""


def image_of(fingerprint: str, tag: str = "latest", **defaults: object) -> Json:
    properties = {"oci.reference": f"docker.io/library/app:{tag}", "oci.config": json.dumps(defaults)}
    return {"fingerprint": fingerprint, "properties": properties}


def outline(steps: list[plan.Step]) -> list[str]:
    return [f"{step.action} {step.name if step.kind == 'instance' else step.kind}" for step in steps]


def disks(stack: Stack, service: int = 0) -> dict[str, dict[str, str]]:
    return {device["path"]: device for device in stack.services[service].devices.values() if device["type"] == "disk"}
