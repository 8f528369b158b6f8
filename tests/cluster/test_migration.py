"""Containers between two servers by the real client, in each of its ways, and what is refused (spec/migration.md)."""

import json
import os
import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from lxdnode.node.migration.messages import Header, encode_header
from tests.cluster.conftest import paired
from tests.harness.counter import without_criu
from tests.harness.daemons import PASSWORD, ApiError, Daemon, within
from tests.harness.monitor import Monitor
from tests.harness.other_server import sockets_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pair(directory: Path, image: bytes) -> Iterator[tuple[Daemon, Daemon]]:
    """Two servers without CRIU."""
    with paired(directory, image, without_criu()) as made:
        yield made


async def stall(sink: Daemon, made: dict[str, Any], meanwhile: Callable[[], object]) -> None:
    """Is the source for an operation, and sends no files."""
    async with sockets_of(sink, made) as sockets:
        await sockets["control"].send_message(encode_header(Header(features=frozenset({"delete"}))))
        await sockets["control"].get_message()
        await sockets["fs"].get_message()  # Now it waits for files.
        await trio.to_thread.run_sync(meanwhile)


def mark(server: Daemon, name: str, text: str) -> None:
    """Puts a file with an owner into a container."""
    headers = {"X-LXD-uid": "1000", "X-LXD-gid": "5", "X-LXD-mode": "0640"}
    server.ask("POST", f"/1.0/containers/{name}/files?path=/root/mark", text.encode(), headers)


def read(server: Daemon, name: str) -> tuple[str, str, str]:
    """(text, uid, gid) of the file of `mark`."""
    _status, headers, data = server.request("GET", f"/1.0/containers/{name}/files?path=/root/mark")
    return data.decode(), headers["x-lxd-uid"], headers["x-lxd-gid"]


@pytest.mark.extension("container_push")
@pytest.mark.extension("container_push_target")
@pytest.mark.parametrize(
    ("mode", "privileged"), [("pull", "false"), ("pull", "true"), ("push", "false"), ("relay", "false")]
)
def test_a_container_goes_with_its_snapshots(pair: tuple[Daemon, Daemon], mode: str, privileged: str) -> None:
    one, other = pair
    name = f"{mode}-{privileged}"
    one.lxc("init", "bb", name, "-c", "user.note=x", "-c", f"security.privileged={privileged}")
    one.lxc("start", name)
    mark(one, name, "first")
    one.lxc("snapshot", name, "before")
    one.lxc("stop", "--force", name)
    mark(one, name, "second")
    one.lxc("copy", f"this:{name}", f"other:{name}", "--mode", mode)
    copied = other.get(f"/1.0/containers/{name}")
    assert copied["config"]["user.note"] == "x" and copied["status"] == "Stopped"
    assert read(other, name) == ("second", "1000", "5")
    [snapshot] = other.get(f"/1.0/containers/{name}/snapshots?recursion=1")
    assert snapshot["name"] == f"{name}/before" and snapshot["config"]["user.note"] == "x"
    other.put(f"/1.0/containers/{name}/state", {"action": "start"})  # Its files are shifted to what they are here.
    assert read(other, name) == ("second", "1000", "5")
    other.lxc("restore", name, "before")
    assert read(other, name) == ("first", "1000", "5")
    other.lxc("delete", "--force", name)
    one.lxc("delete", name)


@pytest.mark.extension("container_stateless_copy")
@pytest.mark.extension("container_only_migration")
def test_a_running_container_is_copied_without_its_processes(pair: tuple[Daemon, Daemon]) -> None:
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


def test_a_snapshot_becomes_a_container_elsewhere(pair: tuple[Daemon, Daemon]) -> None:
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
def test_both_ends_tell_how_far_the_files_are(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("init", "bb", "far")
    with (one.directory / "storage-pools/default/containers/far/rootfs/root/zeros").open("wb") as file:
        file.truncate(30_000_000)

    def poke(server: Daemon) -> None:
        server.post("/1.0/containers", {"name": "poke", "source": {"type": "none"}})
        server.delete("/1.0/containers/poke")

    watching = (Monitor(server, "operation", partial(poke, server)) for server in pair)
    with next(watching) as here, next(watching) as there:
        one.lxc("copy", "this:far", "other:far")
        for heard in (here, there):
            told = [(event["metadata"] or {}).get("fs_progress", "") for event in heard.heard()]
            assert any(re.fullmatch(r"far: 3\d\.\d\dMB \(\d+\.\d\d[MG]B/s\)", text) for text in told), told
    other.lxc("delete", "far")
    one.lxc("delete", "far")


@pytest.fixture
def fast(pair: tuple[Daemon, Daemon]) -> Iterator[None]:
    """Both servers have a pool `fast` on btrfs."""
    for server in pair:
        server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield
    for server in pair:
        server.lxc("storage", "delete", "fast")


@pytest.mark.usefixtures("fast")
def test_snapshots_share_their_data_where_both_pools_are_on_btrfs(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    path, large = "/1.0/containers/shares/files?path=/root", os.urandom(20 << 20)
    one.lxc("init", "bb", "shares", "--storage", "fast")
    one.ask("POST", f"{path}/large", large)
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
def test_a_container_goes_as_files_where_only_one_pool_is_on_btrfs(pair: tuple[Daemon, Daemon]) -> None:
    """Which is when the limit of its pool holds."""
    one, other = pair
    one.lxc("init", "bb", "files", "--storage", "fast")
    one.ask("POST", "/1.0/containers/files/files?path=/root/large", os.urandom(4_000_000))
    one.lxc("storage", "set", "fast", "rsync.bwlimit", "2MB")
    began = time.monotonic()
    one.lxc("copy", "this:files", "other:files", "--storage", "default")
    assert time.monotonic() - began > 2
    other.lxc("copy", "files", "back", "--storage", "default")
    other.lxc("remote", "add", "first", one.address, "--accept-certificate", f"--password={PASSWORD}")
    other.lxc("copy", "back", "first:back", "--storage", "fast")
    sizes = {server.request("GET", "/1.0/containers/back/files?path=/root/large")[2][:64] for server in pair}
    assert len(sizes) == 1
    for server in pair:
        server.lxc("delete", "files", "back")


def test_a_moved_container_is_here_no_more(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("init", "bb", "moves")
    address = one.get("/1.0/containers/moves")["config"]["volatile.eth0.hwaddr"]
    one.lxc("move", "this:moves", "other:moved")
    assert other.get("/1.0/containers/moved")["config"]["volatile.eth0.hwaddr"] == address
    with pytest.raises(ApiError, match="not found"):
        one.get("/1.0/containers/moves")
    other.lxc("delete", "moved")


def test_what_breaks_leaves_nothing(pair: tuple[Daemon, Daemon]) -> None:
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
    with pytest.raises(ApiError, match="it shows the certificate"):
        other.post("/1.0/containers", wanted)
    source["certificate"] = "nonsense"
    with pytest.raises(ApiError, match="Invalid certificate"):
        other.post("/1.0/containers", wanted)
    source["certificate"] = (one.directory / "server.crt").read_text()
    source["secrets"] = {"control": "0" * 64, "fs": "0" * 64}
    with pytest.raises(ApiError, match="refuses the websocket"):
        other.post("/1.0/containers", wanted)
    source["secrets"] = {"control": secrets["control"]}
    with pytest.raises(ApiError, match="Missing fs secret"):
        other.post("/1.0/containers", wanted)
    within(5, "nothing is left", lambda: other.get("/1.0/containers") == [])
    assert not (other.directory / "storage-pools/default/containers/breaks").exists()
    source["secrets"] = {"more": "0" * 64, **secrets}  # Its server names them, and each socket could keep a message.
    other.post("/1.0/containers", wanted)  # The source still waits.
    one.delete("/1.0/containers/breaks")
    other.delete("/1.0/containers/breaks")


def test_a_container_that_waits_for_its_data_can_be_deleted(pair: tuple[Daemon, Daemon]) -> None:
    _one, other = pair
    source = {"type": "migration", "mode": "push"}
    wanted = {"name": "waits", "architecture": "x86_64", "source": source}
    status, _headers, data = other.request("POST", "/1.0/containers", wanted)
    operation = json.loads(data)["metadata"]["id"]
    assert status == 202
    assert other.get("/1.0/containers/waits")["status"] == "Stopped"
    other.delete("/1.0/containers/waits")
    assert other.get("/1.0/containers") == []
    assert other.get(f"/1.0/operations/{operation}")["err"] == "The container was deleted before its data came"


def test_a_container_whose_source_says_no_more_can_be_deleted(pair: tuple[Daemon, Daemon]) -> None:
    _one, other = pair
    wanted = {"name": "stalls", "architecture": "x86_64", "source": {"type": "migration", "mode": "push"}}
    made = json.loads(other.request("POST", "/1.0/containers", wanted)[2])["metadata"]
    trio.run(stall, other, made, lambda: other.delete("/1.0/containers/stalls"))
    assert other.get("/1.0/containers") == []
    assert not (other.directory / "storage-pools/default/containers/stalls").exists()


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({"source": {"type": "migration", "mode": "nosuch"}}, "Mode 'nosuch' not implemented"),
        ({"source": {"type": "migration", "mode": "push"}, "architecture": ""}, "Architecture isn't supported"),
        ({"source": {"type": "migration", "mode": "push"}, "profiles": ["nosuch"]}, "profile 'nosuch' doesn't exist"),
        ({"source": {"type": "migration", "mode": "push", "live": True}}, "CRIU isn't installed on the destination"),
    ],
)
def test_a_wrong_request_is_refused_at_once(pair: tuple[Daemon, Daemon], body: dict[str, object], words: str) -> None:
    status, _headers, data = pair[1].request(
        "POST", "/1.0/containers", {"name": "wrong", "architecture": "x86_64", **body}
    )
    assert status >= 400 and words in json.loads(data)["error"]


@pytest.mark.extension("storage_api_remote_volume_handling")
@pytest.mark.parametrize("mode", ["pull", "push", "relay"])
def test_a_custom_volume_goes_to_another_server(pair: tuple[Daemon, Daemon], mode: str) -> None:
    one, other = pair
    if mode == "pull":
        one.lxc("storage", "volume", "create", "default", "data")
        (one.directory / "storage-pools/default/custom/default_data/file").write_text("content")
    one.lxc("storage", "volume", "copy", "this:default/data", f"other:default/{mode}", "--mode", mode)
    assert (other.directory / f"storage-pools/default/custom/default_{mode}/file").read_text() == "content"
    other.lxc("storage", "volume", "delete", "default", mode)
    assert one.get("/1.0/storage-pools/default/volumes/custom/data")["name"] == "data"


def test_a_volume_that_did_not_come_is_not_there(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    source = {
        "type": "migration",
        "mode": "pull",
        "operation": f"https://{one.address}/1.0/operations/nosuch",
        "secrets": {"control": "0", "fs": "0"},
        "certificate": (one.directory / "server.crt").read_text(),
    }
    with pytest.raises(ApiError, match="refuses the websocket"):
        other.post("/1.0/storage-pools/default/volumes/custom", {"name": "half", "source": source})
    assert "/1.0/storage-pools/default/volumes/custom/half" not in other.get(
        "/1.0/storage-pools/default/volumes/custom"
    )


@pytest.mark.parametrize("refresh", [False, True])
def test_a_volume_whose_files_do_not_come_can_be_given_up(pair: tuple[Daemon, Daemon], refresh: bool) -> None:
    """The other server held it for as long as it liked: no snapshot of it was made, and nobody could delete it."""
    server, url = pair[1], "/1.0/storage-pools/default/volumes/custom"
    if refresh:
        server.post(url, {"name": "stalls"})
    wanted = {"name": "stalls", "source": {"type": "migration", "mode": "push", "refresh": refresh}}
    made = json.loads(server.request("POST", url, wanted)[2])["metadata"]

    def give_up() -> None:
        server.lxc("operation", "delete", made["id"])
        assert server.get(f"/1.0/operations/{made['id']}/wait")["status"] == "Cancelled"

    trio.run(stall, server, made, give_up)
    if refresh:
        server.delete(f"{url}/stalls")
    assert f"{url}/stalls" not in server.get(url)
    assert not (server.directory / "storage-pools/default/custom/default_stalls").exists()


def test_a_push_that_the_other_server_holds_up_can_be_given_up(pair: tuple[Daemon, Daemon]) -> None:
    """The other end never answers, since its two secrets are exchanged."""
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
