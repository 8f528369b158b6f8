"""The cluster of the workload: three members with two pools, an overlay, the trash, a registry and a backup target."""

import itertools
import json
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any, TypeVar

from lxdnode.drivers.fence.control import Fence
from tests.harness import failover, oci_images, offsite
from tests.harness.chaos.random_workload.model import FAST, LIMITED, POOLS, PROJECTS, Item, Limits
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout
from tests.harness.programs import patched_daemon
from tests.harness.programs.fast_schedules import due_every
from tests.harness.registry import Registry, running_registry
from tests.harness.servers import PREFIX

NETWORK = "/1.0/networks/wlnet"
_TARGET = f"{offsite.TARGETS}/vault"
_UPLOAD = "3Mbit"
_DOWNLOAD = "8Mbit"
"""With these bandwidths, a transfer takes a second or more, in which other operations and schedules overlap it."""
IMAGE = {"type": "image", "alias": "busybox"}
OFTEN = "@yearly"
"""The schedule that these daemons run every few seconds."""
_SCHEDULE_INTERVAL = 5
_MEBIBYTES = 32
SIZE = f"{_MEBIBYTES}MiB"
"""The size of every root disk and volume, so that a disk limit is a number of objects."""
_IDLE = "trap exit TERM; while :; do sleep 1000 & wait; done"
_APPLICATIONS = {"one": _IDLE, "two": _IDLE, "bad": "for d in /mnt/d*; do rm -f $d/m*; echo > $d/mjunk; done; exit 1"}
"""The commands of the images `app:TAG`. The bad one damages its volumes, which the rollback of an update must undo."""
T = TypeVar("T")


def call(member: Daemon, method: str, path: str, body: object = None) -> Any:
    """Send a request, and return its metadata or that of its finished operation.

    Raises:
        ApiError: The code is 0 if the connection failed.
    """
    try:
        result = member.call(method, path, body, timeout=180)
    except (OSError, HTTPException, json.JSONDecodeError) as error:
        raise ApiError(f"connection: {error!r}", 0) from None
    return result["metadata"] or {} if isinstance(result, dict) and "may_cancel" in result else result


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


class Site:
    """The running cluster.

    Attributes:
        api: The member for requests that are not part of the workload.
    """

    def __init__(self, cluster: Cluster, registry: Registry, directory: Path) -> None:
        self.members = {member.name: member for member in cluster.members}
        self.api = cluster[1]
        self.registry = registry
        self._repositories = (directory / f"repository-{number}" for number in itertools.count())

    def set_up_project(self, name: str, limits: Limits) -> None:
        """Create a project unless it exists, and give it its configuration, profile and registry."""
        if name == LIMITED:
            if f"/1.0/projects/{name}" not in self.api.get("/1.0/projects"):
                self.api.post("/1.0/projects", {"name": name, "config": {"features.images": "false"}})
            self.configure_project({"trash.retention": "7d", **limit_keys(limits)})
        devices = {
            "root": {"type": "disk", "path": "/", "pool": FAST, "size": SIZE},
            "eth0": {"type": "nic", "network": NETWORK.rpartition("/")[2], "name": "eth0"},
        }
        profile = {"devices": devices, "config": {"boot.host_shutdown_timeout": "5"}}
        self.api.put(f"/1.0/profiles/default?project={name}", profile)
        self.registry.login(self.api, name)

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


@contextmanager
def running_site(directory: Path, image: bytes) -> Iterator[Site]:
    """Run the cluster in `directory`. Afterwards, only the daemons' logs are left there."""
    cluster = Cluster(directory, 3, PREFIX + "w")
    for member in cluster.members:
        member.program = patched_daemon(due_every, OFTEN, _SCHEDULE_INTERVAL)
    try:
        api = cluster.start().form()[1]
        for name, driver in POOLS.items():
            api.post("/1.0/storage-pools", {"name": name, "driver": driver})
        networks, _, name = NETWORK.rpartition("/")
        api.post(networks, {"name": name, "type": "overlay", "config": {"ipv6.address": "none"}})
        fingerprint = call(api, "POST", "/1.0/images", image)["fingerprint"]
        api.post("/1.0/images/aliases", {"name": IMAGE["alias"], "target": fingerprint})
        api.patch("/1.0", {"config": {"trash.retention": "7d", "cluster.healing_boot_grace": "0"}})
        failover.set_threshold(api, failover.PATIENT)
        with running_registry(directory / "registry", api) as registry:
            for tag, script in _APPLICATIONS.items():
                registry.push(f"app:{tag}", oci_images.shell().with_config(Cmd=["/bin/sh", "-c", f"{script} # {tag}"]))
            site = Site(cluster, registry, directory)
            for project in PROJECTS:
                site.set_up_project(project, Limits())
            site.renew_target()
            yield site
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()
        for path in directory.glob("*/"):
            shutil.rmtree(path, ignore_errors=True)
