"""Replacing server and cluster certificates at run time, and handling expired ones."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path

import pytest

from lxdnode.node.tls import keypair
from lxdnode.node.tls.fingerprint import fingerprint_of_pem
from lxdnode.node.tls.keypair import KeyPair, generate
from tests.harness.certificates import pair_expiring_in
from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, within
from tests.harness.servers import POOL, host_of

pytestmark = pytest.mark.slow

_SHOWN = "import ssl, sys; print(ssl.get_server_certificate((sys.argv[1], 8443), timeout=5), end='')"


@pytest.fixture(scope="module")
def three(directory: Path) -> Iterator[Cluster]:
    """A three-member cluster."""
    created = Cluster(directory / "t", 3, f"lxdk{os.getpid() % 1000}", "10.102.0")
    try:
        created.start().form(storage_pools=[POOL])
        within(15, "there are three voters", lambda: all(one["role"] != "spare" for one in members(created[1])))
        yield created
    finally:
        created.stop()


def members(member: Daemon) -> list[dict[str, object]]:
    result: list[dict[str, object]] = member.get("/1.0/cluster/members?recursion=1")
    return result


def presented_fingerprint(member: Daemon) -> str:
    """Return the fingerprint of the certificate that a member presents to clients."""
    argv = [*host_of(member).enter, sys.executable, "-c", _SHOWN, member.address.removesuffix(":8443")]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=20)
    return fingerprint_of_pem(done.stdout) if done.returncode == 0 else done.stderr


def save_pair(directory: Path, pair: KeyPair) -> list[str]:
    """Save a key pair in a directory and return the paths of the certificate and the key."""
    keypair.save(directory, "given", pair)
    return [str(directory / "given.crt"), str(directory / "given.key")]


def body(pair: KeyPair) -> dict[str, str]:
    return {"cluster_certificate": pair.certificate, "cluster_certificate_key": pair.key}


def wait_all_present(cluster: Cluster, fingerprint: str) -> None:
    """Wait until every member presents and reports the given certificate."""
    for member in cluster.members:
        within(
            10,
            f"{member.name} presents the certificate",
            lambda member=member: presented_fingerprint(member) == fingerprint,
        )
        assert member.get("/1.0")["environment"]["certificate_fingerprint"] == fingerprint
        assert (member.directory / "cluster.key").stat().st_mode & 0o077 == 0


def all_write(cluster: Cluster, name: str) -> None:
    """Wait until every member can write, then check that each sees the others' writes."""
    for member in cluster.members:
        profile = {"name": f"{name}-{member.name}"}
        within(15, f"{member.name} writes", lambda member=member, profile=profile: write(member, profile))
    wanted = {f"/1.0/profiles/{name}-{member.name}" for member in cluster.members}
    for member in cluster.members:
        assert wanted <= set(member.get("/1.0/profiles"))


def write(member: Daemon, profile: dict[str, str]) -> bool:
    """Create a profile and return whether it now exists."""
    return member.request("POST", "/1.0/profiles", profile)[0] in (201, 409)


@pytest.mark.extension("clustering_update_cert")
def test_cluster_certificate_is_replaced_while_leader_is_offline(three: Cluster, tmp_path: Path) -> None:
    away = three.leader()
    here = [member for member in three.members if member is not away]
    away.kill()
    pair = generate()
    within(
        10, "a new leader is elected", lambda: here[0].get("/internal/cluster/status")["leader"] not in ("", away.name)
    )
    here[0].lxc("cluster", "update-certificate", *save_pair(tmp_path, pair))
    within(5, "the other member presents the certificate", lambda: presented_fingerprint(here[1]) == pair.fingerprint)
    assert here[1].get(f"/1.0/cluster/members/{here[0].name}")["status"] == "Online"
    away.start().wait_ready()
    wait_all_present(three, pair.fingerprint)
    all_write(three, "after-lxc")


@pytest.mark.release
def test_online_members_have_the_certificate_when_the_request_returns(three: Cluster) -> None:
    for _ in range(5):
        pair = generate()
        three.leader().put("/1.0/cluster/certificate", body(pair))
        assert {(member.directory / "cluster.crt").read_text() for member in three.members} == {pair.certificate}


@pytest.mark.release
def test_member_with_lost_database_rejoins_after_replacement(three: Cluster, tmp_path: Path) -> None:
    lost = three[3] if three.leader() is not three[3] else three[2]
    lost.kill()
    shutil.rmtree(lost.directory / "raft")
    pair = generate()
    output = three[1].command("cluster", "certificate", *save_pair(tmp_path, pair)).stdout.decode()
    assert output.endswith("\nThe cluster's certificate was replaced\n")
    lost.start().wait_ready()
    wait_all_present(three, pair.fingerprint)
    all_write(three, "after-loss")
    for argv in (["store", "dump"], ["history", "--diff", "--since", "0"]):
        output = three[1].command(*argv).stdout.decode()
        assert pair.certificate.splitlines()[1] in output
        assert pair.key.splitlines()[1] not in output


@pytest.mark.release
@pytest.mark.parametrize("delay", [0.01, 0.03])
def test_members_agree_after_crash_during_certificate_replacement(three: Cluster, delay: float) -> None:
    dying, pair = three[2], generate()
    before = presented_fingerprint(three[1])
    kill_during(dying, "/1.0/cluster/certificate", body(pair), delay)
    dying.start().wait_ready()
    agreed = within(
        10,
        "all members present the same certificate",
        lambda: len(result := {presented_fingerprint(one) for one in three.members}) == 1 and result,
    ).pop()
    assert agreed in (before, pair.fingerprint)
    wait_all_present(three, agreed)
    all_write(three, f"after-{delay}")


def kill_during(member: Daemon, path: str, body: object, delay: float) -> None:
    """Send a PUT request and kill the member after `delay` seconds."""

    def ask() -> None:
        try:
            member.put(path, body)
        except (ApiError, HTTPException, OSError, ValueError):
            return

    thread = threading.Thread(target=ask)
    thread.start()
    time.sleep(delay)
    member.kill()
    thread.join()


def bad_pairs() -> list[tuple[KeyPair, str]]:
    good, other = generate(), generate()
    return [
        (KeyPair("nonsense", good.key), "Certificate must be base64 encoded PEM certificate"),
        (KeyPair("", ""), "Certificate must be base64 encoded PEM certificate"),
        (KeyPair(good.certificate, "nonsense"), "Private key must be base64 encoded PEM key"),
        (KeyPair(good.certificate, other.key), "The private key does not belong to the certificate"),
        (pair_expiring_in(-2), "expired or not yet valid"),
        (pair_expiring_in(1000), "expired or not yet valid"),
        (pair_expiring_in(100, weak=True), "TLS cannot use this certificate"),
    ]


@pytest.mark.release
def test_unusable_key_pair_changes_nothing(three: Cluster) -> None:
    before, own = presented_fingerprint(three[1]), (three[2].directory / "server.crt").read_text()
    for pair, message in bad_pairs():
        for path, wanted in (
            ("/1.0/cluster/certificate", body(pair)),
            ("/internal/certificate?target=m2", {"certificate": pair.certificate, "key": pair.key}),
        ):
            with pytest.raises(ApiError, match=message) as refused:
                three[1].put(path, wanted)
            assert refused.value.code == 400
    wait_all_present(three, before)
    assert (three[2].directory / "server.crt").read_text() == own


def test_member_key_is_replaced_through_another_member(three: Cluster, tmp_path: Path) -> None:
    member, shared, pair = three[2], presented_fingerprint(three[1]), generate()
    old = tmp_path / "old"
    old.mkdir()
    shutil.copy(member.directory / "server.crt", old)
    shutil.copy(member.directory / "server.key", old)
    assert reads_as(three[1], old) == "200"
    three[1].command("certificate", "--member", "m2", *save_pair(tmp_path, pair))
    assert keypair.load(member.directory, "server") == pair
    assert reads_as(three[1], old) == "403"
    assert reads_as(three[1], member.directory) == "200"
    wait_all_present(three, shared)
    all_write(three, "after-own")
    member.kill()
    member.start().wait_ready()
    all_write(three, "after-own-restart")


@pytest.mark.release
def test_writes_succeed_while_member_reconnects_with_new_key(three: Cluster) -> None:
    """Replacing the leader's key breaks all its peer connections at once."""
    pair, leader = generate(), three[int(three[1].get("/internal/cluster/status")["leader"].removeprefix("m"))]
    leader.put("/internal/certificate", {"certificate": pair.certificate, "key": pair.key})
    with ThreadPoolExecutor(20) as clients:
        writes = []
        for number in range(20):
            writes.append(clients.submit(leader.request, "POST", "/1.0/profiles", {"name": f"meanwhile{number}"}))
            time.sleep(0.02)  # Spread the writes so that some arrive while the connections are down.
    assert {write.result()[0] for write in writes} == {201}


def reads_as(member: Daemon, keys: Path) -> str:
    """Return the HTTP status of a trusted-only request made with the `server` key pair in `keys`."""
    pair = ["--cert", f"{keys}/server.crt", "--key", f"{keys}/server.key"]
    argv = ["curl", "-sk", "-o", "/dev/null", "-w", "%{http_code}", *pair, f"https://{member.address}/1.0/profiles"]
    return subprocess.run([*host_of(member).enter, *argv], capture_output=True, text=True, timeout=20).stdout


@pytest.mark.release
def test_member_key_is_not_replaced_while_peer_is_offline(three: Cluster) -> None:
    pair, before = generate(), (three[2].directory / "server.crt").read_text()
    three[3].kill()
    away = "Nothing was changed: m3 must know the new key before it is used"
    wanted = {"certificate": pair.certificate, "key": pair.key}
    within(
        10,
        "the request is rejected",
        lambda: away in three[2].request("PUT", "/internal/certificate", wanted)[2].decode(),
    )
    assert (three[2].directory / "server.crt").read_text() == before
    three[3].start().wait_ready()
    all_write(three, "after-away")


@pytest.mark.release
def test_member_key_is_not_replaced_while_peer_hangs(three: Cluster) -> None:
    pair, before = generate(), (three[2].directory / "server.crt").read_text()
    leader = three[2].get("/internal/cluster/status")["leader"]
    hangs = three[1] if leader == "m3" else three[3]
    hangs.signal(signal.SIGSTOP)
    try:
        wanted = {"certificate": pair.certificate, "key": pair.key}
        status, _headers, data = three[2].request("PUT", "/internal/certificate", wanted)
    finally:
        hangs.signal(signal.SIGCONT)
    assert status == 503 and hangs.name in json.loads(data)["error"]
    assert (three[2].directory / "server.crt").read_text() == before
    dumped = three[2].command("store", "dump").stdout.decode()
    assert pair.fingerprint not in dumped and '"next_fingerprint"' in dumped
    all_write(three, "after-hang")


@pytest.mark.release
@pytest.mark.parametrize("delay", [0.01, 0.04])
def test_crash_during_key_replacement_leaves_old_or_new_key(three: Cluster, delay: float) -> None:
    member, pair = three[2], generate()
    before = keypair.load(member.directory, "server")
    kill_during(member, "/internal/certificate", {"certificate": pair.certificate, "key": pair.key}, delay)
    member.start().wait_ready()
    assert keypair.load(member.directory, "server") in (before, pair)
    all_write(three, f"after-own-{delay}")
    three[1].put("/internal/certificate?target=m2", {"certificate": pair.certificate, "key": pair.key})
    assert keypair.load(member.directory, "server") == pair


@pytest.mark.release
def test_expired_certificates_only_cause_warnings(directory: Path) -> None:
    created = Cluster(directory / "old", 2, f"lxde{os.getpid() % 1000}", "10.104.0")
    first, second = created.members
    for member, days in ((first, -1.5), (second, 9.5)):
        member.directory.mkdir(parents=True)
        keypair.save(member.directory, "server", pair_expiring_in(days))
    try:
        created.start().form(storage_pools=[POOL])
        for member in created.members:
            status = member.get("/internal/cluster/status")
            assert [one["certificate"] for one in status["members"]] == ["valid", "expires in 9 days"]
            assert "cluster.crt has expired" in member.doctor()
            assert "a certificate must be replaced" in member.output()
        first.kill()
        first.start().wait_ready()
        all_write(created, "old")
        good = generate()
        second.put("/1.0/cluster/certificate", body(good))
        wait_all_present(created, good.fingerprint)
        within(10, "the finding is gone", lambda: "cluster.crt has expired" not in first.doctor())
    finally:
        created.stop()


@pytest.mark.release
def test_standalone_presents_server_and_joiner_cluster_certificate(directory: Path, tmp_path: Path) -> None:
    created = Cluster(directory / "late", 2, f"lxdl{os.getpid() % 1000}", "10.105.0")
    try:
        first, joiner = created.start().members
        first.patch("/1.0", {"config": {"core.https_address": first.address, "core.trust_password": PASSWORD}})
        own, pair = generate(), generate()
        with pytest.raises(ApiError, match="lxd-node certificate. to replace its own"):
            first.put("/1.0/cluster/certificate", body(pair))
        first.command("certificate", *save_pair(tmp_path, own))
        assert presented_fingerprint(first) == own.fingerprint
        assert first.get("/1.0")["environment"]["certificate"] == own.certificate
        first.kill()
        first.start().wait_ready()
        assert presented_fingerprint(first) == own.fingerprint
        first.post("/1.0/storage-pools", POOL)
        first.put("/1.0/cluster", {"enabled": True, "server_name": "m1"})
        first.put("/1.0/cluster/certificate", body(pair))
        created.join(joiner)
        wait_all_present(created, pair.fingerprint)
        all_write(created, "late")
    finally:
        created.stop()


_HANG_UP = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(sys.argv[2] + "/server.crt", sys.argv[2] + "/server.key")
context.set_alpn_protocols(["lxd-node-raft/2"])
for hello in (b"", b"", b"\\xff" * 9, bytes.fromhex("0000001a82a474797065a568656c6c6fa7636c7573746572a56f74686572")):
    with context.wrap_socket(socket.create_connection((sys.argv[1], 8443), 5)) as stream:
        stream.sendall(hello)
        while len(hello) > 9 and stream.recv(4096):
            pass
"""


@pytest.mark.release
def test_peer_disconnect_or_invalid_hello_is_harmless(three: Cluster) -> None:
    enter = host_of(three[2]).enter
    address = three[1].address.removesuffix(":8443")
    subprocess.run([*enter, sys.executable, "-c", _HANG_UP, address, str(three[2].directory)], check=True, timeout=30)
    refused = "the peer sent cluster other"
    within(5, "the last hello is rejected", lambda: refused in three[1].output())
    all_write(three, "after-hang-up")


_POSE = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[2] + "/cluster.crt", sys.argv[2] + "/cluster.key")
context.set_alpn_protocols(["lxd-node-raft/2", "lxd-node-http/1"])
heard = 0
with socket.create_server((sys.argv[1], 8443)) as listening:
    listening.settimeout(20)
    while heard < 3:
        client, _ = listening.accept()
        heard += 1
        try:
            with context.wrap_socket(client, server_side=True) as stream:
                if said := stream.recv(4096):
                    print("told", said)
        except OSError:
            pass
"""


def test_removed_member_cannot_impersonate_a_member(directory: Path, tmp_path: Path) -> None:
    created = Cluster(directory / "thief", 3, f"lxdr{os.getpid() % 1000}", "10.106.0")
    try:
        created.start().form(storage_pools=[POOL])
        first, second, thief = created.members
        before = presented_fingerprint(first)
        thief.kill()
        keys = thief.directory
        (tmp_path / "as").mkdir()
        for pair in ("server", "cluster"):
            keypair.save(
                tmp_path / "as", "server", keypair.load(keys, pair) or pytest.fail(f"the {pair} key pair is missing")
            )
            assert reads_as(first, tmp_path / "as") == ("200" if pair == "server" else "403")
        first.command("cluster", "remove", "--force", "--yes", thief.name)
        assert reads_as(first, keys) == "403"
        within(
            5,
            "both members present a new certificate",
            lambda: before != presented_fingerprint(first) == presented_fingerprint(second),
        )
        # The removed member takes an offline member's address and presents the old cluster certificate.
        second.kill()
        argv = [*host_of(second).enter, sys.executable, "-c", _POSE, second.address.removesuffix(":8443"), str(keys)]
        assert subprocess.run(argv, capture_output=True, text=True, timeout=60).stdout == ""
        second.start().wait_ready()
        for member in (first, second):
            within(10, "the member accepts writes", lambda member=member: write(member, {"name": f"by-{member.name}"}))
    finally:
        created.stop()
