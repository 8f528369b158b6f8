"""Custom volume snapshots, managed with `lxc` through a member that does not store the volume."""

import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from tests.harness.crash.paused_steps import at
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.namespaces import run
from tests.harness.programs import patched_daemon
from tests.harness.programs.pools import fail_restores
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE

pytestmark = pytest.mark.slow

LARGE = 8 << 20


class Pool:
    """A pool of the cluster. Requests go to m1; the volumes are on m2 by default."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name, self.api = cluster, name, cluster[1]
        self.url = f"/1.0/storage-pools/{name}/volumes/custom"

    def do(self, verb: str, *arguments: str) -> str:
        return self.api.lxc("storage", "volume", verb, self.name, *arguments).stdout.decode()

    def copy(self, source: str, target: str, *arguments: str, member: int = 2) -> None:
        places = ("--target", "m2", "--destination-target", f"m{member}")
        self.api.lxc("storage", "volume", "copy", f"{self.name}/{source}", target, *places, *arguments)

    def path(self, volume: str = "v", member: int = 2) -> Path:
        return self.cluster[member].mounted / "storage-pools" / self.name / "custom" / f"default_{volume}"

    def set_state(self, state: str) -> None:
        """Write `state` to a file of `v`, keeping its size and mtime, and to its config and description."""
        (self.path() / "state").write_text(state.ljust(10))
        os.utime(self.path() / "state", (1, 1))
        self.api.patch(f"{self.url}/v", {"config": {"user.state": state}, "description": state})

    def keep(self, state: str) -> None:
        """Set the state of `v` and take a snapshot named after it."""
        self.set_state(state)
        self.do("snapshot", "v", state)

    def states(self, volume: str, member: int = 2) -> list[str]:
        """Return a volume's state, followed by its state after restoring each snapshot."""
        output = [(self.path(volume, member) / "state").read_text().strip()]
        for one in self.api.get(f"{self.url}/{volume}/snapshots?recursion=1"):
            self.do("restore", volume, one["name"].partition("/")[2])
            output.append((self.path(volume, member) / "state").read_text().strip())
            assert output[-1] == one["config"]["user.state"] == one["description"]
        return output


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    created = Cluster(directory / "c", 3, PREFIX + "c")
    created[2].program = patched_daemon(fail_restores)
    try:
        yield created.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
    finally:
        created.stop()


@contextmanager
def failing_restores(pool: Pool, step: str = "restore") -> Iterator[None]:
    """Let the restores on m2 fail during the block, in a way that may have left the volume partly restored."""
    flag = Path(f"{pool.cluster[2].directory}.{step}")
    flag.touch()
    try:
        yield
    finally:
        flag.unlink()


@pytest.fixture(scope="module")
def pools(cluster: Cluster) -> dict[str, Pool]:
    for member in cluster.members:
        cluster[1].lxc("storage", "create", "fast", "btrfs", "size=512MiB", "--target", member.name)
    cluster[1].lxc("storage", "create", "fast", "btrfs")
    return {"dir": Pool(cluster, "default"), "btrfs": Pool(cluster, "fast")}


@pytest.fixture(params=["dir", "btrfs"])
def pool(request: pytest.FixtureRequest, cluster: Cluster, pools: dict[str, Pool]) -> Iterator[Pool]:
    """A pool with the volume `v` in the state "now" and its snapshots "older" and "newer"."""
    created = pools[request.param]
    created.do("create", "v", "--target", "m2")
    created.keep("older")
    created.keep("newer")
    created.set_state("now")
    yield created
    for member in cluster.members:
        for url in (url for one in pools.values() for url in member.get(one.url) if "/snapshots/" not in url):
            member.delete(url)
        for kind in ("custom", "custom-snapshots"):
            assert list(member.mounted.glob(f"storage-pools/*/{kind}/*")) == []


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


def test_volume_of_running_container_cannot_be_restored(pool: Pool, cluster_fingerprint: str) -> None:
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


@pytest.mark.release
@pytest.mark.parametrize("member", [2, 3], ids=["on its member", "to another member"])
def test_copy_includes_snapshots_unless_volume_only(pool: Pool, pools: dict[str, Pool], member: int) -> None:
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
@pytest.mark.ci_cases("dir-to another member", "btrfs-on its member")
def test_refresh_transfers_only_changes(pool: Pool, member: int) -> None:
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.copy("v", f"{pool.name}/w", "--refresh", member=member)
    pool.do("delete", "v/older")
    pool.keep("newest")
    pool.set_state("later")
    before = pool.cluster.switch.bytes_transferred(member)
    pool.copy("v", f"{pool.name}/w", "--refresh", member=member)
    assert pool.cluster.switch.bytes_transferred(member) - before < LARGE / 8
    assert pool.states("w", member) == ["later", "newer", "newest"]
    pool.copy("v", f"{pool.name}/w", "--refresh", "--volume-only", member=member)
    assert pool.states("w", member) == ["later", "newer", "newest"]


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
@pytest.mark.parametrize("member", [2, 3], ids=["on its member", "to another member"])
@pytest.mark.ci_cases("to another member-btrfs")
def test_refresh_replaces_the_copys_own_snapshot_of_the_same_second(pool: Pool, member: int) -> None:
    """The copy inherits the schedule of its source."""

    def take_both() -> bool:
        names.append(f"snap{len(names)}")
        urls = [f"{pool.url}/{volume}/snapshots" for volume in "vw"]
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda url: pool.api.post(url, {"name": names[-1]}), urls))
        return len({pool.api.get(f"{url}/{names[-1]}")["created_at"][:19] for url in urls}) == 1

    names: list[str] = []
    pool.copy("v", "fast/w", member=member)
    pool.set_state("later")
    within(30, "both have a snapshot of the same second", take_both)
    pool.copy("v", "fast/w", "--refresh", member=member)
    assert pool.states("w", member) == ["later", "older", "newer", *["later"] * len(names)]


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
    created, ends = (datetime.fromisoformat(pool.api.get(f"{url}/week")[key]) for key in ("created_at", "expires_at"))
    assert ends - created == timedelta(weeks=1, hours=2)
    pool.do("set", "v", "snapshots.expiry", "1S")
    pool.do("snapshot", "v", "ever", "--no-expiry")
    long = {"description": "x" * 300_000}  # Two of these exceed the transaction size limit.
    pool.api.patch(f"{pool.url}/v", long)
    pool.do("snapshot", "v", "second")
    pool.api.patch(f"{url}/older", {"expires_at": "2006-01-02T15:04:05Z", **long})
    left = [f"{url}/{name}" for name in ("newer", "week", "ever")]
    within(75, "two snapshots have expired", lambda: pool.api.get(url) == left)


@pytest.mark.extension("storage_volume_state")
@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_restored_volume_keeps_quota_and_reports_usage(pool: Pool) -> None:
    pool.do("set", "v", "size", "12MiB")
    pool.do("restore", "v", "older")
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.do("snapshot", "v", "shared")
    assert "Usage: 8.0" in pool.do("info", "v")
    with pytest.raises(OSError, match="Disk quota exceeded"):
        (pool.path() / "more").write_bytes(os.urandom(LARGE))


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_instance_keeps_its_quota_if_a_restore_fails_after_the_swap(pool: Pool, cluster_fingerprint: str) -> None:
    pool.api.lxc("init", cluster_fingerprint, "limited", "--storage", pool.name, "--target", "m2")
    try:
        pool.api.lxc("snapshot", "limited", "s1")
        pool.api.lxc("config", "device", "set", "limited", "root", "size=12MiB")
        with failing_restores(pool, "restored"):
            assert b"the disk has failed" in pool.api.lxc("restore", "limited", "s1", check=False).stderr
        files = pool.cluster[2].mounted / "storage-pools" / pool.name / "containers/limited"
        with pytest.raises(OSError, match="Disk quota exceeded"):
            (files / "large").write_bytes(os.urandom(2 * LARGE))
    finally:
        pool.api.lxc("delete", "limited")


@pytest.fixture
def user(pool: Pool, cluster_fingerprint: str) -> Iterator[str]:
    """A stopped container that uses `v` through a profile."""
    disk = {"type": "disk", "pool": pool.name, "source": "custom/v", "path": "/mnt"}
    pool.api.post("/1.0/profiles", {"name": "data", "devices": {"data": disk}})
    pool.api.lxc("init", cluster_fingerprint, "c1", "--profile", "default", "--profile", "data", "--target", "m2")
    yield "c1"
    pool.api.lxc("delete", "--force", "c1")
    pool.api.delete("/1.0/profiles/data")


@pytest.mark.release
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_half_refreshed_volume_cannot_be_used(pool: Pool, user: str) -> None:
    pool.copy("v/older", "default/w")
    with failing_restores(pool):
        with pytest.raises(ApiError, match="the disk has failed"):
            pool.api.post(f"{pool.url}?target=m2", {"name": "v", "source": {"name": "w", "refresh": True}})
        assert b"is being restored" in pool.api.lxc("start", user, check=False).stderr
        with pytest.raises(ApiError, match="partly restored"):
            pool.api.post(f"{pool.url}/v/snapshots", {})
        pool.do("delete", "v/newer")  # Deleting a snapshot to free space must still work.
        assert len(list(pool.path().parent.with_name("custom-snapshots").iterdir())) == 2
    pool.copy("v", "default/after")
    assert pool.states("after") == ["older"]
    pool.api.lxc("start", user)


def test_restore_that_cannot_replace_the_volume_leaves_it_unchanged_and_usable(pool: Pool) -> None:
    with pool.cluster[2].read_only(pool.path()), pytest.raises(ApiError, match="which are unchanged"):
        pool.api.put(f"{pool.url}/v", {"restore": "older"})
    assert pool.states("v") == ["now", "older", "newer"]


@pytest.mark.release
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
@pytest.mark.parametrize(("step", "state"), [("copy", "now"), ("swapped", "older")])
def test_restore_that_is_refused_after_a_crash_is_dropped_only_if_it_has_changed_nothing(
    pool: Pool, step: str, state: str
) -> None:
    member = pool.cluster[2]
    with at(member, step) as reached, ThreadPoolExecutor() as executor:
        executor.submit(pool.api.put, f"{pool.url}/v", {"restore": "older"})
        within(30, "the restore is held", reached.read_text)
        member.kill()
    with at(member, "refuse"):
        offset = len(member.output())
        member.start().wait_ready()
        within(60, "the restore is refused", lambda: "which are unchanged" in member.output()[offset:])
        with pytest.raises(ApiError, match="partly restored") if step == "swapped" else nullcontext():
            member.post(f"{pool.url}/v/snapshots/newer", {"name": "renamed"})  # This first retries a pending restore.
    assert pool.states("v") == [state, "older", "newer"]


@pytest.mark.release
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_new_restore_supersedes_failed_one(pool: Pool) -> None:
    pool.keep("newest")
    with failing_restores(pool):
        with pytest.raises(ApiError, match="the disk has failed"):
            pool.api.put(f"{pool.url}/v", {"restore": "older"})
        with pytest.raises(ApiError, match="is being restored"):
            pool.api.delete(f"{pool.url}/v/snapshots/older")
    pool.do("restore", "v", "newest")
    assert pool.states("v") == ["newest", "older", "newer", "newest"]


@pytest.mark.release
@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
@pytest.mark.parametrize("member", [2, 3], ids=["on its member", "to another member"])
def test_refresh_replaces_snapshot_with_reused_name(pool: Pool, member: int) -> None:
    pool.copy("v", "fast/w", member=member)
    directory = pool.path("w", member).parent.with_name("custom-snapshots")
    pool.do("delete", "v/older")
    pool.set_state("again")
    pool.do("snapshot", "v", "older")
    before = set(directory.iterdir())
    pool.copy("v", "fast/w", "--refresh", member=member)
    assert pool.states("w", member) == ["again", "newer", "again"]
    assert len(before - set(directory.iterdir())) == 1


@pytest.mark.release
def test_formerly_hard_linked_files_stay_separate(pool: Pool) -> None:
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    for name in "abcxyz":
        (pool.path() / name).mkdir()
        (pool.path() / name / "link").hardlink_to(pool.path() / "large")
    (twin := pool.path() / "twin").hardlink_to(pool.path() / "state")
    pool.do("snapshot", "v", "linked")
    twin.unlink()
    twin.write_bytes((pool.path() / "state").read_bytes())
    pool.do("snapshot", "v", "apart")
    before = pool.cluster.switch.bytes_transferred(3)
    pool.copy("v", f"{pool.name}/w", member=3)
    assert pool.cluster.switch.bytes_transferred(3) - before < 1.5 * LARGE
    pool.do("restore", "v", "linked")
    pool.do("restore", "v", "apart")
    for path in (pool.path(), pool.path("w", 3)):
        assert [(path / name).stat().st_nlink for name in ("twin", "large")] == [1, 7]


@pytest.mark.release
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_volume_used_through_profile_cannot_be_renamed_or_moved(pool: Pool, user: str) -> None:
    pool.api.lxc("start", user)
    for wanted in ({"name": "w"}, {"name": "v", "pool": "fast"}):
        with pytest.raises(ApiError, match="still in use by running instances"):
            pool.api.post(f"{pool.url}/v", wanted)


@pytest.mark.release
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_container_cannot_start_while_its_volume_moves(pool: Pool, pools: dict[str, Pool], user: str) -> None:
    """Its writes would be lost with the old volume."""
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.api.lxc("storage", "set", "default", "rsync.bwlimit", "1024")
    moving = json.loads(pool.api.request("POST", f"{pool.url}/v", {"name": "v", "pool": "fast"})[2])["operation"]
    within(30, "the move has begun", pools["btrfs"].path().exists)
    refusal = pool.api.lxc("start", user, check=False).stderr
    pool.api.lxc("stop", "--force", user, check=False)
    pool.api.lxc("storage", "unset", "default", "rsync.bwlimit")
    assert pool.api.get(f"{moving}/wait")["err"] == ""
    assert b"is being moved" in refusal


@pytest.mark.release
@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_refresh_rejects_invalid_idmap(pool: Pool) -> None:
    """The client passes on the keys that the remote server reported."""
    with pytest.raises(ApiError, match="Invalid id map"):
        refresh_by_migration(pool, "junk")


@pytest.mark.parametrize("pool", ["dir"], indirect=True)
def test_refresh_records_the_idmap_of_the_files_that_were_sent(pool: Pool) -> None:
    """The source's files can be shifted or restored after the client has read its keys."""
    refresh_by_migration(pool, '[{"Isuid":true,"Isgid":true,"Hostid":100000,"Nsid":0,"Maprange":65536}]')
    assert "volatile.idmap.last" not in pool.cluster[3].get(f"{pool.url}/w")["config"]


def refresh_by_migration(pool: Pool, idmap: str) -> None:
    """Refresh a new volume `w` from `v`, with a request that gives `idmap` as the ID map of the source."""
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
    pool.cluster[3].post(pool.url, {"name": "w", "config": {"volatile.idmap.last": idmap}, "source": source})


@pytest.mark.release
@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_quota_applies_while_volume_is_received(pool: Pool) -> None:
    (pool.path() / "large").write_bytes(os.urandom(LARGE) * 8)
    pool.do("set", "v", "size", "12MiB")
    with pytest.raises(AssertionError, match="Error transferring storage volume"):
        pool.copy("v", "fast/w", "--volume-only", member=3)
    within(10, "the partial copy is deleted", lambda: not pool.path("w", 3).exists())
    pool.do("set", "v", "size", "80MiB")
    pool.copy("v", "fast/x", "--volume-only", member=3)


@pytest.mark.release
@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
def test_refresh_replaces_file_that_fills_most_of_quota(pool: Pool) -> None:
    pool.do("set", "v", "size", "12MiB")
    (pool.path() / "large").write_bytes(os.urandom(LARGE))
    pool.copy("v", "fast/w", "--volume-only", member=3)
    pool.do("unset", "v", "size")
    (pool.path() / "large").write_bytes(new := os.urandom(LARGE))
    pool.copy("v", "fast/w", "--volume-only", "--refresh", member=3)
    assert (pool.path("w", 3) / "large").read_bytes() == new


@pytest.mark.release
@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
@pytest.mark.parametrize("before", ["", "100MiB"])
def test_copy_includes_snapshot_larger_than_current_quota(pool: Pool, before: str) -> None:
    run("btrfs", "quota", "disable", str(pool.path("w", 3).parents[1]))  # As in a pool that has never had a limit.
    pool.do("set", "v", f"size={before}")
    (pool.path() / "large").write_bytes(os.urandom(LARGE) * 4)
    pool.keep("large")
    (pool.path() / "large").unlink()
    pool.set_state("small")
    pool.do("set", "v", "size=6MiB")
    pool.copy("v", "fast/w", member=3)
    with pytest.raises(OSError, match="Disk quota exceeded"):
        (pool.path("w", 3) / "more").write_bytes(os.urandom(LARGE))
    assert pool.states("w", 3) == ["small", "older", "newer", "large"]


@pytest.mark.parametrize("pool", ["btrfs"], indirect=True)
@pytest.mark.release
def test_refresh_includes_snapshot_larger_than_current_quota(pool: Pool) -> None:
    pool.do("set", "v", "size=6MiB")
    pool.copy("v", "fast/w", member=3)
    pool.do("set", "v", "size=100MiB")
    (pool.path() / "large").write_bytes(os.urandom(LARGE) * 4)
    pool.keep("large")
    with pytest.raises(AssertionError, match="Disk quota exceeded"):
        pool.copy("v", "fast/w", "--refresh", member=3)
    (pool.path() / "large").unlink()
    pool.set_state("small")
    pool.do("set", "v", "size=6MiB")
    for _ in range(2):  # The second time, the copy has the files of the large snapshot.
        pool.copy("v", "fast/w", "--refresh", member=3)
        with pytest.raises(OSError, match="Disk quota exceeded"):
            (pool.path("w", 3) / "more").write_bytes(os.urandom(LARGE))
        assert pool.states("w", 3) == ["small", "older", "newer", "large"]
