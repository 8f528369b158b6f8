"""Cluster basics: joining, replication, and the loss and return of members."""

import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, within
from tests.harness.servers import POOL, host_of


def roles(member: Daemon) -> dict[str, bool]:
    """Map each member's name to whether it is a voter, as seen by `member`."""
    return {one["server_name"]: one["role"] != "spare" for one in member.get("/1.0/cluster/members?recursion=1")}


def profiles(member: Daemon) -> set[str]:
    return {url.rsplit("/", 1)[1] for url in member.get("/1.0/profiles")}


@pytest.mark.extension("clustering")
def test_every_member_lists_the_same_members(cluster: Cluster) -> None:
    for member in cluster.members:
        info = member.get("/1.0/cluster/members?recursion=1")
        assert [one["server_name"] for one in info] == ["m1", "m2", "m3"]
        assert {one["status"] for one in info} == {"Online"}
        assert {one["message"] for one in info} == {"Fully operational"}
        assert [one["url"] for one in info] == [f"https://{other.address}" for other in cluster.members]
        environment = member.get("/1.0")["environment"]
        assert (environment["server_clustered"], environment["server_name"]) == (True, member.name)
    within(10, "all three members are voters", lambda: all(roles(cluster[1]).values()))


@pytest.mark.extension("clustering_join")
def test_cluster_info_lists_member_specific_config(cluster: Cluster) -> None:
    info = cluster[2].get("/1.0/cluster")
    assert (info["server_name"], info["enabled"]) == ("m2", True)
    source = {"entity": "storage-pool", "name": "default", "key": "source", "value": ""}
    assert source | {"description": '"source" property for storage pool "default"'} in info["member_config"]


def test_write_is_visible_through_all_members(cluster: Cluster) -> None:
    for number, member in enumerate(cluster.members):
        member.post("/1.0/profiles", {"name": f"seen{number}"})
        for other in cluster.members:
            assert f"seen{number}" in profiles(other)
    cluster[3].delete("/1.0/profiles/seen0")
    assert "seen0" not in profiles(cluster[1])


def test_outdated_etag_is_rejected_on_another_member(cluster: Cluster) -> None:
    cluster[1].post("/1.0/profiles", {"name": "raced"})
    _status, headers, _body = cluster[2].request("GET", "/1.0/profiles/raced")
    match = {"If-Match": headers["etag"]}
    cluster[1].call("PUT", "/1.0/profiles/raced", {"config": {"user.by": "1"}}, match)
    with pytest.raises(ApiError, match="ETag doesn't match") as refused:
        cluster[3].call("PUT", "/1.0/profiles/raced", {"config": {"user.by": "3"}}, match)
    assert refused.value.code == 412
    assert cluster[2].get("/1.0/profiles/raced")["config"] == {"user.by": "1"}


def test_cluster_error_messages_match_lxd(cluster: Cluster) -> None:
    with pytest.raises(ApiError, match='^Cluster member not found. Check the name "m9"$') as missing:
        cluster[1].get("/1.0/cluster/members/m9")
    assert missing.value.code == 404
    with pytest.raises(ApiError, match="already exists") as taken:
        cluster[1].post("/1.0/cluster/members/m2", {"server_name": "m3"})
    assert taken.value.code == 409
    with pytest.raises(ApiError, match="ServerName is required when enabling clustering"):
        cluster[1].put("/1.0/cluster", {"enabled": True})
    with pytest.raises(ApiError, match="inconsistent state: found leftover cluster certificate"):
        cluster[1].put("/1.0/cluster", {"enabled": True, "server_name": "again"})


def test_member_is_renamed_through_another_member(cluster: Cluster) -> None:
    cluster[1].post("/1.0/cluster/members/m2", {"server_name": "zwei"})
    assert "zwei" in roles(cluster[3])
    cluster[1].post("/1.0/cluster/members/zwei", {"server_name": "m2"})


@pytest.mark.release
def test_join_with_wrong_password_changes_nothing_and_can_be_retried(cluster: Cluster, directory: Path) -> None:
    cluster.switch.up(4)
    joiner = Daemon(directory / "m4", cluster.switch.host(4), "m4").start().wait_ready()
    try:
        wanted = {
            "enabled": True,
            "server_name": "m4",
            "server_address": joiner.address,
            "cluster_address": cluster[2].address,
            "cluster_certificate": (cluster[1].directory / "cluster.crt").read_text(),
            "cluster_password": "wrong",
            "member_config": [{"entity": "storage-pool", "name": "default", "key": "source", "value": ""}],
        }
        with pytest.raises(ApiError, match="Failed to setup cluster trust.*not authorized"):
            joiner.put("/1.0/cluster", wanted)
        assert set(roles(cluster[1])) == {"m1", "m2", "m3"}
        assert joiner.get("/1.0/cluster")["enabled"] is False
        assert not (joiner.directory / "cluster.crt").exists()
        taken = wanted | {"cluster_password": PASSWORD, "server_name": "m3"}
        with pytest.raises(ApiError, match="failed to request to add node: cluster already has node with name m3"):
            joiner.put("/1.0/cluster", taken)
        joiner.put("/1.0/cluster", wanted | {"cluster_password": PASSWORD})
        assert set(roles(cluster[3])) == {"m1", "m2", "m3", "m4"}
        assert "/1.0/storage-pools/default" in joiner.get("/1.0/storage-pools")
        cluster[2].delete("/1.0/cluster/members/m4")
        assert set(roles(cluster[1])) == {"m1", "m2", "m3"}
        within(10, "the removed member is standalone", lambda: not joiner.get("/1.0/cluster")["enabled"])
        assert joiner.get("/1.0/storage-pools") == []
    finally:
        joiner.stop()


@pytest.mark.slow
def test_server_with_containers_cannot_join(cluster: Cluster, directory: Path) -> None:
    cluster.switch.up(4)
    joiner = Daemon(directory / "m5", cluster.switch.host(4), "m5").start().wait_ready()
    try:
        joiner.post("/1.0/storage-pools", POOL)
        root = {"root": {"type": "disk", "path": "/", "pool": "default"}}
        joiner.post("/1.0/containers", {"name": "mine", "devices": root, "source": {"type": "none"}})
        with pytest.raises(ApiError, match="instances: mine"):
            joiner.put(
                "/1.0/cluster",
                {
                    "enabled": True,
                    "server_name": "m5",
                    "server_address": joiner.address,
                    "cluster_address": cluster[1].address,
                    "cluster_certificate": (cluster[1].directory / "cluster.crt").read_text(),
                    "cluster_password": PASSWORD,
                },
            )
        assert set(roles(cluster[1])) == {"m1", "m2", "m3"}
    finally:
        joiner.stop()


class Writer:
    """Background writer that creates 20 profiles a second and records the acknowledged ones."""

    def __init__(self, member: Daemon, prefix: str) -> None:
        self.acknowledged: list[str] = []
        self.failures: list[str] = []
        self._member, self._prefix = member, prefix
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> "Writer":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        number = 0
        while not self._stop.wait(0.05):
            name = f"{self._prefix}{number}"
            number += 1
            try:
                self._member.post("/1.0/profiles", {"name": name})
            except (ApiError, OSError) as error:
                self.failures.append(str(error))
            else:
                self.acknowledged.append(name)


def test_leader_crash_under_load_loses_no_acknowledged_write(cluster: Cluster) -> None:
    within(10, "all three members are voters", lambda: all(roles(cluster[1]).values()))
    leader = cluster.leader()
    other = next(member for member in cluster.members if member is not leader)
    with Writer(other, "load") as writer:
        within(10, "writes are acknowledged", lambda: len(writer.acknowledged) > 5)
        leader.kill()
        before = len(writer.acknowledged)
        within(30, "writes continue through another member", lambda: len(writer.acknowledged) > before + 20)
    leader.start().wait_ready()
    within(10, "the killed member has caught up", lambda: set(writer.acknowledged) <= profiles(leader))
    for member in cluster.members:
        assert set(writer.acknowledged) <= profiles(member)


def test_offline_member_catches_up_after_restart(cluster: Cluster) -> None:
    absent = next(member for member in cluster.members if member is not cluster.leader())
    others = [member for member in cluster.members if member is not absent]
    absent.kill()
    others[0].post("/1.0/profiles", {"name": "meanwhile"})
    others[1].delete("/1.0/profiles/meanwhile")
    others[0].post("/1.0/profiles", {"name": "stays"})
    absent.start().wait_ready()
    within(10, "the restarted member has the change", lambda: "stays" in profiles(absent))
    assert "meanwhile" not in profiles(absent)


@pytest.mark.release
def test_offline_member_is_detected_within_threshold(cluster: Cluster) -> None:
    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "5"}})
    gone = next(member for member in cluster.members if member is not cluster.leader())
    watcher = next(member for member in cluster.members if member is not gone)
    gone.kill()
    try:
        info = within(
            8,
            "the member is offline",
            lambda: [
                one
                for one in watcher.get("/1.0/cluster/members?recursion=1")
                if one["server_name"] == gone.name and one["status"] == "Offline"
            ],
        )
        assert info[0]["message"].startswith("No heartbeat since ")
    finally:
        gone.start().wait_ready()
        watcher.patch("/1.0", {"config": {"cluster.offline_threshold": ""}})
    within(5, "the member is online", lambda: watcher.get(f"/1.0/cluster/members/{gone.name}")["status"] == "Online")


def test_without_quorum_reads_are_stale_and_writes_are_refused(cluster: Cluster) -> None:
    first, *others = cluster.members
    for member in others:
        member.kill()
    try:
        within(10, "the member has lost quorum", lambda: first.get("/internal/cluster/status")["missing"])
        status, headers, body = within(10, "reads are stale", lambda: stale(first))
        assert status == 200 and json.loads(body)["stale"] == int(headers["x-lxd-node-stale"])
        with pytest.raises(ApiError, match="No quorum") as refused:
            first.post("/1.0/profiles", {"name": "lost"})
        assert refused.value.code == 503
    finally:
        for member in others:
            member.start()
        for member in others:
            member.wait_ready()
    within(10, "writes succeed again", lambda: first.post("/1.0/profiles", {"name": "found"}) is None)
    assert "lost" not in profiles(first)


def stale(member: Daemon) -> tuple[int, dict[str, str], bytes] | None:
    """List the profiles and return the response if it is marked stale."""
    response = member.request("GET", "/1.0/profiles")
    return response if "x-lxd-node-stale" in response[1] else None


HALF_A_HELLO = """
import socket, ssl, sys
directory, host, port = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain(directory + "/server.crt", directory + "/server.key")
context.set_alpn_protocols(["lxd-node-raft/2"])
with context.wrap_socket(socket.create_connection((host, int(port)))) as stream:
    stream.sendall(b"\\0\\0")
"""


def test_peer_disconnect_during_hello_is_harmless(cluster: Cluster) -> None:
    first, second = cluster[1], cluster[2]
    enter, (address, port) = host_of(second).enter, first.address.split(":")
    script = [*enter, sys.executable, "-c", HALF_A_HELLO, str(second.directory), address, port]
    subprocess.run(script, check=True, timeout=20)
    within(5, "the disconnect is logged", lambda: "incoming Raft connection closed" in first.output())
    assert first.process is not None and first.process.poll() is None
    assert second.get("/1.0/cluster/members")
