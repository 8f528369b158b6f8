"""Malicious `btrfs receive` streams in optimized backups and in migrations from another server."""

import json
import os
import stat
import struct
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from trio_websocket import ConnectionClosed

from lxdnode.drivers.linux.idmap import IdMap, IdMapEntry
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.node.migration_protocol.messages import BTRFS, Header, Snapshot, decode_header, encode_header
from tests.harness.attacks.btrfs_streams import (
    HEADERS,
    LINK,
    MKDIR,
    MKFILE,
    MKNOD,
    RENAME,
    SYMLINK,
    TRUNCATE,
    backup,
    block_volume_backup,
    command,
    stream,
)
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import ApiError, Daemon
from tests.harness.fakes.migration_peer import operation_websockets
from tests.harness.random_files import contents
from tests.harness.workloads.criu_counter import HAS_CRIU, requires_criu

pytestmark = pytest.mark.slow


@pytest.fixture(params=["btrfs", "dir"])
def pool(server: Daemon, request: pytest.FixtureRequest) -> Iterator[str]:
    """The pool into which backups are imported."""
    server.post("/1.0/storage-pools", {"name": "fast", "driver": request.param})
    yield "fast"
    server.delete("/1.0/storage-pools/fast")


def test_backup_stream_cannot_write_outside_volume(server: Daemon, pool: str, outside: Outside) -> None:
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    for commands in (
        [command(SYMLINK, _15=b"out", _3=number, _17=top), command(MKFILE, _15=b"out/evil", _3=number)],
        [command(MKFILE, _15=b"../" * 20 + top + b"/evil", _3=number)],
        [command(LINK, _15=b"stolen", _17=b"../" * 20 + top + b"/secret")],
        [command(SYMLINK, _15=b"out", _3=number, _17=top), command(LINK, _15=b"stolen", _17=b"out/secret")],
    ):
        with pytest.raises(ApiError, match=r"receiving backup/container\.bin failed"):
            server.call("POST", "/1.0/containers", backup(stream(*commands)), HEADERS)
        assert outside.is_untouched()
    # Without the malicious commands, the stream is valid.
    server.call("POST", "/1.0/containers", backup(stream()), HEADERS)
    server.delete("/1.0/containers/thief")


@pytest.mark.release
def test_block_volume_stream_must_hold_a_regular_file_of_its_size(server: Daemon, outside: Outside) -> None:
    """The daemon reads and writes the disk image when it migrates or refreshes the volume."""
    url, number = "/1.0/storage-pools/default/volumes/custom", struct.Struct("<Q").pack
    image = command(MKFILE, _15=b"root.img", _3=number(9))
    zero = command(MKNOD, _15=b"root.img", _3=number(9), _8=number(os.makedev(1, 5)), _5=number(stat.S_IFCHR | 0o600))
    link = command(SYMLINK, _15=b"root.img", _3=number(9), _17=bytes(outside.path / "secret"))
    large = image + command(TRUNCATE, _15=b"root.img", _4=number(8193))
    for snapshot, error in ((zero, "not a regular file"), (link, "not a regular file"), (large, "larger than")):
        with pytest.raises(ApiError, match=error):
            server.call("POST", url, block_volume_backup(stream(image), stream(snapshot)), HEADERS)
    server.call("POST", url, block_volume_backup(stream(image), stream(image)), HEADERS)
    server.delete(f"{url}/disk")


@pytest.mark.release
def test_backup_stream_cannot_substitute_other_container_for_snapshot(server: Daemon, guest: Guest) -> None:
    """The host looks up received subvolumes by name, and a stream can rename those received before it."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    server.lxc("copy", guest.name, "victim", "--storage", "fast")
    commands = (
        command(RENAME, _15=b"../../0", _16=b"../../before"),
        command(SYMLINK, _15=b"../../0", _3=struct.pack("<Q", 9), _17=b"../../containers"),
    )
    with pytest.raises(ApiError, match=r"backup/snapshots/old\.bin does not contain exactly one subvolume"):
        server.call("POST", "/1.0/containers", backup(stream(*commands), old=stream(name=b"victim")), HEADERS)
    server.delete("/1.0/containers/victim")
    server.delete("/1.0/storage-pools/fast")


def test_backup_stream_cannot_use_other_container_as_parent(server: Daemon, guest: Guest) -> None:
    """An incremental stream names its parent by UUID, and the kernel can resolve any subvolume of the pool."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    server.lxc("copy", guest.name, "victim", "--storage", "fast")
    assert server.process is not None
    volumes = Path(f"{server.directory}/storage-pools/fast/containers")

    def run(*arguments: str) -> bytes:
        enter = ("nsenter", "-t", str(server.process.pid if server.process else 0), "--mount", "btrfs")
        return subprocess.run([*enter, *arguments], capture_output=True, check=True).stdout

    for name in ("base", "more"):
        run("subvolume", "snapshot", "-r", f"{volumes}/victim", f"{volumes}/{name}")
    difference = run("send", "-q", "-p", f"{volumes}/base", f"{volumes}/more")
    with pytest.raises(ApiError, match=r"receiving backup/container\.bin failed"):
        server.call("POST", "/1.0/containers", backup(difference), HEADERS)
    for name in ("base", "more"):
        run("subvolume", "delete", f"{volumes}/{name}")
    server.delete("/1.0/containers/victim")
    server.delete("/1.0/storage-pools/fast")


async def _send(server: Daemon, made: dict[str, Any], header: Header, streams: Sequence[bytes]) -> None:
    async with operation_websockets(server, made) as sockets:
        await sockets["control"].send_message(encode_header(header))
        response = await sockets["control"].get_message()
        assert isinstance(response, bytes) and decode_header(response).fs == BTRFS
        with suppress(ConnectionClosed):
            for one in streams:
                await sockets["fs"].send_message(one)
                await sockets["fs"].send_message("")
            if (
                len(streams) > len(header.snapshots) or decode_header(response).base
            ):  # Otherwise the server waits for more streams.
                await sockets["control"].get_message()


def push_container(
    server: Daemon, *streams: bytes, snapshots: tuple[Snapshot, ...] = (), listed: bool = False, idmap: IdMap = ()
) -> None:
    """Push the container `thief` as a migration source would, with a live migration requested if supported.

    Args:
        listed: The first stream is a header that lists the others.
        idmap: The ID map by which the files claim to be shifted.

    Raises:
        ApiError: The migration failed.
    """
    source = {"type": "migration", "mode": "push", "live": HAS_CRIU}
    devices = {"root": {"type": "disk", "path": "/", "pool": "fast"}}
    wanted = {"name": "thief", "architecture": "x86_64", "source": source, "devices": devices}
    created = json.loads(server.request("POST", "/1.0/containers", wanted)[2])["metadata"]
    features = frozenset({"migration_header", "header_subvolumes"}) if listed else frozenset[str]()
    trio.run(
        _send, server, created, Header(fs=BTRFS, idmap=idmap, snapshots=snapshots, btrfs_features=features), streams
    )
    if error := server.get(f"/1.0/operations/{created['id']}/wait")["err"]:
        raise ApiError(error, 400)


@pytest.fixture
def fast(server: Daemon) -> Iterator[Path]:
    """The path of a btrfs pool. Teardown checks that failed migrations left nothing in it."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield server.mounted / "storage-pools/fast"
    place = server.mounted / "storage-pools/fast"  # The daemon may have been restarted.
    assert place.is_mount() and [*place.glob("*/*")] == []
    server.delete("/1.0/storage-pools/fast")


@pytest.mark.release
@pytest.mark.usefixtures("fast")
def test_truncated_migration_creates_no_container(server: Daemon) -> None:
    whole = stream()
    for sent in ([whole[:-9]], [whole], [whole, whole[:-9]], [whole, b"nonsense"]):
        with pytest.raises(ApiError, match="Error transferring instance data"):
            push_container(server, *sent, snapshots=(Snapshot("old"),))
    assert server.get("/1.0/containers") == []


@pytest.mark.usefixtures("fast")
def test_migration_stream_cannot_write_outside_volume(server: Daemon, outside: Outside) -> None:
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    for commands in (
        [command(SYMLINK, _15=b"out", _3=number, _17=top), command(MKFILE, _15=b"out/evil", _3=number)],
        [command(MKFILE, _15=b"../" * 20 + top + b"/evil", _3=number)],
        [command(LINK, _15=b"stolen", _17=b"../" * 20 + top + b"/secret")],
    ):
        with pytest.raises(ApiError, match=r"receiving .* failed"):
            push_container(server, stream(*commands))
        assert outside.is_untouched()
    push_container(server, stream())  # Without the malicious commands, the stream is valid.
    server.delete("/1.0/containers/thief")


def test_refresh_stream_cannot_change_the_previous_copy(
    server: Daemon, guest: Guest, fast: Path, outside: Outside
) -> None:
    """The stream can reach the parent in its sandbox, which must only be a clone of the common snapshot."""
    server.lxc("copy", guest.name, "copy", "--storage", "fast")
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    in_parent = command(MKFILE, _15=b"../../new/0/rootfs/evil", _3=number)
    for commands, error in (
        ([command(SYMLINK, _15=b"out", _3=number, _17=top), command(MKFILE, _15=b"out/evil", _3=number)], "receiving"),
        ([command(RENAME, _15=b"rootfs", _16=b"x"), command(SYMLINK, _15=b"rootfs", _3=number, _17=top)], "no root"),
    ):
        name = error.replace(" ", "-")  # A snapshot whose streams have failed is not used as a base again.
        server.lxc("snapshot", "copy", name)
        common = Snapshot(name, created_at=1, id=subvolumes.own_uuid(fast / "snapshots/copy" / name).hex)
        header = Header(fs=BTRFS, features=frozenset({"delete"}), snapshots=(common,))
        trees = (fast / "snapshots/copy" / name / "rootfs", fast / "containers/copy/rootfs")
        before = [contents(tree) for tree in trees]
        source = {"type": "migration", "mode": "push", "refresh": True, "instance_only": True}
        made = json.loads(server.request("POST", "/1.0/instances", {"name": "copy", "source": source})[2])["metadata"]
        trio.run(_send, server, made, header, [stream(in_parent, *commands)])
        assert error in server.get(f"/1.0/operations/{made['id']}/wait")["err"]
        assert outside.is_untouched()
        assert [contents(tree) for tree in trees] == before
    server.delete("/1.0/containers/copy")


@pytest.mark.release
def test_migration_stream_cannot_substitute_other_container_for_snapshot(
    server: Daemon, guest: Guest, fast: Path
) -> None:
    server.lxc("copy", guest.name, "victim", "--storage", "fast")
    commands = (
        command(RENAME, _15=b"../../0", _16=b"../../before"),
        command(SYMLINK, _15=b"../../0", _3=struct.pack("<Q", 9), _17=b"../../containers"),
    )
    with pytest.raises(ApiError, match="thief/old does not contain exactly one subvolume"):
        push_container(server, stream(name=b"victim"), stream(*commands), snapshots=(Snapshot("old"),))
    server.delete("/1.0/containers/victim")


@pytest.mark.release
@pytest.mark.usefixtures("fast")
def test_migrated_nested_subvolume_cannot_escape_through_symlink(server: Daemon, outside: Outside) -> None:
    """The source chooses both the subvolume's path and the files along that path."""
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    whole, inner = (
        stream(command(SYMLINK, _15=b"out", _3=number, _17=top)),
        stream(command(MKFILE, _15=b"evil", _3=number)),
    )
    for place in ("/out", "/out/more", "/" + "../" * 20 + str(outside.path), f"/$(touch {outside.path}/evil)"):
        output = json.dumps({"subvolumes": [{"path": "/", "snapshot": ""}, {"path": place, "snapshot": ""}]}).encode()
        with suppress(ApiError):
            push_container(server, output, whole, inner, listed=True)
            server.delete("/1.0/containers/thief")
        assert outside.is_untouched()


@pytest.mark.release
@pytest.mark.usefixtures("fast")
def test_out_of_range_idmap_does_not_prevent_daemon_startup(server: Daemon) -> None:
    """At startup, the daemon resumes an ownership shift that the previous process did not finish."""
    for first in (-5, 2**31 - 1):
        push_container(server, stream(), idmap=(IdMapEntry(True, True, Hostid=0, Nsid=first, Maprange=2**31 - 1),))
        with pytest.raises(ApiError, match="Failed to start container"):  # The container has no init.
            server.put("/1.0/containers/thief/state", {"action": "start"})
        server.terminate()
        server.start().wait_ready()
        server.delete("/1.0/containers/thief")


@pytest.mark.release
@requires_criu
@pytest.mark.usefixtures("fast")
def test_migrated_snapshot_checkpoint_must_be_regular_files(server: Daemon, outside: Outside) -> None:
    """Host root changes the ownership of these files before a restore."""
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    for commands in (
        [command(SYMLINK, _15=b"state", _3=number, _17=top)],
        [command(MKDIR, _15=b"state", _3=number), command(SYMLINK, _15=b"state/x", _3=number, _17=top + b"/secret")],
        [],
    ):
        with pytest.raises(ApiError, match="Invalid checkpoint"):
            push_container(server, stream(*commands), stream(), snapshots=(Snapshot("old", stateful=True),))
        assert outside.is_untouched()
    assert server.get("/1.0/containers") == []
