"""Moves and evacuations of running containers with custom volumes, in the btrfs pool `default` and the dir `plain`."""

import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.crash.paused_steps import at
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.images import start_operation
from tests.harness.namespaces import run
from tests.harness.programs import faults, patched_daemon
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX
from tests.harness.workloads.boot_log import BootLog
from tests.harness.workloads.shared_volume import SharedVolume

pytestmark = pytest.mark.slow

LARGE = 16 << 20
POOLS = ("default", "plain")
M1 = "/1.0/cluster/members/m1"
PLAIN = "/1.0/storage-pools/plain/volumes/custom"
PROTECTED = {"cluster.failover": "true", "cluster.failover.interval": "3600"}
MOVE = {"migration": True}
INIT_THAT_IGNORES_SHUTDOWN = b"""#!/bin/sh
trap ': >/stopping' PWR
: >/booted
while :; do sleep 3600 & wait $!; done
"""


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    created = Cluster(directory / "c", 3, PREFIX + "v")
    for member in created.members:
        member.program = patched_daemon(faults.hold_moves)
    with failover.failover_cluster(created, image, failover.PATIENT):
        for query in ("?target=m1", "?target=m2", "?target=m3", ""):
            created[1].post(f"/1.0/storage-pools{query}", {"name": "plain", "driver": "dir"})
        yield created


@pytest.fixture
def api(cluster: Cluster) -> Iterator[Daemon]:
    """m3. Afterwards, everything is deleted, and no data may remain on any member."""
    api = cluster[3]
    yield api
    wait_for_cleanup(cluster)
    for url in api.get("/1.0/instances"):
        api.lxc("delete", "--force", url.rpartition("/")[2])
    for url in set(api.get("/1.0/profiles")) - {"/1.0/profiles/default"}:
        api.delete(url)
    for url in (f"/1.0/storage-pools/{pool}/volumes/custom" for pool in POOLS):
        for volume in (one for one in api.get(f"{url}?recursion=1") if "/" not in one["name"]):
            api.delete(f"{url}/{volume['name']}?target={volume['location']}")
    api.post(f"{M1}/state", {"action": "restore"})
    for pattern in ("images/.replica-*", "custom*/*", "containers/*"):
        wait_until_gone(cluster, f"storage-pools/*/{pattern}")


def wait_until_gone(cluster: Cluster, pattern: str) -> None:
    within(60, f"no {pattern}", lambda: not any(any(member.mounted.glob(pattern)) for member in cluster.members))


def is_sending(member: Daemon) -> bool:
    return any(b"send" in path.read_bytes() for path in member.mounted.glob("notes/moves/[!.]*"))


def wait_for_cleanup(cluster: Cluster) -> None:
    wait_until_gone(cluster, "notes/moves/[!.]*")


def result_of(api: Daemon, operation: str) -> Any:
    return api.call("GET", f"{operation}/wait", timeout=120)


def fill(guest: BootLog) -> str:
    """Write a large file that a snapshot has too, and return its checksum."""
    guest.run(f"head -c {LARGE} /dev/urandom >/default/large")
    guest.api.post(f"{guest.volumes[0]}/snapshots", {"name": "full"})
    return guest.run("md5sum /default/large")


@contextmanager
def without_full_copy(cluster: Cluster, member: int) -> Iterator[None]:
    before = cluster.switch.bytes_transferred(member)
    yield
    assert cluster.switch.bytes_transferred(member) - before < LARGE / 2


def test_volumes_move_along_and_return_incrementally(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "carrier", "bb", POOLS)
    digest = fill(guest)
    api.lxc("move", guest.name, "--target", "m2")
    assert (guest.check(), guest.boots) == ("m2", 2)
    with without_full_copy(cluster, 1):
        api.lxc("move", guest.name, "--target", "m1", "--stateless")
    assert (guest.check(), guest.boots) == ("m1", 3)
    assert guest.run("md5sum /default/large") == digest
    api.lxc("config", "set", "cluster.move_cache_expiry", "0")
    wait_until_gone(cluster, "storage-pools/*/images/.replica-*")
    api.lxc("config", "unset", "cluster.move_cache_expiry")


@pytest.mark.release
def test_undone_move_keeps_an_edit_between_its_steps(cluster: Cluster, api: Daemon) -> None:
    url = "/1.0/instances/edited"
    api.post("/1.0/instances?target=m1", {"name": "edited", "source": {"type": "none"}})
    before = api.get(url)
    orphan = cluster[2].mounted / "storage-pools/plain/containers/edited"
    orphan.mkdir(parents=True)
    body = MOVE | {"pool": "plain", "config": {"user.moved": "move", "user.both": "move"}}
    edit: dict[str, Any] = {"config": {"user.edited": "edit", "user.both": "edit"}, "devices": {"d": {"type": "none"}}}
    with ThreadPoolExecutor() as pool, at(cluster[1], "undo") as flag:
        move = pool.submit(api.post, f"{url}?target=m2", body)
        within(60, "the last step fails", flag.read_text)
        api.patch(url, edit)
    orphan.rmdir()
    assert str(move.exception()).endswith('undone: instance "edited" is in project "default" and pool "default" on m1')
    for field, values in edit.items():
        assert api.get(url)[field] == before[field] | values


@pytest.mark.release
def test_failover_between_the_steps_of_a_move_is_refused(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "raced", "bb", ["default"], PROTECTED | {"cluster.failover.standby": "m2"})
    failover.wait_protected(api, guest.name)
    with at(cluster[1], "send") as flag:
        move = start_operation(api, f"{guest.url}?target=m2", MOVE | {"config": {"user.moved": "true"}})
        within(60, "the last step is reached", flag.read_text)
        with pytest.raises(ApiError, match='busy running a "move"'):
            api.post(f"{guest.url}/failover", {})
    assert result_of(api, move)["err"] == ""
    assert (guest.check(), api.get(guest.url)["config"]["user.moved"]) == ("m2", "true")


@pytest.mark.release
def test_move_is_undone_if_a_pending_failover_fails_its_last_step(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "undone", "bb", ["default"], PROTECTED | {"cluster.failover.standby": "m2"})
    failover.wait_protected(api, guest.name)
    with at(cluster[1], "release"), at(cluster[1], "undo") as undo:
        with at(cluster[1], "send") as flag:
            move = start_operation(api, f"{guest.url}?target=m3", MOVE | {"config": {"user.moved": "true"}})
            within(60, "the last step is reached", flag.read_text)
            refused = start_operation(api, f"{guest.url}/failover", {})
            within(
                60, "the failover is pending", lambda: failover.status(cluster[1], "undone")["status"] != "Protected"
            )
        within(60, "the last step fails", undo.read_text)
    assert "The move was undone" in result_of(api, move)["err"]
    assert 'busy running a "move"' in result_of(api, refused)["err"]
    assert guest.check() == "m1" and "user.moved" not in api.get(guest.url)["config"]
    api.post(f"{guest.url}/failover", {})
    assert guest.check() == "m2"


@pytest.mark.release
def test_failover_goes_to_a_standby_that_is_being_replaced(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "onward", "bb", ["default"], PROTECTED | {"cluster.failover.standby": "m3"})
    failover.wait_protected(api, guest.name)
    with at(cluster[1], "release") as release, at(cluster[2], "replica") as replica:
        api.patch(guest.url, {"config": {"cluster.failover.standby": "m2"}})
        within(60, "the new standby is asked for a replica", replica.read_text)
        handover = start_operation(api, f"{guest.url}/failover", {})
        within(60, "the old standby asks for the instance", release.read_text)
    assert result_of(api, handover)["err"] == ""
    assert (guest.check(), guest.boots) == ("m3", 2)
    within(60, "the new standby has a replica", lambda: failover.wait_protected(api, guest.name)["standby"] == "m2")


@pytest.mark.release
@pytest.mark.parametrize(("path", "body"), [("/failover", {}), ("?target=m2", MOVE)], ids=["failover", "move"])
def test_volume_arrives_where_an_older_instance_names_it(api: Daemon, path: str, body: object) -> None:
    disk = {"type": "disk", "pool": "default", "source": "named", "path": "/data"}
    api.post("/1.0/storage-pools/default/volumes/custom?target=m2", {"name": "named"})
    api.post("/1.0/instances?target=m2", {"name": "older", "source": {"type": "none"}, "devices": {"data": disk}})
    api.lxc("config", "set", "trash.retention=1d")
    api.delete("/1.0/instances/older")
    api.lxc("config", "unset", "trash.retention")
    api.delete("/1.0/storage-pools/default/volumes/custom/named?target=m2")
    api.command("trash", "restore", "older")
    guest = BootLog(api, "named", "bb", ["default"], PROTECTED | {"cluster.failover.standby": "m2"})
    failover.wait_protected(api, guest.name)
    api.post(guest.url + path, body)
    assert (guest.check(), guest.boots) == ("m2", 2)
    status = failover.status(api, guest.name)
    assert status["status"] != "Protected" and "only together with older" in status["message"], status


@pytest.mark.release
def test_combined_move_is_undone_after_its_daemon_was_killed(cluster: Cluster, api: Daemon) -> None:
    url = "/1.0/instances/halfway"
    api.post("/1.0/instances?target=m1", {"name": "halfway", "source": {"type": "none"}})
    before = api.get(url)
    with at(cluster[2], "commit") as flag:
        start_operation(cluster[1], f"{url}?target=m2", MOVE | {"pool": "plain", "config": {"user.moved": "true"}})
        within(60, "the last step is reached", flag.read_text)
        cluster[1].kill()
        cluster[1].start().wait_ready()
        within(60, "the last step is rolled back", lambda: not is_sending(cluster[1]))
    wait_until_gone(cluster, "notes/combined-moves/*")
    assert cluster[1].get(url) == before
    failover.wait_for_voters(cluster)


@pytest.mark.release
def test_guest_that_cannot_be_checkpointed_is_evacuated_with_streams(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "intercepted", "bb", [], {"security.syscalls.intercept.mknod": "true"})
    api.lxc("cluster", "evacuate", "m1", "--force")
    assert guest.check() != "m1"
    within(30, "m1 has a replica", lambda: any(cluster[1].mounted.glob("storage-pools/*/images/.replica-received-*")))


@pytest.mark.release
def test_move_needs_no_room_in_the_limits_of_a_restricted_project(
    cluster: Cluster, api: Daemon, tmp_path: Path
) -> None:
    def lxc(command: str) -> str:
        return api.lxc("--project", "tenant", *command.split()).stdout.decode()

    limits = {"restricted": "true", "features.images": "false", "limits.disk": "64MiB", "limits.instances": "1"}
    api.post("/1.0/projects", {"name": "tenant", "config": limits})
    lxc("profile device add default root disk path=/ pool=default size=32MiB")
    lxc("storage volume create default data size=32MiB --target m1")
    lxc("launch bb c --target m1")
    lxc("storage volume attach default data c /data")
    lxc("exec c -- touch /data/kept")
    lxc("move c renamed --target m2")
    assert lxc("exec renamed -- ls /data") == "kept\n"
    wait_for_cleanup(cluster)
    lxc("project set tenant restricted.cluster.target=allow")
    tenant = Client.generate(tmp_path / "tenant").trust(cluster.members, ["tenant"])
    tenant.call(api, "POST", "/1.0/instances/renamed?project=tenant&target=m1", MOVE)
    assert lxc("exec renamed -- ls /data") == "kept\n"
    api.delete(tenant.url)
    wait_for_cleanup(cluster)
    lxc("delete -f renamed")
    lxc("storage volume delete default data --target m1")
    api.delete("/1.0/projects/tenant")


def test_move_starts_from_the_replica_and_reverses_it(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "reversed", "bb", ["default"], PROTECTED | {"cluster.failover.standby": "m2"})
    digest = fill(guest)
    failover.wait_protected(api, guest.name)
    api.post(f"{guest.url}/replica", None)
    with without_full_copy(cluster, 2):
        api.lxc("move", guest.name, "--target", "m2")
        assert failover.status(api, guest.name)["replica_taken_at"]
        assert guest.check() == "m2"
        assert failover.wait_protected(api, guest.name)["standby"] == "m1"
        api.post(f"{guest.url}/replica", None)
    api.post(f"{guest.url}/failover", {})
    assert guest.check() == "m1"
    assert guest.run("md5sum /default/large") == digest

    within(60, "m2 is the standby", lambda: failover.wait_protected(api, guest.name)["standby"] == "m2")
    with without_full_copy(cluster, 1):  # m1 keeps its data while another member is the standby.
        api.lxc("cluster", "evacuate", "m1", "--force")
        assert guest.check() == "m2"
        assert failover.wait_protected(api, guest.name)["standby"] == "m3"
        api.lxc("cluster", "restore", "m1", "--force")
    assert (guest.check(), guest.boots) == ("m1", 5)
    assert failover.wait_protected(api, guest.name)["standby"] == "m2"
    api.lxc("stop", guest.name)
    api.put(guest.volumes[0], {"restore": "full"})
    api.lxc("start", guest.name)
    assert guest.run("md5sum /default/large") == digest


def test_replication_continues_after_a_clone_of_a_file_that_lost_its_nocow_flag(api: Daemon) -> None:
    """A transfer drops `chattr +C`, and btrfs cannot clone between files with and without that flag."""
    guest = BootLog(api, "nocow", "bb", ["default"], PROTECTED | {"cluster.failover.standby": "m2"})

    def volume() -> str:
        return f"/proc/{api.get(f'{guest.url}/state')['pid']}/root/default"

    guest.run("mkdir /default/live")
    run("chattr", "+C", f"{volume()}/live")
    guest.run("head -c 4194304 /dev/urandom >/default/live/orders; sync")
    digest = guest.run("md5sum </default/live/orders")
    failover.wait_protected(api, guest.name)
    api.post(f"{guest.url}/replica", None)
    api.lxc("move", guest.name, "--target", "m2")
    assert (guest.check(), failover.wait_protected(api, guest.name)["standby"]) == ("m2", "m1")
    api.post(f"{guest.url}/replica", None)

    guest.run("touch /default/saved")
    run("cp", "--reflink=always", f"{volume()}/live/orders", f"{volume()}/saved")
    within(30, "the clone is replicated", lambda: api.post(f"{guest.url}/replica", None) or True)
    api.lxc("move", guest.name, "--target", "m1")
    assert (guest.check(), guest.run("md5sum </default/saved")) == ("m1", digest)


@pytest.mark.parametrize(
    ("step", "victim", "location"),
    [("commit", 1, "m1"), ("commit", 2, "m1"), ("arrived", 1, "m2"), ("arrived", 2, "m2")],
)
@pytest.mark.ci_cases("commit-1-m1", "arrived-2-m2")
def test_nothing_is_lost_if_a_daemon_is_killed(
    cluster: Cluster, api: Daemon, step: str, victim: int, location: str
) -> None:
    guest = BootLog(api, "killed", "bb", POOLS, {"boot.autostart": "false"})
    failover.wait_for_voters(cluster)
    with at(cluster[2], step) as flag:
        move = start_operation(cluster[1], f"{guest.url}?target=m2", MOVE)
        within(60, "the step is reached", flag.read_text)
        cluster[victim].kill()
        if (step, victim) == ("commit", 2):
            assert "Lost contact with target member m2. Start it" in result_of(cluster[1], move)["err"]
        cluster[victim].start().wait_ready()
        if location == "m1":
            guest.check()
    assert (guest.check(), guest.boots) == (location, 2)
    within(60, "the operation has ended", lambda: not cluster[1].get("/1.0/operations").get("running"))
    failover.wait_for_voters(cluster)


@pytest.mark.release
def test_container_runs_again_if_its_source_is_killed_after_the_commit(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "resumed", "bb", ["default"], {"boot.autostart": "false"})
    api.lxc("move", guest.name, "--target", "m2")  # The replica makes m2 the target of the evacuation.
    guest.check()
    api.lxc("move", guest.name, "--target", "m1")
    guest.check()
    for action, source, target in (("evacuate", cluster[1], cluster[2]), ("restore", cluster[2], cluster[1])):
        wait_for_cleanup(cluster)
        failover.wait_for_voters(cluster)
        with at(target, "arrived") as flag:
            start_operation(cluster[1], f"{M1}/state", {"action": action})
            within(60, "the move has committed", flag.read_text)
            source.kill()
            source.start().wait_ready()
        assert guest.check() == target.name
    within(60, "the operation has ended", lambda: not cluster[1].get("/1.0/operations").get("running"))
    failover.wait_for_voters(cluster)


@pytest.mark.release
def test_commands_that_wait_for_a_move_do_not_act_on_the_old_member(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "queued", "bb", ["default"])
    api.lxc("snapshot", guest.name, "before")
    with at(cluster[2], "commit") as flag:
        move = start_operation(api, f"{guest.url}?target=m2", MOVE)
        within(60, "the last pass is done", flag.read_text)
        rename = start_operation(api, f"{guest.url}/snapshots/before", {"name": "after"})
    assert "move" in result_of(api, rename)["err"]
    assert result_of(api, move)["err"] == ""
    api.lxc("restore", guest.name, "before")


@pytest.mark.release
def test_move_tolerates_members_that_lag_behind(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "lagging", "bb", ["default"])
    with ExitStack() as lag:
        with at(cluster[1], "late"), at(cluster[2], "late"), at(cluster[2], "commit") as flag:
            move = start_operation(api, f"{guest.url}?target=m2", MOVE)
            within(60, "the last pass is done", flag.read_text)
            lag.enter_context(at(cluster[1], "lag"))
        within(60, "m2 has responded", lambda: not any(cluster[2].mounted.glob("notes/moves/[!.]*")))
        assert cluster[1].get(f"{move}/wait?timeout=1")["status"] == "Running"
    api.post("/1.0/profiles", {"name": "wakes-m1"})
    assert result_of(api, move)["err"] == ""
    assert (guest.check(), guest.boots) == ("m2", 2)


@pytest.mark.release
def test_volume_that_gains_a_user_ends_the_move_without_a_restart(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "wanted", "bb", ["plain"])
    api.lxc("profile", "create", "late")
    api.lxc("init", "bb", "other", "--target", "m1", "--profile", "default", "--profile", "late")
    with at(cluster[2], "copy") as flag:
        move = start_operation(api, f"{guest.url}?target=m2", MOVE)
        within(60, "the copy has begun", flag.read_text)
        devices = {"devices": {"data": {"type": "disk", "pool": "plain", "source": guest.name, "path": "/data"}}}
        with pytest.raises(ApiError, match="is being moved"):
            api.patch("/1.0/instances/other", devices)
        api.patch("/1.0/profiles/late", devices)
        with pytest.raises(ApiError, match="is being moved"):
            api.put("/1.0/instances/other/state", {"action": "start"})
    assert "also attached to other" in result_of(api, move)["err"]
    assert (guest.check(), guest.boots) == ("m1", 1)


@pytest.mark.release
def test_crash_during_a_move_is_reported_until_the_restart(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "crashed", "bb", ["default"])
    api.lxc("config", "set", guest.name, "cluster.failover=true")
    failover.wait_protected(api, guest.name)
    with at(cluster[2], "copy") as flag:
        move = start_operation(api, f"{guest.url}?target=m2", MOVE)
        within(60, "the copy has begun", flag.read_text)
        os.kill(api.get(f"{guest.url}/state")["pid"], signal.SIGKILL)
        within(30, "it is listed as down", lambda: failover.status(api, guest.name)["status"] == "Down")
        assert b"is busy with a move operation" in cluster[1].command("doctor", check=False).stdout
    assert "stopped or rebooted by itself" in result_of(api, move)["err"]
    assert failover.wait_running(api, guest.name) == "m1"
    failover.wait_protected(api, guest.name)


@pytest.mark.release
def test_container_does_not_arrive_on_a_member_that_was_evacuated_meanwhile(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "diverted", "bb", ["default"])
    with at(cluster[2], "copy") as two, at(cluster[3], "copy") as three:
        operation = start_operation(api, f"{M1}/state", {"action": "evacuate"})
        within(60, "the copy has begun", lambda: two.read_text() or three.read_text())
        first = "m2" if two.read_text() else "m3"
        api.lxc("cluster", "evacuate", first, "--force")
    error = result_of(api, operation)["err"]
    api.lxc("cluster", "restore", first, "--force")
    assert guest.check() not in ("m1", first)
    assert (error, guest.boots) == ("", 2)


@pytest.mark.release
def test_backups_of_a_volume_stay_on_their_member(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "saved", "bb", ["plain"])
    api.post(f"{PLAIN}/saved/backups", {"name": "b0"})
    [file] = cluster[1].mounted.glob("backups/volume-*")
    api.lxc("move", guest.name, "--target", "m2")
    assert api.request("GET", f"{PLAIN}/saved/backups/b0/export")[2] == file.read_bytes()
    api.lxc("init", "bb", "other", "--target", "m2")  # The only copy of an image would keep m1 too.
    with pytest.raises(ApiError, match="stores volume backups.*saved/b0"):
        api.delete(M1)
    api.lxc("delete", "--force", guest.name)
    api.delete(f"{PLAIN}/saved")
    wait_until_gone(cluster, "backups/volume-*")


@pytest.mark.release
def test_cancelled_evacuation_and_restore_leave_the_container_running(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "cancelled", "bb", POOLS)
    [row] = json.loads(api.command("cluster", "evacuation-plan", "m1", "--format", "json").stdout)
    assert (row["action"], row["volumes"]) == ("migrate", "default/cancelled plain/cancelled")
    for action in ("evacuate", "restore"):
        before = (guest.check(), guest.boots)
        with at(cluster[1], "copy") as one, at(cluster[2], "copy") as two, at(cluster[3], "copy") as three:
            operation = start_operation(api, f"{M1}/state", {"action": action})
            within(60, "the copy has begun", lambda: any(map(Path.read_text, (one, two, three))))
            api.delete(operation)
            assert result_of(api, operation)["status"] == "Cancelled"
        assert (guest.check(), guest.boots) == before
        api.lxc("cluster", action, "m1", "--force")
        assert (guest.check() == "m1") == (action == "restore")


@pytest.mark.release
def test_volume_that_cannot_move_is_named(cluster: Cluster, api: Daemon) -> None:
    guest = BootLog(api, "stuck", "bb", ["plain"])
    devices = {"plain": api.get(guest.url)["devices"]["plain"]}

    def refused(message: str) -> None:
        with pytest.raises(ApiError, match=message):
            api.post(f"{guest.url}?target=m2", MOVE)

    api.post(f"{PLAIN}?target=m2", {"name": "stuck"})
    refused('m2 has its own volume "stuck"')
    assert api.get(f"{M1}/evacuation")["instances"][0]["target"] == "m3"
    api.delete(f"{PLAIN}/stuck?target=m2")
    orphan = cluster[2].mounted / "storage-pools/plain/custom/default_stuck"
    orphan.mkdir()
    refused("exists already on the target")
    wait_for_cleanup(cluster)
    orphan.rmdir()
    [row] = api.get(f"{M1}/evacuation?mode=live-migrate")["instances"]
    assert row["action"] == "fail" and "cannot be live-migrated" in row["reason"]
    api.post("/1.0/instances?target=m1", {"name": "other", "source": {"type": "none"}, "devices": devices})
    refused("also attached to other")
    assert (guest.check(), guest.boots) == ("m1", 1)

    api.lxc("config", "set", "other", "cluster.evacuate=stop")
    assert [row["action"] for row in api.get(f"{M1}/evacuation")["instances"]] == ["none", "stop"]
    with pytest.raises(
        ApiError, match='"stuck" in project "default": The instance was not moved.* with other, which stays'
    ):
        api.post(f"{M1}/state", {"action": "evacuate"})
    api.post(f"{M1}/state", {"action": "restore"})
    assert (guest.check(), guest.boots) == ("m1", 2)


@pytest.mark.release
def test_volume_of_a_profile_stays_only_if_the_target_has_its_own(api: Daemon) -> None:
    for member in ("m1", "m2"):
        api.post(f"{PLAIN}?target={member}", {"name": "cache", "description": member})
    disk = {"type": "disk", "pool": "plain", "source": "cache", "path": "/cache"}
    api.post("/1.0/profiles", {"name": "cache", "devices": {"cache": disk}})
    api.post("/1.0/instances?target=m1", {"name": "c", "source": {"type": "none"}, "profiles": ["default", "cache"]})
    assert api.get(f"{M1}/evacuation")["instances"][0]["target"] == "m3", "`auto` never exchanges data"
    for member in ("m2", "m3"):
        api.post(f"/1.0/instances/c?target={member}", MOVE)
        volumes = api.get(f"{PLAIN}?recursion=1")
        assert {one["description"]: one["location"] for one in volumes} == {"m1": "m1", "m2": member}


def share_cache(api: Daemon) -> BootLog:
    """Return the guest `web`, which shares the volume plain/cache with `php` on m1."""
    guest = BootLog(api, "web", "bb", [])
    api.post(f"{PLAIN}?target=m1", {"name": "cache"})
    api.lxc("init", "--empty", "php", "--target", "m1")
    for name in ("web", "php"):
        api.lxc("config", "device", "add", name, "cache", "disk", "pool=plain", "source=cache", "path=/cache")
    return guest


def test_move_to_another_volume_of_the_same_name_needs_the_permission_to_attach(
    cluster: Cluster, api: Daemon, tmp_path: Path
) -> None:
    guest = share_cache(api)
    api.post(f"{PLAIN}?target=m2", {"name": "cache"})
    (cluster[2].mounted / "storage-pools/plain/custom/default_cache/secret").touch()
    editor = Client.generate(tmp_path / "editor").trust(cluster.members, [])
    api.command("auth", "group", "create", "editors")
    for entitlement in ("can_view", "can_edit"):
        api.command("auth", "group", "allow", "editors", entitlement, "--project", "default", "--instance", "web")
    api.command("auth", "group", "add", "editors", "editor")
    refusal = 'a move to m2 attaches that member.s own volume "cache", which needs can_edit_storage_volumes'
    for target, options in (("m2", {}), ("@default", {}), ("m2", {"config": {"user.note": "combined"}})):
        with pytest.raises(ApiError, match=refusal):
            editor.call(api, "POST", f"{guest.url}?target={target}", MOVE | options)

    api.post(f"{PLAIN}?target=m3", {"name": "cache", "content_type": "block", "config": {"size": "1MiB"}})
    with pytest.raises(ApiError, match='m3 has its own volume "cache" of pool "plain", which does not suit the disk'):
        api.post(f"{guest.url}?target=m3", MOVE)
    notice = "On m2, the instance uses that member's own plain/cache"
    assert all(notice in row["reason"] for row in api.get(f"{M1}/evacuation?mode=migrate")["instances"])

    api.command("auth", "group", "allow", "editors", "can_edit_storage_volumes", "--project", "default")
    assert notice in editor.call(api, "POST", f"{guest.url}?target=m2", MOVE)["metadata"]["notice"]
    assert (guest.check(), guest.run("ls /cache")) == ("m2", "secret\n")
    api.delete(editor.url)
    api.delete("/1.0/auth/groups/editors")


@pytest.mark.release
def test_volume_that_gets_the_name_during_a_move_is_not_attached(cluster: Cluster, api: Daemon) -> None:
    guest = share_cache(api)
    for name in ("cache", "payroll"):
        api.post(f"{PLAIN}?target=m2", {"name": name})
    with at(cluster[2], "commit") as flag:
        move = start_operation(api, f"{guest.url}?target=m2", MOVE)
        within(60, "the move is about to commit", flag.read_text)
        api.delete(f"{PLAIN}/cache?target=m2")
        api.post(f"{PLAIN}/payroll?target=m2", {"name": "cache"})
    assert "so that it would use a different volume" in result_of(api, move)["err"]
    assert guest.check() == "m1"


@pytest.mark.release
def test_instance_returns_to_its_volume_if_it_does_not_start_with_that_of_the_target(api: Daemon) -> None:
    guest = share_cache(api)
    guest.run("touch /cache/kept")
    api.post(f"{PLAIN}?target=m2", {"name": "cache"})
    api.patch(guest.url, {"config": {"raw.lxc": "lxc.hook.pre-start=echo $LXC_CONFIG_FILE | grep -q /m1/ #"}})
    with pytest.raises(ApiError, match="It does not start on m2.*running on m1 again"):
        api.post(f"{guest.url}?target=m2", MOVE)
    assert (guest.check(), guest.run("ls /cache")) == ("m1", "kept\n")


@pytest.mark.extension("clustering_evacuation_mode")
@pytest.mark.extension("clustering_evacuation_stop_options")
@pytest.mark.extension("clustering_restore_skip_mode")
def test_forced_stop_and_skipped_restore(api: Daemon) -> None:
    guest = BootLog(api, "forced", "bb", [], {"cluster.evacuate": "migrate"})
    with pytest.raises(ApiError, match='Invalid evacuation mode "skip"'):
        api.post(f"{M1}/state", {"action": "evacuate", "mode": "skip"})
    done = api.post(f"{M1}/state", {"action": "evacuate", "mode": "force-stop"})
    assert [one["name"] for one in done["metadata"]["evacuation_stopped"]] == ["forced"]
    api.post(f"{M1}/state", {"action": "restore", "mode": "skip"})
    assert (api.get(M1)["status"], api.get(guest.url)["status"]) == ("Online", "Stopped")
    api.post(f"{M1}/state", {"action": "restore"})
    within(30, "it has booted without a shutdown", lambda: guest.run("cat /root/log").split() == ["boot", "boot"])


@pytest.mark.release
def test_overlay_nic_does_not_tie_a_container_to_its_host(api: Daemon) -> None:
    api.lxc("network", "create", "wide", "--type=overlay")
    api.lxc("init", "--empty", "c", "--target", "m1", "--network", "wide")
    api.lxc("cluster", "evacuate", "m1", "--force")
    assert api.get("/1.0/instances/c")["location"] != "m1"


def protect(api: Daemon) -> SharedVolume:
    """Return a protected group on m1, whose standby is m2."""
    group = SharedVolume(api, "bb", "default", {"cluster.failover.interval": "3600"})
    api.lxc("config", "set", "back", "cluster.failover=true", "cluster.failover.standby=m2")
    assert "only together with front: set cluster.failover=true" in failover.status(api, "back")["message"]
    api.lxc("config", "set", "front", "cluster.failover=true")
    for name, other in (("front", "back"), ("back", "front")):
        status = failover.wait_protected(api, name)
        assert (status["standby"], status["group"]) == ("m2", [other])
    return group


def test_group_moves_and_fails_over_together(cluster: Cluster, api: Daemon) -> None:
    group = protect(api)
    with pytest.raises(ApiError, match='To move back, front together, run "lxd-node move back --target m2"'):
        api.post("/1.0/instances/back?target=m2", MOVE)
    assert b"Moved back, front to m2" in api.command("move", "back", "--target", "m2").stdout
    assert group.check(boots=2) == "m2"
    assert failover.wait_protected(api, "back")["standby"] == "m1"
    api.post("/1.0/instances/back/failover", {})
    assert group.check(boots=3) == "m1"
    within(30, "nothing has diverged", lambda: not any(map(failover.diverged_volumes, cluster.members)))
    assert not failover.diverged_data(api)


@pytest.mark.release
@pytest.mark.parametrize("pool", POOLS)
def test_group_is_evacuated_and_restored_together(api: Daemon, pool: str) -> None:
    group = SharedVolume(api, "bb", pool)
    rows = api.get(f"{M1}/evacuation")["instances"]
    assert [(row["name"], row["volumes"]) for row in rows] == [(name, [f"{pool}/shared"]) for name in ("front", "back")]
    api.lxc("cluster", "evacuate", "m1", "--force")
    assert {group.check(boots=2)} == {row["target"] for row in rows}
    api.lxc("cluster", "restore", "m1", "--force")
    assert group.check(boots=3) == "m1"
    api.lxc("stop", "front")
    api.lxc("stop", "back")
    api.command("move", "front", "--target", "@default")
    assert api.get("/1.0/instances/back")["location"] == api.get(group.volume)["location"] != "m1"
    assert api.get(f"{group.volume}/snapshots")


@pytest.mark.release
def test_group_returns_if_one_of_it_does_not_start(api: Daemon) -> None:
    group = SharedVolume(api, "bb", "default")
    only_on_m1 = "lxc.hook.pre-start=echo $LXC_CONFIG_FILE | grep -q /m1/ #"
    api.patch("/1.0/instances/front", {"config": {"raw.lxc": only_on_m1}})
    with pytest.raises(ApiError, match="The group of back, front does not start on m2.*running on m1 again"):
        api.post("/1.0/instances/back?target=m2", MOVE | {"with_group": True})
    assert group.location() == "m1"


@pytest.mark.release
@pytest.mark.parametrize(
    ("step", "victim", "location"), [("commit", 1, "m1"), ("commit", 2, "m1"), ("arrived", 1, "m2")]
)
def test_group_stays_together_if_a_daemon_is_killed(
    cluster: Cluster, api: Daemon, step: str, victim: int, location: str
) -> None:
    group = SharedVolume(api, "bb", "default", {"boot.autostart": "false"})
    failover.wait_for_voters(cluster)
    with at(cluster[2], step) as flag:
        start_operation(cluster[1], "/1.0/instances/back?target=m2", MOVE | {"with_group": True})
        within(60, "the step is reached", flag.read_text)
        cluster[victim].kill()
        cluster[victim].start().wait_ready()
        if location == "m1":
            group.check(boots=2)
    assert group.check(boots=2) == location
    within(60, "the operation has ended", lambda: not cluster[1].get("/1.0/operations").get("running"))
    failover.wait_for_voters(cluster)


@pytest.mark.release
@pytest.mark.parametrize("config", [{}, PROTECTED], ids=["unprotected", "protected"])
def test_target_starts_the_group_if_the_source_stays_dead_after_the_commit(
    cluster: Cluster, api: Daemon, config: dict[str, str]
) -> None:
    group = SharedVolume(api, "bb", "default", {"boot.autostart": "false"})
    for name in ("back", "front"):
        api.patch(f"/1.0/instances/{name}", {"config": config})
    failover.wait_for_voters(cluster)
    with at(cluster[2], "arrived") as flag:
        start_operation(cluster[1], "/1.0/instances/back?target=m2", MOVE | {"with_group": True})
        within(60, "the move has committed", flag.read_text)
        cluster[1].kill()
    try:
        assert group.check(boots=2) == "m2"
    finally:
        cluster[1].start().wait_ready()
    failover.wait_for_voters(cluster)
    assert group.check(boots=2) == "m2"


@pytest.mark.release
def test_group_fails_over_from_one_moment_and_its_diverged_data_is_kept_whole(cluster: Cluster, api: Daemon) -> None:
    def write(text: str) -> None:
        group.write("back", "/shared/note", text)
        group.write("back", "/root/note", text)

    def notes() -> set[str]:
        return {group.read("front", "/shared/note"), group.read("back", "/root/note")}

    group = protect(api)
    write("replicated")
    api.command("failover", "replicate", "back")
    group.write("back", "/shared/note", "diverged")
    failover.shorten_lease(api, cluster[1])
    failover.power_off(cluster[1])
    assert {failover.wait_running(api, name, not_on=cluster[1]) for name in ("front", "back")} == {"m2"}
    failover.set_threshold(api, failover.PATIENT)
    assert notes() == {"replicated"}
    within(30, "in order", lambda: group.read("back", "/shared/log").split() == ["boot-back", "boot-front"] * 2)
    cluster[1].start().wait_ready()
    [copy] = failover.wait_set_aside(api)
    assert (copy["instances"], len(copy["volumes"])) == (["back", "front"], 1)
    assert api.command("failover", "list").stdout.decode().count(copy["name"]) == 1
    api.command("failover", "diverged", "open", copy["name"])
    assert not failover.diverged_data(api)
    cluster[1].kill()
    cluster[1].start().wait_ready()
    assert [api.get(f"/1.0/instances/{name}")["status"] for name in copy["opens_as"]] == ["Stopped"] * 2
    assert [group.read(name, "/shared/note") for name in copy["opens_as"]] == ["diverged"] * 2
    api.lxc("start", copy["opens_as"][0])
    group.write(copy["opens_as"][0], "/shared/note", "written in the copy")
    assert notes() == {"replicated"}
    failover.wait_for_voters(cluster)


@pytest.mark.release
def test_group_is_handed_over_when_its_host_shuts_down(cluster: Cluster, api: Daemon) -> None:
    group = protect(api)
    cluster[1].command("shutdown")
    assert group.check(boots=2) == "m2"
    cluster[1].start().wait_ready()
    failover.wait_for_voters(cluster)
    assert failover.status(api, "back")["last_failover"]["lost_since"] is None


@pytest.mark.release
def test_commands_fail_over_a_group_once_and_name_all_of_it(cluster: Cluster, api: Daemon) -> None:
    group = protect(api)
    assert cluster[1].command("failover", "drain").stdout == b"Moved back, front of project default\n"
    assert group.check(boots=2) == "m2"
    declined = api.command("failover", "force", "back", stdin=b"n\n", check=False)
    assert b"back fails over together with front, so all of them stop" in declined.stdout


@pytest.mark.release
def test_group_stays_protected_when_its_oldest_instance_is_deleted(api: Daemon) -> None:
    group = protect(api)
    with pytest.raises(ApiError, match='Set cluster.failover=true on "third" too'):
        api.post("/1.0/instances?target=m1", {"name": "third", "source": {"type": "none"}, "devices": group.disk})
    group.write("back", "/shared/note", "kept")
    api.lxc("delete", "--force", "front")
    assert failover.wait_protected(api, "back")["group"] == []
    api.post("/1.0/instances/back/failover", {})
    assert (api.get(group.volume)["location"], group.read("back", "/shared/note")) == ("m2", "kept")


@pytest.mark.own_cluster
def test_target_keeps_the_received_files_when_the_dead_source_is_removed(cluster: Cluster) -> None:
    """The source dies between the passes of a move, so the target has the only copy."""
    source, target, api = cluster.members
    url = "/1.0/instances/shop"
    files = source.mounted / "storage-pools/plain/containers/shop/rootfs"
    api.lxc("init", "bb", "shop", "--storage", "plain", "--target", "m1", "--config", "boot.host_shutdown_timeout=600")
    api.call("POST", f"{url}/files?path=/sbin/init", INIT_THAT_IGNORES_SHUTDOWN, {"X-LXD-mode": "0755"})
    api.lxc("start", "shop")
    within(30, "the guest has booted", (files / "booted").exists)
    api.lxc("exec", "-T", "shop", "--", "sh", "-c", "echo 4711 >/orders")
    start_operation(source, f"{url}?target=m2", MOVE | {"live": False})
    within(60, "the files are sent, and the guest is asked to shut down", (files / "stopping").exists)
    failover.power_off(source)
    within(60, "m1 is offline", lambda: api.get(M1)["status"] == "Offline")
    api.command("cluster", "remove", "--force", "--yes", "m1")

    def is_orphan() -> bool:
        return b"plain/containers/shop" in target.command("adopt", "--dry-run").stdout

    within(30, "the target lists the files as an orphaned volume", is_orphan)
    within(30, "the volume is adopted", lambda: target.command("adopt", "--yes"))
    api.lxc("start", "shop")
    assert api.get(url)["location"] == "m2"
    assert api.lxc("exec", "-T", "shop", "--", "cat", "/orders").stdout == b"4711\n"
