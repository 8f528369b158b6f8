"""Mixed-version clusters: rolling upgrades and downgrades, and raising the schema version."""

import json
import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.version import VERSION
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from lxdnode.raft.transport import REDIAL
from tests.harness import versions
from tests.harness.crash.disk_faults import damage
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, short_name, within
from tests.harness.servers import POOL
from tests.harness.versions import NEXT_LEVEL, NEXT_VERSION, ROOT

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def coming(directory: Path) -> Path:
    """The source tree of a simulated release with the next schema version."""
    return versions.next_release(directory / "coming")


def founded(directory: Path, members: int, prefix: str = "lxdv", network: str = "10.101.0") -> Iterator[Cluster]:
    """Yield servers of the current version, the first three of which are the voters of a cluster."""
    created = Cluster(directory, members, f"{prefix}{os.getpid() % 1000}", network)
    for member in created.members:
        use(member, ROOT)
    first, *others = created.members[:3]
    try:
        created.start()
        first.bootstrap(storage_pools=[POOL])
        for member in others:
            created.join(member)
        within(15, "all members are voters", lambda: all(one["role"] != "spare" for one in shown(first).values()))
        yield created
    finally:
        created.stop()


@pytest.fixture
def three(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three members of the current version."""
    yield from founded(directory / short_name(tmp_path), 3, "lxdx", "10.101.3")


@pytest.fixture(scope="module")
def four(directory: Path) -> Iterator[Cluster]:
    """Three members and a standalone server of the current version."""
    yield from founded(directory / "n", 4)


def use(member: Daemon, source: Path) -> None:
    """Select the version that a member runs from its next start."""
    member.extra["PYTHONPATH"] = str(source / "src")


def end(member: Daemon) -> None:
    """Stop a daemon as an upgrade does, leaving its containers running."""
    assert member.process is not None
    member.signal(signal.SIGTERM)
    member.process.wait(20)


def change_to(source: Path, member: Daemon) -> None:
    """Restart a member with another version, unless it already runs that version."""
    if member.extra["PYTHONPATH"] == str(source / "src"):
        return
    end(member)
    use(member, source)
    member.start().wait_ready(30)


def shown(member: Daemon) -> dict[str, Any]:
    """Return a member's view of all members, by name."""
    return {one["server_name"]: one for one in member.get("/1.0/cluster/members?recursion=1")}


def level(member: Daemon) -> int:
    result: int = member.get("/internal/cluster/status")["store"]["level"]
    return result


def profiles(member: Daemon) -> set[str]:
    return {url.rsplit("/", 1)[1] for url in member.get("/1.0/profiles")}


def stored(member: Daemon, table: str, name: str) -> dict[str, Any]:
    """Return a record of a member's database by name."""
    rows = [json.loads(line) for line in member.command("store", "dump").stdout.splitlines()]
    return next(row["value"] for row in rows if row["table"] == table and row["value"].get("name") == name)


class Writer(threading.Thread):
    """Background writer that creates profiles through one member.

    `made` lists the acknowledged ones. `wrong` lists failures outside a restart, and errors that do not guarantee that
    nothing changed.
    """

    def __init__(self, member: Daemon) -> None:
        super().__init__(daemon=True)
        self.member = member
        self.made: list[str] = []
        self.wrong: list[str] = []
        self.restarting = False
        self.over = threading.Event()

    def run(self) -> None:
        number = 0
        while not self.over.wait(0.05):
            number += 1
            self._write(f"{self.member.name}-{number}")

    def _write(self, name: str) -> None:
        excused = self.restarting
        try:
            status, _headers, response = self.member.request("POST", "/1.0/profiles", {"name": name})
        except (OSError, HTTPException) as error:
            if not (excused or self.restarting):
                self.wrong.append(f"{name}: {error!r}")
            return
        if status == 201:
            self.made.append(name)
        elif status != 503 or b"othing was changed" not in response or not (excused or self.restarting):
            self.wrong.append(f"{name}: {status} {response!r}")


@pytest.fixture
def writers(three: Cluster) -> Iterator[dict[str, Writer]]:
    """One writer per member, by member name."""
    created = {member.name: Writer(member) for member in three.members}
    for writer in created.values():
        writer.start()
    yield created
    finish(created)


def finish(writers: dict[str, Writer]) -> None:
    for writer in writers.values():
        writer.over.set()
    for writer in writers.values():
        writer.join(60)


@pytest.mark.release
def test_rolling_upgrade_and_downgrade_under_load(three: Cluster, writers: dict[str, Writer], coming: Path) -> None:
    """A downgrade is possible until the last member is upgraded, which raises the schema version."""
    for source, count in ((coming, 2), (ROOT, 2), (coming, 3)):
        for member in three.members[:count]:
            # The other two keep the quorum only if they have dialled each other since their join or restart.
            time.sleep(REDIAL[1] + scaled_timeout(0.5))
            writer = writers[member.name]
            writer.restarting = True
            change_to(source, member)
            writer.restarting = False
            before = len(writer.made)
            within(10, f"{member.name} accepts writes again", lambda w=writer, n=before: len(w.made) > n + 5)
    assert {one["version"] for one in shown(three[1]).values()} == {NEXT_VERSION}
    within(10, "the schema version is raised", lambda: level(three[1]) == NEXT_LEVEL)
    finish(writers)
    assert [wrong for writer in writers.values() for wrong in writer.wrong] == []
    created = {name for writer in writers.values() for name in writer.made}
    for member in three.members:
        assert created - profiles(member) == set(), "acknowledged writes were lost"


@pytest.mark.release
def test_upgraded_member_resyncs_from_older_members(three: Cluster, coming: Path) -> None:
    """The upgrade's restart reveals old corruption of the database."""
    follower = next(one for one in three.members[1:] if one is not three.leader())
    three[1].post("/1.0/profiles", {"name": "before"})
    end(follower)
    damage(follower, "journal")
    use(follower, coming)
    three[1].post("/1.0/profiles", {"name": "meanwhile"})
    follower.start().wait_ready(30)
    assert {"before", "meanwhile"} <= profiles(follower)
    follower.post("/1.0/profiles", {"name": "later"})
    within(10, "the follower is a voter again", lambda: shown(three[1])[follower.name]["role"] != "spare")


@pytest.mark.release
def test_older_release_joins_through_upgraded_member(directory: Path, coming: Path) -> None:
    """The second member is not upgraded, which keeps the cluster at the schema version of that release."""
    created = Cluster(directory / "j", 3, f"lxdw{os.getpid() % 1000}", "10.101.1")
    for member in created.members:
        use(member, ROOT)
    try:
        first, second, third = created.start().members
        first.bootstrap(storage_pools=[POOL])
        created.join(second)
        change_to(coming, first)
        created.join(third)
        assert {one["status"] for one in shown(created[1]).values()} == {"Online"}
        created[1].post("/1.0/storage-pools/default/volumes/custom?target=m3", {"name": "there"})
    finally:
        created.stop()


@pytest.mark.release
def test_older_member_preserves_unknown_fields_and_tables(four: Cluster, coming: Path) -> None:
    change_to(coming, four[1])
    four[1].post("/1.0/profiles", {"name": "early", "config": {"user.a": "1"}})
    four[3].patch("/1.0/profiles/early", {"description": "by the older one"})
    result = stored(four[3], "profiles", "early")
    assert (result["future"], result["description"]) == ("field", "by the older one")
    assert stored(four[3], "futures", "early")["config"] == {"user.a": "1"}


def test_schema_version_rises_when_all_upgrade_and_blocks_older_member(four: Cluster, coming: Path) -> None:
    for member in (four[1], four[2]):
        change_to(coming, member)
    assert {name: one["version"] for name, one in shown(four[1]).items()}["m2"] == NEXT_VERSION
    end(four[3])
    keep_writing(four[2], seconds=2)
    assert level(four[1]) == SCHEMA_VERSION, "an offline member must block the schema upgrade"
    assert (shown(four[1])["m1"]["status"], shown(four[1])["m2"]["status"]) == ("Online", "Online")
    use(four[3], coming)
    four[3].start().wait_ready(30)
    for member in four.members[:3]:
        within(5, "the schema version is raised", lambda member=member: level(member) == NEXT_LEVEL)

    message = (
        f"cluster has {NEXT_LEVEL}, the joining server {SCHEMA_VERSION}: install lxd-node {NEXT_VERSION} there first"
    )
    with pytest.raises(ApiError, match=message):
        four[4].put("/1.0/cluster", four.join_request(four[4]))

    end(four[3])
    use(four[3], ROOT)
    four[3].start().wait_ready_without_quorum()
    four[1].post("/1.0/profiles", {"name": "later"})
    status, headers, body = four[3].request("GET", "/1.0/profiles")
    assert status == 200 and "x-lxd-node-stale" in headers
    assert b"/1.0/profiles/default" in body and b"later" not in body
    message = (
        f"schema version {SCHEMA_VERSION}, but the cluster is at version {NEXT_LEVEL}.*Install lxd-node "
        f"{NEXT_VERSION} here"
    )
    with pytest.raises(ApiError, match=message) as refused:
        four[3].post("/1.0/profiles", {"name": "never"})
    assert refused.value.code == 503
    assert f"Install lxd-node {NEXT_VERSION} on m3" in four[3].doctor()
    seen = within(5, "m3 is Blocked", lambda: one if (one := shown(four[1])["m3"])["status"] == "Blocked" else None)
    assert seen["message"] == f"too old for this cluster: install lxd-node {NEXT_VERSION}"
    assert seen["version"] == VERSION

    change_to(coming, four[3])
    assert "later" in profiles(four[3]) and "never" not in profiles(four[3])
    within(5, "m3 is Online", lambda: shown(four[1])["m3"]["status"] == "Online")


def keep_writing(member: Daemon, seconds: float) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        member.patch("/1.0/profiles/default", {"description": f"at {time.monotonic()}"})


FAST_CLOCK = """
import os
import time
now = time.time
time.time = lambda: now() + 60 * os.path.exists(__file__ + ".fast")
"""


@pytest.mark.release
def test_clock_skew_is_reported(four: Cluster, directory: Path) -> None:
    leader = four.leader()
    wrong = next(member for member in four.members[:3] if member is not leader)
    (directory / "clock").mkdir(exist_ok=True)
    (directory / "clock" / "sitecustomize.py").write_text(FAST_CLOCK)
    end(wrong)
    wrong.extra["PYTHONPATH"] += f":{directory / 'clock'}"
    wrong.start().wait_ready(30)
    # Only the first measurement is logged, and the slow replies of a starting daemon would distort it.
    (directory / "clock" / "sitecustomize.py.fast").touch()
    for member in four.members[:3]:
        within(
            10,
            "the skew is reported",
            lambda member=member: abs((shown(member)[wrong.name]["clock_skew"] or 0) - 60) < 1,
        )
    skew = r"(59\.[7-9]|60\.[0-3]) s ahead of the leader's"  # The error is up to half of `MAX_ROUND_TRIP`.
    within(5, "the leader logs a warning", lambda: re.search(skew, four.leader().output()))
    advice = re.compile(f"The clock of member {wrong.name} is {skew}")
    within(10, "doctor shows the skew", lambda: advice.search(four[1].doctor()))
