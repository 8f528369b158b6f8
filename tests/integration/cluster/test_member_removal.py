"""Removing members: crashes, data retention, cleanup and attacks by removed members."""

import json
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from macaroonbakery import bakery, checkers

from tests.harness.candid_login import ask, cookie
from tests.harness.crash.points import ROOT as SOURCES
from tests.harness.crash.points import enable_tracing, is_dead, restart_if_crashed, set_crash_point
from tests.harness.daemons import ApiError, Cluster, Daemon, short_name, within
from tests.harness.fakes import maas
from tests.harness.images import unique_image
from tests.harness.programs import clustering, patched_daemon
from tests.harness.servers import PREFIX, host_of

pytestmark = pytest.mark.slow

ROOT = {"type": "disk", "path": "/", "pool": "default"}
GREET = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(sys.argv[2] + "/server.crt", sys.argv[2] + "/server.key")
context.set_alpn_protocols(["lxd-node-raft/2"])
stream = context.wrap_socket(socket.create_connection((sys.argv[1], 8443)))
assert b"hello" in stream.recv(65536)
stream.sendall(bytes.fromhex("00000012 81 a161 c70cff 3b9ac9ff 0000003afff4417f"))  # rounded to the year 10000
stream.recv(65536)
"""
LIE = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.set_alpn_protocols(["lxd-node-raft/2", "lxd-node-http/1"])
context.load_cert_chain(sys.argv[1] + "/server.crt", sys.argv[1] + "/server.key")
server = context.wrap_socket(socket.create_server(("", 8443)), server_side=True)
print("listening", flush=True)
while b"/refetch" not in (stream := server.accept()[0]).recv(65536):
    stream.close()
body = sys.argv[3].encode("latin-1")
stream.sendall(b"HTTP/1.1 %s X\\r\\ncontent-length: %d\\r\\n\\r\\n%s" % (sys.argv[2].encode(), len(body), body))
"""


@pytest.fixture
def three(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three voters with a pool and no network."""
    created = Cluster(directory / short_name(tmp_path), 3, PREFIX + "l", "10.92.8")
    try:
        created.start().form(
            storage_pools=[{"name": "default", "driver": "dir"}],
            profiles=[{"name": "default", "devices": {"root": ROOT}}],
        )
        within(
            15, "there are three voters", lambda: len(created[1].get("/internal/cluster/status")["raft"]["voters"]) == 3
        )
        yield created
    finally:
        created.stop()


@pytest.mark.release
def test_removal_is_rolled_back_when_remover_crashes(three: Cluster) -> None:
    """Otherwise the leaving member would never vote again, and one more failure would lose quorum."""
    source = "node/cluster_admin/remove_member.py"
    lines = (SOURCES / source).read_text().splitlines()
    waits = next(number for number, line in enumerate(lines, 1) if "did not give up its vote" in line)
    three[2].terminate()
    enable_tracing(three[2], [source])
    three[2].start().wait_ready()
    set_crash_point(three[2], f"{source}:{waits}")
    with pytest.raises(OSError, match=r".*"):
        three[2].delete("/1.0/cluster/members/m3")
    assert restart_if_crashed(three[2])

    def is_as_before() -> bool:
        status = three[1].get("/internal/cluster/status")
        phases = {member["phase"] for member in status["members"]}
        return phases == {"member"} and len(status["raft"]["voters"]) == 3

    within(20, "all three members are voters", is_as_before)


@pytest.mark.release
def test_removal_right_after_voter_failure_keeps_quorum(three: Cluster) -> None:
    three[3].terminate()
    three[2].delete("/1.0/cluster/members/m1?force=1")
    three[2].post("/1.0/profiles", {"name": "after"})


@pytest.mark.release
def test_forced_removal_frees_maas_addresses(three: Cluster) -> None:
    with maas.serve(host_of(three[1]), ["m1", "m3"]) as known:
        three[1].patch("/1.0", {"config": {"maas.api.url": known.url, "maas.api.key": known.key}})
        three[3].patch("/1.0", {"config": {"maas.machine": "m3"}})
        eth0 = {"type": "nic", "nictype": "p2p", "name": "eth0", "maas.subnet.ipv4": "containers"}
        three[1].post(
            "/1.0/containers?target=m3", {"name": "lost", "source": {"type": "none"}, "devices": {"eth0": eth0}}
        )
        assert list(known.devices) == ["lost"]
        three[3].terminate()
        three[1].delete("/1.0/cluster/members/m3?force=1")
        within(10, "the MAAS device is deleted", lambda: known.devices == {})


def test_member_removed_while_offline_keeps_its_data(three: Cluster) -> None:
    """An unmounted pool must not be mistaken for an empty one."""
    for member in three.members:
        three[1].lxc("storage", "create", "fast", "btrfs", "size=200MiB", "--target", member.name)
    three[1].lxc("storage", "create", "fast", "btrfs")
    root = {"type": "disk", "path": "/", "pool": "fast"}
    three[1].post(
        "/1.0/containers?target=m3", {"name": "precious", "source": {"type": "none"}, "devices": {"root": root}}
    )
    three[3].terminate()  # This drops the daemon's mounts, as a reboot does.
    disks = three[3].directory / "disks"
    disks.rename(disks.with_name("away"))
    unconfirmed = three[1].command("cluster", "remove", "--force", "m3", check=False)
    reported = unconfirmed.stdout.decode()
    assert "(the data stays on disk):\n  instance precious of m3: no other member has a copy" in reported
    assert "the cluster certificate will be replaced" in reported
    assert unconfirmed.returncode == 1 and three[1].get("/1.0/instances/precious")
    three[1].command("cluster", "remove", "--force", "--yes", "m3")
    three[3].start()
    within(20, "m3 logs the data it keeps", lambda: "storage pool fast, not mounted" in three[3].output())
    message = 'server was removed from its cluster but still holds data.* "lxd-node cluster leave", which makes this'
    with pytest.raises(ApiError, match=message):
        three[3].get("/internal/ready")
    with pytest.raises(ApiError, match=message):
        three[3].post("/1.0/containers", {"name": "more", "source": {"type": "none"}})
    assert b"no longer part of the cluster" in three[3].lxc("cluster", "list").stdout
    assert '"lxd-node cluster leave", which makes this' in three[3].command("cluster", "list").stdout.decode()
    disks.with_name("away").rename(disks)
    three[3].command("cluster", "leave")
    three[3].wait_ready()
    within(5, "m3 still has the container's data", lambda: _copy(three[3], "precious", "again"))
    three[3].terminate()
    three[3].start().wait_ready()
    assert three[3].get("/1.0/containers") == ["/1.0/containers/again", "/1.0/containers/precious"]
    assert not three[3].get("/1.0/cluster")["enabled"]


def _copy(member: Daemon, source: str, name: str) -> bool:
    member.post("/1.0/containers", {"name": name, "source": {"type": "copy", "source": source}})
    return True


@pytest.mark.release
def test_leaving_member_keeps_orphaned_volumes(three: Cluster) -> None:
    lost = three[3].directory / "storage-pools/default/containers/lost/rootfs"
    lost.mkdir(parents=True)
    three[1].delete("/1.0/cluster/members/m3")
    within(10, "m3 logs the kept volume", lambda: f"kept=['{lost.parent}']" in three[3].output())
    assert lost.is_dir()


@pytest.mark.release
def test_leaving_member_keeps_unfinished_move_from_lost_member(three: Cluster) -> None:
    """Its copy is the only one."""
    source = "node/moves/target.py"
    lines = (SOURCES / source).read_text().splitlines()
    last = max(number for number, line in enumerate(lines, 1) if "await self._commit_move(id, request)" in line)
    three[1].post("/1.0/containers?target=m2", {"name": "precious", "source": {"type": "none"}})
    three[3].terminate()
    enable_tracing(three[3], [source])
    three[3].start().wait_ready()
    set_crash_point(three[3], f"{source}:{last}")
    three[2].request("POST", "/1.0/containers/precious?target=m3", {"name": "precious", "migration": True})
    within(20, "m3 dies just before the move completes", lambda: is_dead(three[3]))
    three[2].kill()
    within(10, "quorum is lost", lambda: three[1].get("/internal/cluster/status")["missing"])
    three[1].command("cluster", "recover", "--yes")
    three[3].start()
    within(
        20, "m3 logs the data it keeps", lambda: "includes this" in three[3].output() or "kept=" in three[3].output()
    )
    three[3].command("cluster", "leave")
    three[3].wait_ready().command("adopt", "--yes")
    assert three[3].get("/1.0/containers") == ["/1.0/containers/precious"]


@pytest.mark.release
def test_member_cannot_leave_without_removal(three: Cluster) -> None:
    three[1].post("/1.0/containers?target=m3", {"name": "precious", "source": {"type": "none"}})
    with pytest.raises(ApiError, match="still a cluster member. Run lxd-node cluster remove m3 first"):
        three[3].put("/1.0/cluster", {"enabled": False})
    assert (three[3].directory / "storage-pools/default/containers/precious").is_dir()


@pytest.mark.release
def test_containers_created_during_removal_are_not_lost(three: Cluster) -> None:
    acknowledged, is_over = list[str](), threading.Event()

    def make(client: int) -> None:
        number = 0
        while not is_over.is_set():
            number += 1
            with suppress(ApiError):  # It was placed on the member that has just gone.
                name = f"c{client}-{number}"
                three[1 + client % 2].post("/1.0/containers", {"name": name, "source": {"type": "none"}})
                acknowledged.append(name)

    clients = [threading.Thread(target=make, args=(client,)) for client in range(3)]
    for client in clients:
        client.start()
    with suppress(ApiError):  # Rejected if a container was placed there first.
        three[2].delete("/1.0/cluster/members/m3")
    is_over.set()
    for client in clients:
        client.join()
    present = {url.rpartition("/")[2] for url in three[1].get("/1.0/containers")}
    assert acknowledged and set(acknowledged) <= present


@pytest.mark.release
def test_malformed_hello_from_removed_member_is_harmless(three: Cluster) -> None:
    three[3].terminate()
    three[1].delete("/1.0/cluster/members/m3?force=1")
    arguments = three[1].address.partition(":")[0], str(three[3].directory)
    subprocess.run([*host_of(three[3]).enter, sys.executable, "-c", GREET, *arguments], check=True, timeout=20)
    three[1].post("/1.0/profiles", {"name": "after"})


@pytest.mark.release
@pytest.mark.parametrize("lie", ["a store", "a removal", "no text", "no store"])
def test_resync_does_not_trust_member_removed_meanwhile(three: Cluster, lie: str) -> None:
    gone, honest, away = three.members
    away.terminate()
    honest.delete("/1.0/cluster/members/m1?force=1")
    gone.terminate()
    shutil.rmtree(away.directory / "raft")
    members = [{"number": number, "address": gone.address, "fingerprint": ""} for number in (1, 2)]
    store = {"identity": {"cluster": "forged", "epoch": 1, "member": 3}, "term": 1, "index": 1, "members": members}
    status, body = {
        "a store": ("200", json.dumps({"metadata": store})),
        "a removal": ("404", "{}"),
        "no text": ("200", '{"metadata": "\xff"}'),
        "no store": ("200", "{}"),
    }[lie]
    argv = [*host_of(gone).enter, sys.executable, "-c", LIE, str(gone.directory), status, body]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as liar:
        try:
            assert liar.stdout is not None and liar.stdout.readline()
            away.start()
            assert liar.wait(30) == 0
        finally:
            liar.kill()
    if lie == "a removal":
        within(10, "the member logs the contradiction", lambda: "contradict each other" in away.output())
        away.kill()
        away.start()
    away.wait_ready(20).post("/1.0/profiles", {"name": "after"})
    assert honest.get("/1.0/profiles/after")


def test_removed_member_cannot_forge_logins(three: Cluster) -> None:
    """Its files still contain the macaroon root key."""
    key = str(bakery.generate_key().public_key)
    three[1].patch("/1.0", {"config": {"candid.api.url": "https://192.0.2.1", "candid.api.key": key}})
    assert ask(three[1], "/1.0")[0] == 401
    within(5, "m3 has the secret", lambda: _secrets(three[3]))
    created = _login(_secrets(three[3])[-1].decode())
    assert ask(three[1], "/1.0/containers", created)[0] == 200
    three[1].delete("/1.0/cluster/members/m3")
    for member in (three[1], three[2]):
        within(5, "the login is revoked", lambda member=member: ask(member, "/1.0/containers", created)[0] == 401)


def _secrets(member: Daemon) -> list[bytes]:
    """Extract the macaroon root keys from a member's Raft log."""
    journals = b"".join(path.read_bytes() for path in (member.directory / "raft").glob("journal-*"))
    return re.findall(rb"candid\.secret.{0,100}?([0-9a-f]{64})", journals, re.DOTALL)


def _login(secret: str) -> str:
    """Forge a login cookie from a macaroon root key."""
    store = bakery.MemoryKeyStore(bytes.fromhex(secret))
    oven = bakery.Oven(root_keystore_for_ops=lambda _operations: store)
    until = datetime.now(UTC).replace(tzinfo=None) + timedelta(hours=1)
    caveat = checkers.declared_caveat("username", "eve")
    return cookie([oven.macaroon(bakery.LATEST_VERSION, until, [caveat], [bakery.LOGIN_OP]).macaroon])


def create_with_many_snapshots(member: Daemon) -> str:
    """Create a container with more snapshots than one transaction can delete, and return its URL."""
    url = f"/1.0/containers/{'c' * 63}"
    member.post(f"/1.0/containers?target={member.name}", {"name": "c" * 63, "source": {"type": "none"}})
    for number in range(500):
        member.post(f"{url}/snapshots", {"name": f"{number:0190}"})
    return url


@pytest.mark.release
def test_container_with_many_snapshots_is_deleted(three: Cluster) -> None:
    three[1].delete(create_with_many_snapshots(three[3]))
    assert three[2].get("/1.0/containers") == []


@pytest.mark.release
def test_forced_removal_of_member_with_many_records(three: Cluster) -> None:
    """Regression: an oversized transaction must not leave the member in the cluster with full access."""
    create_with_many_snapshots(three[3])
    three[3].lxc("storage", "volume", "create", "default", "lost", "--target", "m3")
    three[3].lxc("storage", "volume", "snapshot", "default", "lost")
    three[1].delete("/1.0/cluster/members/m3?force=1")
    assert len(three[2].get("/1.0/cluster/members")) == 2
    assert three[2].get("/1.0/containers") == []
    assert three[2].get("/1.0/storage-pools/default/volumes") == []


@pytest.mark.release
def test_forced_removal_of_member_with_many_images(three: Cluster) -> None:
    """Long aliases simulate thousands of images, more than one transaction can delete."""
    for number in range(8):
        fingerprint = three[3].call("POST", "/1.0/images", unique_image(number))["metadata"]["fingerprint"]
        for alias in range(250):
            three[3].post("/1.0/images/aliases", {"name": f"{number}-{alias:0190}", "target": fingerprint})
    three[1].delete("/1.0/cluster/members/m3?force=1")
    assert three[2].get("/1.0/images") == []


def _crash_before_cleanup(remover: Daemon, removed: Daemon) -> None:
    """Crash the remover between a forced removal and the batched deletion of the member's records."""
    source = "node/cluster_admin/remove_member.py"
    lines = (SOURCES / source).read_text().splitlines()
    cleanup_line = next(number for number, line in enumerate(lines, 1) if "self._resources, departing.number)" in line)
    remover.terminate()
    enable_tracing(remover, [source])
    remover.start().wait_ready()
    set_crash_point(remover, f"{source}:{cleanup_line}")
    with pytest.raises(OSError, match=r".*"):
        remover.delete(f"/1.0/cluster/members/{removed.name}?force=1")


@pytest.mark.release
def test_removed_member_records_are_deleted_without_remover(three: Cluster) -> None:
    """Regression: the cleanup must not depend on the remover's local intent record."""
    three[1].patch("/1.0", {"config": {"cluster.max_voters": "1"}})
    within(20, "there is one voter", lambda: len(three[1].get("/internal/cluster/status")["raft"]["voters"]) == 1)
    leader = three.leader()
    remover, removed = (member for member in three.members if member is not leader)
    url = create_with_many_snapshots(removed)
    _crash_before_cleanup(remover, removed)
    leader.delete(f"/1.0/cluster/members/{remover.name}?force=1")
    within(25, "the removed member's container is deleted", lambda: url not in leader.get("/1.0/containers"))


@pytest.mark.timeout(600)  # Each of its 500 snapshots waits for the disk.
@pytest.mark.release
def test_restarted_leader_finishes_removal_and_frees_maas_addresses(three: Cluster) -> None:
    """Regression: the cleanup may run while the daemon is still mounting its pools."""
    three[1].patch("/1.0", {"config": {"cluster.max_voters": "1"}})
    within(20, "there is one voter", lambda: len(three[1].get("/internal/cluster/status")["raft"]["voters"]) == 1)
    remover = three.leader()
    removed = next(member for member in three.members if member is not remover)
    with maas.serve(host_of(remover), [member.name for member in three.members]) as known:
        remover.patch("/1.0", {"config": {"maas.api.url": known.url, "maas.api.key": known.key}})
        removed.patch("/1.0", {"config": {"maas.machine": removed.name}})
        eth0 = {"type": "nic", "nictype": "p2p", "name": "eth0", "maas.subnet.ipv4": "containers"}
        removed.patch(create_with_many_snapshots(removed), {"devices": {"eth0": eth0}})
        assert known.devices
        _crash_before_cleanup(remover, removed)
        remover.program = patched_daemon(clustering.mount_pools_late, 3)
        assert restart_if_crashed(remover)
        within(10, "the MAAS device is deleted", lambda: known.devices == {})


@pytest.mark.release
def test_removal_during_daemon_startup_frees_maas_addresses(three: Cluster) -> None:
    """Regression: the removal must succeed and reach MAAS even before startup has finished."""
    remover, removed = three[1], three[3]
    with maas.serve(host_of(remover), [member.name for member in three.members]) as known:
        remover.patch("/1.0", {"config": {"maas.api.url": known.url, "maas.api.key": known.key}})
        removed.patch("/1.0", {"config": {"maas.machine": removed.name}})
        eth0 = {"type": "nic", "nictype": "p2p", "name": "eth0", "maas.subnet.ipv4": "containers"}
        removed.post("/1.0/containers?target=m3", {"name": "c1", "source": {"type": "none"}, "devices": {"eth0": eth0}})
        assert known.devices
        remover.terminate()
        remover.program = patched_daemon(clustering.mount_pools_late, 8)
        remover.start().wait_ready_without_quorum()
        within(5, "the remover accepts writes", lambda: remover.request("PATCH", "/1.0/profiles/default", {})[0] == 200)
        remover.delete("/1.0/cluster/members/m3?force=1")
        within(15, "the MAAS device is deleted", lambda: known.devices == {})


_GREET_LATE = """
import msgspec, socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(sys.argv[2] + "/server.crt", sys.argv[2] + "/server.key")
context.set_alpn_protocols(["lxd-node-raft/2"])
stream = context.wrap_socket(socket.create_connection((sys.argv[1], 8443)))
hello = msgspec.msgpack.decode(stream.recv(65536)[4:])
print(flush=True)
changes, *more = msgspec.json.decode(input())
bodies = map(msgspec.msgpack.encode, [hello | {"member": hello["to"], "to": hello["member"]} | changes, *more])
stream.sendall(b"".join(len(body).to_bytes(4) + body for body in bodies))
stream.recv(65536)
"""


@pytest.mark.release
@pytest.mark.parametrize("said", [b'[{"epoch": 999}]', b'[{"epoch": null}]', b"[{}, {}]"])
def test_hello_delayed_past_removal_is_harmless(three: Cluster, said: bytes) -> None:
    """`said` contains the changes to the hello, followed by further messages."""
    three[3].terminate()
    arguments = three[1].address.partition(":")[0], str(three[3].directory)
    argv = [*host_of(three[3]).enter, sys.executable, "-c", _GREET_LATE, *arguments]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as removed:
        assert removed.stdout is not None and removed.stdout.readline()
        three[1].delete("/1.0/cluster/members/m3?force=1")
        removed.communicate(said, timeout=20)
    three[1].post("/1.0/profiles", {"name": "after"})
