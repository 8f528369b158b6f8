"""Whoever gives an optimized backup, or sends a container from another server, writes the streams that `btrfs receive`
obeys."""

import io
import json
import struct
import subprocess
import tarfile
import uuid
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from trio_websocket import ConnectionClosed

from lxdnode.drivers.host.idmap import Entry, IdMap
from lxdnode.node.migration.messages import BTRFS, Header, Snapshot, decode_header, encode_header
from tests.escape.conftest import Guest, Outside
from tests.harness.counter import CAN, can
from tests.harness.daemons import ApiError, Daemon
from tests.harness.other_server import sockets_of

pytestmark = pytest.mark.slow

HEADERS = {"Content-Type": "application/octet-stream"}
SUBVOL, MKFILE, MKDIR, SYMLINK, RENAME, LINK, END = 1, 3, 4, 8, 9, 10, 21
UUID, TRANSACTION, INODE, PATH, NEW_PATH, LINKED = 1, 2, 3, 15, 16, 17
_POLYNOMIAL = 0x82F63B78


@pytest.fixture(params=["btrfs", "dir"])
def pool(server: Daemon, request: pytest.FixtureRequest) -> Iterator[str]:
    """The pool to which the backups go."""
    server.post("/1.0/storage-pools", {"name": "fast", "driver": request.param})
    yield "fast"
    server.delete("/1.0/storage-pools/fast")


def backup(stream: bytes, more: Sequence[tuple[str, bytes]] = (), **snapshots: bytes) -> bytes:
    """An optimized backup of a container `thief`, with the streams of its snapshots by name, and `more` files."""
    index = {"name": "thief", "pool": "fast", "backend": "btrfs", "optimized": True, "snapshots": list(snapshots)}
    devices = {"root": {"type": "disk", "path": "/", "pool": "fast"}}
    container = {"name": "thief", "profiles": ["default"], "devices": devices}
    description = {"container": container, "snapshots": [{"name": name} for name in snapshots]}
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as new:
        for name, data in (
            ("index.yaml", json.dumps(index | {"config": description}).encode()),
            ("container.bin", stream),
            *more,
            *((f"snapshots/{name}.bin", data) for name, data in snapshots.items()),
        ):
            entry = tarfile.TarInfo(f"backup/{name}")
            entry.size = len(data)
            new.addfile(entry, io.BytesIO(data))
    return out.getvalue()


def checksum(data: bytes) -> int:
    """CRC-32C, as streams have it."""
    rest = 0
    for byte in data:
        rest ^= byte
        for _ in range(8):
            rest = rest >> 1 ^ (_POLYNOMIAL if rest & 1 else 0)
    return rest


def command(number: int, **fields: bytes) -> bytes:
    """A command of a stream; fields are named by their numbers: `_15`."""
    data = b"".join(struct.pack("<HH", int(key[1:]), len(value)) + value for key, value in fields.items())
    head = struct.pack("<IH", len(data), number)
    return head + struct.pack("<I", checksum(head + bytes(4) + data)) + data


def stream(*commands: bytes, name: bytes = b"s") -> bytes:
    """A stream that makes a subvolume with a root file system, and then what the commands say."""
    number = struct.pack("<Q", 1)
    begin = command(SUBVOL, _15=name, _1=uuid.uuid4().bytes, _2=number)
    rootfs = command(MKDIR, _15=b"rootfs", _3=number)
    return b"btrfs-stream\0" + struct.pack("<I", 1) + begin + rootfs + b"".join(commands) + command(END)


def test_a_stream_writes_nothing_outside_of_its_volume(server: Daemon, pool: str, outside: Outside) -> None:
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    for commands in (
        [command(SYMLINK, _15=b"out", _3=number, _17=top), command(MKFILE, _15=b"out/evil", _3=number)],
        [command(MKFILE, _15=b"../" * 20 + top + b"/evil", _3=number)],
        [command(LINK, _15=b"stolen", _17=b"../" * 20 + top + b"/secret")],
        [command(SYMLINK, _15=b"out", _3=number, _17=top), command(LINK, _15=b"stolen", _17=b"out/secret")],
    ):
        with pytest.raises(ApiError, match=r"receiving backup/container\.bin failed"):
            server.ask("POST", "/1.0/containers", backup(stream(*commands)), HEADERS)
        assert outside.is_untouched()
    server.ask("POST", "/1.0/containers", backup(stream()), HEADERS)  # What is left without the evil is right.
    server.delete("/1.0/containers/thief")


def test_a_stream_puts_no_other_container_in_the_place_of_a_snapshot(server: Daemon, guest: Guest) -> None:
    """The host looks for what has come by its name, and a stream can rename what came before it."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    server.lxc("copy", guest.name, "victim", "--storage", "fast")
    commands = (
        command(RENAME, _15=b"../../0", _16=b"../../before"),
        command(SYMLINK, _15=b"../../0", _3=struct.pack("<Q", 9), _17=b"../../containers"),
    )
    with pytest.raises(ApiError, match=r"backup/snapshots/old\.bin has not one subvolume"):
        server.ask("POST", "/1.0/containers", backup(stream(*commands), old=stream(name=b"victim")), HEADERS)
    server.delete("/1.0/containers/victim")
    server.delete("/1.0/storage-pools/fast")


def test_a_stream_builds_upon_nothing_that_is_another_containers(server: Daemon, guest: Guest) -> None:
    """A difference names its base by a UUID, and the kernel knows those of all volumes of a pool."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    server.lxc("copy", guest.name, "victim", "--storage", "fast")
    assert server.process is not None
    volumes = Path(f"{server.directory}/storage-pools/fast/containers")

    def run(*words: str) -> bytes:
        enter = ("nsenter", "-t", str(server.process.pid if server.process else 0), "--mount", "btrfs")
        return subprocess.run([*enter, *words], capture_output=True, check=True).stdout

    for name in ("base", "more"):
        run("subvolume", "snapshot", "-r", f"{volumes}/victim", f"{volumes}/{name}")
    difference = run("send", "-q", "-p", f"{volumes}/base", f"{volumes}/more")
    with pytest.raises(ApiError, match=r"receiving backup/container\.bin failed"):
        server.ask("POST", "/1.0/containers", backup(difference), HEADERS)
    for name in ("base", "more"):
        run("subvolume", "delete", f"{volumes}/{name}")
    server.delete("/1.0/containers/victim")
    server.delete("/1.0/storage-pools/fast")


async def _send(server: Daemon, made: dict[str, Any], header: Header, streams: Sequence[bytes]) -> None:
    async with sockets_of(server, made) as sockets:
        await sockets["control"].send_message(encode_header(header))
        answer = await sockets["control"].get_message()
        assert isinstance(answer, bytes) and decode_header(answer).fs == BTRFS
        with suppress(ConnectionClosed):
            for one in streams:
                await sockets["fs"].send_message(one)
                await sockets["fs"].send_message("")
            if len(streams) > len(header.snapshots):  # Else the server waits for more.
                await sockets["control"].get_message()


def arrive(
    server: Daemon, *streams: bytes, snapshots: tuple[Snapshot, ...] = (), listed: bool = False, idmap: IdMap = ()
) -> None:
    """Sends a container `thief` as another server would, asked for with its processes; ApiError when it does not come.
    `listed`: the first stream says which the others are. `idmap`: by which its files are said to be shifted."""
    source = {"type": "migration", "mode": "push", "live": CAN}
    devices = {"root": {"type": "disk", "path": "/", "pool": "fast"}}
    wanted = {"name": "thief", "architecture": "x86_64", "source": source, "devices": devices}
    made = json.loads(server.request("POST", "/1.0/containers", wanted)[2])["metadata"]
    features = frozenset({"migration_header", "header_subvolumes"}) if listed else frozenset[str]()
    trio.run(_send, server, made, Header(fs=BTRFS, idmap=idmap, snapshots=snapshots, streams=features), streams)
    if error := server.get(f"/1.0/operations/{made['id']}/wait")["err"]:
        raise ApiError(error, 400)


@pytest.fixture
def fast(server: Daemon) -> Iterator[Path]:
    """Where a pool on btrfs is; what did not come has left nothing there."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield server.mounted / "storage-pools/fast"
    place = server.mounted / "storage-pools/fast"  # There may be another daemon by now.
    assert place.is_mount() and [*place.glob("*/*")] == []
    server.delete("/1.0/storage-pools/fast")


@pytest.mark.usefixtures("fast")
def test_half_a_container_does_not_come(server: Daemon) -> None:
    whole = stream()
    for sent in ([whole[:-9]], [whole], [whole, whole[:-9]], [whole, b"nonsense"]):
        with pytest.raises(ApiError, match="Error transferring container data"):
            arrive(server, *sent, snapshots=(Snapshot("old"),))
    assert server.get("/1.0/containers") == []


@pytest.mark.usefixtures("fast")
def test_a_stream_of_another_server_writes_nothing_outside_of_its_volume(server: Daemon, outside: Outside) -> None:
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    for commands in (
        [command(SYMLINK, _15=b"out", _3=number, _17=top), command(MKFILE, _15=b"out/evil", _3=number)],
        [command(MKFILE, _15=b"../" * 20 + top + b"/evil", _3=number)],
        [command(LINK, _15=b"stolen", _17=b"../" * 20 + top + b"/secret")],
    ):
        with pytest.raises(ApiError, match=r"receiving .* failed"):
            arrive(server, stream(*commands))
        assert outside.is_untouched()
    arrive(server, stream())  # What is left without the evil is right.
    server.delete("/1.0/containers/thief")


def test_a_stream_of_another_server_puts_no_other_container_in_the_place_of_a_snapshot(
    server: Daemon, guest: Guest, fast: Path
) -> None:
    server.lxc("copy", guest.name, "victim", "--storage", "fast")
    commands = (
        command(RENAME, _15=b"../../0", _16=b"../../before"),
        command(SYMLINK, _15=b"../../0", _3=struct.pack("<Q", 9), _17=b"../../containers"),
    )
    with pytest.raises(ApiError, match="thief/old has not one subvolume"):
        arrive(server, stream(name=b"victim"), stream(*commands), snapshots=(Snapshot("old"),))
    server.delete("/1.0/containers/victim")


@pytest.mark.usefixtures("fast")
def test_a_subvolume_that_lay_in_another_one_leaves_it_by_no_link(server: Daemon, outside: Outside) -> None:
    """Its place is a path that the other server chooses, in files that it has sent."""
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    whole, inner = (
        stream(command(SYMLINK, _15=b"out", _3=number, _17=top)),
        stream(command(MKFILE, _15=b"evil", _3=number)),
    )
    for place in ("/out", "/out/more", "/" + "../" * 20 + str(outside.path), f"/$(touch {outside.path}/evil)"):
        said = json.dumps({"subvolumes": [{"path": "/", "snapshot": ""}, {"path": place, "snapshot": ""}]}).encode()
        with suppress(ApiError):
            arrive(server, said, whole, inner, listed=True)
            server.delete("/1.0/containers/thief")
        assert outside.is_untouched()


@pytest.mark.usefixtures("fast")
def test_owners_that_no_file_can_have_keep_no_daemon_from_starting(server: Daemon) -> None:
    """A daemon that starts goes on with the change of owners that the one before has not ended."""
    for first in (-5, 2**31 - 1):
        arrive(server, stream(), idmap=(Entry(True, True, Hostid=0, Nsid=first, Maprange=2**31 - 1),))
        with pytest.raises(ApiError, match="cannot be started"):  # It has no init.
            server.put("/1.0/containers/thief/state", {"action": "start"})
        server.end()
        server.start().wait_ready()
        server.delete("/1.0/containers/thief")


@can
@pytest.mark.usefixtures("fast")
def test_the_processes_of_a_snapshot_that_comes_are_plain_files(server: Daemon, outside: Outside) -> None:
    """Root of the host gives them away when they are to go on."""
    number, top = struct.pack("<Q", 9), str(outside.path).encode()
    for commands in (
        [command(SYMLINK, _15=b"state", _3=number, _17=top)],
        [command(MKDIR, _15=b"state", _3=number), command(SYMLINK, _15=b"state/x", _3=number, _17=top + b"/secret")],
        [],
    ):
        with pytest.raises(ApiError, match="the kept state of the processes is none"):
            arrive(server, stream(*commands), stream(), snapshots=(Snapshot("old", stateful=True),))
        assert outside.is_untouched()
    assert server.get("/1.0/containers") == []
