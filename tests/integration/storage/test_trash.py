"""The trash, in a cluster of three on btrfs. test_round_trip.py has its tests for every storage driver."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.crash.paused_steps import at
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.manual import follow_page
from tests.harness.metrics import scrape
from tests.harness.offsite import TARGETS, add_target, backup, status_of
from tests.harness.programs import faults, patched_daemon
from tests.harness.projects import SHARED_IMAGES, create, delete_containers, lxc, read_note, write_note
from tests.harness.restricted import Client
from tests.harness.servers import POOL, PREFIX, PROFILE, ROOT_ALONE

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes/custom"
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "c"), image, failover.PATIENT) as created:
        yield created


@pytest.fixture
def api(cluster: Cluster) -> Iterator[Daemon]:
    """The member m1, with the trash enabled. Afterwards, no member may have any data of it left."""
    member = cluster[1]
    retain(member, "1d")
    yield member
    retain(member, "")
    for project in member.get("/1.0/projects?recursion=1"):
        delete_containers(member, project["name"])
        for url in member.get(f"{VOLUMES}?project={project['name']}"):
            if "/snapshots/" not in url:
                member.delete(url)
        member.delete("/1.0/trash" if project["name"] == "default" else f"/1.0/projects/{project['name']}")
    for one in cluster.members:
        wait_freed(one)
        assert stored(one) == []
        within(30, "nothing is orphaned", lambda one=one: not one.get("/internal/unknown"))


def retain(member: Daemon, period: str) -> None:
    member.patch("/1.0", {"config": {"trash.retention": period}})


def names(member: Daemon, project: str = "default") -> list[str]:
    return [entry["name"] for entry in member.get(f"/1.0/trash?recursion=1&project={project}")]


def stored(member: Daemon) -> list[Path]:
    return list(member.mounted.glob("storage-pools/*/*/*trash-*"))


def wait_freed(member: Daemon) -> None:
    member.get("/1.0/trash")  # The metrics are read without a barrier.
    within(30, "the space is freed", lambda: scrape(member).value("lxd_node_trash_pending_deletions") == 0)


def trash(member: Daemon, command: str) -> str:
    done = member.command("trash", *command.split())
    return (done.stdout + done.stderr).decode()


def refusal(member: Daemon, command: str) -> str:
    done = member.command("trash", *command.split(), check=False)
    assert done.returncode == 1, done.stdout
    return done.stderr.decode()


def events(member: Daemon, action: str) -> list[dict[str, str]]:
    entries = member.get("/1.0/history?limit=100")["entries"]
    return [event["context"] for entry in entries for event in entry["events"] if event["action"] == action]


def add_project(member: Daemon, name: str, config: dict[str, str]) -> None:
    member.post("/1.0/projects", {"name": name, "config": SHARED_IMAGES})
    root = PROFILE["devices"]["root"] | {"size": "20MiB"}
    member.put(f"/1.0/profiles/default?project={name}", {"devices": {"root": root}})
    member.patch(f"/1.0/projects/{name}", {"config": config})


def discard(member: Daemon, project: str, name: str, target: str = "m1", **fields: Any) -> None:
    """Create an empty container and delete it."""
    create(member, project, name, target=target, **fields)
    member.delete(f"/1.0/instances/{name}?project={project}")


def test_one_command_restores_an_instance_with_its_snapshots_and_volume(api: Daemon, cluster: Cluster) -> None:
    def run(name: str, script: str) -> str:
        return api.lxc("exec", name, "--user", "999", "--", "sh", "-c", script).stdout.decode()

    lxc(api, "default", "storage volume create default data --target m2")
    lxc(api, "default", "launch bb web --target m2 -c security.idmap.isolated=true -c user.role=db")
    lxc(api, "default", "storage volume attach default data web /srv")
    api.lxc("exec", "web", "--", "sh", "-c", "mkdir -m 700 /srv/db /state && chown 999 /srv/db /state")
    run("web", "echo old > /state/file; echo row > /srv/db/table")
    lxc(api, "default", "snapshot web monday")
    lxc(api, "default", "storage volume snapshot default data monday")
    run("web", "echo new > /state/file")
    before = api.get("/1.0/instances/web")
    lxc(api, "default", "delete -f web")
    lxc(api, "default", "storage volume delete default data")

    assert api.get("/1.0/instances") == api.get(VOLUMES) == api.get("/1.0/profiles/default")["used_by"] == []
    assert len(stored(cluster[2])) == 3 and cluster[2].get("/internal/unknown") == []
    listed = json.loads(trash(cluster[3], "list --format json"))
    assert [(one["name"], one["location"], one["snapshots"]) for one in listed] == [("data", "m2", 1), ("web", "m2", 1)]
    assert "user.role: db" in trash(api, f"show {listed[1]['id'][:8]}")
    assert scrape(cluster[2]).value("lxd_node_trash_entries", project="default", pool="default", type="volume") == 1
    # A new container takes the name, and the ID range.
    create(api, "default", "web", target="m2", config={"security.idmap.isolated": "true"})
    assert 'the name "web" is in use' in refusal(api, "restore web")
    assert names(api) == ["data", "web"]

    assert trash(cluster[3], "restore web back") == "Restored its volume data\nRestored back in project default\n"
    after = api.get("/1.0/instances/back")
    assert (after["devices"], after["created_at"]) == (before["devices"], before["created_at"])
    for key in ("user.role", "volatile.base_image"):
        assert after["config"][key] == before["config"][key]
    for key in ("volatile.eth0.hwaddr", "volatile.uuid", "volatile.idmap.base"):
        assert after["config"][key] != before["config"][key]
    lxc(api, "default", "start back")
    assert run("back", "echo more | tee -a /state/file >> /srv/db/table; cat /state/file /srv/db/table").split() == [
        *("new", "more", "row", "more")
    ]
    lxc(api, "default", "stop -f back")
    lxc(api, "default", "restore back monday")
    lxc(api, "default", "storage volume restore default data monday")
    lxc(api, "default", "start back")
    assert run("back", "cat /state/file /srv/db/table").split() == ["old", "row"]
    assert names(api) == []
    assert events(api, "trash-entry-restored")[-1] == {"name": "web", "type": "instance", "restored_as": "back"}


def test_restored_instance_never_gets_another_volume_unnoticed(api: Daemon) -> None:
    disks = {name: {"type": "disk", "pool": "default", "source": name, "path": f"/{name}"} for name in "abc"}
    for name in disks:
        api.post(f"{VOLUMES}?target=m1", {"name": name})
    api.post("/1.0/profiles", {"name": "data", "devices": {"c": disks.pop("c")}})
    discard(api, "default", "web", devices=disks, profiles=["default", "data"])
    api.delete(f"{VOLUMES}/a")
    trash(api, "delete --yes a")
    create(api, "default", "heir", target="m1", devices={"b": disks["b"]})
    api.post("/1.0/instances/heir?target=m2", {"migration": True})
    api.post(f"{VOLUMES}/c", {"name": "old"})
    api.put("/1.0/profiles/data", {"devices": {"c": disks["a"] | {"source": "c", "path": "/c"}}})
    for name in "abc":
        api.post(f"{VOLUMES}?target=m1", {"name": name})
    assert '"a" would attach the wrong data' in refusal(api, "restore web")
    assert '"b" would attach the wrong data' in refusal(api, "restore web --without-device a")
    api.post(f"{VOLUMES}/b?target=m1", {"name": "unrelated"})
    output = trash(api, "restore web --without-device a")
    assert '"b" attached is now on m2' in output
    assert '"c" attached is now named "old". A profile now attaches another volume' in output
    api.patch("/1.0/instances/web", {"profiles": ["default"]})
    api.delete("/1.0/profiles/data")


def test_copy_leaves_the_offsite_backups_to_its_original(api: Daemon, tmp_path: Path) -> None:
    add_target(api, "vault", tmp_path / "vault")
    create(api, "default", "sql", target="m1", config={"stack.name": "shop"})
    api.lxc("snapshot", "sql", "old")
    backup(api, "run", "shop")
    api.lxc("delete", "sql")
    trash(api, "restore sql look")
    assert (names(api), api.get("/1.0/instances/look/snapshots")) == ([], ["/1.0/instances/look/snapshots/old"])
    backup(api, "restore", "shop", "--replace", "--yes")
    assert [api.get(f"/1.0/instances/{name}").get("stack") or "" for name in ("sql", "look")] == ["shop", ""]
    api.delete(f"{TARGETS}/vault")


def test_service_returns_outside_a_stack_that_has_moved(api: Daemon) -> None:
    for name in ("db", "web"):
        create(api, "default", name, target="m1", config={"stack.name": "shop"})
    api.lxc("delete", "db")
    api.command("move", "shop", "--target", "m2")
    assert '"lxd-node move db --target m2" and "lxd-node config set db stack.name=shop"' in trash(api, "restore db")
    api.command("move", "db", "--target", "m2")
    api.lxc("config", "set", "db", "stack.name=shop")


def test_entries_expire_and_a_project_can_opt_out(api: Daemon) -> None:
    with pytest.raises(ApiError, match="Invalid expiry expression"):
        retain(api, "soon")
    add_project(api, "ci", {"trash.retention": "0d"})
    discard(api, "ci", "build")
    assert names(api, "ci") == stored(api) == []
    discard(api, "default", "kept")
    retain(api, "1S")
    discard(api, "default", "brief")
    expired = {"name": "brief", "type": "instance", "reason": "expired"}
    within(30, "the entry expires", lambda: expired in events(api, "trash-entry-deleted") and len(stored(api)) == 1)
    assert names(api) == ["kept"]


@pytest.mark.release
@slow
def test_only_deletions_by_clients_go_to_the_trash(api: Daemon) -> None:
    add_project(api, "other", {})
    api.post("/1.0/storage-pools", {"name": "second", "driver": "dir"})
    for command in (
        "launch bb passing --ephemeral",
        "stop -f passing",
        "init bb unused --ephemeral",
        "delete unused",
        "init bb mover --target m1",
        "snapshot mover",
        "delete mover/snap0",
        "move mover --target m2",
        "move mover -s second",
        "move mover -s default",
        "move mover mover --target-project other",
        "storage volume create second data --target m1",
        # In a cluster, "lxc storage volume move" copies and deletes instead.
        'query --wait -X POST -d {"name":"data","pool":"default"} /1.0/storage-pools/second/volumes/custom/data',
        "storage delete second",
    ):
        api.lxc(*command.split())
        assert names(api) == [], command
    api.post("/1.0/projects", {"name": "tight", "config": SHARED_IMAGES | {"limits.disk": "1GiB"}})
    root = PROFILE["devices"]["root"] | {"size": "64KiB"}
    with pytest.raises(ApiError, match=r"(?i)fit|quota|space"):
        create(api, "tight", "failed", api.get("/1.0/images/aliases/bb")["target"], devices={"root": root})
    assert api.get("/1.0/trash?all-projects=true&recursion=1") == []


@pytest.mark.release
@slow
def test_restore_follows_renames_and_names_what_is_missing(api: Daemon) -> None:
    disks = {name: {"type": "disk", "pool": "default", "source": name, "path": f"/{name}"} for name in "abc"}
    for name in disks:
        api.post(f"{VOLUMES}?target=m1", {"name": name})
    for name in ("renamed", "deleted"):
        api.post("/1.0/profiles", {"name": name})
    discard(api, "default", "web")
    discard(api, "default", "web", devices=disks, profiles=["default", "renamed", "deleted"])
    api.post("/1.0/profiles/renamed", {"name": "base"})
    api.delete("/1.0/profiles/deleted")
    api.post(f"{VOLUMES}/a", {"name": "a2"})
    api.delete(f"{VOLUMES}/b")
    api.post(f"{VOLUMES}?target=m1", {"name": "b"})
    api.delete(f"{VOLUMES}/c")
    trash(api, "delete --yes c")
    id = api.get("/1.0/trash?recursion=1")[1]["id"][:8]
    assert f"{id}  instance" in refusal(api, "restore web")
    assert 'its profile "deleted" has been deleted' in refusal(api, f"restore {id}")
    assert "no such device" in refusal(api, f"restore {id} --without-device d")
    assert "Invalid instance name" in refusal(api, f"restore {id} a_b --without-profile deleted")
    assert 'a different volume now has the name "b"' in refusal(api, f"restore {id} --without-profile deleted")
    assert '"c" attached no longer exists' in trash(api, f"restore {id} --without-profile deleted --without-device b")
    restored = api.get("/1.0/instances/web")
    assert (restored["profiles"], restored["devices"]["a"]["source"]) == (["default", "base"], "a2")
    assert 'the name "b" is in use' in refusal(api, "restore b")
    [path] = [path for path in stored(api) if path.parent.name == "containers"]
    with pytest.raises(ApiError, match="already in use"):
        api.post("/1.0/instances/web", {"name": path.name})
    path.rename(path.with_name("elsewhere"))
    assert '"web" cannot be restored' in api.command("doctor", check=False).stdout.decode()
    assert "its data is missing" in refusal(api, "restore web other")
    path.with_name("elsewhere").rename(path)
    api.patch("/1.0/instances/web", {"profiles": ["default"]})
    api.delete("/1.0/profiles/base")


@pytest.mark.release
@slow
def test_entries_give_way_to_the_limits_of_their_project(api: Daemon) -> None:
    add_project(api, "blue", {"limits.disk": "60MiB", "limits.instances": "1"})
    for name in ("one", "two", "three", "four"):
        discard(api, "blue", name)
    assert names(api, "blue") == ["four", "three", "two"]
    assert events(api, "trash-entry-deleted")[-1] == {"name": "one", "type": "instance", "reason": "limit"}
    create(api, "blue", "live", target="m2")
    assert names(api, "blue") == ["four", "three"]
    assert "maximum number of instances" in refusal(api, "restore four --project blue")
    api.patch("/1.0/projects/blue", {"config": {"limits.instances": "2", "limits.disk.pool.default": "40MiB"}})
    assert names(api, "blue") == ["four"]
    trash(api, "restore four --project blue")
    wait_freed(api)
    assert stored(api) == []

    add_project(api, "green", {"limits.database": "64KiB"})
    for name in "abcd":
        discard(api, "green", name, config={"user.large": "x" * 25_000})
    assert names(api, "green") == ["d", "c"]
    api.patch("/1.0/profiles/default?project=green", {"config": {"user.large": "x" * 25_000}})
    assert names(api, "green") == ["d"]


def test_commands_of_the_manual(api: Daemon, tmp_path: Path) -> None:
    before = {
        "lxd-node project set ci": "lxc project create ci",
        "lxd-node delete web": """
            lxc config set trash.retention 7d
            lxc launch $(lxc image list -f csv -c f | head -n 1) web
        """,
        "--without-profile": """
            lxc profile create old
            lxc profile add web old
            lxc config device add web gpu none
            lxc config set web security.nesting=true
            lxc delete web --force
            lxc profile delete old
        """,
    }
    follow_page(api, tmp_path, "trash.md", before)
    assert api.get("/1.0/instances/web")["profiles"] == ["default"]


def test_only_a_request_that_succeeds_takes_room(api: Daemon, tmp_path: Path) -> None:
    url = "/1.0/instances/live?project=blue"
    add_project(api, "blue", {"limits.disk": "50MiB"})
    create(api, "blue", "live", target="m1")
    discard(api, "blue", "deleted")
    orphan = api.mounted / "storage-pools/default/containers/blue_refused"
    orphan.mkdir()
    with pytest.raises(ApiError):  # After it has reserved its space.
        create(api, "blue", "refused", target="m1")
    orphan.rmdir()
    assert names(api, "blue") == ["deleted"]

    add_target(api, "vault", tmp_path / "vault")
    api.command("backup", "run", "live", "--project", "blue")
    api.patch(url, {"config": {"backups.test.command": "true"}})
    within(
        90,
        "the scheduled test has ended",
        lambda: (one := status_of(api, "live"))["tested_at"] or one["status"] == "Failed",
    )
    api.delete(f"{TARGETS}/vault")
    assert names(api, "blue") == ["deleted"]

    api.post(f"{VOLUMES}?project=blue&target=m1", {"name": "data", "config": {"size": "20MiB"}})
    assert names(api, "blue") == []


@pytest.mark.release
@slow
def test_data_that_outgrows_its_new_size_stays_in_the_trash(api: Daemon) -> None:
    add_project(api, "blue", {"limits.disk": "60MiB"})
    create(api, "blue", "large", target="m1")
    write_note(api, "blue", "large", "x" * 8_000_000)
    api.post("/1.0/instances/large/snapshots?project=blue", {"name": "one"})
    api.delete("/1.0/instances/large?project=blue")
    lxc(api, "blue", "profile device set default root size=2MiB")
    assert "does not fit into its size" in refusal(api, "restore large --project blue")
    assert (names(api, "blue"), api.get("/1.0/instances?project=blue")) == (["large"], [])
    lxc(api, "blue", "profile device set default root size=30MiB")
    trash(api, "restore large --project blue")
    assert len(read_note(api, "blue", "large")) == 8_000_000
    assert len(api.get("/1.0/instances/large/snapshots?project=blue")) == 1


@slow
def test_tenant_sees_only_its_own_entries_and_restrictions_apply(api: Daemon, cluster: Cluster, tmp_path: Path) -> None:
    add_project(api, "blue", {})
    discard(api, "default", "secret")
    discard(api, "blue", "former")
    [foreign], [former] = api.get("/1.0/trash"), api.get("/1.0/trash?project=blue")
    api.delete("/1.0/projects/blue")
    add_project(api, "old", {})
    discard(api, "old", "nested", "m2", config={"security.nesting": "true"})
    api.post("/1.0/projects/old", {"name": "blue"})
    api.patch("/1.0/projects/blue", {"config": {"restricted": "true"}})
    tenant = Client.generate(tmp_path / "tenant").trust(cluster.members, ["blue"])

    [own] = tenant.call(api, "GET", "/1.0/trash?all-projects=true&recursion=1")
    assert (own["name"], own["project"], own["deleted_by"]) == ("nested", "blue", "")
    for method in ("GET", "POST", "DELETE"):
        body: object = {} if method == "POST" else None
        assert tenant.request(api, method, foreign, body)[0] == 403
        assert tenant.request(api, method, f"{foreign}?project=blue", body)[0] == 404
        assert tenant.request(api, method, former, body)[0] == 404
    url = f"/1.0/trash/{own['id']}?project=blue"
    status, text = tenant.request(api, "POST", url, {})
    assert status == 403 and "nesting" in text
    with tenant.events(cluster[3], "type=lifecycle&project=blue") as stream:
        tenant.call(cluster[3], "POST", url, {"without_config": ["security.nesting"]})
        assert any(event["metadata"]["action"] == "trash-entry-restored" for event in stream)
    tenant.call(api, "DELETE", "/1.0/instances/nested?project=blue")
    tenant.call(api, "DELETE", "/1.0/trash?project=blue")
    assert (names(api, "blue"), names(api)) == ([], ["secret"])


@pytest.mark.release
@slow
def test_protected_container_gets_a_new_replica_and_its_overlay_address(api: Daemon, cluster: Cluster) -> None:
    def replicas() -> list[Path]:
        return [path for one in cluster.members for path in one.mounted.glob("storage-pools/default/images/.*/*")]

    def addresses() -> list[str]:
        return [one["addresses"] for one in api.get("/1.0/network-allocations") if one["type"] == "instance"]

    config = {"ipv4.address": "10.77.0.1/24", "ipv6.address": "none"}
    api.post("/1.0/networks", {"name": "over", "type": "overlay", "config": config})
    lxc(api, "default", "launch bb safe --target m2 -n over -c cluster.failover=true")
    failover.wait_protected(api, "safe")
    before = addresses()
    assert before and replicas()
    lxc(api, "default", "delete -f safe")
    within(30, "the replica is deleted", lambda: not replicas())
    assert (names(api), addresses()) == (["safe"], [])
    trash(api, "restore safe")
    lxc(api, "default", "start safe")
    failover.wait_protected(api, "safe")
    assert addresses() == before
    lxc(api, "default", "delete -f safe")
    api.delete("/1.0/networks/over")


@pytest.fixture
def pair(directory: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two members with a `dir` pool and the trash, whose renames can be held."""
    created = Cluster(directory / f"p{request.node.name[5:9]}", 2, PREFIX + "p", "10.98.0")
    created[1].program = patched_daemon(faults.keep_few_trash_entries)
    try:
        created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])
        retain(created[1], "1d")
        yield created
    finally:
        created.stop()


def create_with_snapshot(member: Daemon, name: str) -> None:
    create(member, "default", name, target="m1")
    write_note(member, "default", name, "old")
    member.post(f"/1.0/instances/{name}/snapshots", {"name": "one"})
    write_note(member, "default", name, "new")


def check_restores(member: Daemon, name: str) -> None:
    assert member.get("/internal/unknown") == []
    trash(member, f"restore {name}")
    assert read_note(member, "default", name) == "new"
    member.put(f"/1.0/instances/{name}", {"restore": "one"})
    assert read_note(member, "default", name) == "old"


@slow
def test_killed_daemon_or_failed_rename_loses_nothing(pair: Cluster) -> None:
    api = pair[1]
    create_with_snapshot(api, "web")
    for method, body in (("DELETE", None), ("POST", {"name": "other"})):
        with at(api, "renamed") as held:
            api.request(method, api.get("/1.0/trash")[0] if body else "/1.0/instances/web", body)
            within(30, "only the snapshot is renamed", held.read_text)
            api.kill()
        # As if the kill had come just before the removal of the emptied directory.
        emptied = api.directory / "storage-pools/default/snapshots/web"
        if method == "DELETE":
            emptied.mkdir()
        api.start().wait_ready()
        assert (names(api), api.get("/1.0/instances")) == (["web"], [])
        assert not emptied.exists()
        assert not (api.directory / "snapshots/web").is_symlink()
    with at(api, "fail"):
        assert "the volume is busy" in refusal(api, "restore web")
    check_restores(api, "web")

    with at(api, "fail"):
        with pytest.raises(ApiError, match="to the trash: the volume is busy") as failure:
            api.delete("/1.0/instances/web")
        api.command(*str(failure.value).split('"')[-2].split()[1:], "--yes")
        within(60, "the deletion is retried", lambda: api.get("/1.0/instances") == [])
    wait_freed(api)
    assert names(api) == stored(api) == api.get("/internal/unknown") == []


@pytest.mark.release
@slow
def test_restricted_project_keeps_its_newest_entries(pair: Cluster) -> None:
    add_project(pair[1], "blue", {"restricted": "true"})
    for name in "abc":
        discard(pair[1], "blue", name)
    assert names(pair[1], "blue") == ["c", "b"]


@pytest.mark.release
@slow
def test_member_removal_and_database_restore(pair: Cluster, tmp_path: Path) -> None:
    api, leaving = pair.members
    discard(api, "default", "abroad", "m2")
    api.lxc("cluster", "remove", "m2")
    within(30, "m2 has reset itself", lambda: not leaving.get("/1.0/cluster")["enabled"])
    within(30, "its pool is gone", lambda: not list(leaving.directory.glob("storage-pools/*")))
    assert names(api) == []

    for name in ("older", "newer", "purged"):
        create_with_snapshot(api, name)
    api.delete("/1.0/instances/older")
    api.delete("/1.0/instances/purged")
    api.command("cluster", "backup", str(tmp_path / "backup"))
    api.delete("/1.0/instances/newer")
    trash(api, "delete --yes purged")
    wait_freed(api)
    api.command("cluster", "restore", "--yes", str(tmp_path / "backup"))
    assert names(api) == ["newer", "older"]
    check_restores(api, "older")
    check_restores(api, "newer")


@pytest.mark.release
def test_data_outlives_a_forced_removal_and_a_lost_database(pair: Cluster) -> None:
    api, removed = pair.members
    create(api, "default", "abroad", target="m2")
    write_note(api, "default", "abroad", "kept")
    api.delete("/1.0/instances/abroad")
    removed.terminate()
    api.lxc("cluster", "remove", "--force", "--yes", "m2")
    assert names(api) == []
    removed.start()
    within(30, "m2 leaves", lambda: removed.command("cluster", "leave"))
    assert names(removed) == ["abroad"]

    removed.terminate()
    shutil.rmtree(removed.directory / "raft")
    removed.start().wait_ready()
    removed.post("/1.0/storage-pools", POOL | {"config": {"source.recover": "true"}})
    removed.command("adopt", "--yes")
    [instance] = removed.get("/1.0/instances?recursion=1")
    assert read_note(removed, "default", instance["name"]) == "kept"
