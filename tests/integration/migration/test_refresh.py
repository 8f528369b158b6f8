"""Refreshing a container with `lxc copy --refresh`: locally, between pools and between members."""

import ctypes
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from lxdnode.drivers.linux import cgroup
from lxdnode.node.migration_protocol.messages import Header, Snapshot, decode_header, encode_header
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.fakes.migration_peer import operation_websockets
from tests.harness.refresh import check_rebuild, check_refresh, read, snapshots, write

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture(scope="module")
def source(cluster: Cluster, cluster_fingerprint: str) -> str:
    """The name of a stopped container on the first member, with 8 MiB that cannot be compressed."""
    cluster[1].lxc("init", cluster_fingerprint, "source", "--target", cluster[1].name)
    write(cluster[1], "source", "large", os.urandom(8 * MIB))
    return "source"


@contextmanager
def copy_of(server: Daemon, source: str, *options: str) -> Iterator[str]:
    """Yield the name of a new copy, which `--refresh` creates because it does not exist."""
    server.lxc("copy", source, "copy", "--refresh", *options)
    try:
        yield "copy"
    finally:
        server.lxc("delete", "--force", "copy")


def transferred(cluster: Cluster, *command: str) -> int:
    """Run an `lxc` command, and return the bytes that the first member has sent and received meanwhile."""
    before = cluster.switch.bytes_transferred(1)
    cluster[1].lxc(*command)
    return cluster.switch.bytes_transferred(1) - before


@pytest.mark.extension("container_incremental_copy")
@pytest.mark.parametrize("member", [1, 2])
def test_refresh_updates_files_and_snapshots(cluster: Cluster, source: str, member: int) -> None:
    with copy_of(cluster[3], source, "--target", cluster[member].name) as copy:
        check_refresh(cluster[3], source, cluster[3], copy, source, copy)
        write(cluster[1], source, "note", b"small change")
        assert transferred(cluster, "copy", source, copy, "--refresh") < 2 * MIB
        assert read(cluster[1], copy, "large") == read(cluster[1], source, "large")
        assert cluster[member].command("adopt", "--dry-run").stdout == b""
        pool = cluster[member].mounted / "storage-pools/default"
        within(30, "the replaced files are deleted", lambda: not any(pool.glob(".replaced-*")))


@pytest.mark.release
@pytest.mark.parametrize("member", [1, 2])
def test_refresh_notices_new_content_of_the_same_size_and_time(cluster: Cluster, source: str, member: int) -> None:
    server = cluster[1]

    def release(version: bytes) -> None:
        write(server, source, "version", version)
        os.utime(server.mounted / f"storage-pools/default/containers/{source}/rootfs/root/version", (0, 0))

    release(b"1.0")
    with copy_of(server, source, "--target", cluster[member].name) as copy:
        release(b"1.1")
        server.lxc("copy", source, copy, "--refresh")
        assert read(server, copy, "version") == b"1.1"


@pytest.mark.release
def test_refresh_into_btrfs_pool(server: Daemon, fingerprint: str) -> None:
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    server.lxc("launch", fingerprint, "runs")
    server.lxc("copy", "runs", "copy", "--storage", "fast")
    check_refresh(server, "runs", server, "copy", "runs", "copy", "--storage", "fast")
    assert b"Cannot refresh running instance" in server.lxc("copy", "copy", "runs", "--refresh", check=False).stderr
    assert b"from itself" in server.lxc("copy", "copy", "copy", "--refresh", check=False).stderr
    server.lxc("delete", "--force", "runs")  # `lxc` has given the copy the same MAC address.
    server.lxc("start", "copy")
    server.lxc("stop", "--force", "copy")
    check_rebuild(server, "copy", fingerprint)
    server.lxc("delete", "--force", "copy")
    server.lxc("storage", "delete", "fast")


@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_interrupted_refresh_leaves_previous_copy(cluster: Cluster, source: str, is_killed: bool) -> None:
    member = cluster[1]

    async def stall(operation: dict[str, Any]) -> None:
        async with operation_websockets(member, operation) as sockets:
            header = Header(features=frozenset({"delete"}), snapshots=(Snapshot("new", created_at=1),))
            await sockets["control"].send_message(encode_header(header))
            response = await sockets["control"].get_message()
            assert isinstance(response, bytes) and decode_header(response).refresh
            await sockets["fs"].get_message()  # Now it waits for files.
            if is_killed:
                await trio.to_thread.run_sync(member.kill)

    with copy_of(member, source) as copy:
        write(member, copy, "note", b"previous")
        member.lxc("snapshot", copy, "old")
        body = {"name": copy, "source": {"type": "migration", "mode": "push", "refresh": True}}
        trio.run(stall, json.loads(member.request("POST", "/1.0/instances", body)[2])["metadata"])
        if is_killed:
            member.start().wait_ready()
        pool = member.mounted / "storage-pools/default"
        within(30, "the rollback", lambda: not any((member.directory / "notes").glob("refreshes/*")))
        assert [path.name for path in (pool / "snapshots" / copy).iterdir()] == ["old"]
        assert not (pool / "containers/copy/.refresh").exists()
        assert (read(member, copy, "note"), snapshots(member, copy)) == (b"previous", ["old"])


@pytest.mark.extension("storage_rsync_compression")
def test_rsync_compression_reduces_traffic(cluster: Cluster, source: str) -> None:
    sent = {}
    with copy_of(cluster[1], source, "--target", cluster[2].name) as copy:
        for value in ("true", "false"):
            cluster[1].lxc("storage", "set", "default", "rsync.compression", value)
            write(cluster[1], source, value, b"text" * MIB)
            sent[value] = transferred(cluster, "copy", source, copy, "--refresh")
    cluster[1].lxc("storage", "unset", "default", "rsync.compression")
    assert sent["true"] < 2 * MIB and sent["false"] > 4 * MIB


@pytest.mark.extension("instance_allow_inconsistent_copy")
@pytest.mark.extension("cluster_migration_inconsistent_copy")
def test_source_is_not_frozen_if_inconsistency_is_allowed(cluster: Cluster, source: str) -> None:
    server = cluster[1]
    server.lxc("start", source)
    groups = Path(f"/proc/{server.get(f'/1.0/instances/{source}/state')['pid']}/cgroup").read_text().splitlines()
    name = next(line for line in groups if ":freezer:" in line or line.startswith("0::")).split("/")[1]
    freezer, _value = cgroup.freeze_setting(cgroup.detect(), name)
    libc, modify = ctypes.CDLL(None), 0x2
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as writes:
        assert libc.inotify_add_watch(writes.fileno(), bytes(freezer), modify) >= 0
        for member in (server, cluster[2]):
            with copy_of(server, source, "--allow-inconsistent", "--target", member.name) as copy:
                server.lxc("copy", source, copy, "--refresh", "--allow-inconsistent")
                assert writes.read(4096) is None
                server.lxc("copy", source, copy, "--refresh")
                assert writes.read(4096)
    server.lxc("stop", "--force", source)


@pytest.mark.extension("instances_rebuild")
def test_rebuild_replaces_files_and_keeps_configuration(cluster: Cluster, cluster_fingerprint: str) -> None:
    cluster[2].lxc("init", cluster_fingerprint, "rebuilt", "--target", "m3")
    check_rebuild(cluster[2], "rebuilt", cluster_fingerprint)
    cluster[2].lxc("config", "set", "rebuilt", "security.protection.delete=true")
    assert (
        "protected"
        in cluster[2]
        .lxc(
            "query", "--wait", "-XPOST", "/1.0/instances/rebuilt/rebuild", '-d{"source": {"type": "none"}}', check=False
        )
        .stderr.decode()
    )
