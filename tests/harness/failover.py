"""A cluster with failover, the death and return of its hosts, and an observer that detects two running copies."""

import json
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.linux import cgroup
from tests.harness.daemons import ApiError, Cluster, Daemon, processes_of, within
from tests.harness.power import cut_power
from tests.harness.servers import BRIDGE, PROFILE, host_of

THRESHOLD = 5
"""The shortest `cluster.healing_threshold`."""
PATIENT = 600
"""A threshold that no stall of a loaded machine reaches, for the tests that expect no failover."""
FAILOVER_TIMEOUT = 40
"""Seconds within which a failover with that threshold must be complete on an idle machine."""


@contextmanager
def failover_cluster(cluster: Cluster, image: bytes, threshold: int = THRESHOLD) -> Iterator[Cluster]:
    """Run a cluster whose default pool is on btrfs, with the image alias `bb`."""
    try:
        pool = {"name": "default", "driver": "btrfs"}
        cluster.start().form(storage_pools=[pool], networks=[BRIDGE], profiles=[PROFILE])
        fingerprint = cluster[1].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
        cluster[1].post("/1.0/images/aliases", {"name": "bb", "target": fingerprint})
        wait_for_voters(cluster)
        set_threshold(cluster[1], threshold)
        cluster[1].patch("/1.0", {"config": {"cluster.healing_boot_grace": "0"}})
        yield cluster
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()
            shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)


def wait_for_voters(cluster: Cluster) -> None:
    """Wait until all members are online voters, so that the cluster survives the loss of any one."""

    def all_vote() -> bool:
        members = cluster[1].get("/internal/cluster/status")["members"]
        return all(member["role"] != "spare" and member["heartbeat_age"] < 1 for member in members)

    within(30, "all members vote", all_vote)


def set_threshold(member: Daemon, seconds: int) -> bool:
    """Set `cluster.healing_threshold`. Returns True, for `within`."""
    member.patch("/1.0", {"config": {"cluster.healing_threshold": str(seconds)}})
    return True


def shorten_lease(api: Daemon, member: Daemon) -> None:
    """Set the shortest threshold, and wait until a member's lease has it."""
    change_lease(api, member, THRESHOLD)


def change_lease(api: Daemon, member: Daemon, seconds: int) -> None:
    """Set the threshold, and wait until a member's lease has it."""
    set_threshold(api, seconds)

    def is_changed() -> bool:
        entries = api.get("/internal/history?limit=20")["entries"]
        changes = (change for entry in entries for change in entry["changes"])
        leases = [change["after"] for change in changes if change["key"] == f"leases//{member.name[1:]}"]
        return bool(leases) and leases[-1]["duration"] == seconds

    within(30, f"the lease lasts {seconds} s", is_changed)


def forget_orphans(member: Daemon) -> None:
    def forget() -> bool:
        if names := [item["name"] for item in member.get("/internal/unknown")]:
            member.post("/internal/unknown/forget", {"names": names})
        return not names

    within(30, "the orphans are deleted", forget)


def diverged_data(api: Daemon) -> list[dict[str, Any]]:
    """Return the diverged data of all projects."""
    return list(api.get("/1.0/diverged-data?all-projects=true"))


def discard_diverged(api: Daemon) -> bool:
    """Have the diverged data of all projects deleted. Returns True, for `within`."""
    for copy in diverged_data(api):
        try:
            api.delete(f"/1.0/diverged-data/{copy['name']}?project={copy['project']}")
        except ApiError as error:
            if "not found" not in str(error):  # Its member has just found that nothing diverged.
                raise
    return True


def wait_set_aside(api: Daemon) -> list[dict[str, Any]]:
    """Wait until there is diverged data and its members have set all of it aside, and return it."""

    def kept() -> list[dict[str, Any]]:
        copies = diverged_data(api)
        assert not any(copy["problem"] for copy in copies), copies
        return copies

    return list(within(60, "the diverged data is set aside", kept))


def diverged_volumes(member: Daemon) -> list[Path]:
    """Return the directories of the volumes that have been set aside in a member's pools."""
    return list(member.mounted.glob("storage-pools/*/*/*-diverged-*"))


def status(member: Daemon, name: str) -> dict[str, Any]:
    """Return a container's entry in GET /1.0/cluster/failover."""
    return next(entry for entry in member.get("/1.0/cluster/failover") if entry["name"] == name)


def wait_protected(member: Daemon, name: str, timeout: float = 30) -> dict[str, Any]:
    """Wait until a container would fail over, and return its status."""

    def protected() -> dict[str, Any]:
        current = status(member, name)
        assert current["status"] == "Protected", current
        return current

    result: dict[str, Any] = within(timeout, f"{name} is protected", protected)
    return result


def wait_running(member: Daemon, name: str, *, not_on: Daemon | None = None) -> str:
    """Wait until a container runs on a member other than `not_on`, and return that member's name."""

    def location() -> str:
        instance = member.get(f"/1.0/instances/{name}")
        assert instance["status"] == "Running" and instance["location"] != (not_on and not_on.name), instance[
            "location"
        ]
        assert member.get(f"/1.0/instances/{name}/state")["status"] == "Running"
        return str(instance["location"])

    return str(within(FAILOVER_TIMEOUT, f"{name} runs", location))


def findings_of(member: Daemon) -> list[dict[str, Any]]:
    """Return what a member's checks find now."""
    return list(json.loads(member.command("doctor", "--format", "json", check=False).stdout)["findings"])


def received_bytes(cluster: Cluster) -> int:
    """Return the bytes that the hosts of all members have received from the network so far."""
    total = 0
    for host in map(host_of, cluster.members):
        links = json.loads(subprocess.check_output([*host.enter, "ip", "-json", "-statistics", "address"]))
        own = (link for link in links if any(address["local"] == host.address for address in link["addr_info"]))
        total += sum(link["stats64"]["rx"]["bytes"] for link in own)
    return total


def fence_processes(member: Daemon) -> list[int]:
    """Return the PIDs of a member's fence."""
    pids = []
    for pid in processes_of(member.directory):
        with suppress(OSError):
            if b"fence/process.py" in Path(f"/proc/{pid}/cmdline").read_bytes():
                pids.append(pid)
    return pids


def power_off(member: Daemon) -> None:
    """Kill everything on a member's host, and clear what a reboot would."""
    member.kill()
    cut_power(member, fence_processes(member))


def running_copies(name: str) -> set[str]:
    """Return the cgroups that have processes of a container. It needs a name that no other test uses."""
    layout = cgroup.detect()
    mount = layout.unified or layout.hierarchies["freezer"]
    populated = set()
    for group in mount.glob(f"lxd-node.payload.{name}.*"):
        with suppress(OSError):
            if any(file.read_text() for file in group.rglob("cgroup.procs")):
                populated.add(group.name)
    return populated


class CopyObserver:
    """Watches the cgroups during a block, independently of the daemons, for two copies of a container.

    Attributes:
        overlaps: Each set of cgroups that had processes at the same time.
        seen: Every cgroup that had processes.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self.overlaps: set[frozenset[str]] = set()
        self.seen: set[str] = set()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._done.is_set():
            copies = running_copies(self._name)
            self.seen |= copies
            # One reading is not atomic, and could see the old copy just before its end and then the new one.
            if len(copies) > 1 and len(both := copies & running_copies(self._name)) > 1:
                self.overlaps.add(frozenset(both))
            time.sleep(0.02)
