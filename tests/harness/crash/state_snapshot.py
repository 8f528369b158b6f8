"""Capture a server's API and host state as normalized text lines that can be compared between runs."""

import os
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lxdnode.node.operations import journal
from lxdnode.node.records.settings import SECRET_GROUP
from lxdnode.node.store.tables import COMMIT_MARKERS
from lxdnode.raft import recovery
from tests.harness.daemons import Daemon, processes_of
from tests.harness.namespaces import run

StateSnapshot = Counter[str]
"""A multiset of lines that describe the state."""

_RANDOM = (
    (re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"), "UUID"),
    (re.compile(r"\b[0-9a-f]{64}\b"), "FINGERPRINT"),
    (re.compile(r"trash-[0-9a-f]{12}"), "TRASH"),
    (re.compile(r"\bveth[0-9A-Za-z]+"), "VETH"),
    (re.compile(r"\b([0-9a-f]{2}:){5}[0-9a-f]{2}\b"), "MAC"),
    (re.compile(r"(lxd-node\.[\w.-]+)\.[0-9a-f]{8}\.\d+$"), r"\1.ID"),
)
_SKIPPED = ("raft", "logs", "history", "unix.socket", "networks", "health", "usage")
_VOLUMES = ("containers", "snapshots")
_LIMITS = ("memory.max", "memory.limit_in_bytes", "pids.max")
_GROUPS = Path("/sys/fs/cgroup")


def capture_state(server: Daemon, keeper: int, prefix: str) -> StateSnapshot:
    """Capture the state of a server and its host.

    Args:
        server: The daemon.
        keeper: PID of a process in the server's mount and network namespaces.
        prefix: Name prefix that is unique to the server's containers.
    """
    containers = server.get("/1.0/containers?recursion=2")
    result = [
        *_api_state(server, containers),
        *_record_counts(server),
        *_files(server.mounted),
        *(f"temporary file {path.name}" for path in Path(server.extra["TMPDIR"]).iterdir()),
        *_volumes(server.mounted / "storage-pools/default", containers),
        *_pools(server),
        *_network(server, keeper),
        *_groups(prefix),
        *_mounts(server.directory, keeper, containers),
        *_processes(server),
    ]
    return StateSnapshot(map(_normalize, result))


def capture_disk_state(server: Daemon, keeper: int) -> StateSnapshot:
    """Capture only a server's files, mounts, subvolumes and orphaned volumes.

    The cached replicas of moves are omitted because they are optional.
    """
    result = [*_files(server.mounted), *_mounts(server.directory, keeper, []), *_all_subvolumes(server)]
    result = [line for line in result if "/images/.replica-" not in line]
    return StateSnapshot(map(_normalize, [*result, f"unknown {server.get('/internal/cluster/status')['unknown']}"]))


def _normalize(line: str) -> str:
    for pattern, word in _RANDOM:
        line = pattern.sub(word, line)
    return line


def _api_state(server: Daemon, containers: list[dict[str, Any]]) -> Iterator[str]:
    """Describe what the API reports."""
    for container in containers:
        name = container["name"]
        for key in ("status", "ephemeral", "stateful", "description", "profiles", "devices"):
            yield f"{name}: {key} {container[key]}"
        for key, value in container["config"].items():
            yield f"{name}: config {key}={value}"
        for kind in ("snapshots", "backups"):
            yield from (f"{name}: {kind} {entry['name']}" for entry in container[kind] or [])
        yield from (f"{name}: interface {interface}" for interface in container["state"]["network"] or {})
    for image in server.get("/1.0/images?recursion=1"):
        yield f"image {image['properties']} {[alias['name'] for alias in image['aliases']]}"
    for entry in server.get("/1.0/trash?recursion=1"):
        yield f"trash has {entry['type']} {entry['name']} with {entry['snapshots']} snapshots"
    # Finished operations stay listed for a few seconds.
    yield f"operations {server.get('/1.0/operations').get('running')}"
    yield f"unknown {server.get('/internal/cluster/status')['unknown']}"


def _record_counts(server: Daemon) -> Iterator[str]:
    """Count the records in each database table, including names, references and claims."""
    state = recovery.read(server.directory / "raft").state
    for table, groups in state.tables.items():
        # The first backup creates the signing key, which stays even if the backup is rolled back.
        count = sum(len(group.documents) for name, group in groups.items() if name != SECRET_GROUP)
        # The latest commit markers stay until the next transaction that writes one.
        if count and table != COMMIT_MARKERS.name:
            yield f"{count} documents in {table}"


def _files(directory: Path) -> Iterator[str]:
    """List the state directory, without rootfs contents and the files that record a container's last stop."""
    for subdirectory, directories, files in os.walk(directory):
        here = Path(subdirectory)
        links = [name for name in directories if (here / name).is_symlink()]
        for name in (*directories, *files):
            path = here / name
            if path == directory / journal.FILE_NAME:
                continue
            if path.match("devices/*/stopped") or path in (directory / "health", directory / "usage"):
                continue
            if path.match("devices/*/*") and path.is_fifo():  # Those of a start, which the next one replaces.
                continue
            if here == directory / "notes" and name in directories:  # Created on first use. Its files are listed.
                continue
            yield f"file {path.relative_to(directory)}" + (f" -> {path.readlink()}" if path.is_symlink() else "")
        passed = ("rootfs", *links, *(_SKIPPED if here == directory else ()))
        directories[:] = [name for name in directories if name not in passed]
    for path in (directory / "networks").glob("*/dnsmasq.hosts/*"):
        yield f"lease {path.name} {path.read_text().strip()}"


def _volumes(pool: Path, containers: list[dict[str, Any]]) -> Iterator[str]:
    """Describe each volume's marker file and, unless its container is running, its size."""
    running = {container["name"] for container in containers if container["status"] != "Stopped"}
    for kind in _VOLUMES:
        for root in (pool / kind).glob("*/rootfs" if kind == "containers" else "*/*/rootfs"):
            name, mark = root.parent.relative_to(pool), root / "root/mark"
            yield f"{name}: mark {mark.read_text() if mark.exists() else None}"
            if kind == "snapshots" or root.parent.name not in running:
                yield f"{name}: {_sizes(root)}"


def _sizes(root: Path) -> str:
    """Count the files and bytes in /bin and /usr. /etc is omitted because the DHCP client may write to it."""
    result = [path for part in ("bin", "usr") for path in (root / part).rglob("*")]
    return f"{len(result)} files, {sum(path.lstat().st_size for path in result if not path.is_dir())} bytes"


def _pools(server: Daemon) -> Iterator[str]:
    """Describe the pools and volumes in the API and the btrfs subvolumes on disk."""
    for pool in server.get("/1.0/storage-pools?recursion=1"):
        yield f"pool {pool['name']}: {pool['status']} {sorted(pool['config'].items())}"
        for volume in server.get(f"/1.0/storage-pools/{pool['name']}/volumes?recursion=1"):
            yield f"pool {pool['name']}: {volume['type']} volume {volume['name']} {sorted(volume['config'].items())}"
    yield from _all_subvolumes(server)


def _all_subvolumes(server: Daemon) -> Iterator[str]:
    for pool in server.get("/1.0/storage-pools?recursion=1"):
        if pool["driver"] == "btrfs":
            yield from _subvolumes(server.mounted / "storage-pools" / pool["name"])


def _subvolumes(pool: Path) -> Iterator[str]:
    """List a pool's subvolumes with their quotas, or nothing if the pool is not mounted."""
    for line in run("btrfs", "subvolume", "list", str(pool), check=False).splitlines():
        path = line.split(" path ")[1]
        limits = run("btrfs", "qgroup", "show", "-ref", "--raw", str(pool / path), check=False).splitlines()
        yield f"subvolume {pool.name}/{path}, limits {[line.split()[3:] for line in limits if line.startswith('0/')]}"


def _network(server: Daemon, keeper: int) -> Iterator[str]:
    enter = ("nsenter", "-t", str(keeper), "--net")
    for line in run(*enter, "ip", "-o", "link").splitlines():
        yield f"link {line.split()[1].partition('@')[0].rstrip(':')}"
    yield from (f"rule {line}" for line in run(*enter, "nft", "list", "ruleset").splitlines())


def container_cgroups(prefix: str) -> list[Path]:
    """Return the cgroups, in every hierarchy, of containers whose names start with `prefix`."""
    return [*_GROUPS.glob(f"lxd-node.*.{prefix}*"), *_GROUPS.glob(f"*/lxd-node.*.{prefix}*")]


def _groups(prefix: str) -> Iterator[str]:
    """Describe the cgroups and limits of the containers, including leaked ones."""
    for path in container_cgroups(prefix):
        yield f"group {path.relative_to(_GROUPS)}"
        for limit in _LIMITS if ".payload." in path.name else ():
            if (path / limit).exists():
                yield f"{path.name.rsplit('.', 2)[0]}: {limit} {(path / limit).read_text().strip()}"


def _mounts(directory: Path, keeper: int, containers: list[dict[str, Any]]) -> Iterator[str]:
    """List the mounts and loop files below the state directory, and the mounts inside containers."""
    for point in _points(keeper):
        if point.startswith(f"{directory}/"):
            yield f"mount {point}"
    loops = run("losetup", "--list", "--noheadings", "--output", "BACK-FILE")
    yield from (f"loop of {line}" for line in loops.splitlines() if line.strip().startswith(f"{directory}/"))
    for container in containers:
        if pid := container["state"]["pid"]:
            yield from (f"{container['name']}: mount {point}" for point in _points(pid))


def _points(pid: int) -> list[str]:
    return [line.split()[4] for line in Path(f"/proc/{pid}/mountinfo").read_text().splitlines()]


def _processes(server: Daemon) -> Iterator[str]:
    """List the server's host processes, except the daemon and its fork server."""
    assert server.process is not None
    for pid in processes_of(server.directory):
        try:
            arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
        except OSError:
            continue
        if pid != server.process.pid and "lxdnode.drivers.lxc.forkserver.server" not in " ".join(arguments):
            yield f"process {arguments[0]}"
