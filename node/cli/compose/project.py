"""Read and change the objects of one project through the API."""

from collections.abc import Collection, Mapping
from typing import Any
from urllib.parse import quote, urlencode

from lxdnode.node.cli import protect
from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.cli.compose import plan
from lxdnode.node.cli.compose.model import GRACE, SERVICE, Json, Owner, Site
from lxdnode.node.cli.output import progress

_DEFAULT_GRACE = 10
_MAX_ACCOUNTS_SIZE = 4 << 20
"""Bytes to read of /etc/passwd and /etc/group, which a container can make larger than the host's memory."""


class Project:
    """The project of a stack. A `path` is a sequence of the components after /1.0, which need no escaping."""

    def __init__(self, client: Client, owner: Owner) -> None:
        self.client = client
        self.owner = owner

    def url(self, *path: str, **query: str) -> str:
        """Return the URL of an object. Empty parameters are left out."""
        parameters = {"project": self.owner.project} | {key: value for key, value in query.items() if value}
        return f"/1.0/{'/'.join(quote(part, safe='') for part in path)}?{urlencode(parameters)}"

    def get(self, *path: str, **query: str) -> Any:
        """Return an object or a list."""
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

    def set_volume_keys(self, site: Site, volume: Json, keys: Mapping[str, str]) -> None:
        """Set keys of a custom volume of `site`. An empty value unsets a key."""
        member = site.member and volume["location"]
        url = self.url("storage-pools", volume["pool"], "volumes", "custom", volume["name"], target=member)
        self.client.request("PATCH", url, {"config": keys})

    def stop(self, instance: Json) -> None:
        """Stop an instance as Docker does: by its stop signal, and by force after its grace period."""
        url = self.url("instances", instance["name"], "state")
        timeout = int(instance["config"].get(GRACE) or _DEFAULT_GRACE)
        for body in ({"timeout": max(timeout, 1)}, {"force": True}):
            if self.client.request("GET", url)["status"] == "Stopped":
                return
            try:
                self.client.request("PUT", url, {"action": "stop", **body})
            except ApiError:
                if "force" in body and self.client.request("GET", url)["status"] != "Stopped":
                    raise

    def observe(self, named_users: Collection[str] = ()) -> Site:
        """Return what the project has.

        Args:
            named_users: The services whose /etc/passwd and /etc/group are needed.
        """
        owns = self.owner.owns
        server = self.client.request("GET", "/1.0")
        is_clustered = server["environment"]["server_clustered"]
        profile = self.get("profiles", "default")["devices"]
        pool = next((one["pool"] for one in profile.values() if one.get("path") == "/" and "pool" in one), "")
        instances = {one["name"]: one for one in self.get("instances", recursion="1")}
        accounts: dict[tuple[str, str], str] = {}
        for name, instance in instances.items():
            if owns(instance):
                instance["state"] = self._state(instance)
                if instance["config"].get(SERVICE) in named_users:
                    accounts |= {(name, table): self._read(name, f"/etc/{table}") for table in ("passwd", "group")}
        # Members can have volumes of the same name. The stack's own comes last, and so replaces the others.
        volumes = sorted(self.get("storage-volumes", "custom", recursion="1"), key=owns)
        networks = {one["name"]: one for one in self.get("networks", recursion="1") if one["managed"]}
        used = {nic.get("network") for one in filter(owns, instances.values()) for nic in one["devices"].values()}
        forwards = []
        addresses: dict[tuple[str, str], list[str]] = {}
        for name, network in networks.items():
            if owns(network):
                forwards += [one | {"network": name} for one in self.get("networks", name, "forwards", recursion="1")]
            if name in used and network["type"] == "overlay":
                for lease in sorted(self.get("networks", name, "leases"), key=lambda lease: lease["address"]):
                    addresses.setdefault((name, lease["hostname"]), []).append(lease["address"])
        is_protected = plan.is_protected(self.owner, Site(instances=instances))
        problems = () if is_protected else protect.failover_problems(self.client, self.owner.project, [pool])
        return Site(
            project=self.get("projects", self.owner.project)["config"],
            profile=profile,
            pool=self.get("storage-pools", pool) if pool else {},
            failover_problems=tuple(problems),
            member=server["environment"]["server_name"] if is_clustered else "",
            instances=instances,
            volumes={one["name"]: one for one in volumes if "/" not in one["name"]},
            networks=networks,
            forwards=tuple(forwards),
            addresses=addresses,
            accounts=accounts,
        )

    def _state(self, instance: Json) -> Json:
        """Return an instance's state, which is empty if its member is offline."""
        return {} if instance["status"] == "Error" else dict(self.get("instances", instance["name"], "state"))

    def _read(self, instance: str, path: str) -> str:
        try:
            url = self.url("instances", instance, "files", path=path)
            return self.client.fetch(url, _MAX_ACCOUNTS_SIZE).decode(errors="replace")
        except ApiError as error:
            if error.code != 404:
                raise
            return ""
