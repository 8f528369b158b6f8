"""Crash fixture that checks that operations are atomic.

After a daemon crash, the database and the host must converge to their state before or after the operation.
"""

import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any

from lxdnode.raft.storage.framing import CorruptionError
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.crash.points import (
    END,
    CrashPoint,
    enable_tracing,
    is_dead,
    record_lines,
    restart_if_crashed,
    set_crash_point,
)
from tests.harness.crash.state_snapshot import StateSnapshot, capture_state
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import Host

FILES = (
    "node/exports/importer.py",
    "node/exports/manager.py",
    "node/instance_manager.py",
    "node/snapshots/manager.py",
    *(f"node/moves/{name}.py" for name in ("source", "target", "recovery")),
    *(f"node/instances/{name}.py" for name in (
        "volumes/backup_paths", "volumes/root_volume", "volumes/volume_layout", "lifecycle/lifecycle",
        "lifecycle/undelete", "running/runner", "running/reattach", "driver/handle", "lxc/handle", "lxc/limits",
        "lxc/start_settings", "lxc/driver", "lxc/config", "lxc/devices", "lxc/checkpoints",
    )),
    "node/images/files.py",
    "node/images/images.py",
    "node/instances/volumes/publish.py",
    "node/reconcile/per_member.py",
    "node/machinery/local_state.py",
    "node/storage/pools.py",
    "node/storage/transfer.py",
    "node/storage/instance_snapshots.py",
    "node/storage/image_volumes.py",
    "node/storage/manager.py",
    *(f"node/storage/{name}.py" for name in ("trash_volumes", "volumes", "volume_copies", "volume_snapshots")),
    "drivers/command.py",
    "drivers/devices/disk.py",
    "drivers/devices/cleanup.py",
    "drivers/devices/nic/hotplug.py",
    "drivers/devices/nic/device.py",
    "drivers/linux/cgroup.py",
    "drivers/images/pack.py",
    "drivers/images/metadata.py",
    "drivers/images/unpack.py",
    "drivers/lxc/containers.py",
    "drivers/lxc/mounts.py",
    "drivers/lxc/forkserver/client.py",
    "drivers/storage/archive.py",
    *(f"drivers/storage/btrfs/{name}.py" for name in (
        "backing_filesystem", "driver", "nesting", "quotas", "subvolumes",
    )),
    "drivers/storage/dir/driver.py",
    "drivers/storage/backing_device.py",
    "drivers/storage/fsutil.py",
)  # fmt: skip
"""The source files that change the host or the Raft log.

Transaction functions only read a snapshot, so a crash inside one is equivalent to a crash before its commit.
"""
_SETTLE_TIME = 0.6
TIMES = 3
"""Hits of each line that count as crash points: the first volume, the second, and what follows."""
POOLS: Mapping[str, Mapping[str, str]] = {"dir": {}, "btrfs": {"size": "1GiB"}}
"""Pool configuration by supported driver. btrfs pools are loop-backed."""
BRIDGE = {"name": "lxdbr0", "config": {"ipv4.address": "10.95.0.1/24", "ipv6.address": "none"}}
PROFILE = {
    "devices": {
        "root": {"type": "disk", "path": "/", "pool": "default"},
        "eth0": {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"},
    },
}
TARBALL = {"Content-Type": "application/octet-stream"}


@dataclass(frozen=True)
class PersistentHost(Host):
    """A host whose mounts outlive its daemon, as on a real machine. The process `keeper` holds them."""

    keeper: int

    @property
    def daemon_prefix(self) -> list[str]:
        """The command prefix that enters the host's namespaces."""
        return ["nsenter", "-t", str(self.keeper), "--mount", "--net", "--"]


def hold_namespaces(server: Daemon, host: Host) -> subprocess.Popen[bytes]:
    """Give a server a persistent mount namespace. Return the process that holds it, which the caller must kill."""
    keeper = subprocess.Popen([*host.daemon_prefix, "sleep", "infinity"])
    within(10, "the namespace holder runs", lambda: Path(f"/proc/{keeper.pid}/comm").read_text() == "sleep\n")
    server.host = PersistentHost(host.namespace, host.address, keeper.pid)
    return keeper


class CrashFixture:
    """A server whose operations act on the container `name`, while the isolated container `witness` keeps running."""

    def __init__(self, directory: Path, prefix: str, works: Mapping[str, "Scenario"], driver: str = "dir") -> None:
        self.directory = directory
        self.driver = driver
        self.cluster = Cluster(directory, 1, prefix, "10.104.0")
        self.server = self.cluster[1]
        self.prefix = prefix
        self.name, self.witness, self.other = f"{prefix}-a", f"{prefix}-b", f"{prefix}-c"
        self.share = directory / "share"
        self.tarball = b""
        self.works = works
        self._work: Scenario | None = None
        self._before = self._between = self._after = StateSnapshot()
        self._keeper: subprocess.Popen[bytes] | None = None

    # Server lifecycle

    def set_up(self) -> None:
        """Start the server, import the image and start the witness container."""
        temporary = self.directory / "tmp"
        temporary.mkdir()
        self.share.mkdir()
        (self.share / "file").touch()
        self.server.extra["TMPDIR"] = str(temporary)
        enable_tracing(self.server, FILES, TIMES)
        self.boot()
        self.make_pool("default")
        self.server.post("/1.0/networks", BRIDGE)
        self.server.put("/1.0/profiles/default", PROFILE)
        image = self.server.call("POST", "/1.0/images", unified(assemble(find_busybox())))
        self.server.post("/1.0/images/aliases", {"name": "bb", "target": image["metadata"]["fingerprint"]})
        self.create(self.witness)
        self.change(self.witness, "start")

    def boot(self) -> None:
        """Start the daemon in fresh mount and network namespaces."""
        self.cluster.switch.down()
        [host] = self.cluster.switch.up(1)
        self._keeper = hold_namespaces(self.server, host)
        self.server.start().wait_ready()

    def halt(self) -> None:
        """Kill the process that holds the host's namespaces."""
        if self._keeper is not None:
            self._keeper.kill()
            self._keeper.wait()

    @property
    def keeper(self) -> int:
        """The PID of a process in the server's namespaces."""
        assert self._keeper is not None
        return self._keeper.pid

    def close(self) -> None:
        """Stop the server and release its namespaces."""
        self.cluster.stop()
        self.halt()

    # Building blocks of operations

    def make_pool(self, name: str) -> None:
        """Create a pool with the fixture's driver."""
        self.server.post("/1.0/storage-pools", {"name": name, "driver": self.driver, "config": POOLS[self.driver]})

    def create(self, name: str, **fields: Any) -> None:
        """Create a container with an isolated ID map, by default from the image."""
        config = {"security.idmap.isolated": "true"}
        source = {"type": "image", "alias": "bb"}
        self.server.post("/1.0/containers", {"name": name, "source": source, "config": config} | fields)

    def copy(self, source: str) -> None:
        """Create the container as a copy of `source`."""
        self.create(self.name, source={"type": "copy", "source": source})

    def delete(self, name: str = "") -> None:
        """Delete a container, or a snapshot or backup given as `NAME/snapshots/SNAP` or `NAME/backups/BACKUP`."""
        self.server.delete(f"/1.0/containers/{name or self.name}")

    def change(self, name: str, action: str, **fields: Any) -> None:
        """Change a container's power state."""
        self.server.put(f"/1.0/containers/{name}/state", {"action": action} | fields)

    def stop(self) -> None:
        """Force-stop the container."""
        self.change(self.name, "stop", force=True)

    def start(self) -> None:
        """Start the container."""
        self.change(self.name, "start")

    def add(self, kind: str, name: str, container: str = "") -> None:
        """Create a snapshot or backup. `kind` is "snapshots" or "backups"."""
        self.server.post(f"/1.0/containers/{container or self.name}/{kind}", {"name": name})

    def rename(self, old: str, new: str) -> None:
        """Rename a container, snapshot or backup."""
        self.server.post(f"/1.0/containers/{old}", {"name": new})

    def mark(self, text: str) -> None:
        """Write `text` to a file in the container and to its configuration."""
        self.server.call("POST", f"/1.0/containers/{self.name}/files?path=/root/mark", text.encode())
        self.server.patch(f"/1.0/containers/{self.name}", {"config": {"user.mark": text}})

    def resize(self, size: str) -> None:
        """Set the size of the root disk, which takes effect if the driver supports quotas."""
        disk = {"type": "disk", "path": "/", "pool": "default", "size": size}
        self.server.patch(f"/1.0/containers/{self.name}", {"devices": {"root": disk}})

    def move(self, pool: str) -> None:
        """Move the container to another pool."""
        self.server.post(f"/1.0/containers/{self.name}", {"migration": True, "pool": pool})

    def restore(self) -> None:
        """Restore the snapshot "one"."""
        self.server.put(f"/1.0/containers/{self.name}", {"restore": "one"})

    def publish(self, kind: str, source: str) -> None:
        """Publish a container or snapshot as an image."""
        source_ = {"type": kind, "name": source}
        self.server.post("/1.0/images", {"source": source_, "compression_algorithm": "none", "properties": {"a": "b"}})

    def delete_published_image(self) -> None:
        """Delete the published image."""
        [result] = [image for image in self.server.get("/1.0/images?recursion=1") if image["properties"] == {"a": "b"}]
        self.server.delete(f"/1.0/images/{result['fingerprint']}")

    def export(self) -> None:
        """Export a backup into `tarball` and delete the container."""
        self.add("backups", "kept")
        path = f"/1.0/containers/{self.name}/backups/kept/export"
        self.tarball = self.server.request("GET", path)[2]
        self.delete()

    def load(self) -> None:
        """Import the exported backup."""
        self.server.call("POST", "/1.0/containers", self.tarball, TARBALL)

    def plug(self, plugged: bool) -> None:
        """Add or remove a NIC, a disk and limits on the running container."""
        url = f"/1.0/containers/{self.name}"
        was = self.server.get(url)
        extra = {"limits.memory": "256MB", "limits.processes": "200"}
        config = {key: value for key, value in was["config"].items() if key not in extra} | (extra if plugged else {})
        nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth1", "limits.ingress": "100Mbit"}
        disk = {"type": "disk", "source": str(self.share), "path": "/mnt"}
        self.server.put(url, was | {"config": config, "devices": {"eth1": nic, "share": disk} if plugged else {}})

    def make(self) -> None:
        """Create the container with a snapshot and a backup."""
        self.create(self.name)
        self.add("snapshots", "one")
        self.add("backups", "b")

    # Crashes

    def record(self) -> list[CrashPoint]:
        """Run each operation in turn and return its crash points."""
        result = []
        for name, work in self.works.items():
            self._begin(work)
            with record_lines(self.server) as lines:
                work.act(self)
            result += [CrashPoint(name, "host", line) for line in lines]
            self._check_usable()
            self._undo()
        return result

    def die(self, death: CrashPoint) -> bool:
        """Exercise a crash point and return whether the daemon crashed.

        The state must converge to that before or after the operation, a retry must succeed, and the result must be
        usable.
        """
        work = self.works[death.what]
        self._begin(work)
        outcome: list[str] = []
        set_crash_point(self.server, death.line)
        command = threading.Thread(target=self._attempt, args=(work, outcome))
        command.start()
        within(120, "the command finishes", lambda: is_dead(self.server) or not command.is_alive())
        died = self._restart_if_crashed(death)
        command.join()
        assert (died and death.line != END) or outcome == ["done"], outcome
        if outcome == ["done"]:
            self._wait_for_state("as after", self._after)
        elif self._wait_for_state("as before or as after", self._before, self._between, self._after) != self._after:
            work.act(self)
            self._wait_for_state("done when it is asked for again", self._after)
        self._check_usable()
        self._undo()
        return died

    def _restart_if_crashed(self, _death: CrashPoint) -> bool:
        return restart_if_crashed(self.server)

    def _attempt(self, work: "Scenario", outcome: list[str]) -> None:
        """Run the operation and record its outcome, which may be a failure caused by the crash."""
        try:
            work.act(self)
            outcome.append("done")
        except (ApiError, HTTPException, OSError, ValueError) as error:
            outcome.append(f"{type(error).__name__}: {error}")

    def _begin(self, work: "Scenario") -> None:
        """Switch to a scenario and record its expected states. It runs twice because the first run leaves log files."""
        if self._work is work:
            return
        if self._work is not None:
            self._work.end(self)
        self._work = work
        work.begin(self)
        for _ in range(2):
            work.act(self)
            self._after = self._stable_state()
            self._check_usable()
            work.undo(self)
            self._before = self._between = self._stable_state()
        if work.stop is not noop:
            work.stop(self)
            self._between = self._stable_state()
            work.undo(self)

    def _undo(self) -> None:
        assert self._work is not None
        self._work.undo(self)
        self._wait_for_state("as before when it is taken back", self._before)

    def _check_usable(self) -> None:
        """Check that each container can run a command."""
        for url in self.server.get("/1.0/containers"):
            name = url.rpartition("/")[2]
            if self.server.get(f"/1.0/containers/{name}")["status"] == "Running":
                self._exec(name)
            elif self._work is not None and self._work.starts:
                self.change(name, "start")
                self._exec(name)
                self.change(name, "stop", force=True)

    def _exec(self, name: str) -> None:
        done = self.server.post(f"/1.0/containers/{name}/exec", {"command": ["true"]})
        assert done["metadata"]["return"] == 0, done

    def _capture_state(self) -> StateSnapshot:
        return capture_state(self.server, self.keeper, self.prefix)

    def _stable_state(self) -> StateSnapshot:
        """Return the state once it is stable. Static leases are written with a delay of 0.25 s."""
        seen, since = StateSnapshot(), time.monotonic()

        def rests() -> bool:
            nonlocal seen, since
            before, seen = seen, self._capture_state()
            since = since if seen == before else time.monotonic()
            return time.monotonic() - since > _SETTLE_TIME

        within(30, "the state is stable", rests)
        return seen

    def _wait_for_state(self, what: str, *wanted: StateSnapshot) -> StateSnapshot:
        """Wait until the state is one of `wanted` and return it, or fail with the difference from the closest."""
        seen = StateSnapshot()

        def is_wanted() -> bool:
            nonlocal seen
            with suppress(CorruptionError):  # The Raft files can change while they are read.
                seen = self._capture_state()
            return seen in wanted

        try:
            within(30, what, is_wanted)
        except AssertionError as error:
            raise AssertionError(
                f"not {what}: {min((_difference(seen, expected) for expected in wanted), key=len)}"
            ) from error
        return seen


def _difference(seen: StateSnapshot, wanted: StateSnapshot) -> list[str]:
    more, less = seen - wanted, wanted - seen
    return [*(f"+ {line}" for line in sorted(more.elements())), *(f"- {line}" for line in sorted(less.elements()))]


def noop(ground: CrashFixture) -> None:
    pass


@dataclass(frozen=True)
class Scenario:
    """An operation for the crash-point sweep.

    Attributes:
        act: The operation.
        undo: Returns to the initial state.
        begin: Sets up the initial state.
        end: Tears down the initial state.
        starts: Whether the stopped containers can be started.
        stop: Produces an acceptable intermediate state from the initial one. `undo` must also revert that state.
    """

    act: Callable[[CrashFixture], None]
    undo: Callable[[CrashFixture], None] = noop
    begin: Callable[[CrashFixture], None] = noop
    end: Callable[[CrashFixture], None] = noop
    starts: bool = True
    stop: Callable[[CrashFixture], None] = noop
