"""Migrating containers and volumes between two servers in pull, push and relay mode."""

import json
import os
import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import trio

from lxdnode.node.migration_protocol.messages import Header, encode_header
from tests.harness.daemons import PASSWORD, ApiError, Daemon, within
from tests.harness.fakes.migration_peer import operation_websockets
from tests.harness.monitor import Monitor
from tests.harness.servers import pair

__all__ = ["pair"]


async def stall(sink: Daemon, made: dict[str, Any], meanwhile: Callable[[], object]) -> None:
    """Act as the source of a migration that sends no files, and call `meanwhile`."""
    async with operation_websockets(sink, made) as sockets:
        await sockets["control"].send_message(encode_header(Header(features=frozenset({"delete"}))))
        await sockets["control"].get_message()
        await sockets["fs"].get_message()  # Now it waits for files.
        await trio.to_thread.run_sync(meanwhile)


def mark(server: Daemon, name: str, text: str) -> None:
    """Write a marker file with a non-root owner into a container."""
    headers = {"X-LXD-uid": "1000", "X-LXD-gid": "5", "X-LXD-mode": "0640"}
    server.call("POST", f"/1.0/containers/{name}/files?path=/root/mark", text.encode(), headers)


def read(server: Daemon, name: str) -> tuple[str, str, str]:
    """Return the text, UID and GID of the marker file."""
    _status, headers, data = server.request("GET", f"/1.0/containers/{name}/files?path=/root/mark")
    return data.decode(), headers["x-lxd-uid"], headers["x-lxd-gid"]


@pytest.mark.extension("container_push")
@pytest.mark.extension("container_push_target")
@pytest.mark.parametrize(
    ("mode", "privileged"), [("pull", "false"), ("pull", "true"), ("push", "false"), ("relay", "false")]
)
def test_container_is_copied_with_snapshots(pair: tuple[Daemon, Daemon], mode: str, privileged: str) -> None:
    one, other = pair
    name = f"{mode}-{privileged}"
    one.lxc("init", "bb", name, "-c", "user.note=x", "-c", f"security.privileged={privileged}")
    one.lxc("start", name)
    mark(one, name, "first")
    one.lxc("storage", "volume", "set", "default", f"container/{name}", "user.disk=y")
    one.lxc("snapshot", name, "before")
    one.lxc("stop", "--force", name)
    mark(one, name, "second")
    one.lxc("copy", f"this:{name}", f"other:{name}", "--mode", mode)
    copied = other.get(f"/1.0/containers/{name}")
    assert copied["config"]["user.note"] == "x" and copied["status"] == "Stopped"
    for volume in (name, f"{name}/snapshots/before"):
        assert other.get(f"/1.0/storage-pools/default/volumes/container/{volume}")["config"]["user.disk"] == "y"
    assert read(other, name) == ("second", "1000", "5")
    [snapshot] = other.get(f"/1.0/containers/{name}/snapshots?recursion=1")
    assert snapshot["name"] == f"{name}/before" and snapshot["config"]["user.note"] == "x"
    # The start shifts the files to this server's ID map.
    other.put(f"/1.0/containers/{name}/state", {"action": "start"})
    assert read(other, name) == ("second", "1000", "5")
    other.lxc("restore", name, "before")
    assert read(other, name) == ("first", "1000", "5")
    other.lxc("delete", "--force", name)
    one.lxc("delete", name)


@pytest.mark.extension("container_stateless_copy")
@pytest.mark.extension("container_only_migration")
def test_running_container_is_copied_stateless(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("launch", "bb", "runs")
    one.lxc("snapshot", "runs", "left")
    mark(one, "runs", "while it ran")
    with pytest.raises(AssertionError, match="CRIU isn't installed on the source server"):
        one.lxc("copy", "this:runs", "other:runs")
    one.lxc("copy", "this:runs", "other:runs", "--stateless", "--instance-only")
    assert read(other, "runs")[0] == "while it ran"
    assert other.get("/1.0/containers/runs/snapshots") == []
    assert one.get("/1.0/containers/runs")["status"] == "Running"
    assert other.get("/1.0/containers/runs")["status"] == "Stopped"
    other.lxc("delete", "runs")
    one.lxc("delete", "--force", "runs")


def test_snapshot_is_copied_to_remote_container(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("init", "bb", "from")
    mark(one, "from", "then")
    one.lxc("snapshot", "from", "s")
    mark(one, "from", "now")
    one.lxc("copy", "this:from/s", "other:became")
    assert read(other, "became")[0] == "then"
    other.lxc("delete", "became")
    one.lxc("delete", "from")


@pytest.mark.extension("migration_progress")
def test_both_ends_report_progress(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("init", "bb", "far")
    with (one.directory / "storage-pools/default/containers/far/rootfs/root/zeros").open("wb") as file:
        file.truncate(30_000_000)

    def poke(server: Daemon) -> None:
        server.post("/1.0/containers", {"name": "poke", "source": {"type": "none"}})
        server.delete("/1.0/containers/poke")

    def has_progress(received: Monitor) -> bool:
        reported = [(event["metadata"] or {}).get("fs_progress", "") for event in received.events()]
        assert any(re.fullmatch(r"far: 3\d\.\d\dMB \(\d+\.\d\d[MG]B/s\)", text) for text in reported), reported
        return True

    watching = (Monitor(server, "operation", partial(poke, server)) for server in pair)
    with next(watching) as here, next(watching) as present:
        one.lxc("copy", "this:far", "other:far")
        for received in (here, present):
            within(10, "the progress is reported", partial(has_progress, received))
    other.lxc("delete", "far")
    one.lxc("delete", "far")


@pytest.fixture
def fast(pair: tuple[Daemon, Daemon]) -> Iterator[None]:
    """The btrfs pool `fast` on both servers."""
    for server in pair:
        server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield
    for server in pair:
        server.lxc("storage", "delete", "fast")


@pytest.mark.usefixtures("fast")
@pytest.mark.slow
def test_snapshots_share_extents_between_btrfs_pools(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    path, large = "/1.0/containers/shares/files?path=/root", os.urandom(20 << 20)
    one.lxc("init", "bb", "shares", "--storage", "fast")
    one.call("POST", f"{path}/large", large)
    for number in range(3):
        mark(one, "shares", str(number))
        one.lxc("snapshot", "shares", f"s{number}")
    one.lxc("start", "shares")
    mark(one, "shares", "now")
    one.lxc("copy", "this:shares", "other:shares", "--stateless", "--storage", "fast")
    used = other.get("/1.0/storage-pools/fast/resources")["space"]["used"]
    assert len(large) < used < 2 * len(large)
    assert read(other, "shares") == ("now", "1000", "5")
    for number in range(3):
        other.lxc("restore", "shares", f"s{number}")
        assert read(other, "shares") == (str(number), "1000", "5")
    assert not list((other.mounted / "storage-pools/fast/images").glob(".*"))
    for server in pair:
        server.lxc("delete", "--force", "shares")


@pytest.mark.usefixtures("fast")
@pytest.mark.slow
def test_btrfs_to_dir_falls_back_to_rsync(pair: tuple[Daemon, Daemon]) -> None:
    """`rsync.bwlimit` applies in that case."""
    one, other = pair
    one.lxc("init", "bb", "files", "--storage", "fast")
    one.call("POST", "/1.0/containers/files/files?path=/root/large", os.urandom(4_000_000))
    one.lxc("storage", "set", "fast", "rsync.bwlimit", "2MB")
    started = time.monotonic()
    one.lxc("copy", "this:files", "other:files", "--storage", "default")
    assert time.monotonic() - started > 2
    other.lxc("copy", "files", "back", "--storage", "default")
    other.lxc("remote", "add", "first", one.address, "--accept-certificate", f"--password={PASSWORD}")
    other.lxc("copy", "back", "first:back", "--storage", "fast")
    sizes = {server.request("GET", "/1.0/containers/back/files?path=/root/large")[2][:64] for server in pair}
    assert len(sizes) == 1
    for server in pair:
        server.lxc("delete", "files", "back")


def test_move_deletes_source_and_keeps_mac_address(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("init", "bb", "moves")
    address = one.get("/1.0/containers/moves")["config"]["volatile.eth0.hwaddr"]
    one.lxc("move", "this:moves", "other:moved")
    assert other.get("/1.0/containers/moved")["config"]["volatile.eth0.hwaddr"] == address
    with pytest.raises(ApiError, match="not found"):
        one.get("/1.0/containers/moves")
    other.lxc("delete", "moved")


def test_failed_pull_leaves_nothing(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("init", "bb", "breaks")
    sent = json.loads(
        one.request("POST", "/1.0/containers/breaks", {"name": "breaks", "migration": True, "live": False})[2]
    )["metadata"]
    secrets = sent["metadata"]
    assert sorted(secrets) == ["control", "fs"] and sent["class"] == "websocket"
    source = {
        "type": "migration",
        "mode": "pull",
        "operation": f"https://{one.address}/1.0/operations/{sent['id']}",
        "secrets": secrets,
        "certificate": (other.directory / "server.crt").read_text(),
    }
    wanted = {"name": "breaks", "architecture": "x86_64", "source": source}
    with pytest.raises(ApiError, match="the server presented certificate"):
        other.post("/1.0/containers", wanted)
    source["certificate"] = "nonsense"
    with pytest.raises(ApiError, match="Invalid certificate"):
        other.post("/1.0/containers", wanted)
    source["certificate"] = (one.directory / "server.crt").read_text()
    source["secrets"] = {"control": "0" * 64, "fs": "0" * 64}
    with pytest.raises(ApiError, match="rejected the websocket"):
        other.post("/1.0/containers", wanted)
    source["secrets"] = {"control": secrets["control"]}
    with pytest.raises(ApiError, match="Missing fs secret"):
        other.post("/1.0/containers", wanted)
    within(5, "the partial copy is deleted", lambda: other.get("/1.0/containers") == [])
    assert not (other.directory / "storage-pools/default/containers/breaks").exists()
    # Unknown secret names are ignored, since each extra websocket could buffer a message.
    source["secrets"] = {"more": "0" * 64, **secrets}
    other.post("/1.0/containers", wanted)  # The source still waits.
    one.delete("/1.0/containers/breaks")
    other.delete("/1.0/containers/breaks")


def test_container_waiting_for_push_can_be_deleted(pair: tuple[Daemon, Daemon]) -> None:
    _one, other = pair
    source = {"type": "migration", "mode": "push"}
    wanted = {"name": "waits", "architecture": "x86_64", "source": source}
    status, _headers, data = other.request("POST", "/1.0/containers", wanted)
    operation = json.loads(data)["metadata"]["id"]
    assert status == 202
    assert other.get("/1.0/containers/waits")["status"] == "Stopped"
    other.delete("/1.0/containers/waits")
    assert other.get("/1.0/containers") == []
    assert (
        other.get(f"/1.0/operations/{operation}/wait")["err"]
        == "The instance was deleted while its data was being received"
    )


def test_container_with_stalled_source_can_be_deleted(pair: tuple[Daemon, Daemon]) -> None:
    _one, other = pair
    wanted = {"name": "stalls", "architecture": "x86_64", "source": {"type": "migration", "mode": "push"}}
    created = json.loads(other.request("POST", "/1.0/containers", wanted)[2])["metadata"]
    trio.run(stall, other, created, lambda: other.delete("/1.0/containers/stalls"))
    assert other.get("/1.0/containers") == []
    assert not (other.directory / "storage-pools/default/containers/stalls").exists()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"source": {"type": "migration", "mode": "nosuch"}}, 'Mode "nosuch" not implemented'),
        ({"source": {"type": "migration", "mode": "push"}, "architecture": ""}, "Architecture isn't supported"),
        ({"source": {"type": "migration", "mode": "push"}, "profiles": ["nosuch"]}, 'profile "nosuch" doesn\'t exist'),
        ({"source": {"type": "migration", "mode": "push", "live": True}}, "CRIU isn't installed on the destination"),
    ],
)
def test_invalid_migration_request_is_rejected_synchronously(
    pair: tuple[Daemon, Daemon], body: dict[str, object], message: str
) -> None:
    status, _headers, data = pair[1].request(
        "POST", "/1.0/containers", {"name": "wrong", "architecture": "x86_64", **body}
    )
    assert status >= 400 and message in json.loads(data)["error"]


@pytest.mark.extension("storage_api_remote_volume_handling")
@pytest.mark.parametrize("mode", ["pull", "push", "relay"])
def test_custom_volume_is_copied_to_another_server(pair: tuple[Daemon, Daemon], mode: str) -> None:
    one, other = pair
    if mode == "pull":
        one.lxc("storage", "volume", "create", "default", "data")
        (one.directory / "storage-pools/default/custom/default_data/file").write_text("content")
    one.lxc("storage", "volume", "copy", "this:default/data", f"other:default/{mode}", "--mode", mode)
    assert (other.directory / f"storage-pools/default/custom/default_{mode}/file").read_text() == "content"
    other.lxc("storage", "volume", "delete", "default", mode)
    assert one.get("/1.0/storage-pools/default/volumes/custom/data")["name"] == "data"


def test_failed_volume_pull_leaves_no_volume(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    source = {
        "type": "migration",
        "mode": "pull",
        "operation": f"https://{one.address}/1.0/operations/nosuch",
        "secrets": {"control": "0", "fs": "0"},
        "certificate": (one.directory / "server.crt").read_text(),
    }
    with pytest.raises(ApiError, match="rejected the websocket"):
        other.post("/1.0/storage-pools/default/volumes/custom", {"name": "half", "source": source})
    assert "/1.0/storage-pools/default/volumes/custom/half" not in other.get(
        "/1.0/storage-pools/default/volumes/custom"
    )


@pytest.mark.parametrize("refresh", [False, True])
def test_stalled_volume_receive_can_be_cancelled(pair: tuple[Daemon, Daemon], refresh: bool) -> None:
    """Regression: the remote server must not be able to lock the volume indefinitely."""
    server, url = pair[1], "/1.0/storage-pools/default/volumes/custom"
    if refresh:
        server.post(url, {"name": "stalls"})
    wanted = {"name": "stalls", "source": {"type": "migration", "mode": "push", "refresh": refresh}}
    created = json.loads(server.request("POST", url, wanted)[2])["metadata"]

    def give_up() -> None:
        server.lxc("operation", "delete", created["id"])
        assert server.get(f"/1.0/operations/{created['id']}/wait")["status"] == "Cancelled"

    trio.run(stall, server, created, give_up)
    if refresh:
        server.delete(f"{url}/stalls")
    assert f"{url}/stalls" not in server.get(url)
    assert not (server.directory / "storage-pools/default/custom/default_stalls").exists()


def test_stalled_volume_push_can_be_cancelled(pair: tuple[Daemon, Daemon]) -> None:
    """The remote end never responds because its two secrets are swapped."""
    (one, other), url = pair, "/1.0/storage-pools/default/volumes/custom"
    one.post(url, {"name": "held"})
    wanted = {"name": "held", "migration": True}
    waiting = json.loads(
        other.request("POST", url, {"name": "held", "source": {"type": "migration", "mode": "push"}})[2]
    )
    secrets = waiting["metadata"]["metadata"]
    target = {
        "operation": f"https://{other.address}{waiting['operation']}",
        "secrets": {"control": secrets["fs"], "fs": secrets["control"]},
        "certificate": (other.directory / "server.crt").read_text(),
    }
    one.delete(json.loads(one.request("POST", f"{url}/held", wanted | {"target": target})[2])["operation"])
    one.delete(f"{url}/held")
