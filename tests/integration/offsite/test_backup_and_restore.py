"""Off-site backups of a cluster to a directory, and each way of restoring them, checked from inside the guests."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.node.operations.operations import WAITING
from tests.harness import guest_files
from tests.harness.crash.paused_steps import at
from tests.harness.daemons import LXD_NODE, ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.guest_files import Description, GuestFiles
from tests.harness.offsite import (
    BACKUPS,
    KEY,
    TARGETS,
    add_target,
    backup,
    backups_of,
    refused,
    restic,
    status_of,
    wait_for_progress,
)
from tests.harness.programs import faults, patched_daemon
from tests.harness.restricted import Client
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE, host_of

FAST = "/1.0/storage-pools/fast"
Expected = dict[str, Description]


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    """Two members with the `dir` pool `default`, the btrfs pool `fast`, and the target `vault`."""
    created = Cluster(directory / "c", 2, PREFIX + "o")
    created[1].program = patched_daemon(faults.hold_volume_restores)
    try:
        created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])
        first = created[1]
        first.post("/1.0/storage-pools", {"name": "fast", "driver": "btrfs"})
        fingerprint = first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
        first.post("/1.0/images/aliases", {"name": "busybox", "target": fingerprint})
        add_target(first, "vault", directory / "vault")
        yield created
    finally:
        created.stop()


def launch(server: Daemon, name: str, pool: str, *options: str) -> Expected:
    """Start an instance on m1 with the volume NAME-data at /data, and fill that and /srv."""
    server.lxc("init", "busybox", name, "--target", "m1", "--storage", pool, *options)
    server.lxc("storage", "volume", "create", pool, f"{name}-data", "--target", "m1", "user.note=kept")
    server.lxc("config", "device", "add", name, "data", "disk", f"pool={pool}", f"source={name}-data", "path=/data")
    guest_files.install(server, name)
    server.lxc("start", name)
    return {path: GuestFiles(server, name, path).fill() for path in ("/srv", "/data")}


def check(server: Daemon, name: str, expected: Expected, project: str = "default") -> None:
    """Start a restored instance, compare its files, and write as the service's user."""
    server.lxc("start", name, "--project", project)
    for path, description in expected.items():
        GuestFiles(server, name, path, project).check(description)


def shell(server: Daemon, name: str, script: str, project: str = "default") -> str:
    return server.lxc("exec", name, "--project", project, "--", "sh", "-c", script).stdout.decode().strip()


def answer(server: Daemon, text: str, *argv: str) -> int:
    """Run `lxd-node backup` on a terminal, answer its question, and return its exit status."""
    primary, secondary = os.openpty()
    with open(primary, "wb", buffering=0) as keyboard, open(secondary, "rb") as terminal:
        keyboard.write(f"{text}\n".encode())
        return subprocess.run([LXD_NODE, "backup", *argv], env=server.environment, stdin=terminal).returncode


def remove(server: Daemon, instances: str, volumes: str) -> None:
    """Delete instances, and volumes of the pool `fast`."""
    server.lxc("delete", "--force", *instances.split())
    for name in volumes.split():
        server.delete(f"{FAST}/volumes/custom/{name}")


@pytest.fixture(scope="module")
def web(cluster: Cluster) -> Expected:
    """The files of the running instance `web` on btrfs, which has one backup."""
    expected = launch(cluster[1], "web", "fast", "-c", "user.role=front")
    backup(cluster[2], "run", "web")
    return expected


def test_deleted_instance_returns_with_its_volume_and_privileged_devices(cluster: Cluster, directory: Path) -> None:
    server = cluster[2]
    expected = launch(server, "db", "default", "-c", "raw.lxc=lxc.console.size=auto")
    server.lxc("config", "device", "add", "db", "host", "disk", f"source={directory}/vault/keys", "path=/keys")
    server.lxc("config", "device", "add", "db", "port", "proxy", "listen=tcp:127.0.0.1:81", "connect=tcp:127.0.0.1:80")
    before = server.get("/1.0/instances/db")
    backup(server, "run", "db")
    server.lxc("delete", "--force", "db")

    assert "--keep-volumes" in refused(server, "restore", "db")
    server.lxc("storage", "volume", "delete", "default", "db-data")
    backup(server, "restore", "db")

    after = server.get("/1.0/instances/db")
    assert (after["location"], after["devices"]) == ("m1", before["devices"])
    assert after["config"]["raw.lxc"] == before["config"]["raw.lxc"]
    assert server.get("/1.0/storage-pools/default/volumes/custom/db-data")["config"]["user.note"] == "kept"
    check(server, "db", expected)

    shell(server, "db", "echo late > /data/late; echo late > /srv/late")
    server.lxc("config", "set", "db", "user.late=true")
    assert "stop it first" in refused(server, "restore", "db", "--replace")
    server.lxc("stop", "--force", "db")
    server.lxc("config", "set", "db", "security.protection.delete=true")
    assert "is protected" in refused(server, "restore", "db", "--replace")
    server.lxc("config", "unset", "db", "security.protection.delete")
    plan = backup(server, "restore", "db", "--replace", "--dry-run")
    assert plan.splitlines()[1:] == [
        "  Overwrite instance db of project default on m1, after taking a snapshot",
        "  Overwrite volume default/db-data of project default on m1, after taking a snapshot",
        "    Warning: This is a different volume from the one in the backup, although it has the same name",
    ]
    assert answer(server, "n", "restore", "db", "--replace") == 130
    assert server.get("/1.0/instances/db/snapshots") == []
    assert answer(server, "y", "restore", "db", "--replace") == 0
    assert not {"user.late", "volatile.apply_template"} & server.get("/1.0/instances/db")["config"].keys()
    check(server, "db", expected)

    (kept,) = server.get("/1.0/instances/db/snapshots?recursion=1")
    assert kept["expires_at"] > kept["created_at"]
    server.lxc("stop", "--force", "db")
    server.lxc("restore", "db", kept["name"])
    server.lxc("storage", "volume", "restore", "default", "db-data", kept["name"])
    server.lxc("start", "db")
    assert shell(server, "db", "cat /data/late /srv/late") == "late\nlate"
    server.lxc("delete", "--force", "db")
    server.lxc("storage", "volume", "delete", "default", "db-data")


def launch_group(server: Daemon, name: str, pool: str) -> tuple[str, str]:
    """Start NAME-a and NAME-b, which has the higher priority, on m1 with the volume NAME at /data."""
    server.lxc("storage", "volume", "create", pool, name, "--target", "m1")
    for priority, one in enumerate((f"{name}-a", f"{name}-b")):
        server.lxc("init", "busybox", one, "--target", "m1", "-s", pool, "-c", f"boot.autostart.priority={priority}")
        server.lxc("storage", "volume", "attach", pool, name, one, "data", "/data")
        server.lxc("start", one)
        shell(server, one, f"echo {one} > /own; echo {one} >> /data/all")
    return f"{name}-a", f"{name}-b"


def check_group(server: Daemon, names: dict[str, str]) -> None:
    """Start the restored instances of `launch_group`, given with their saved names, and check their files."""
    server.lxc("start", *names)
    for name, saved in names.items():
        assert shell(server, name, "cat /own /data/all").split() == [saved, *names.values()]


def test_deleted_group_returns_with_one_command(cluster: Cluster, directory: Path) -> None:
    server = cluster[2]
    first, second = launch_group(server, "pair", "fast")
    assert backup(server, "run", second, first).count("Backed up") == 1
    assert (status_of(server, first)["group"], len(backups_of(server, "fast/pair"))) == ([second], 2)
    remove(server, f"{first} {second}", "pair")

    assert f"in this order: {second}, {first}" in backup(server, "restore", first)

    check_group(server, {first: first, second: second})
    remove(server, f"{first} {second}", "pair")


@pytest.mark.release
def test_each_instance_of_a_group_shows_its_own_files(cluster: Cluster) -> None:
    server = cluster[2]
    first, second = launch_group(server, "look", "fast")
    for name in (first, second):
        shell(server, name, f"mkdir /only && dd if=/own of=/only/{name} bs=1M seek=3")  # Sparse files are kept apart.
    backup(server, "run", first)
    for name in (first, second):
        url = f"{BACKUPS}/{backups_of(server, name)[0]['id']}"
        assert [entry["name"] for entry in server.get(f"{url}/directory?path=/only")["entries"]] == [name]
        for path, words in (("/own", [name]), (f"/only/{name}", [name]), ("/data/all", [first, second])):
            assert server.request("GET", f"{url}/files?path={path}")[2].lstrip(b"\0").decode().split() == words
    remove(server, f"{first} {second}", "look")


@pytest.mark.release
@pytest.mark.parametrize("pool", ["fast", "default"])
def test_group_is_restored_in_place_in_part_and_as_a_copy(cluster: Cluster, pool: str) -> None:
    server = cluster[2]
    name = f"team{pool}"
    first, second = launch_group(server, name, pool)
    backup(server, "run", first)
    shell(server, second, "echo late > /own; echo late > /data/all")
    assert f"{second}\n" in backup(server, "test", second, "--", "cat", "/own")
    backup(server, "restore", second, "--file", "/own", "--file-to", "/data/own")
    assert shell(server, first, "cat /data/own") == second

    backup(server, "restore", second, "--name", "c", "--target", "m2")
    check_group(server, {f"c-{first}": first, "c": second})
    server.lxc("delete", "--force", "c", f"c-{first}")

    server.lxc("delete", "--force", first)
    assert f'"{second}" of the same backup exists' in refused(server, "restore", first)
    assert "stop it first" in refused(server, "restore", first, "--replace")
    backup(server, "restore", first, "--keep-volumes")
    assert shell(server, second, "cat /own /data/all") == "late\nlate"

    server.lxc("stop", "--force", second)
    server.lxc("init", "--empty", "joined", "--target", "m1")
    server.lxc("storage", "volume", "attach", pool, name, "joined", "/data")
    assert "is now used by joined" in refused(server, "restore", first, "--replace")
    server.lxc("delete", "joined")
    backup(server, "restore", first, "--replace")
    check_group(server, {first: first, second: second})

    server.lxc("config", "device", "remove", second, "data")
    server.lxc("stop", "--force", first)
    assert f"{second} no longer shares" in backup(server, "restore", first, "--replace")
    backup(server, "delete", "--yes", backups_of(server, second)[0]["id"])
    assert backups_of(server, first) == []
    server.lxc("delete", "--force", first, second)
    for volume in (name, f"c-{name}"):
        server.lxc("storage", "volume", "delete", pool, volume)


@pytest.mark.release
@pytest.mark.parametrize("step", ["staged", "decided"])
def test_killed_daemon_leaves_no_half_of_a_group(cluster: Cluster, step: str) -> None:
    server = cluster[1]
    first, second = launch_group(server, step, "fast")
    backup(server, "run", first)
    shell(server, second, "echo late > /own; echo late > /data/all")
    server.lxc("delete", "--force", first)
    server.lxc("stop", "--force", second)
    with at(server, step) as held:
        server.request("POST", f"{BACKUPS}/{backups_of(server, first)[0]['id']}/restore", {"replace": True})
        within(60, "the step is reached", held.read_text)
        server.kill()
    server.start().wait_ready()
    within(30, "the restore is concluded", lambda: not list(server.mounted.glob("notes/backup-restores/*")))
    if step == "decided":
        check_group(server, {first: first, second: second})
        server.lxc("delete", "--force", first)
    else:
        assert f"/1.0/instances/{first}" not in server.get("/1.0/instances")
        server.lxc("start", second)
        assert shell(server, second, "cat /own /data/all") == "late\nlate"
    remove(server, second, step)


@pytest.mark.release
@pytest.mark.parametrize("step", ["staged", "decided", "replace"])
def test_stack_runs_with_the_old_or_the_restored_data_after_a_killed_daemon(cluster: Cluster, step: str) -> None:
    server = cluster[1]
    stack = f"whole-{step}"
    names = launch_group(server, stack, "fast")
    for name in names:
        server.lxc("config", "set", name, f"stack.name={stack}", "boot.host_shutdown_timeout=1")
    backup(server, "run", stack)
    for name in names:
        shell(server, name, "echo late > /own; echo late > /data/all")
    url = f"{BACKUPS}/{backups_of(server, stack)[0]['id']}/restore"
    with at(server, step) as held:
        server.request("POST", url, {"stack": True, "replace": True})
        within(60, "the step is reached", held.read_text)
        server.kill()
    server.start().wait_ready()
    within(60, "the restore is concluded", lambda: not list(server.mounted.glob("notes/backup-restores/*")))
    for name in names:
        expected = ["late", "late"] if step == "staged" else [name, *names]
        assert shell(server, name, "cat /own /data/all").split() == expected
    first, second = (server.get(f"/1.0/instances/{name}")["last_used_at"] for name in names)
    assert second < first
    remove(server, " ".join(names), stack)


@pytest.mark.release
def test_editor_of_one_instance_cannot_back_up_its_group(cluster: Cluster, tmp_path: Path) -> None:
    server = cluster[1]
    first, second = launch_group(server, "duo", "fast")
    id = server.post(BACKUPS, {"name": first})["metadata"]["backups"][0]
    client = Client.generate(tmp_path / "single")
    permissions = [
        {"entity_type": "instance", "url": f"/1.0/instances/{first}?project=default", "entitlement": one}
        for one in ("can_view", "can_edit", "can_manage_backups")
    ]
    server.post("/1.0/auth/groups", {"name": "single", "permissions": permissions})
    server.post("/1.0/auth/identities/tls", {"name": "single", "certificate": client.pem, "groups": ["single"]})
    for url, body in ((BACKUPS, {"name": first}), (f"{BACKUPS}/{id}/restore", {})):
        with pytest.raises(ApiError, match="not authorized"):
            client.call(server, "POST", url, body)
    with pytest.raises(ApiError, match=f'instance "{second}"'):
        client.call(server, "PATCH", f"/1.0/instances/{first}", {"config": {"backups.schedule": "@hourly"}})
    client.call(server, "PATCH", f"/1.0/instances/{first}", {"config": {"backups.schedule": "@never"}})
    remove(server, f"{first} {second}", "duo")


@pytest.mark.release
def test_group_is_captured_at_one_moment_and_counts_towards_limits_as_a_whole(cluster: Cluster) -> None:
    server = cluster[1]
    first, second = launch_group(server, "race", "fast")
    for name in (first, second):
        count = f"i=0; while :; do i=$((i+1)); echo $i >> /count; echo $i >> /data/{name}; done"
        shell(server, name, f"setsid sh -c '{count}' < /dev/null > /dev/null 2>&1 &")
    backup(server, "run", first)
    remove(server, f"{first} {second}", "race")
    config = {"features.profiles": "false", "restricted": "true", "limits.instances": "1"}
    server.post("/1.0/projects", {"name": "tight", "config": config})
    assert "maximum" in refused(server, "restore", first, "--target-project", "tight")
    assert server.get("/1.0/projects/tight")["used_by"] == []
    server.patch("/1.0/projects/tight", {"config": config | {"limits.instances": "2"}})

    backup(server, "restore", first, "--target-project", "tight")

    for name in (first, second):
        server.lxc("start", name, "--project", "tight")
        own, shared = map(int, shell(server, name, f"wc -l < /count; wc -l < /data/{name}", "tight").split())
        assert 0 < shared <= own <= shared + 1
    server.lxc("delete", "--force", first, second, "--project", "tight")
    server.lxc("storage", "volume", "delete", "fast", "race", "--project", "tight")


@pytest.mark.release
def test_backups_follow_renamed_objects_and_tell_equal_names_apart(cluster: Cluster) -> None:
    server = cluster[1]
    for member in ("m1", "m2"):
        server.lxc("storage", "volume", "create", "default", "twin", "--target", member)
        (cluster[int(member[1])].mounted / "storage-pools/default/custom/default_twin/origin").write_text(member)
    server.lxc("init", "--empty", "first", "--target", "m1")
    server.lxc("storage", "volume", "attach", "default", "twin", "first", "/data")
    backup(server, "run", "first")
    backup(server, "run", "default/twin", "--target", "m2")
    assert "each had a volume" in refused(server, "restore", "default/twin", "--replace")
    backup(server, "restore", "default/twin", "--replace", "--target", "m1")
    assert (server.mounted / "storage-pools/default/custom/default_twin/origin").read_text() == "m1"

    server.lxc("rename", "first", "second")
    server.lxc("storage", "volume", "rename", "default", "twin", "single", "--target", "m1")
    server.lxc("init", "--empty", "first")
    (server.mounted / "storage-pools/default/custom/default_single/origin").unlink()
    assert "has no backup" in refused(server, "restore", "first", "--replace")
    assert "is not on m2" in refused(server, "restore", "second", "--replace", "--target", "m2")
    assert "is not on @other" in refused(server, "restore", "second", "--replace", "--target", "@other")
    backup(server, "restore", "second", "--replace", "--target", "@default", "--dry-run")
    backup(server, "restore", "second", "--replace", "--target", "m1")
    assert server.get("/1.0/instances/second")["devices"]["twin"]["source"] == "single"
    assert (server.mounted / "storage-pools/default/custom/default_single/origin").read_text() == "m1"
    server.lxc("delete", "first", "second")
    for name in ("single", "twin"):
        server.lxc("storage", "volume", "delete", "default", name)


@pytest.mark.release
@pytest.mark.parametrize("way", ["deleted", "moved"])
def test_backups_do_not_pass_to_the_instance_that_has_an_earlier_name(cluster: Cluster, way: str) -> None:
    server = cluster[1]
    retired = f"{way}-old"
    server.lxc("init", "--empty", way, "--config", "user.generation=old")
    backup(server, "run", way)
    server.lxc("rename", way, retired)
    server.lxc("init", "--empty", way)
    if way == "moved":
        server.post("/1.0/projects", {"name": "attic", "config": {"features.profiles": "false"}})
        server.lxc("move", retired, retired, "--target-project", "attic")
        server.lxc("delete", retired, "--project", "attic")
    else:
        server.lxc("delete", retired)

    assert "has no backup" in refused(server, "restore", way, "--replace")
    backup(server, "restore", retired)
    assert server.get(f"/1.0/instances/{retired}")["config"]["user.generation"] == "old"
    server.lxc("delete", way, retired)


@pytest.mark.release
def test_files_go_into_a_new_object_of_the_same_name_only_on_request(cluster: Cluster) -> None:
    server = cluster[1]
    note = server.mounted / "storage-pools/default/custom/default_reused/note"

    def create(text: str) -> None:
        server.lxc("storage", "volume", "create", "default", "reused", "--target", "m1")
        server.lxc("init", "--empty", "reused", "--target", "m1")
        server.lxc("storage", "volume", "attach", "default", "reused", "reused", "/data")
        note.write_text(text)

    def delete() -> None:
        server.lxc("delete", "reused")
        server.lxc("storage", "volume", "delete", "default", "reused")

    create("old")
    backup(server, "run", "reused")
    delete()
    assert "Restore the whole instance first" in refused(server, "restore", "reused", "--file", "/data/note")
    backup(server, "restore", "reused")
    note.unlink()
    backup(server, "restore", "reused", "--file", "/data/note")
    assert note.read_text() == "old"
    assert "different instance" not in backup(server, "restore", "reused", "--replace", "--dry-run")
    delete()

    create("new")
    assert "This is a different instance" in backup(server, "restore", "reused", "--replace", "--dry-run")
    for name, path in (("reused", "/data/note"), ("default/reused", "/note")):
        note.write_text("new")
        assert "anyway" in refused(server, "restore", name, "--file", path)
        assert note.read_text() == "new"
        assert "This is a different" in backup(server, "restore", name, "--file", path, "--name", "reused")
        assert note.read_text() == "old"
    delete()


@pytest.mark.release
def test_copy_goes_to_another_member_project_and_driver(cluster: Cluster, web: Expected) -> None:
    server = cluster[1]
    server.post("/1.0/projects", {"name": "other"})
    where = ("--target", "m2", "--target-project", "other", "--storage", "default")
    backup(server, "restore", "web", "--name", "copy", *where)

    copy = server.get("/1.0/instances/copy?project=other")
    assert (copy["location"], copy["config"]["user.role"]) == ("m2", "front")
    assert copy["devices"]["data"] | {"path": ""} == {
        "type": "disk",
        "pool": "default",
        "source": "copy-web-data",
        "path": "",
    }
    check(server, "copy", web, "other")


@pytest.mark.release
def test_copy_obeys_a_strict_placement_group(cluster: Cluster) -> None:
    server = cluster[2]
    server.post("/1.0/placement-groups", {"name": "apart", "config": {"policy": "spread", "rigor": "strict"}})
    server.lxc("init", "--empty", "left", "--target", "m1", "-c", "placement.group=apart")
    backup(server, "run", "left")
    assert "strict placement group" in refused(server, "restore", "left", "--name", "right", "--target", "m1")
    backup(server, "restore", "left", "--name", "right")
    assert server.get("/1.0/instances/right")["location"] == "m2"
    assert "strict placement group" in refused(server, "restore", "left", "--name", "third")
    server.lxc("delete", "left")
    backup(server, "restore", "left", "--target", "m2")  # The original may have only one member left.
    server.lxc("delete", "left", "right")


@pytest.mark.release
def test_one_volume_is_restored_from_its_instances_backup(cluster: Cluster, web: Expected) -> None:
    server = cluster[2]
    assert "exists" in refused(server, "restore", "fast/web-data")
    assert "used by running" in refused(server, "restore", "fast/web-data", "--replace")
    backup(server, "restore", "fast/web-data", "--name", "again")
    server.lxc("storage", "volume", "attach", "fast", "again", "web", "/mnt")
    GuestFiles(server, "web", "/mnt").check(web["/data"])
    server.lxc("storage", "volume", "detach", "fast", "again", "web")
    backup(server, "restore", "fast/web-data", "--name", "again", "--replace")
    server.lxc("storage", "volume", "attach", "fast", "again", "web", "/mnt")
    GuestFiles(server, "web", "/mnt").check(web["/data"])
    server.lxc("storage", "volume", "detach", "fast", "again", "web")
    server.lxc("storage", "volume", "delete", "fast", "again")


@pytest.mark.slow
def test_single_files_return_into_the_running_instance(cluster: Cluster, web: Expected) -> None:
    server = cluster[2]
    before = shell(server, "web", "cat /data/split; stat -c '%u %g %a' /data/split")
    shell(server, "web", "rm /data/split; echo other > /data/other")
    backup(server, "restore", "web", "--file", "/data/split")
    assert shell(server, "web", "cat /data/split; stat -c '%u %g %a' /data/split") == before
    assert shell(server, "web", "cat /data/other") == "other"

    backup(server, "restore", "web", "--file", "/", "--file-to", "/old")
    GuestFiles(server, "web", "/old/data").check(web["/data"])
    assert "has no /absent" in refused(server, "restore", "web", "--file", "/absent")
    assert "parent directory" in refused(server, "restore", "web", "--file", "/srv/split", "--file-to", "/no/such")


@pytest.mark.slow
def test_instance_and_volume_are_captured_at_one_moment(cluster: Cluster) -> None:
    """A writer counts first in the root disk, on `dir`, and then in the volume, on btrfs."""
    server = cluster[1]
    server.lxc("launch", "busybox", "counter", "--target", "m1")
    server.lxc("storage", "volume", "create", "fast", "counts", "--target", "m1")
    server.lxc("storage", "volume", "attach", "fast", "counts", "counter", "/data")
    count = "while true; do echo >> /count; echo >> /data/count; done"
    shell(server, "counter", f"touch /data/count; setsid sh -c '{count}' < /dev/null > /dev/null 2>&1 &")
    within(30, "the writer has begun", lambda: shell(server, "counter", "wc -l < /data/count") != "0")
    backup(server, "run", "counter")
    server.lxc("delete", "--force", "counter")

    compare = (
        'a=$(wc -l < /count); b=$(wc -l < /data/count); test "$b" -gt 0 && echo ahead=$((a - b)) && ls /sys/class/net'
    )
    output = backup(server, "test", "counter", "--", "sh", "-c", compare).split()
    assert output[0] in ("ahead=0", "ahead=1")
    assert "eth0" not in output
    timeout = f"--timeout={scaled_timeout(3):.0f}"
    assert "status 3: broken" in refused(server, "test", "counter", timeout, "--", "sh", "-c", "echo broken; exit 3")
    assert not [url for url in server.get("/1.0/instances") + server.get(f"{FAST}/volumes") if "restore-test" in url]
    server.lxc("storage", "volume", "delete", "fast", "counts")


@pytest.mark.release
def test_backup_after_a_move_adds_only_the_changes(cluster: Cluster) -> None:
    server = cluster[1]
    server.lxc("init", "busybox", "mover", "--target", "m1", "--storage", "fast")
    server.lxc("file", "push", "-", "mover/random", stdin=os.urandom(8 << 20))
    backup(server, "run", "mover")
    server.lxc("move", "mover", "--target", "m2")
    backup(server, "run", "mover")
    second, first = backups_of(server, "mover")
    assert (first["location"], second["location"]) == ("m1", "m2")
    assert first["added"] > 8 << 20
    assert second["added"] < 1 << 20
    server.lxc("delete", "mover")


def test_restic_alone_restores_the_files(cluster: Cluster, web: Expected, directory: Path, tmp_path: Path) -> None:
    saved = backups_of(cluster[1], "web")[-1]  # Other tests add newer ones.
    vault = directory / "vault"
    restic(vault, "restore", "latest", "--tag", f"backup={saved['id']},part=files", "--target", str(tmp_path))
    assert (tmp_path / "volume-web-data/split").read_text() == (tmp_path / "instance/rootfs/srv/split").read_text()
    assert b"sparse" in restic(
        vault, "dump", "latest", "--tag", f"backup={saved['id']},part=sparse-instance", "sparse.tar"
    )
    manifest = restic(vault, "dump", "latest", "--tag", f"backup={saved['id']},part=manifest", "manifest.json")
    assert json.loads(manifest)["instance"]["own"]["config"]["user.role"] == "front"


@pytest.mark.slow
def test_retention_expires_backups_and_pruning_frees_their_data(cluster: Cluster, directory: Path) -> None:
    server = cluster[2]
    keep = {"keep.last": "2", "keep.daily": "0", "keep.weekly": "0", "keep.monthly": "0"}
    short = add_target(server, "short", directory / "short", **keep)
    server.lxc("init", "--empty", "rotating", "--target", "m2")
    for _ in range(3):
        server.lxc("file", "push", "-", "rotating/random", stdin=os.urandom(2 << 20))
        backup(server, "run", "rotating", "--to", "short")
    newest, older = backups_of(server, "rotating")

    def size() -> int:
        return sum(path.stat().st_size for path in short.glob("data/*/*")) >> 20

    assert size() == 6
    backup(server, "target", "prune", "short")
    assert size() == 4
    backup(server, "delete", "--yes", older["id"])
    assert size() == 2
    server.lxc("delete", "rotating")
    backup(server, "target", "prune", "short")
    assert backups_of(server, "rotating") == [newest]

    backup(server, "target", "remove", "--yes", "short")
    assert backups_of(server, "rotating") == []
    server.post(TARGETS, {"name": "short", "location": str(short), "key": KEY})
    assert backups_of(server, "rotating") == [newest]
    backup(server, "target", "remove", "--yes", "short")


@pytest.mark.slow
@pytest.mark.slow
def test_restore_needs_the_permissions_for_volumes(cluster: Cluster, web: Expected, tmp_path: Path) -> None:
    server = cluster[1]
    client = Client.generate(tmp_path / "editor")
    entitlements = ("can_view", "instance_manager")
    permissions = [
        {"entity_type": "project", "url": "/1.0/projects/default", "entitlement": one} for one in entitlements
    ]
    server.post("/1.0/auth/groups", {"name": "editors", "permissions": permissions})
    server.post("/1.0/auth/identities/tls", {"name": "editor", "certificate": client.pem, "groups": ["editors"]})
    url = f"{BACKUPS}/{backups_of(server, 'web')[0]['id']}/restore"
    client.call(server, "POST", url, {"path": "/srv/split", "dry_run": True})
    for path, destination in (("/data/split", "/srv/x"), ("/srv/split", "/data/x"), ("/", "/old")):
        with pytest.raises(ApiError, match="needs can_edit_storage_volumes"):
            client.call(server, "POST", url, {"path": path, "destination": destination})

    server.post(f"{FAST}/volumes/custom?target=m1", {"name": "cache", "config": {"backups.schedule": "@never"}})
    server.lxc("init", "--empty", "cached", "--target", "m1")
    server.lxc("storage", "volume", "attach", "fast", "cache", "cached", "/cache")
    id = server.post(BACKUPS, {"name": "cached"})["metadata"]["backups"][0]
    with pytest.raises(ApiError, match="takes can_create_storage_volumes"):
        client.call(server, "POST", f"{BACKUPS}/{id}/restore", {"name": "other"})
    remove(server, "cached", "cache")


def test_tenant_sees_and_restores_only_its_own_backups(cluster: Cluster, web: Expected, tmp_path: Path) -> None:
    server = cluster[2]
    project = {"name": "tenant", "config": {"features.images": "false", "features.profiles": "false"}}
    server.post("/1.0/projects", project)
    server.lxc("init", "busybox", "plain", "--project", "tenant", "--target", "m1")
    server.lxc("init", "--empty", "mighty", "--project", "tenant", "-c", "security.privileged=true")
    backup(server, "run", "--project", "tenant")
    server.lxc("delete", "plain", "mighty", "--project", "tenant")
    server.lxc("project", "set", "tenant", "restricted=true")
    client = Client.generate(tmp_path / "tenant").trust(cluster.members, ["tenant"])

    own = {one["name"]: one["id"] for one in client.call(server, "GET", f"{BACKUPS}?recursion=1&all-projects=true")}
    assert own.keys() == {"plain", "mighty"}
    client.lxc(server, "remote", "add", "corp", server.address, "--accept-certificate")
    restore = [*host_of(server).enter, str(LXD_NODE), "backup", "restore", "corp:plain"]
    subprocess.run(restore, env=server.environment | {"LXD_CONF": str(client.pair.parent)}, check=True)
    client.call(server, "PUT", "/1.0/instances/plain/state?project=tenant", {"action": "start"})
    subjects = client.call(server, "GET", "/1.0/backup-status?all-projects=true")["subjects"]
    assert [one["name"] for one in subjects] == ["plain"]
    foreign = backups_of(server, "web")[0]["id"]
    hourly = {"config": {"backups.schedule": "@hourly"}}
    client.call(server, "PATCH", "/1.0/instances/plain?project=tenant", {"config": {"backups.schedule": "@never"}})
    server.patch("/1.0/projects/tenant", {"config": {"backups.schedule": "0 0 29 2 *"}})
    for method, path, body, message in (
        ("PATCH", "/1.0/instances/plain", hourly, "restricted.backups"),
        ("POST", f"{FAST}/volumes/custom", {"name": "often", **hourly}, "restricted.backups"),
        ("PATCH", "/1.0/projects/tenant", hourly, "not authorized"),
        ("POST", f"{BACKUPS}/{own['mighty']}/restore", {}, "Privileged containers are forbidden"),
        ("POST", f"{BACKUPS}/{own['plain']}/restore", {"project": "default"}, "not authorized"),
        ("POST", f"{BACKUPS}/{foreign}/restore", {}, "Backup not found"),
        ("POST", BACKUPS, {"name": "plain"}, "restricted.backups"),
        ("DELETE", f"{BACKUPS}/{own['plain']}", None, "not authorized"),
        ("GET", TARGETS, None, "not authorized"),
    ):
        with pytest.raises(ApiError, match=message):
            client.call(server, method, f"{path}?project=tenant", body)

    server.lxc("delete", "--force", "plain", "--project", "tenant")
    server.delete(client.url)
    server.delete("/1.0/projects/tenant")
    server.post("/1.0/projects", project)
    successor = Client.generate(tmp_path / "successor").trust(cluster.members, ["tenant"])
    assert successor.call(server, "GET", f"{BACKUPS}?project=tenant") == []
    with pytest.raises(ApiError, match="Backup not found"):
        successor.call(server, "POST", f"{BACKUPS}/{own['plain']}/restore?project=tenant", {})
    backup(server, "restore", "plain", "--project", "tenant")
    server.lxc("delete", "plain", "--project", "tenant")


@pytest.mark.slow
def test_tenant_takes_turns_and_holds_up_no_other_project(cluster: Cluster, image: bytes, tmp_path: Path) -> None:
    server = cluster[1]
    allowed = {"restricted": "true", "restricted.backups": "allow", "restricted.snapshots": "allow"}
    for project in ("blue", "green"):
        server.post("/1.0/projects", {"name": project, "config": allowed | {"features.profiles": "false"}})
        server.lxc("image", "copy", "busybox", "local:", "--target-project", project, "--alias", "busybox")
        server.lxc("init", "busybox", "c1", "--project", project, "--target", "m1")
    server.post(f"{FAST}/volumes/custom?project=blue&target=m1", {"name": "v"})
    client = Client.generate(tmp_path / "tenant").trust(cluster.members, ["blue", "green"])
    saved = client.call(server, "POST", f"{BACKUPS}?project=blue", {"name": "c1"})["metadata"]["backups"][0]

    def start(path: str, body: object) -> str:
        return "/1.0/operations/" + str(client.call(server, "POST", f"{path}?project=blue", body, wait=False)["id"])

    def cancel(operation: str) -> None:
        server.delete(operation)
        assert server.get(f"{operation}/wait")["status"] == "Cancelled"

    test = start(f"{BACKUPS}/{saved}/test", {"command": "sleep 3000", "timeout": 3600})
    wait_for_progress(server, test, "Running the command")
    for project in ("blue", "green"):
        backup(server, "run", "c1", "--project", project)
    cancel(test)

    server.patch(f"{TARGETS}/vault", {"config": {"limits.download": "10kbit"}})
    slow = [start(f"{BACKUPS}/{saved}/restore", {"path": "/bin/busybox"}) for _ in range(4)]
    for operation in slow:
        wait_for_progress(server, operation, "Restoring")
    server.patch(f"{TARGETS}/vault", {"config": {"limits.download": ""}})
    for path, body in (
        (f"{BACKUPS}/{saved}/restore", {"name": "c2"}),
        ("/1.0/instances", {"name": "c2", "source": {"type": "copy", "source": "c1"}}),
        ("/1.0/instances/c1/rebuild", {"source": {"type": "image", "alias": "busybox"}}),
        ("/1.0/instances/c1/backups", {}),
        ("/1.0/instances/c1/snapshots", {}),
        ("/1.0/images", {"source": {"type": "instance", "name": "c1"}}),
        ("/1.0/images", image),
        (f"{FAST}/volumes/custom", {"name": "w", "source": {"type": "copy", "name": "v"}}),
        (f"{FAST}/volumes/custom/v/backups", {}),
    ):
        operation = start(path, body)
        within(30, f"{path} waits", lambda operation=operation: server.get(operation)["metadata"] == WAITING)
        cancel(operation)
    waiting = start("/1.0/instances/c1/snapshots", {})
    client.call(server, "POST", "/1.0/instances/c1/snapshots?project=green", {})
    server.post("/1.0/instances/c1/snapshots?project=blue", {})
    assert server.get(waiting)["metadata"] == WAITING
    for operation in slow:
        cancel(operation)
    assert server.get(f"{waiting}/wait")["status"] == "Success"
    server.delete(client.url)
    for project in ("blue", "green"):
        server.call("DELETE", f"/1.0/projects/{project}?force=true")


@pytest.mark.release
def test_status_follows_schedules_and_their_overrides(cluster: Cluster, web: Expected) -> None:
    server = cluster[2]
    assert "There is no schedule" in refused(server, "status")
    server.lxc("storage", "volume", "create", "default", "loose", "--target", "m2")
    server.lxc("profile", "create", "scratch")
    server.lxc("profile", "set", "scratch", "backups.schedule=@never")
    server.lxc("init", "--empty", "temporary", "-p", "default", "-p", "scratch")
    server.lxc("config", "set", "backups.schedule", "@yearly")
    try:
        assert "volume default/loose" in refused(server, "status")
        assert status_of(server, "temporary")["status"] == "Excluded"
        with pytest.raises(ValueError, match="not enough values"):  # It is backed up with its instance.
            status_of(server, "web-data")
        output = backup(server, "run")
        assert "temporary" not in output
        assert "image default/" in output
        assert output.splitlines()[-1].startswith("Backed up the configuration")
        backup(server, "status")
        server.lxc("project", "set", "default", "backups.schedule=@monthly")
        assert status_of(server, "loose")["schedule"] == "@monthly"
        assert b"12 times" in server.lxc("config", "set", "web", "backups.schedule=* * * * *", check=False).stderr
    finally:
        server.lxc("config", "unset", "backups.schedule")
        server.lxc("project", "unset", "default", "backups.schedule")


def test_key_appears_in_no_response_history_or_log(cluster: Cluster, web: Expected) -> None:
    server = cluster[1]
    for path in (f"{TARGETS}?recursion=1", "/1.0/history", "/1.0/operations?recursion=1", "/1.0"):
        assert KEY not in json.dumps(server.get(path))
    assert "backup-targets" in json.dumps(server.get("/1.0/history?object=/1.0/backup-targets/vault"))
    assert KEY not in json.dumps(server.get("/1.0/history?object=/1.0/backup-targets/vault"))
    assert not any(KEY in member.output() for member in cluster.members)
    within(30, "no temporary volume is left", lambda: not list(server.mounted.glob("storage-pools/*/images/.scratch*")))


@pytest.mark.release
def test_huge_sparse_files_with_any_name_fit_into_their_small_volume(cluster: Cluster) -> None:
    server = cluster[1]
    server.lxc("launch", "busybox", "hollow", "--target", "m1")
    server.lxc("storage", "volume", "create", "fast", "small", "size=16MiB", "--target", "m1")
    server.lxc("storage", "volume", "attach", "fast", "small", "hollow", "/data")
    create = r"""
        cd /data; mkdir 'a[b]*'; echo plain > 'a[b]*/xy'
        for name in 'a[b]*/x?' '-v\n' "$(printf 'line\nbreak\377')" '$HOME '; do
            echo end | dd of="./$name" bs=1M seek=1000000 2> /dev/null
        done
        ln -s "$(printf 'latin\351')" link
        echo end | dd of=/lastlog bs=1M seek=1000000 2> /dev/null
    """
    files = "find . /lastlog -type f -exec stat -c '%n %s' {} ';' -exec tail -c 4 {} ';'"
    describe = f"cd /data; (readlink link; {files}) | sort | md5sum"
    shell(server, "hollow", create)
    before = shell(server, "hollow", describe)
    backup(server, "run", "hollow")
    server.lxc("delete", "--force", "hollow")
    backup(server, "restore", "hollow", "--replace")
    server.lxc("start", "hollow")
    assert shell(server, "hollow", describe) == before
    backup(server, "restore", "hollow", "--file", "/data/a[b]*/x?", "--file-to", "/data/again")
    assert shell(server, "hollow", "tail -c 4 /data/again; du -sm /data | cut -f1").split() == ["end", "1"]
    shell(server, "hollow", "d=/$(printf %0250d 0); mkdir -p /data$d$d$d$d; mv /data/again /data$d$d$d$d")
    assert "of holes in sparse files" in refused(server, "run", "hollow")
    server.lxc("delete", "--force", "hollow")
    server.lxc("storage", "volume", "delete", "fast", "small")


@pytest.mark.release
def test_block_volume_returns_on_another_driver(cluster: Cluster) -> None:
    server = cluster[1]
    server.lxc("storage", "volume", "create", "fast", "disk", "size=64MiB", "--type=block", "--target", "m1")
    data = os.urandom(1 << 20)
    with (server.mounted / "storage-pools/fast/custom/default_disk/root.img").open("r+b") as disk:
        disk.seek(32 << 20)
        disk.write(data)
    backup(server, "run", "fast/disk")
    backup(server, "restore", "fast/disk", "--storage", "default")

    assert server.get("/1.0/storage-pools/default/volumes/custom/disk")["content_type"] == "block"
    restored = server.mounted / "storage-pools/default/custom/default_disk/root.img"
    assert restored.read_bytes() == bytes(32 << 20) + data + bytes(31 << 20)
    assert restored.stat().st_blocks * 512 < 2 << 20
    for pool in ("fast", "default"):
        server.lxc("storage", "volume", "delete", pool, "disk")


@pytest.mark.release
def test_restore_that_a_crash_interrupts_leaves_nothing_and_can_be_repeated(cluster: Cluster) -> None:
    server = cluster[1]
    expected = launch(server, "crash", "fast")
    server.lxc("file", "push", "-", "crash/random", stdin=os.urandom(4 << 20))
    backup(server, "run", "crash")
    server.lxc("delete", "--force", "crash")
    server.lxc("storage", "volume", "delete", "fast", "crash-data")

    server.patch(f"{TARGETS}/vault", {"config": {"limits.download": "2Mbit"}})
    server.request("POST", f"{BACKUPS}/{backups_of(server, 'crash')[0]['id']}/restore", {})
    within(60, "the volume has arrived", lambda: server.get("/1.0/instances/crash"))
    server.kill()
    server.start().wait_ready()
    server.patch(f"{TARGETS}/vault", {"config": {"limits.download": ""}})
    within(30, "the instance is gone", lambda: "/1.0/instances/crash" not in server.get("/1.0/instances"))
    within(30, "the volume is gone", lambda: not list(server.mounted.glob("storage-pools/fast/*/*crash*")))

    within(30, "its name is free", lambda: not server.command("backup", "restore", "crash", check=False).returncode)
    check(server, "crash", expected)
    server.lxc("delete", "--force", "crash")
    server.lxc("storage", "volume", "delete", "fast", "crash-data")


@pytest.mark.slow
@pytest.mark.parametrize("step", ["staged", "decided", "replace"])
@pytest.mark.parametrize("before", ["stop", "delete"])
@pytest.mark.ci_cases("stop-decided")
def test_killed_daemon_leaves_the_old_or_the_restored_data(cluster: Cluster, before: str, step: str) -> None:
    server = cluster[1]
    name = f"{before}-{step}"
    expected = launch(server, name, "fast", "-c", "security.protection.delete=" + str(before == "delete"))
    backup(server, "run", name)
    id = backups_of(server, name)[0]["id"]
    shell(server, name, "echo late > /data/late; echo late > /srv/late")
    server.lxc("config", "set", name, "user.late=true", "security.protection.delete=false")
    server.lxc(before, "--force", name)
    with at(server, step) as held:
        server.request("POST", f"{BACKUPS}/{id}/restore", {"replace": True})
        within(60, "the step is reached", held.read_text)
        server.kill()
    server.start().wait_ready()
    snapshots = f"{FAST}/volumes/custom/{name}-data/snapshots"
    if step != "staged":
        check(server, name, expected)  # The start waits for the recovery.
        assert "user.late" not in server.get(f"/1.0/instances/{name}")["config"]
        assert len(server.get(snapshots)) == 1
        server.lxc("config", "unset", name, "security.protection.delete")
    else:
        within(30, "the restore is rolled back", lambda: not list(server.mounted.glob("notes/backup-restores/*")))
        assert server.get(snapshots) == []
        if before == "delete":
            server.lxc("init", "busybox", name, "--target", "m1")
            server.lxc("storage", "volume", "attach", "fast", f"{name}-data", name, "/data")
        server.lxc("start", name)
        assert server.get(f"/1.0/instances/{name}/snapshots") == []
        assert shell(server, name, "ls /*/late").split() == ["/data/late", "/srv/late"][: 2 if before == "stop" else 1]
    remove(server, name, f"{name}-data")


@pytest.mark.slow
def test_restore_spares_the_volumes_of_other_instances(cluster: Cluster) -> None:
    server = cluster[1]
    for name in ("one", "two"):
        server.lxc("init", "busybox", name, "--target", "m1", "--storage", "fast")
    for volume, schedule in (("rows", ""), ("media", "@never")):
        server.post(f"{FAST}/volumes/custom?target=m1", {"name": volume, "config": {"backups.schedule": schedule}})
        server.lxc("storage", "volume", "attach", "fast", volume, "one", f"/{volume}")
    id = server.post(BACKUPS, {"name": "one"})["metadata"]["backups"][0]
    assert "Create an empty volume fast/copy-media of project default" in backup(
        server, "restore", "one", "--name=copy"
    )
    assert server.get("/1.0/instances/copy")["devices"]["media"]["source"] == "copy-media"

    agreed = server.post(f"{BACKUPS}/{id}/restore", {"replace": True, "dry_run": True})["metadata"]["plan"]
    server.lxc("storage", "volume", "detach", "fast", "rows", "one")
    server.delete(f"{FAST}/volumes/custom/rows")
    server.post(f"{FAST}/volumes/custom?target=m1", {"name": "rows"})
    server.lxc("storage", "volume", "attach", "fast", "rows", "two", "/rows")
    precious = server.mounted / "storage-pools/fast/custom/default_rows/precious"
    precious.touch()
    assert "is now used by two" in refused(server, "restore", "one", "--replace")
    named: dict[str, object] = {"replace": True, "overwrite_volumes": ["fast/rows"]}
    with pytest.raises(ApiError, match="has changed since it was shown"):
        server.post(f"{BACKUPS}/{id}/restore", named | {"plan": agreed})
    assert precious.exists()
    server.lxc("storage", "volume", "attach", "fast", "copy-rows", "one", "/later")
    server.lxc("config", "set", "one", "backups.schedule=@never", "snapshots.schedule=@weekly")
    plan = server.post(f"{BACKUPS}/{id}/restore", named | {"no_snapshot": True})["metadata"]["plan"]
    assert [change["warnings"] for change in plan] == [
        ["Volume fast/copy-rows is detached, and keeps its data", "snapshots.schedule is unset"],
        ["This is a different volume from the one in the backup, although it has the same name"],
        [],
    ]
    assert not precious.exists()
    assert server.get("/1.0/instances/one")["config"]["backups.schedule"] == "@never"
    assert server.get("/1.0/instances/one/snapshots") == []
    remove(server, "one two copy", "rows media copy-rows copy-media")


@pytest.mark.slow
def test_restore_asks_for_the_size_of_a_volume_that_was_missing(cluster: Cluster) -> None:
    server = cluster[1]
    limited = {"features.images": "false", "features.profiles": "false", "limits.disk.pool.fast": "100MiB"}
    server.post("/1.0/projects", {"name": "sized", "config": limited})
    volume = ("fast", "gone", "--project", "sized")
    server.lxc("init", "busybox", "bereft", "--target", "m1", "--project", "sized")
    server.lxc("storage", "volume", "create", *volume, "size=10MiB", "--target", "m1")
    server.lxc("storage", "volume", "attach", *volume, "bereft", "/data")
    server.lxc("project", "set", "sized", "trash.retention=1d")
    server.lxc("delete", "bereft", "--project", "sized")
    server.lxc("project", "unset", "sized", "trash.retention")
    server.lxc("storage", "volume", "delete", *volume)
    server.command("trash", "restore", "bereft", "--project", "sized")
    backup(server, "run", "bereft", "--project", "sized")
    server.lxc("delete", "bereft", "--project", "sized")

    restore = ("restore", "bereft", "--project", "sized")
    assert 'Volume "fast/gone" was missing' in refused(server, *restore)
    assert "Create an empty volume fast/gone" in backup(server, *restore, "--target-project", "default")
    server.lxc("storage", "volume", "create", *volume, "size=10MiB", "--target", "m1")
    assert "Attach the existing volume fast/gone" in backup(server, *restore)

    for project in ("sized", "default"):
        server.lxc("start", "bereft", "--project", project)
        shell(server, "bereft", f"echo {project} > /data/row", project)
        assert (server.mounted / f"storage-pools/fast/custom/{project}_gone/row").read_text() == f"{project}\n"
        server.lxc("delete", "--force", "bereft", "--project", project)
        server.lxc("storage", "volume", "delete", "fast", "gone", "--project", project)


@pytest.mark.release
def test_copy_writes_to_its_own_volume_through_a_disk_that_a_profile_has_gained(cluster: Cluster) -> None:
    server = cluster[1]
    server.post("/1.0/profiles", {"name": "gaining"})
    launch(server, "wiki", "fast", "-p", "default", "-p", "gaining")
    backup(server, "run", "wiki")
    disk = {"type": "disk", "pool": "fast", "source": "wiki-data", "path": "/again"}
    server.lxc("storage", "volume", "create", "fast", "wiki-logs", "--target", "m1")
    logs = disk | {"source": "wiki-logs", "path": "/logs"}
    server.put("/1.0/profiles/gaining", {"devices": {"again": disk, "logs": logs}})

    assert "fast/wiki-logs is left out" in backup(server, "restore", "wiki", "--name", "draft", "--target", "m1")

    server.lxc("start", "draft")
    assert shell(server, "draft", "echo copy > /again/note && cat /data/note") == "copy"
    shell(server, "draft", "mkdir -p /logs && touch /logs/note")
    assert "note" not in shell(server, "wiki", "ls /data /logs").split()
    server.lxc("config", "device", "remove", "draft", "logs")
    assert shell(server, "draft", "touch /logs/shared") == "" and shell(server, "wiki", "ls /logs") == "shared"
    copied = server.get("/1.0/instances/draft")["devices"]["data"]["source"]
    server.put("/1.0/profiles/gaining", {})
    remove(server, "wiki draft", f"wiki-data wiki-logs {copied}")


@pytest.mark.release
def test_rollback_deletes_a_new_volume_that_a_profile_names(cluster: Cluster) -> None:
    server = cluster[1]
    disk = {"type": "disk", "pool": "fast", "source": "common", "path": "/data"}
    server.post(f"{FAST}/volumes/custom?target=m1", {"name": "common"})
    server.post("/1.0/profiles", {"name": "common", "devices": {"data": disk}})
    server.lxc("init", "--empty", "heir", "--target", "m1", "-p", "default", "-p", "common")
    id = server.post(BACKUPS, {"name": "heir"})["metadata"]["backups"][0]
    server.put("/1.0/profiles/common", {})
    remove(server, "heir", "common")
    server.put("/1.0/profiles/common", {"devices": {"data": disk}})
    with at(server, "staged") as held:
        server.request("POST", f"{BACKUPS}/{id}/restore", {})
        within(60, "all is created", held.read_text)
        server.kill()
    server.start().wait_ready()
    within(30, "the restore is rolled back", lambda: not list(server.mounted.glob("notes/backup-restores/*")))
    backup(server, "restore", "heir")
    server.put("/1.0/profiles/common", {})
    remove(server, "heir", "common")


@pytest.mark.release
def test_restore_that_does_not_fit_changes_nothing(cluster: Cluster) -> None:
    server = cluster[1]
    server.post(f"{FAST}/volumes/custom?target=m1", {"name": "small", "config": {"size": "20MiB"}})
    top = server.mounted / "storage-pools/fast/custom/default_small"
    (top / "rows").write_bytes(os.urandom(12 << 20))
    backup(server, "run", "fast/small")
    (top / "rows").rename(top / "other")
    (top / "rows").write_text("precious")
    assert "do not fit" in refused(server, "restore", "fast/small", "--file", "/rows")
    (top / "other").unlink()
    os.sync()
    server.patch(f"{FAST}/volumes/custom/small", {"config": {"size": "8MiB"}})
    assert "do not fit" in refused(server, "restore", "fast/small", "--replace")
    assert (top / "rows").read_text() == "precious"
    server.delete(f"{FAST}/volumes/custom/small")


@pytest.mark.release
def test_restore_finds_the_volume_that_has_moved_on(cluster: Cluster) -> None:
    server = cluster[1]
    launch(server, "rover", "fast")
    backup(server, "run", "rover")
    server.lxc("stop", "--force", "rover")
    server.lxc("move", "rover", "--target", "m2")
    server.lxc("delete", "rover")
    assert "--keep-volumes" in refused(server, "restore", "rover")
    assert "is on m2" in refused(server, "restore", "rover", "--keep-volumes", "--target", "m1")
    backup(server, "restore", "rover", "--keep-volumes")
    assert server.get("/1.0/instances/rover")["location"] == "m2"
    remove(server, "rover", "rover-data")


@pytest.mark.release
def test_files_return_only_into_what_the_guest_may_write(cluster: Cluster) -> None:
    server = cluster[1]
    server.post(f"{FAST}/volumes/custom?target=m1", {"name": "parts", "config": {"security.shifted": "true"}})
    top = server.mounted / "storage-pools/fast/custom/default_parts"
    (top / "a").mkdir()
    (top / "b").mkdir()
    names = ("f", "a/f", "b/f", "single")
    for name in names:
        (top / name).write_text(f"saved-{name} ")
    disks = {"/mnt": "parts/a", "/srv": "parts/b", "/one": "parts/single"}
    devices = {path[1:]: {"type": "disk", "pool": "fast", "source": one, "path": path} for path, one in disks.items()}
    devices["srv"]["readonly"] = "true"
    server.lxc("init", "busybox", "part", "--target", "m1")
    server.patch("/1.0/instances/part", {"devices": devices})
    server.lxc("start", "part")
    backup(server, "run", "part")
    for name in names:
        (top / name).write_text("new ")

    assert "read-only" in refused(server, "restore", "part", "--file", "/srv/f")
    backup(server, "restore", "part", "--file", "/")
    assert shell(server, "part", "cat /mnt/f /srv/f /one") == "saved-a/f new saved-single"
    assert (top / "f").read_text() == "new "
    (top / "a").rename(top / "old")
    (top / "a").symlink_to(".")
    assert 'Cannot open "a"' in refused(server, "restore", "part", "--file", "/mnt/f")
    remove(server, "part", "parts")


@pytest.mark.release
def test_replace_names_the_option_if_it_cannot_keep_a_snapshot(cluster: Cluster) -> None:
    server = cluster[1]
    config = {"features.images": "false", "features.profiles": "false", "restricted": "true"}
    server.post("/1.0/projects", {"name": "no-snapshots", "config": config})
    server.lxc("init", "busybox", "c", "--project", "no-snapshots")
    backup(server, "run", "c", "--project", "no-snapshots")
    assert "use --no-snapshot" in refused(server, "restore", "c", "--project", "no-snapshots", "--replace")
    backup(server, "restore", "c", "--project", "no-snapshots", "--replace", "--no-snapshot")
    server.delete("/1.0/projects/no-snapshots?force=1")


@pytest.mark.release
@pytest.mark.parametrize("event", ["kill", "evacuate"])
def test_copy_of_an_interrupted_test_is_removed(cluster: Cluster, event: str) -> None:
    server = cluster[2]
    server.lxc("init", "busybox", "tried", "--target", "m2", "--storage", "fast", "-c", "backups.test.command=false")
    server.post(f"{FAST}/volumes/custom?target=m2", {"name": "tried"})
    server.lxc("storage", "volume", "attach", "fast", "tried", "tried", "/data")
    id = server.post(BACKUPS, {"name": "tried"})["metadata"]["backups"][0]

    def copies() -> list[str]:
        instances = server.get("/1.0/instances?recursion=1")
        volumes = server.get(f"{FAST}/volumes/custom")
        return [one["status"] for one in instances if "restore-test" in one["name"]] + [
            "volume" for url in volumes if "restore-test" in url
        ]

    within(60, "the scheduled test runs", lambda: copies() == ["Running", "volume"])
    server.lxc("config", "set", "tried", "cluster.evacuate=stop", "backups.test.schedule=@never")
    if event == "kill":
        server.kill()
        server.start().wait_ready()
    else:
        server.post("/1.0/cluster/members/m2/state", {"action": "evacuate", "mode": "migrate"})
    within(60, "the copy is gone", lambda: not copies())
    assert status_of(server, "tried")["status"] != "Failed"
    server.post("/1.0/cluster/members/m2/state", {"action": "restore"})
    remove(server, "tried", "tried")
    server.delete(f"{BACKUPS}/{id}")


@pytest.mark.release
def test_backup_outlasts_a_lock_that_vanishes_while_it_is_read(
    cluster: Cluster, web: Expected, directory: Path
) -> None:
    """A dangling link is listed but cannot be opened, like the lock of a backup that has just ended."""
    server = cluster[1]
    lock = directory / "vault/locks" / ("0" * 64)
    lock.symlink_to("vanished")
    try:
        operation = json.loads(server.request("POST", BACKUPS, {"name": "web"})[2])["operation"]
        within(30, "restic has met the lock", lambda: "a lock has vanished" in server.output())
    finally:
        lock.unlink()
    assert server.get(f"{operation}/wait")["status"] == "Success"
