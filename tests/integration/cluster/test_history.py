"""The change history, on any member and across crashes and downtime."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.tls.keypair import generate
from lxdnode.raft import recovery
from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, within

pytestmark = pytest.mark.slow


def history(member: Daemon, *options: str) -> list[dict[str, Any]]:
    """Return the rows of `lxd-node history` on a member."""
    return list(json.loads(member.command("history", "--format", "json", *options).stdout))


def newest(member: Daemon) -> int:
    """Return a member's applied Raft index."""
    return int(member.get("/internal/cluster/digest")["index"])


def of_profile(rows: list[dict[str, Any]]) -> list[tuple[Any, Any]]:
    """Return the profile records before and after each change."""
    changes = [change for row in rows for change in row["changes"]]
    return [(one["before"], one["after"]) for one in changes if one["key"].startswith("profiles/")]


def test_history_shows_requestor_and_old_and_new_values(cluster: Cluster) -> None:
    first, second = cluster[1], cluster[2]
    first.post("/1.0/profiles", {"name": "web", "config": {"user.a": "1"}})
    second.put("/1.0/profiles/web", {"config": {"user.a": "2"}, "description": "changed"})
    rows = history(cluster[3], "--object", "/1.0/profiles/web")
    assert [(row["request"], row["author"], row["member"]) for row in rows] == [
        ("POST /1.0/profiles", "unix:0", 1),
        ("PUT /1.0/profiles/web", "unix:0", 2),
    ]
    (created, changed) = of_profile(rows)
    assert created[0] is None and created[1]["config"] == {"user.a": "1"}
    assert changed[0] == created[1] and changed[1]["config"] == {"user.a": "2"}
    info = first.command("history", "--object", "/1.0/profiles/web", "--diff").stdout.decode()
    assert "    -  user.a: '1'" in info and "    +  user.a: '2'" in info
    assert "unix:0" in first.command("history", "--since", str(rows[0]["index"] - 1), "--limit", "1").stdout.decode()
    assert len(history(first, "--object", "/1.0/profiles/web", "--limit", "1")) == 1


def test_table_has_each_action_once_in_words(cluster: Cluster) -> None:
    def actions(*options: str) -> list[str]:
        table = cluster[1].command("history", "--since", str(before), "--format=csv", *options).stdout.decode()
        return [line.split(",", 4)[4] for line in table.splitlines()]

    before = newest(cluster[1])
    cluster[1].post("/1.0/instances?target=m1", {"name": "once", "source": {"type": "none"}})
    cluster[1].post("/1.0/instances/once/snapshots", {"name": "first"})
    cluster[1].delete("/1.0/instances/once")
    assert actions() == [
        "Created instance once",
        "Created instance snapshot once/first",
        '"Deleted instance once, with 1 related change"',
    ]
    assert "Create instance once" in actions("--all")


@pytest.mark.release
def test_history_shows_who_stopped_container(cluster: Cluster, cluster_fingerprint: str) -> None:
    url, source = "/1.0/containers/ended", {"type": "image", "fingerprint": cluster_fingerprint}
    cluster[1].post("/1.0/containers?target=m1", {"name": "ended", "source": source})
    try:
        cluster[2].put(f"{url}/state", {"action": "start"})
        cluster[2].put(f"{url}/state", {"action": "stop", "force": True})
        cluster[2].put(f"{url}/state", {"action": "start"})
        since = newest(cluster[1])
        cluster[3].lxc("exec", "ended", "--", "poweroff", "-f", check=False)
        within(10, "the container has stopped", lambda: cluster[3].get(url)["status"] == "Stopped")
        rows = [(row["author"], row["request"]) for row in history(cluster[3], "--object", url, "--since", "0")]
        assert ("unix:0", "start instance ended") in rows and ("unix:0", "stop instance ended") in rows
        own = history(cluster[3], "--since", str(since))
        assert ("member:1", "instance ended is stopped") in [(row["author"], row["request"]) for row in own]
        assert "instance stopped by itself" in cluster[1].output()
    finally:
        cluster[1].lxc("delete", "--force", "ended")


@pytest.mark.release
def test_forwarded_request_is_attributed_to_client(cluster: Cluster, tmp_path: Path) -> None:
    pair, url = generate(), f"https://{cluster[1].address}/1.0"
    (tmp_path / "crt").write_text(pair.certificate)
    (tmp_path / "key").write_text(pair.key)

    def curl(body: object, path: str) -> Any:
        assert cluster[2].host is not None
        info = ["--cert", str(tmp_path / "crt"), "--key", str(tmp_path / "key")]
        command = [*cluster[2].host.enter, "curl", "-sk", *info, "-d", json.dumps(body), f"{url}/{path}"]
        return json.loads(subprocess.run(command, capture_output=True, timeout=30, check=True).stdout)

    assert curl({"type": "client", "password": PASSWORD}, "certificates")["status_code"] == 200
    author = f"certificate:{pair.fingerprint}"
    operation = curl({"name": "passed", "source": {"type": "none"}}, "containers?target=m3")["operation"]
    assert cluster[1].get(f"{operation}/wait")["status_code"] == 200
    rows = history(cluster[2], "--object", "/1.0/containers/passed", "--since", "0")
    assert {(row["author"], row["member"], row["member_name"]) for row in rows} == {(author, 3, "m3")}
    abbreviated = author[: author.index(":") + 13]
    assert abbreviated in cluster[2].command("history", "--author", abbreviated).stdout.decode()
    assert {row["author"] for row in history(cluster[2], "--author", "member:m1")} == {"member:1"}
    assert [event["action"] for row in rows for event in row["events"]] == ["instance-created"]
    assert history(cluster[2], "--author", author, "--limit", "5")


def test_history_and_dump_hide_secrets(cluster: Cluster) -> None:
    before = newest(cluster[1])
    cluster[1].patch("/1.0", {"config": {"core.trust_password": "very secret", "maas.api.key": "a:b:c"}})
    info = cluster[2].command("history", "--since", str(before), "--diff").stdout.decode()
    assert "settings/cluster/core.trust_password" in info and "(hidden)" in info
    assert "secret" not in info and "a:b:c" not in info
    cluster[1].patch("/1.0", {"config": {"core.trust_password": PASSWORD, "maas.api.key": ""}})
    as_rows = ("--since", "0", "--format", "json")
    for command in (("history", *as_rows), ("store", "history", *as_rows), ("store", "dump")):
        info = cluster[1].command(*command).stdout.decode()
        assert "core.trust_password" in info
        assert re.search("[0-9a-f]{150}", info) is None  # no hash, which has 192 digits
    assert cluster[1].request("GET", "/internal/history/chunks?after=1&until=9")[0] == 403


def test_history_is_complete_after_all_members_crash(cluster: Cluster) -> None:
    cluster[1].post("/1.0/profiles", {"name": "before-the-kill"})
    for number in range(20):
        cluster[1].put("/1.0/profiles/before-the-kill", {"description": str(number)})
    last = newest(cluster[1])  # The other two members can commit without the disk of m1.
    within(10, "the log is on disk", lambda: recovery.read(cluster[1].directory / "raft").position.index >= last)
    for member in cluster.members:
        member.kill()
    alone = history_of_files(cluster[1], "--object", "/1.0/profiles/before-the-kill", "--since", "0")
    for member in cluster.members:
        member.start()
    for member in cluster.members:
        member.wait_ready()
    wanted = [None, "", *map(str, range(20))]
    for member in cluster.members:
        rows = history(member, "--object", "/1.0/profiles/before-the-kill", "--since", "0")
        changes = of_profile(rows)
        assert [after["description"] for _before, after in changes] == wanted[1:]
        assert [before and before["description"] for before, _after in changes] == wanted[:-1]
        assert rows[: len(alone)] == alone
    assert len(alone) >= 20, "the killed member's history files lack acknowledged changes"


def history_of_files(member: Daemon, *options: str) -> list[dict[str, Any]]:
    return list(json.loads(member.command("store", "history", "--format", "json", *options).stdout))


@pytest.mark.release
def test_returning_member_backfills_history(cluster: Cluster) -> None:
    cluster[1].post("/1.0/containers", {"name": "away", "source": {"type": "none"}})
    within(10, "m3 has caught up", lambda: newest(cluster[3]) >= newest(cluster[1]))
    since = newest(cluster[3])
    cluster[3].kill()
    cluster[1].post("/1.0/profiles", {"name": "large"})
    for number in range(50):  # More than the Raft log retains after a snapshot.
        cluster[1].put("/1.0/profiles/large", {"config": {"user.large": f"{number} " + "x" * 200_000}})
        cluster[1].patch("/1.0/containers/away", {"config": {"user.step": str(number)}})
    cluster[3].start().wait_ready()
    within(30, "m3 has caught up again", lambda: newest(cluster[3]) >= newest(cluster[1]))

    def is_complete() -> bool:
        return not [row for row in history(cluster[3], "--since", str(since)) if "gap" in row]

    within(30, "m3 has filled the gap", is_complete)
    within(10, "m3 logs the backfill", lambda: "fetched missing history from a member" in cluster[3].output())
    rows = history(cluster[3], "--since", str(since))
    assert rows == history(cluster[1], "--since", str(since), "--until", str(rows[-1]["index"]))
    assert {re.sub(r"200\d{3}", "N", after) for _before, after in of_profile(rows)[1:]} == {"(N bytes)"}


@pytest.mark.release
def test_old_history_expires(cluster: Cluster) -> None:
    old = {member.name: _files(member) for member in cluster.members}
    assert all(old.values())
    cluster[1].patch("/1.0", {"config": {"cluster.history_days": "0"}})
    try:
        for member in cluster.members:
            within(5, "the old files are deleted", lambda member=member: not _files(member) & old[member.name])
        assert [set(row) for row in history(cluster[2], "--since", "0")] == [{"gap"}]
    finally:
        cluster[1].patch("/1.0", {"config": {"cluster.history_days": "30"}})
    cluster[1].post("/1.0/profiles", {"name": "kept-again"})
    rows = history(cluster[2], "--since", "0")
    assert "gap" in rows[0] and rows[0]["gap"][0] == 2
    assert rows[-1]["request"] == "POST /1.0/profiles"
    with pytest.raises(ApiError, match="neither an index nor a time"):
        cluster[2].get("/internal/history?since=tomorrow")


def _files(member: Daemon) -> set[Path]:
    return set((member.directory / "raft").glob("history-*"))


@pytest.mark.release
def test_history_shows_who_deleted_object(cluster: Cluster, cluster_fingerprint: str) -> None:
    member = cluster[2]
    member.lxc("init", cluster_fingerprint, "gone", "--target", "m1")
    member.lxc("storage", "volume", "create", "default", "gone", "--target", "m1")
    created = str(newest(member))
    member.lxc("snapshot", "gone", "s1")
    member.lxc("delete", "gone/s1")
    member.lxc("delete", "gone")
    member.lxc("storage", "volume", "delete", "default", "gone")
    member.lxc("init", cluster_fingerprint, "gone", "--target", "m1")  # Another container with the same name.
    for url, request in (
        ("/1.0/instances/gone", "delete instance gone"),
        ("/1.0/containers/gone", "delete instance gone"),
        ("/1.0/instances/gone/snapshots/s1", "delete snapshot gone/s1"),
        ("/1.0/storage-pools/default/volumes/custom/gone", "delete volume gone"),
    ):
        for options in ((), ("--since", created)):
            rows = [(row["author"], row["request"]) for row in history(member, "--object", url, *options)]
            assert ("unix:0", request) in rows, url
            assert any("volume" in text for _author, text in rows) == ("volumes" in url)
    member.lxc("delete", "gone")
