"""Helpers for tests of projects."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from tests.harness.daemons import Daemon
from tests.harness.servers import PROFILE

SHARED_IMAGES = {"features.images": "false"}
INHERITS_ALL = SHARED_IMAGES | {"features.profiles": "false", "features.storage.volumes": "false"}


@contextmanager
def temporary_project(member: Daemon, name: str, config: Mapping[str, str] = SHARED_IMAGES) -> Iterator[str]:
    """Create a project whose default profile has a root disk and a NIC. On exit, delete it with its contents."""
    member.post("/1.0/projects", {"name": name, "config": dict(config)})
    if config.get("features.profiles") != "false":
        member.put(f"/1.0/profiles/default?project={name}", PROFILE)
    try:
        yield name
    finally:
        delete_containers(member, name)
        for url in member.get(f"/1.0/projects/{name}")["used_by"]:
            if not url.startswith("/1.0/profiles/default?"):
                member.delete(url)
        member.delete(f"/1.0/projects/{name}")


def delete_containers(member: Daemon, project: str) -> None:
    """Stop and delete all containers of a project."""
    for container in member.get(f"/1.0/instances?recursion=1&project={project}"):
        if container["status"] == "Running":
            member.put(f"/1.0/instances/{container['name']}/state?project={project}", {"action": "stop", "force": True})
        member.delete(f"/1.0/instances/{container['name']}?project={project}")


def create(member: Daemon, project: str, name: str, fingerprint: str = "", target: str = "", **fields: Any) -> Any:
    """Create a container from an image, or an empty one."""
    source = {"type": "image", "fingerprint": fingerprint} if fingerprint else {"type": "none"}
    return member.post(f"/1.0/instances?project={project}&target={target}", {"name": name, "source": source, **fields})


def lxc(member: Daemon, project: str, command: str) -> str:
    """Run an `lxc` command, whose arguments contain no spaces, in a project and return its output."""
    return member.lxc("--project", project, *command.split()).stdout.decode()


def write_note(member: Daemon, project: str, name: str, text: str, path: str = "/note") -> None:
    """Write a file in a container."""
    member.call("POST", f"/1.0/instances/{name}/files?path={path}&project={project}", text.encode())


def read_note(member: Daemon, project: str, name: str, path: str = "/note") -> str:
    """Return the content of a file in a container."""
    return member.request("GET", f"/1.0/instances/{name}/files?path={path}&project={project}")[2].decode()


def findings(member: Daemon) -> list[str]:
    """Return the types of what the doctor's check of project limits finds on a member."""
    report = json.loads(member.command("doctor", "--format", "json", check=False).stdout)
    return [finding["type"] for finding in report["findings"] if finding["check"] == "project-limits"]
