"""Work that starts by its schedule, and how its failures reach the administrator."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.metrics import HttpsClient, Scrape, add_certificate, scrape
from tests.harness.offsite import TARGETS, add_target, backup, backups_of, refused, status_of
from tests.harness.programs import patched_daemon
from tests.harness.programs.backup_clock import due_at_times_in
from tests.harness.receivers import receivers
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = pytest.mark.slow
VAULT = f"{TARGETS}/vault"
LAST = "lxd_node_backup_last_success_timestamp_seconds"


def make_due(cluster: Cluster, delay: float = 0) -> None:
    """Make the schedule `@yearly` due, and have the running members read it again."""
    with open(cluster[1].directory.with_name("times"), "a") as file:
        file.write(f"{time.time() + delay}\n")
    cluster[1].patch("/1.0/profiles/default", {"description": str(time.time())})


def wait_for_status(server: Daemon, name: str, status: str) -> dict[str, Any]:
    def state() -> dict[str, Any] | None:
        found = status_of(server, name)
        return found if found["status"] == status and not found["operation"] else None

    return dict(within(60, f"{name} is {status}", state))


def samples(cluster: Cluster, metric: str, **labels: str) -> list[float]:
    return [one.value for member in cluster.members for one in scrape(member).select(metric, **labels)]


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    """Two members. The second has the instance `db`, which has had its first scheduled backup."""
    (directory / "times").touch()
    created = Cluster(directory, 2, PREFIX + "d")
    for member in created.members:
        member.program = patched_daemon(due_at_times_in, str(directory / "times"))
    try:
        created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])
        api = created[1]
        fingerprint = api.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
        api.lxc("init", fingerprint, "db", "--target=m2", "-c", "backups.schedule=@yearly")
        add_target(api, "vault", directory / "vault", **{"keep.last": "100"})
        assert status_of(created[2], "db")["status"] == "Pending"  # Its member now waits for the next due time.
        make_due(created, 3)
        wait_for_status(api, "db", "OK")
        yield created
    finally:
        created.stop()


def test_configuration_follows_other_backups(cluster: Cluster) -> None:
    def times() -> list[str]:
        return [backups_of(cluster[1], name)[0]["created_at"] for name in ("db", "configuration")]

    within(60, "the configuration has a backup", lambda: backups_of(cluster[1], "configuration"))
    within(60, "it is the newer one", lambda: times() == sorted(times()))


@pytest.mark.release
def test_group_has_one_scheduled_backup_without_those_that_opt_out(cluster: Cluster) -> None:
    api = cluster[1]
    api.lxc("storage", "volume", "create", "default", "common", "--target=m1")
    schedules = {"one": "@yearly", "two": "@yearly", "out": "@never"}
    for name, schedule in schedules.items():
        api.lxc("init", "--empty", name, "--target=m1", "-c", f"backups.schedule={schedule}")
        api.lxc("storage", "volume", "attach", "default", "common", name, "/data")
    assert status_of(api, "two")["status"] == "Pending"
    make_due(cluster, 3)
    for name in ("one", "two", "db"):
        wait_for_status(api, name, "OK")
    assert [[one["group"] for one in backups_of(api, name)] for name in schedules] == [[["two"]], [["one"]], []]
    api.lxc("delete", *schedules)
    api.lxc("storage", "volume", "delete", "default", "common")


def test_missed_backup_is_overdue_and_made_up_once(cluster: Cluster) -> None:
    api = cluster[1]
    api.patch("/1.0", {"config": {"cluster.offline_threshold": "5"}})
    before = len(backups_of(api, "db"))
    cluster[2].kill()
    try:
        make_due(cluster)
        make_due(cluster)
        assert "member is online" in wait_for_status(api, "db", "Overdue")["message"]
        assert "Backup is overdue" in str(api.get("/internal/doctor"))
        within(60, "the leader reports it", lambda: scrape(api).value("lxd_node_backup_overdue", name="db") == 1)
    finally:
        cluster[2].start().wait_ready()
        api.patch("/1.0", {"config": {"cluster.offline_threshold": ""}})
    assert not wait_for_status(api, "db", "OK")["next_backup_at"]
    assert len(backups_of(api, "db")) == before + 1


def test_wait_for_first_backup_survives_a_move_and_a_restart(cluster: Cluster) -> None:
    api = cluster[1]
    leap_day = "backups.schedule=0 0 29 2 *"
    api.lxc("init", "--empty", "young", "--target=m1", "-c", leap_day)
    api.lxc("storage", "volume", "create", "default", "fresh", leap_day, "--target=m1")

    def due_times(member: Daemon) -> list[str]:
        return [status_of(member, name)["next_backup_at"] for name in ("young", "fresh")]

    # The members notice the objects at different times, so they agree only on what has been recorded.
    due = within(30, "the wait is recorded", lambda: (times := due_times(api)) == due_times(cluster[2]) and times)
    api.lxc("move", "young", "--target=m2")
    api.post("/1.0/storage-pools/default/volumes/custom/fresh?target=m2", {"source": {"location": "m1"}})
    cluster[2].kill()
    cluster[2].start().wait_ready()
    assert due_times(cluster[2]) == due
    api.lxc("delete", "young")
    api.lxc("storage", "volume", "delete", "default", "fresh")


def test_backup_from_the_future_is_older_than_the_later_ones(cluster: Cluster, directory: Path) -> None:
    api = cluster[1]
    api.lxc("storage", "volume", "create", "default", "orders", "--target=m2")
    (directory / "times.ahead").write_text(str(30 * 86400))
    early = backup(api, "run", "default/orders").split()[-1]
    (directory / "times.ahead").unlink()
    api.lxc("storage", "volume", "set", "default", "orders", "backups.schedule=0 0 29 2 *", "--target=m2")
    within(60, "the schedule makes up for it", lambda: len(backups_of(api, "orders")) == 2)
    later, first = backups_of(api, "orders")
    assert first["id"] == early
    assert later["created_at"] < first["created_at"]
    assert later["id"] in backup(api, "restore", "default/orders", "--name", "restored")
    assert "-02-2" in wait_for_status(api, "orders", "OK")["next_backup_at"]
    for name in ("orders", "restored"):
        api.lxc("storage", "volume", "delete", "default", name, "--target=m2")


def test_status_names_the_data_that_no_backup_has(cluster: Cluster) -> None:
    api = cluster[1]

    def attach(name: str, *config: str) -> None:
        api.lxc("storage", "volume", "create", "default", name, "--target=m2", *config)
        api.lxc("config", "device", "add", "db", name, "disk", "pool=default", f"source={name}", f"path=/{name}")

    def remove(name: str) -> None:
        api.lxc("config", "device", "remove", "db", name)
        api.lxc("storage", "volume", "delete", "default", name, "--target=m2")

    attach("cache", "backups.schedule=@never")
    api.lxc("config", "device", "add", "db", "www", "disk", "source=/usr/share", "path=/www")
    state = wait_for_status(api, "db", "OK")
    assert state["uncovered"] == ["/usr/share of the host", "volume default/cache, which has opted out"]
    attach("data")
    output = refused(api, "status")
    assert "Not in any backup: instance default/db uses /usr/share of the host" in output
    assert "instance default/db: The last backup lacks these volumes: default/data" in output
    backup(api, "run", "db")
    assert status_of(api, "db")["status"] == "OK"
    remove("data")
    attach("data")  # Another volume of the same name.
    assert status_of(api, "db")["status"] == "Pending"
    remove("data")
    remove("cache")
    api.lxc("config", "device", "remove", "db", "www")


@pytest.mark.release
def test_failure_reaches_doctor_warnings_metrics_and_a_webhook(cluster: Cluster, directory: Path) -> None:
    api = cluster[1]
    failed = "Backup has failed"

    def items(status: str) -> list[Any]:
        """Leave out the configuration, whose backup follows the previous one of db, and may fail too."""
        return [one for one in remote.items("ops", failed) if one["status"] == status and "/db " in one["message"]]

    with receivers(directory / "receivers", cluster.switch.up(3)[2]) as remote:
        config = {"webhook.url": remote.url("ops"), "interval": "0", "resolved.delay": "0"}
        api.post("/1.0/notification-channels", {"name": "ops", "type": "webhook", "config": config})
        (directory / "vault").rename(directory / "unmounted")
        try:
            make_due(cluster)
            (item,) = within(60, "the failure is sent", lambda: items("firing"))
            assert "Is it mounted?" in item["message"]
            assert failed in api.lxc("warning", "list").stdout.decode()
            within(30, "m2 knows", lambda: b"instance default/db" in cluster[2].command("doctor", check=False).stdout)
            assert "Is it mounted?" in refused(api, "status")
            within(30, "one member reports it", lambda: samples(cluster, "lxd_node_backup_failed", name="db") == [1])
        finally:
            (directory / "unmounted").rename(directory / "vault")
        backup(api, "run", "db", "configuration")
        within(60, "its end is sent", lambda: items("resolved"))
        api.delete("/1.0/notification-channels/ops")


@pytest.mark.release
def test_verification_pruning_and_restore_test_follow_their_schedules(cluster: Cluster) -> None:
    api = cluster[1]
    api.patch(VAULT, {"config": {"verify.schedule": "@yearly", "prune.schedule": "@yearly"}})
    test = {"backups.test.command": "test -x /bin/sh", "backups.test.schedule": "@yearly"}
    api.patch("/1.0/instances/db", {"config": test})
    make_due(cluster)
    within(90, "the target is maintained", lambda: api.get(VAULT)["verified_at"] and api.get(VAULT)["pruned_at"])
    within(90, "the backup is tested", lambda: status_of(api, "db")["tested_at"])
    within(60, "the copy is gone", lambda: api.get("/1.0/instances") == ["/1.0/instances/db"])
    (verified,) = samples(cluster, "lxd_node_backup_target_last_verification_timestamp_seconds", target="vault")
    assert verified > time.time() - 3600
    assert samples(cluster, "lxd_node_backup_target_maintenance_failed") == [0]
    api.patch(VAULT, {"config": {"verify.schedule": "@never", "prune.schedule": "@never"}})
    api.patch("/1.0/instances/db", {"config": dict.fromkeys(test, "")})


@pytest.mark.release
def test_one_member_reports_an_object_and_tenants_see_only_theirs(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    api.post("/1.0/projects", {"name": "tenant", "config": {"features.profiles": "false"}})
    api.lxc("init", "--empty", "shop", "--project=tenant", "--target=m1")
    backup(api, "run", "shop", "--project=tenant")
    within(
        30, "each has one sample", lambda: [len(samples(cluster, LAST, name=one)) for one in ("db", "shop")] == [1, 1]
    )

    pair = add_certificate(api, tmp_path, "metrics")
    api.patch(f"/1.0/certificates/{pair.fingerprint}", {"restricted": True, "projects": ["tenant"]})
    seen = Scrape(HttpsClient(api, tmp_path / "metrics").request("GET", "/1.0/metrics")[1])
    assert {one.labels.get("name") for one in seen.samples} == {"shop"}
    assert seen.value(LAST, kind="instance", target="vault") > time.time() - 3600
