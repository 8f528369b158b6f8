"""Snapshots of custom volumes, by `lxc`, through a member that does not have the volume."""

import json
import os
import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, unhurried, within

pytestmark = pytest.mark.slow
LARGE = 8 << 20


class Pool:
    """A pool of the cluster, as m1 is asked about it. Volumes are on m2 unless a test says otherwise."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name, self.api = cluster, name, cluster[1]
        self.url = f"/1.0/storage-pools/{name}/volumes/custom"

    def do(self, verb: str, *words: str) -> str:
        return self.api.lxc("storage", "volume", verb, self.name, *words).stdout.decode()

    def copy(self, source: str, target: str, *words: str, member: int = 2) -> None:
        places = ("--target", "m2", "--destination-target", f"m{member}")
        self.api.lxc("storage", "volume", "copy", f"{self.name}/{source}", target, *places, *words)

    def path(self, volume: str = "v", member: int = 2) -> Path:
        return self.cluster[member].mounted / "storage-pools" / self.name / "custom" / f"default_{volume}"

    def become(self, state: str) -> None:
        """Has `v` say a word in a file, whose size and time stay the same, and in a key."""
        (self.path() / "state").write_text(state.ljust(10))
        os.utime(self.path() / "state", (1, 1))
        self.api.patch(f"{self.url}/v", {"config": {"user.state": state}, "description": state})

    def keep(self, state: str) -> None:
        """The same, and a snapshot of that name."""
        self.become(state)
        self.do("snapshot", "v", state)

    def states(self, volume: str, member: int = 2) -> list[str]:
        """What a volume says, then what it says after a restore of each snapshot."""
        said = [(self.path(volume, member) / "state").read_text().strip()]
        for one in self.api.get(f"{self.url}/{volume}/snapshots?recursion=1"):
            self.do("restore", volume, one["name"].partition("/")[2])
            said.append((self.path(volume, member) / "state").read_text().strip())
            assert said[-1] == one["config"]["user.state"] == one["description"]
        return said


@pytest.fixture(scope="module")
def pools(cluster: Cluster) -> dict[str, Pool]:
    for member in cluster.members:
        cluster[1].lxc("storage", "create", "fast", "btrfs", "size=512MiB", "--target", member.name)
    cluster[1].lxc("storage", "create", "fast", "btrfs")
    return {"dir": Pool(cluster, "default"), "btrfs": Pool(cluster, "fast")}


@pytest.fixture(params=["dir", "btrfs"])
def pool(request: pytest.FixtureRequest, cluster: Cluster, pools: dict[str, Pool]) -> Iterator[Pool]:
    """With the volume `v`, which says "now", and its snapshots "older" and "newer". They go with their volumes."""
    made = pools[request.param]
    made.do("create", "v", "--target", "m2")
    made.keep("older")
    made.keep("newer")
    made.become("now")
    yield made
    for member in cluster.members:
        for url in (url for one in pools.values() for url in member.get(one.url) if "/snapshots/" not in url):
            member.delete(url)
        assert list(member.mounted.glob("storage-pools/*/custom*/*")) == []


@pytest.mark.extension("storage_api_volume_snapshots")
def test_snapshots_are_listed_renamed_restored_and_deleted(pool: Pool) -> None:
    pool.do("snapshot", "v")
    assert "v/snap0" in pool.do("list") and "name: snap0" in pool.do("show", "v/snap0")
    pool.do("delete", "v/snap0")
    pool.do("rename", "v/older", "v/first")
    pool.do("rename", "v", "w")
    assert pool.api.get(f"{pool.url}/w/snapshots") == [f"{pool.url}/w/snapshots/{one}" for one in ("first", "newer")]
    assert pool.states("w") == ["now", "older", "newer"]
    assert pool.do("get", "w", "user.state") == "now\n"
    for method, path, body, status in (
        ("POST", "w/snapshots", {"name": "first"}, 409),
        ("POST", "w/snapshots", {"name": "a/b"}, 400),
        ("POST", "w/snapshots/newer", {"name": "first"}, 409),
        ("DELETE", "w/snapshots/older", None, 404),
        ("DELETE", "w%2Ffirst", None, 404),
        ("PUT", "w", {"restore": "older"}, 404),
        ("PATCH", "w", {"config": {"snapshots.expiry": "1 day"}}, 400),
    ):
        assert pool.api.request(method, f"{pool.url}/{path}", body)[0] == status, path


def test_nothing_is_restored_under_a_container_that_runs(pool: Pool, cluster_fingerprint: str) -> None:
    lxc, disk = pool.api.lxc, {"type": "disk", "pool": pool.name, "source": "v", "path": "/mnt"}
    pool.api.post("/1.0/profiles", {"name": "data", "devices": {"data": disk}})
    lxc("launch", cluster_fingerprint, "c1", "--profile", "default", "--profile", "data", "--target", "m2")
    with pytest.raises(ApiError, match="used by running instances: stop c1"):
        pool.api.put(f"{pool.url}/v", {"restore": "older"})
    lxc("stop", "--force", "c1")
    pool.do("restore", "v", "older")
    lxc("start", "c1")
    assert lxc("exec", "c1", "--", "cat", "/mnt/state").stdout.strip() == b"older"
    lxc("delete", "--force", "c1")
    pool.api.delete("/1.0/profiles/data")


@pytest.mark.extension("storage_api_remote_volume_snapshot_copy")
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_a_snapshot_is_migrated_through_its_own_url(pool: Pool) -> None:
    """Clients newer than 5.0.2 use this request."""
    body = {"name": "older", "migration": True}
    sender = json.loads(pool.api.request("POST", f"{pool.url}/v/snapshots/older", body)[2])
    source = {
        "type": "migration",
        "mode": "pull",
        "operation": f"https://{pool.cluster[2].address}{sender['operation']}",
        "secrets": sender["metadata"]["metadata"],
        "certificate": pool.api.get("/1.0")["environment"]["certificate"],
    }
    pool.api.post(f"{pool.url}?target=m3", {"name": "one", "source": source})
    assert pool.states("one", 3) == ["older"]


@pytest.mark.parametrize("member", [2, 3], ids=["on its member", "to another member"])
def test_a_copy_has_the_snapshots_unless_it_is_told(pool: Pool, pools: dict[str, Pool], member: int) -> None:
    (pool.path() / "link").hardlink_to(pool.path() / "state")
    pool.copy("v", "fast/whole", member=member)
    pool.copy("v", "fast/alone", "--volume-only", member=member)
    pool.copy("v/older", "fast/one", member=member)
    fast = pools["btrfs"]
    assert (fast.path("whole", member) / "link").stat().st_nlink == 2
    assert (fast.states("alone", member), fast.states("one", member)) == (["now"], ["older"])
    pool.api.post(f"{fast.url}/whole", {"name": "moved", "pool": "default"})
    assert pools["dir"].states("moved", member) == ["now", "older", "newer"]


@pytest.mark.extension("custom_volume_refresh")
@pytest.mark.parametrize("member", [2, 3], ids=["on its member", "to another member"])
def test_a_refresh_brings_what_has_changed(pool: Pool, member: int) -> None:
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.copy("v", f"{pool.name}/w", "--refresh", member=member)
    pool.do("delete", "v/older")
    pool.keep("newest")
    pool.become("later")
    before = pool.cluster.switch.passed(member)
    pool.copy("v", f"{pool.name}/w", "--refresh", member=member)
    assert pool.cluster.switch.passed(member) - before < LARGE / 8
    assert pool.states("w", member) == ["later", "newer", "newest"]
    pool.copy("v", f"{pool.name}/w", "--refresh", "--volume-only", member=member)
    assert pool.states("w", member) == ["later", "newer", "newest"]


@pytest.mark.extension("custom_volume_snapshot_expiry")
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_snapshots_expire(pool: Pool) -> None:
    url = f"{pool.url}/v/snapshots"
    pool.api.lxc("storage", "set", pool.name, "volume.snapshots.expiry", "3d")
    pool.do("create", "w")
    pool.api.lxc("storage", "unset", pool.name, "volume.snapshots.expiry")
    assert pool.do("get", "w", "snapshots.expiry") == "3d\n"
    pool.do("set", "v", "snapshots.expiry", "1w 2H")
    pool.do("snapshot", "v", "week")
    made, ends = (datetime.fromisoformat(pool.api.get(f"{url}/week")[key]) for key in ("created_at", "expires_at"))
    assert ends - made == timedelta(weeks=1, hours=2)
    pool.do("set", "v", "snapshots.expiry", "1S")
    pool.do("snapshot", "v", "ever", "--no-expiry")
    long = {"description": "x" * 300_000}  # No change holds two of these.
    pool.api.patch(f"{pool.url}/v", long)
    pool.do("snapshot", "v", "second")
    pool.api.patch(f"{url}/older", {"expires_at": "2006-01-02T15:04:05Z", **long})
    left = [f"{url}/{name}" for name in ("newer", "week", "ever")]
    within(unhurried(75), "two have expired", lambda: pool.api.get(url) == left)


@pytest.mark.extension("storage_volume_state")
@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_a_restored_volume_keeps_its_limit_and_tells_what_it_takes(pool: Pool) -> None:
    pool.do("set", "v", "size", "12MiB")
    pool.do("restore", "v", "older")
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.do("snapshot", "v", "shared")
    assert "Usage: 8.0" in pool.do("info", "v")
    with pytest.raises(OSError, match="Disk quota exceeded"):
        (pool.path() / "more").write_bytes(os.urandom(LARGE))


@pytest.fixture
def user(pool: Pool, cluster_fingerprint: str) -> Iterator[str]:
    """A stopped container that has `v` by a profile."""
    disk = {"type": "disk", "pool": pool.name, "source": "custom/v", "path": "/mnt"}
    pool.api.post("/1.0/profiles", {"name": "data", "devices": {"data": disk}})
    pool.api.lxc("init", cluster_fingerprint, "c1", "--profile", "default", "--profile", "data", "--target", "m2")
    yield "c1"
    pool.api.lxc("delete", "--force", "c1")
    pool.api.delete("/1.0/profiles/data")


@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_nobody_gets_a_volume_whose_refresh_has_failed_half_way(pool: Pool, user: str) -> None:
    pool.copy("v/older", "default/w")
    with pool.cluster[2].read_only(pool.path()):
        with pytest.raises(ApiError, match="rsync"):
            pool.api.post(f"{pool.url}?target=m2", {"name": "v", "source": {"name": "w", "refresh": True}})
        assert b"is being restored" in pool.api.lxc("start", user, check=False).stderr
        with pytest.raises(ApiError, match="half restored"):
            pool.api.post(f"{pool.url}/v/snapshots", {})
        pool.do("delete", "v/newer")  # As one does to make room.
        assert len(list(pool.path().parent.with_name("custom-snapshots").iterdir())) == 2
    pool.copy("v", "default/after")
    assert pool.states("after") == ["older"]
    pool.api.lxc("start", user)


@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_another_restore_takes_the_place_of_one_that_fails(pool: Pool) -> None:
    pool.keep("newest")
    with pool.cluster[2].read_only(pool.path()):
        with pytest.raises(ApiError, match="rsync"):
            pool.api.put(f"{pool.url}/v", {"restore": "older"})
        with pytest.raises(ApiError, match="is being restored"):
            pool.api.delete(f"{pool.url}/v/snapshots/older")
        pool.do("restore", "v", "newest")
    assert pool.states("v") == ["newest", "older", "newer", "newest"]


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
@pytest.mark.parametrize("member", [2, 3], ids=["on its member", "to another member"])
def test_a_refresh_replaces_a_snapshot_whose_name_was_given_again(pool: Pool, member: int) -> None:
    second = int(time.time())
    pool.copy("v", "fast/w", member=member)
    folder = pool.path("w", member).parent.with_name("custom-snapshots")
    pool.do("delete", "v/older")
    pool.become("again")
    within(2, "dates differ", lambda: int(time.time()) > second)
    pool.do("snapshot", "v", "older")
    before = set(folder.iterdir())
    pool.copy("v", "fast/w", "--refresh", member=member)
    assert pool.states("w", member) == ["again", "newer", "again"]
    assert len(before - set(folder.iterdir())) == 1


def test_files_that_were_once_hard_links_stay_apart(pool: Pool) -> None:
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    for name in "abcxyz":
        (pool.path() / name).mkdir()
        (pool.path() / name / "link").hardlink_to(pool.path() / "large")
    (twin := pool.path() / "twin").hardlink_to(pool.path() / "state")
    pool.do("snapshot", "v", "linked")
    twin.unlink()
    twin.write_bytes((pool.path() / "state").read_bytes())
    pool.do("snapshot", "v", "apart")
    before = pool.cluster.switch.passed(3)
    pool.copy("v", f"{pool.name}/w", member=3)
    assert pool.cluster.switch.passed(3) - before < 1.5 * LARGE
    pool.do("restore", "v", "linked")
    pool.do("restore", "v", "apart")
    for path in (pool.path(), pool.path("w", 3)):
        assert [(path / name).stat().st_nlink for name in ("twin", "large")] == [1, 7]


@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_a_volume_stays_under_a_container_that_has_it_by_a_profile(pool: Pool, user: str) -> None:
    pool.api.lxc("start", user)
    for wanted in ({"name": "w"}, {"name": "v", "pool": "fast"}):
        with pytest.raises(ApiError, match="still in use by running containers"):
            pool.api.post(f"{pool.url}/v", wanted)


@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_no_container_starts_with_a_volume_that_moves(pool: Pool, pools: dict[str, Pool], user: str) -> None:
    """What it wrote before it stopped again would go with the old volume."""
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.api.lxc("storage", "set", "default", "rsync.bwlimit", "1024")
    moving = json.loads(pool.api.request("POST", f"{pool.url}/v", {"name": "v", "pool": "fast"})[2])["operation"]
    within(unhurried(5), "the move has begun", pools["btrfs"].path().exists)
    refusal = pool.api.lxc("start", user, check=False).stderr
    pool.api.lxc("stop", "--force", user, check=False)
    pool.api.lxc("storage", "unset", "default", "rsync.bwlimit")
    assert pool.api.get(f"{moving}/wait")["err"] == ""
    assert b"is being moved" in refusal


@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_a_refresh_takes_no_id_map_that_is_none(pool: Pool) -> None:
    """The client hands on the keys that the other server has told it."""
    pool.do("create", "w", "--target", "m3")
    sender = pool.cluster[2]
    offered = json.loads(sender.request("POST", f"{pool.url}/v", {"name": "v", "migration": True})[2])
    source = {
        "type": "migration",
        "mode": "pull",
        "refresh": True,
        "operation": f"https://{sender.address}{offered['operation']}",
        "secrets": offered["metadata"]["metadata"],
        "certificate": sender.get("/1.0")["environment"]["certificate"],
    }
    with pytest.raises(ApiError, match="Invalid id map"):
        pool.cluster[3].post(pool.url, {"name": "w", "config": {"volatile.idmap.last": "junk"}, "source": source})


@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_no_member_is_asked_for_a_snapshot_that_is_not_there(pool: Pool) -> None:
    """One of an older version would take the request for an empty configuration, and say that it has succeeded."""
    pool.cluster[2].end()
    status = pool.api.request("PUT", f"{pool.url}/v", {"restore": "none"})[0]
    pool.cluster[2].start().wait_ready()
    assert status == 404


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_a_volume_is_limited_while_it_comes(pool: Pool) -> None:
    (pool.path() / "large").write_bytes(os.urandom(LARGE) * 8)
    pool.do("set", "v", "size", "12MiB")
    with pytest.raises(AssertionError, match="Error transferring storage volume"):
        pool.copy("v", "fast/w", "--volume-only", member=3)
    within(10, "nothing is left", lambda: not pool.path("w", 3).exists())
    pool.do("set", "v", "size", "80MiB")
    pool.copy("v", "fast/x", "--volume-only", member=3)


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_a_refresh_replaces_a_file_that_takes_most_of_a_volume(pool: Pool) -> None:
    pool.do("set", "v", "size", "12MiB")
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.copy("v", "fast/w", "--volume-only", member=3)
    pool.do("unset", "v", "size")
    (pool.path() / "large").write_bytes(new := os.urandom(LARGE))
    pool.copy("v", "fast/w", "--volume-only", "--refresh", member=3)
    assert (pool.path("w", 3) / "large").read_bytes() == new


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
@pytest.mark.parametrize("before", ["", "100MiB"])
def test_a_volume_goes_to_another_member_with_a_snapshot_of_when_it_was_larger(pool: Pool, before: str) -> None:
    pool.do("set", "v", f"size={before}")
    (pool.path() / "large").write_bytes(os.urandom(LARGE) * 4)
    pool.keep("large")
    (pool.path() / "large").unlink()
    pool.become("small")
    pool.do("set", "v", "size=6MiB")
    pool.copy("v", "fast/w", member=3)
    with pytest.raises(OSError, match="Disk quota exceeded"):
        (pool.path("w", 3) / "more").write_bytes(os.urandom(LARGE))
    assert pool.states("w", 3) == ["small", "older", "newer", "large"]


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_a_refresh_brings_a_snapshot_of_when_the_volume_was_larger(pool: Pool) -> None:
    pool.do("set", "v", "size=6MiB")
    pool.copy("v", "fast/w", member=3)
    pool.do("set", "v", "size=100MiB")
    (pool.path() / "large").write_bytes(os.urandom(LARGE) * 4)
    pool.keep("large")
    with pytest.raises(AssertionError, match="Disk quota exceeded"):
        pool.copy("v", "fast/w", "--refresh", member=3)
    (pool.path() / "large").unlink()
    pool.become("small")
    pool.do("set", "v", "size=6MiB")
    for _ in range(2):  # The second time, the copy has the files of the large snapshot.
        pool.copy("v", "fast/w", "--refresh", member=3)
        with pytest.raises(OSError, match="Disk quota exceeded"):
            (pool.path("w", 3) / "more").write_bytes(os.urandom(LARGE))
        assert pool.states("w", 3) == ["small", "older", "newer", "large"]
