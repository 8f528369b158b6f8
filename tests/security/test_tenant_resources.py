"""A restricted client cannot use small requests to take the host's memory or disk, or another project's address."""

import gzip
import io
import os
import struct
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.pools import temporary_pool
from tests.harness.projects import SHARED_IMAGES, create, delete_containers, lxc, temporary_project
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.slow
MIB = 1 << 20
METADATA = f"architecture: {os.uname().machine}\ncreation_date: 1\n".encode()
FILTERS = {"security.ipv4_filtering": "true", "security.ipv6_filtering": "true"}


@pytest.fixture
def tenant(server: Daemon, tmp_path: Path) -> Iterator[Client]:
    """A client of the restricted project `p`, which its `lxc` knows as `corp:`."""
    with temporary_project(server, "p", {"restricted": "true", "restricted.backups": "allow"}):
        client = Client.generate(tmp_path / "tenant").trust([server], ["p"])
        client.lxc(server, "remote", "add", "corp", server.address, "--accept-certificate", "--project", "p")
        yield client
        server.delete(client.url)


def pid_of(server: Daemon) -> int:
    assert server.process is not None
    return server.process.pid


def entry(name: str, content: bytes) -> bytes:
    """Return one member of a tarball."""
    header = tarfile.TarInfo(name)
    header.size = len(content)
    return header.tobuf() + content + bytes(-len(content) % 512)


def stream_command(number: int, attributes: dict[int, bytes]) -> bytes:
    """Return a command of a btrfs send stream."""
    body = b"".join(struct.pack("<HH", key, len(value)) + value for key, value in attributes.items())
    crc = 0
    for byte in struct.pack("<IHI", len(body), number, 0) + body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return struct.pack("<IHI", len(body), number, crc) + body


def test_compressor_takes_only_a_level(server: Daemon, tenant: Client) -> None:
    create(server, "p", "c")
    server.post("/1.0/storage-pools/default/volumes/custom?project=p", {"name": "v"})
    for path in ("images", "instances/c/backups", "storage-pools/default/volumes/custom/v/backups"):
        body = {"source": {"type": "container", "name": "c"}} if path == "images" else {}
        for name in ("zstd --zstd=wlog=27,hlog=28", "xz -9"):
            with pytest.raises(ApiError, match="restricted client"):
                tenant.call(server, "POST", f"/1.0/{path}?project=p", {**body, "compression_algorithm": name})
        tenant.call(server, "POST", f"/1.0/{path}?project=p", {**body, "compression_algorithm": "gzip -9"})


@pytest.mark.release
def test_file_name_in_a_tarball_cannot_take_gigabytes(server: Daemon, tenant: Client) -> None:
    header = tarfile.TarInfo("name")
    header.type = tarfile.GNUTYPE_LONGNAME
    header.size = 2048 * MIB
    start = entry("metadata.yaml", METADATA) + entry("rootfs/a", b"") + header.tobuf() + b"rootfs/b".ljust(MIB, b"\0")
    image = gzip.compress(start) + gzip.compress(bytes(MIB)) * 2047 + gzip.compress(entry("b", b"") + bytes(10240))
    with pytest.raises(ApiError, match="damaged|root file system|rootfs"):
        tenant.call(server, "POST", "/1.0/images?project=p", image)


@pytest.mark.release
def test_rebuild_obeys_the_budget_for_records(server: Daemon, tenant: Client) -> None:
    metadata = METADATA + b"properties: {note: " + b"x" * 100_000 + b"}\n"
    image = entry("metadata.yaml", metadata) + entry("rootfs/a", b"") + bytes(10240)
    fingerprint = tenant.call(server, "POST", "/1.0/images?project=p", image)["metadata"]["fingerprint"]
    server.patch("/1.0/projects/p", {"config": {"limits.database": "250KiB"}})
    body = {"source": {"type": "image", "fingerprint": fingerprint}}
    for name in ("a", "b"):
        create(server, "p", name)
    tenant.call(server, "POST", "/1.0/instances/a/rebuild?project=p", body)
    with pytest.raises(ApiError, match="limits.database"):
        tenant.call(server, "POST", "/1.0/instances/b/rebuild?project=p", body)


def test_send_streams_under_a_disk_limit_must_be_signed(server: Daemon, tenant: Client, tmp_path: Path) -> None:
    preallocate = {15: b"f", 25: bytes(4), 18: bytes(8), 4: struct.pack("<Q", 1 << 40)}
    commands = {1: {15: b"s", 1: os.urandom(16), 2: bytes(8)}, 3: {15: b"f", 3: bytes(8)}, 23: preallocate, 21: {}}
    stream = b"btrfs-stream\0\2\0\0\0" + b"".join(stream_command(*command) for command in commands.items())
    with temporary_pool(server, pool := f"{PREFIX}streams", "btrfs", {"size": "256MiB"}):
        lxc(server, "p", f"profile device set default root pool={pool} size=8MiB")
        try:
            lxc(server, "p", "project set p limits.disk=32MiB")
            create(server, "p", "c")
            lxc(server, "p", f"export c {tmp_path}/own --optimized-storage")
            with tarfile.open(tmp_path / "own") as own:
                index = (own.extractfile("backup/index.yaml") or io.BytesIO()).read()
            forged = tmp_path / "forged"
            forged.write_bytes(entry("backup/index.yaml", index) + entry("backup/container.bin", stream) + bytes(1024))
            with pytest.raises(AssertionError, match="without --optimized-storage"):
                tenant.lxc(server, "import", "corp:", str(forged), "forged")
            index = b"{name: v, type: custom, optimized: true, backend: btrfs, config: {volume: {config: {size: 8MB}}}}"
            forged.write_bytes(entry("backup/index.yaml", index) + entry("backup/volume.bin", stream) + bytes(1024))
            with pytest.raises(AssertionError, match="without --optimized-storage"):
                tenant.lxc(server, "storage", "volume", "import", f"corp:{pool}", str(forged))
            tenant.lxc(server, "import", "corp:", f"{tmp_path}/own", "own")
        finally:
            delete_containers(server, "p")
            lxc(server, "p", "profile device remove default root")


@pytest.mark.release
def test_backup_cannot_take_most_of_the_free_space(server: Daemon, tenant: Client, tmp_path: Path) -> None:
    lxc(server, "p", "project set p restricted.snapshots=allow")
    create(server, "p", "c")
    lxc(server, "p", f"export c {tmp_path}/small")
    (tmp_path / "large").write_bytes((tmp_path / "small").read_bytes() + gzip.compress(bytes(26 * MIB)))
    inside = ("nsenter", "--mount", f"--target={pid_of(server)}")
    subprocess.run(
        [*inside, "mount", "-t", "tmpfs", "-o", "size=32m", "none", server.directory / "backups"], check=True
    )
    try:
        with pytest.raises(AssertionError, match="half of this member's free disk space"):
            tenant.lxc(server, "import", "corp:", f"{tmp_path}/large", "large")
        tenant.lxc(server, "import", "corp:", f"{tmp_path}/small", "small")
    finally:
        subprocess.run([*inside, "umount", "--lazy", server.directory / "backups"], check=True)


@pytest.mark.release
@pytest.mark.cgroup("memory")
def test_stalled_download_frees_a_tmpfs_file_at_the_stop(server: Daemon, tenant: Client, fingerprint: str) -> None:
    def is_open() -> bool:
        for link in Path(f"/proc/{pid_of(server)}/fd").iterdir():
            with suppress(FileNotFoundError):
                if "pinned" in str(link.readlink()):
                    return True
        return False

    server.patch("/1.0/projects/p", {"config": SHARED_IMAGES})
    create(server, "p", "c", fingerprint, config={"limits.memory": "64MiB"}, start=True)
    lxc(server, "p", "exec c -- mount -t tmpfs tmpfs /mnt")
    lxc(server, "p", "exec c -- truncate -s 1G /mnt/pinned")
    with tenant.connect(server) as connection:
        connection.sendall(b"GET /1.0/instances/c/files?project=p&path=/mnt/pinned HTTP/1.1\r\nHost: x\r\n\r\n")
        assert connection.recv(12) == b"HTTP/1.1 200" and is_open()
        lxc(server, "p", "stop --force c")

        def is_closed_while_reading_slowly() -> bool:  # A client that reads nothing is disconnected after a minute.
            with suppress(OSError):
                connection.recv(4096)
            return not is_open()

        within(10, "the file is closed", is_closed_while_reading_slowly)


def test_required_filters_cannot_be_removed(server: Daemon, tenant: Client, fingerprint: str) -> None:
    gateway = server.get("/1.0/networks/lxdbr0")["config"]["ipv4.address"].partition("/")[0]
    subnet = gateway.rpartition(".")[0]

    def can_use(host: int) -> bool:
        script = f"ip addr add {subnet}.{host}/24 dev eth0; ping -c 1 -W 2 -I {subnet}.{host} {gateway} && echo yes; :"
        return "yes" in tenant.lxc(server, "exec", "corp:c", "--", "sh", "-c", script)

    server.patch("/1.0/projects/p", {"config": SHARED_IMAGES})
    plain = {"type": "nic", "network": "lxdbr0", "name": "eth0", "ipv4.address": f"{subnet}.7"}
    server.patch("/1.0/profiles/default?project=p", {"devices": {"eth0": plain | FILTERS}})
    create(server, "p", "c", fingerprint, devices={"eth0": plain}, start=True)
    within(30, "an unfiltered NIC can use any address", lambda: can_use(8))
    block = {"config": {"restricted.devices.nic.spoofing": "block"}}
    with pytest.raises(ApiError, match="Conflict detected"):
        server.patch("/1.0/projects/p", block)
    lxc(server, "p", "config device remove c eth0")
    server.patch("/1.0/projects/p", block)
    for owner in ("instances/c", "profiles/default"):
        for devices in (
            {"eth1": {"type": "nic", "network": "lxdbr0"}},
            *({"eth0": plain | {key: "true"}} for key in FILTERS),
        ):
            with pytest.raises(ApiError, match="restricted.devices.nic.spoofing"):
                tenant.call(server, "PATCH", f"/1.0/{owner}?project=p", {"devices": devices})
    within(30, "its own address works", lambda: can_use(7))
    assert not can_use(9)


@pytest.mark.release
def test_large_changes_cannot_displace_the_history(server: Daemon, fingerprint: str, tmp_path: Path) -> None:
    def change(number: int) -> None:
        client.call(server, "PATCH", "/1.0/profiles/large?project=writer", {"description": str(number)})

    # The budget outlives the project, so no other test may use its name.
    with temporary_project(server, "writer", {"restricted": "true", **SHARED_IMAGES}):
        client = Client.generate(tmp_path / "tenant").trust([server], ["writer"])
        try:
            create(server, "writer", "c", fingerprint)
            server.post("/1.0/profiles?project=writer", {"name": "large", "config": {"user.data": "x" * 400_000}})
            for number in range(80):
                change(number)
            with pytest.raises(ApiError, match="64 MiB for changes in the history.*try again in"):
                for number in range(10):
                    change(number)
            server.patch("/1.0/profiles/large?project=writer", {"description": "by an administrator"})
            for method, path, body in (
                ("DELETE", "profiles/large", None),
                ("PUT", "instances/c/state", {"action": "start"}),
                ("POST", "instances/c/exec", {"command": ["true"]}),
                ("PUT", "instances/c/state", {"action": "stop", "force": True}),
                ("DELETE", "instances/c", None),
            ):
                client.call(server, method, f"/1.0/{path}?project=writer", body)
        finally:
            server.delete(client.url)
