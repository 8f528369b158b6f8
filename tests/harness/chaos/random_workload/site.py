"""The cluster of the workload, real or simulated: three members with two pools, the trash and a backup target."""

import itertools
import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any, ClassVar, TypeVar

from tests.harness import failover, offsite
from tests.harness.chaos.random_workload.model import FAST, LIMITED, POOLS, PROFILE, PROJECTS, Item, Limits
from tests.harness.daemons import IMAGE_COPIES, ApiError, Daemon, error_text, scaled_timeout

_TARGET = f"{offsite.TARGETS}/vault"
_UPLOAD = "3Mbit"
_DOWNLOAD = "8Mbit"
"""With these bandwidths, a transfer takes a second or more, in which other operations and schedules overlap it."""
NETWORK = "wlnet"
NIC = {"type": "nic", "network": NETWORK, "name": "eth0"}
"""The device `eth0`, on the only overlay."""
IMAGE = {"type": "image", "alias": "busybox"}
OFTEN = "@yearly"
"""The schedule that these daemons run every few seconds."""
SCHEDULE_INTERVAL = 5
_MEBIBYTES = 32
SIZE = f"{_MEBIBYTES}MiB"
"""The size of every root disk and volume, so that a disk limit is a number of objects."""
_IDLE = "trap exit TERM; while :; do sleep 1000 & wait; done"
APPLICATIONS = {"one": _IDLE, "two": _IDLE, "bad": "for d in /mnt/d*; do rm -f $d/m*; echo > $d/mjunk; done; exit 1"}
"""The commands of the images `app:TAG`. The bad one damages its volumes, which the rollback of an update must undo."""
T = TypeVar("T")


def call(member: Daemon, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
    """Send a request, and return its metadata or that of its finished operation.

    Raises:
        ApiError: The code is 0 if the connection failed.
    """
    try:
        result = member.call(method, path, body, headers, timeout=180)
    except (OSError, HTTPException, json.JSONDecodeError) as error:
        raise ApiError(f"connection: {error!r}", 0) from None
    return result["metadata"] or {} if isinstance(result, dict) and "may_cancel" in result else result


def edit(member: Daemon, path: str, change: Callable[[dict[str, Any]], object]) -> Any:
    """Read an object, apply `change` to it and write it back, unless it has been changed meanwhile. See `call`."""
    try:
        status, headers, data = member.request("GET", path)
        envelope = json.loads(data)
    except (OSError, HTTPException, json.JSONDecodeError) as error:
        raise ApiError(f"connection: {error!r}", 0) from None
    if status >= 400:
        raise ApiError(error_text(envelope), status)
    change(envelope["metadata"])
    return call(member, "PUT", path, envelope["metadata"], {"if-match": headers["etag"]})


def url(item: Item, tail: str = "", **query: str) -> str:
    """Return the URL of an instance or volume, or of `tail` below it."""
    path = f"/1.0/instances/{item.name}"
    if item.kind == "volume":
        path = f"/1.0/storage-pools/{item.pool}/volumes/custom/{item.name}"
        query = {"target": item.member} | query
    return f"{path}{tail}?" + "&".join(f"{key}={value}" for key, value in {"project": item.project, **query}.items())


def collection(item: Item) -> str:
    """Return the URL to which the request for a new instance or volume goes."""
    path = "instances" if item.kind == "instance" else f"storage-pools/{item.pool}/volumes/custom"
    return f"/1.0/{path}?project={item.project}&target={item.member}"


def limit_keys(limits: Limits) -> dict[str, str]:
    """Return the configuration that gives a project these limits."""
    return {"limits.instances": str(limits.instances), f"limits.disk.pool.{FAST}": f"{limits.objects * _MEBIBYTES}MiB"}


def until(seconds: float, condition: Callable[[], T]) -> T | None:
    """Return the first true result of `condition`, or None after `seconds`, which are scaled by the load.

    Unlike `within`, this pauses longer each time, because a look at the whole cluster is expensive.
    """
    started = time.monotonic()
    while True:
        with suppress(ApiError, OSError, HTTPException):
            if result := condition():
                return result
        elapsed = time.monotonic() - started
        if elapsed > scaled_timeout(seconds):
            return None
        time.sleep(min(0.05 + elapsed / 3, 2))


class Site(ABC):
    """The running cluster. A subclass provides its hosts.

    Attributes:
        api: The member for requests that are not part of the workload.
        registry: HOST:PORT of the registry that has the `APPLICATIONS`.
    """

    threshold: ClassVar[int]
    """The usual `cluster.healing_threshold` in seconds."""
    network_devices: ClassVar[Mapping[str, Mapping[str, str]]] = {}
    """The NICs of the default profile."""

    def __init__(self, members: Iterable[Daemon], registry: str, directory: Path) -> None:
        self.members = {member.name: member for member in members}
        self.api = self.members["m1"]
        self.registry = registry
        self._repositories = (directory / f"repository-{number}" for number in itertools.count())

    @abstractmethod
    def log_in(self, project: str) -> None:
        """Give a project what it needs to use the registry."""

    @abstractmethod
    def destroy_host(self, member: Daemon) -> None:
        """Cut the power of a member's host, whose disks are then lost."""

    @abstractmethod
    def join_new_host(self, member: Daemon, through: Daemon) -> None:
        """Join an empty host with the name and address of a destroyed one."""

    @abstractmethod
    def kernel_objects(self) -> set[str]:
        """Describe the subvolumes, mounts and network objects of all hosts."""

    @abstractmethod
    def container_residue(self, names: Iterable[str]) -> set[str]:
        """Describe what is left on the hosts of the containers with some qualified names."""

    def forget_orphans(self) -> None:
        """Delete the orphaned volumes of all members, as their administrator."""
        for member in self.members.values():
            failover.forget_orphans(member)

    def set_up(self, image: bytes) -> None:
        """Give a new cluster its pools, overlay, image, projects and backup target."""
        api = self.api
        for name, driver in POOLS.items():
            api.post("/1.0/storage-pools", {"name": name, "driver": driver})
        api.post("/1.0/networks", {"name": NETWORK, "type": "overlay", "config": {"ipv6.address": "none"}})
        fingerprint = call(api, "POST", "/1.0/images", image)["fingerprint"]
        api.post("/1.0/images/aliases", {"name": IMAGE["alias"], "target": fingerprint})
        api.patch("/1.0", {"config": {"trash.retention": "7d", "cluster.healing_boot_grace": "0"}})
        api.patch("/1.0", {"config": {IMAGE_COPIES: "-1"}})  # Any member may be lost.
        failover.set_threshold(api, self.threshold)
        for project in PROJECTS:
            self.set_up_project(project, Limits())
        self.renew_target()

    def set_up_project(self, name: str, limits: Limits) -> None:
        """Create a project unless it exists, and give it its configuration, profiles and registry."""
        if name == LIMITED:
            if f"/1.0/projects/{name}" not in self.api.get("/1.0/projects"):
                self.api.post("/1.0/projects", {"name": name, "config": {"features.images": "false"}})
            self.configure_project({"trash.retention": "7d", **limit_keys(limits)})
        devices = {"root": {"type": "disk", "path": "/", "pool": FAST, "size": SIZE}, **self.network_devices}
        profile = {"devices": devices, "config": {"boot.host_shutdown_timeout": "5"}}
        self.api.put(f"/1.0/profiles/default?project={name}", profile)
        if PROFILE not in [profile["name"] for profile in self.api.get(f"/1.0/profiles?recursion=1&project={name}")]:
            self.api.post(f"/1.0/profiles?project={name}", {"name": PROFILE})
        self.log_in(name)

    def application(self, tag: str) -> dict[str, str]:
        """Return the `source` of a request for one of the `APPLICATIONS`."""
        server = f"https://{self.registry}"
        return {"type": "image", "mode": "pull", "protocol": "oci", "server": server, "alias": f"app:{tag}"}

    def configure_project(self, config: dict[str, str], through: Daemon | None = None) -> None:
        """Change keys of the project `LIMITED`, whose PATCH replaces them all."""
        path = f"/1.0/projects/{LIMITED}"
        member = through or self.api
        call(member, "PATCH", path, {"config": call(member, "GET", path)["config"] | config})

    def limit_downloads(self, rate: str = _DOWNLOAD) -> bool:
        """Set the bandwidth of the restores that begin from now on, by default to the usual one. Returns True."""
        if call(self.api, "GET", _TARGET)["config"]["limits.download"] != rate:
            call(self.api, "PATCH", _TARGET, {"config": {"limits.download": rate}})
        return True

    def renew_target(self) -> bool:
        """Give the cluster an empty backup target, since restic slows down as backups pile up. Returns True."""
        if self.api.get(offsite.TARGETS):
            self.api.delete(_TARGET)
        config = {"keep.last": "1000", "limits.upload": _UPLOAD, "limits.download": _DOWNLOAD}
        offsite.add_target(self.api, _TARGET.rpartition("/")[2], next(self._repositories), **config)
        return True
