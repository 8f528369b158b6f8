"""Read and change the objects of one project through the API."""

import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

from lxdnode.drivers.oci.invocation import MAX_DATABASE_SIZE
from lxdnode.node.cli import protect
from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.cli.compose import plan
from lxdnode.node.cli.compose.model import GRACE, Json, Owner, ProjectObjects
from lxdnode.node.cli.oci_images import image_source
from lxdnode.node.cli.output import progress

T = TypeVar("T")
_DEFAULT_GRACE = 10
_BUSY_TIMEOUT = 60.0
"""Seconds for which a request is repeated while its instance is being started or stopped by someone else."""
POLL_INTERVAL = 0.25
"""Seconds between two polls of an instance. This client polls because it cannot open a WebSocket for events."""


def while_busy(request: Callable[[], T]) -> T:
    """Send a request, and repeat it for as long as the instance is busy with an automatic restart."""
    deadline = time.monotonic() + _BUSY_TIMEOUT
    while True:
        try:
            return request()
        except ApiError as error:
            if not re.search('is busy running a "(start|stop|restart)"', str(error)) or time.monotonic() > deadline:
                raise
        time.sleep(POLL_INTERVAL)


def _is_pulled(image: Json) -> bool:
    source = image.get("update_source") or {}
    reference = f"{source.get('server', '').removeprefix('https://')}/{source.get('alias')}"
    return source.get("protocol") == "oci" and reference == image["properties"].get("oci.reference")


class Project:
    """API client for the project of a stack. A `path` argument is the parts of a URL after /1.0, not yet escaped."""

    def __init__(self, client: Client, owner: Owner) -> None:
        self.client = client
        self.owner = owner

    def url(self, *path: str, **query: str) -> str:
        """Return the URL of an object. Empty parameters are left out."""
        parameters = {"project": self.owner.project} | {key: value for key, value in query.items() if value}
        return f"/1.0/{'/'.join(quote(part, safe='') for part in path)}?{urlencode(parameters)}"

    def get(self, *path: str, **query: str) -> Any:
        """Send a GET request for the URL with these parts, and return the object or list from the response."""
        return self.client.request("GET", self.url(*path, **query))

    def run(self, title: str, url: str, body: object) -> Any:
        """POST a request that starts an operation, show its progress, and return its metadata."""
        with progress(title) as show:

            def display(metadata: Json) -> None:
                show(metadata.get("download_progress") or metadata.get("update_progress", ""))

            return self.client.wait(self.client.start("POST", url, body), display)

    def set_keys(self, instance: str, keys: Mapping[str, str]) -> None:
        """Set keys of an instance. An empty value unsets a key."""
        self.client.request("PATCH", self.url("instances", instance), {"config": keys})

    def set_volume_keys(self, site: ProjectObjects, volume: Json, keys: Mapping[str, str]) -> None:
        """Set configuration keys of an existing custom volume. An empty value unsets a key."""
        member = site.member and volume["location"]
        url = self.url("storage-pools", volume["pool"], "volumes", "custom", volume["name"], target=member)
        self.client.request("PATCH", url, {"config": keys})

    def pull(self, reference: str) -> str:
        """Download the current image of a reference, unless the project has it, and return its fingerprint."""
        body = {"source": image_source(reference)}
        return str(self.run(f"Pulling {reference}", self.url("images"), body)["fingerprint"])

    def start(self, name: str) -> None:
        """Start an instance, unless it is running or an automatic restart gets there first."""
        url = self.url("instances", name, "state")
        if self.client.request("GET", url)["status"] != "Stopped":
            return
        try:
            while_busy(partial(self.client.request, "PUT", url, {"action": "start"}))
        except ApiError as error:
            if "is already running" not in str(error):
                raise

    def stop(self, instance: Json) -> None:
        """Stop an instance as Docker does: by its stop signal, and by force after its grace period.

        That also cancels an automatic restart.
        """
        url = self.url("instances", instance["name"], "state")
        timeout = int(instance["config"].get(GRACE) or _DEFAULT_GRACE)
        for body in ({"timeout": max(timeout, 1)}, {"force": True}):
            if self._stays_stopped(url):
                return
            try:
                while_busy(partial(self.client.request, "PUT", url, {"action": "stop", **body}))
                return
            except ApiError as error:
                if "is already stopped" in str(error):
                    return
                if "force" in body and not self._stays_stopped(url):
                    raise

    def _stays_stopped(self, state_url: str) -> bool:
        state = self.client.request("GET", state_url)
        return state["status"] == "Stopped" and not (state.get("failure") or {}).get("is_restarting")

    def delete_one_off(self, name: str) -> None:
        """Kill and delete a temporary container of `compose run`, if it still exists.

        A container that has been started is deleted by the daemon as soon as it stops.
        """
        url = self.url("instances", name)
        with suppress(ApiError):  # It is stopped or gone. Otherwise, the deletion reports the problem.
            self.client.request("PUT", self.url("instances", name, "state"), {"action": "stop", "force": True})
        try:
            if self.client.exists(url):
                while_busy(partial(self.client.request, "DELETE", url))
        except ApiError:
            if self.client.exists(url):
                raise

    def observe(self) -> ProjectObjects:
        """Fetch and return the existing objects of the project."""
        owns = self.owner.owns
        server = self.client.request("GET", "/1.0")
        is_clustered = server["environment"]["server_clustered"]
        profile = self.get("profiles", "default")["devices"]
        pool = next(
            (device["pool"] for device in profile.values() if device.get("path") == "/" and "pool" in device), ""
        )
        instances = {instance["name"]: instance for instance in self.get("instances", recursion="1")}
        for instance in filter(owns, instances.values()):
            instance["state"] = self._state(instance)
        # Any client can set an image's properties, but only a pull sets its source.
        images = [image for image in self.get("images", recursion="1") if _is_pulled(image)]
        # Members can have volumes of the same name. The stack's own comes last, and so replaces the others.
        volumes = sorted(self.get("storage-volumes", "custom", recursion="1"), key=owns)
        networks = {network["name"]: network for network in self.get("networks", recursion="1") if network["managed"]}
        used = {
            nic.get("network") for instance in filter(owns, instances.values()) for nic in instance["devices"].values()
        }
        forwards = []
        addresses: dict[tuple[str, str], list[str]] = {}
        for name, network in networks.items():
            if owns(network):
                forwards += [
                    forward | {"network": name} for forward in self.get("networks", name, "forwards", recursion="1")
                ]
            if name in used and network["type"] == "overlay":
                for lease in sorted(self.get("networks", name, "leases"), key=lambda lease: lease["address"]):
                    addresses.setdefault((name, lease["hostname"]), []).append(lease["address"])
        is_protected = plan.is_protected(self.owner, ProjectObjects(instances=instances))
        problems = () if is_protected else protect.failover_problems(self.client, self.owner.project, [pool])
        return ProjectObjects(
            project=self.get("projects", self.owner.project)["config"],
            profile=profile,
            pool=self.get("storage-pools", pool) if pool else {},
            failover_problems=tuple(problems),
            member=server["environment"]["server_name"] if is_clustered else "",
            api_ports=frozenset(address.rpartition(":")[2] for address in server["environment"].get("addresses") or ()),
            instances=instances,
            volumes={volume["name"]: volume for volume in volumes if "/" not in volume["name"]},
            networks=networks,
            forwards=tuple(forwards),
            addresses=addresses,
            images=tuple(sorted(images, key=lambda image: datetime.fromisoformat(image["uploaded_at"]), reverse=True)),
        )

    def _state(self, instance: Json) -> Json:
        """Return an instance's state, which is empty if its member is offline."""
        return {} if instance["status"] == "Error" else dict(self.get("instances", instance["name"], "state"))

    def read_accounts(self, instance: str, path: str) -> str:
        """Return the text of an instance's /etc/passwd or /etc/group, or "" if it has no such file."""
        try:
            url = self.url("instances", instance, "files", path=path)
            return self.client.fetch(url, MAX_DATABASE_SIZE).decode(errors="replace")
        except ApiError as error:
            if error.code != 404:
                raise
            return ""
