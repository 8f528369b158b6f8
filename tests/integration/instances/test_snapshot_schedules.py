"""Scheduled snapshots and their expiry, with a scheduler clock that the tests control."""

import json
import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import cluster_with_program

pytestmark = pytest.mark.slow

URL = "/1.0/instances/c1"
NEVER = "0001-01-01T00:00:00Z"
HOUR = 3600
_unique = count()


@pytest.fixture(scope="module")
def clock(directory: Path) -> Path:
    """A file whose modification time is the schedulers' time."""
    (directory / "clock").touch()
    return directory / "clock"


def advance(clock: Path, seconds: float) -> None:
    later = clock.stat().st_mtime + seconds
    os.utime(clock, (later, later))


@pytest.fixture(scope="module")
def cluster(directory: Path, clock: Path) -> Iterator[Cluster]:
    program = patched_daemon(faults.control_snapshot_schedules, str(clock), str(directory / "crash"))
    yield from cluster_with_program(program, directory, "t")


@pytest.fixture
def api(cluster: Cluster, cluster_fingerprint: str, clock: Path) -> Iterator[Daemon]:
    """The second member. The first has the stopped container c1, and the clock shows the real time."""
    os.utime(clock)
    cluster[2].lxc("init", cluster_fingerprint, "c1", "--target=m1")
    yield cluster[2]
    within(30, "c1 is deleted", lambda: cluster[2].lxc("delete", "--force", "c1", check=False).returncode == 0)


def names(api: Daemon) -> list[str]:
    return [url.rpartition("/")[2] for url in api.get(f"{URL}/snapshots")]


def change(holder: Daemon, schedule: str, *command: str) -> None:
    """Run an `lxc` command, and wait until the scheduler has switched to a schedule because of it."""
    logged = len(holder.output())
    holder.lxc(*command)

    def has_switched() -> bool:
        return any("schedule changed" in line and schedule in line for line in holder.output()[logged:].splitlines())

    within(30, f"the schedule is {schedule}", has_switched)


def expect(api: Daemon, *wanted: str) -> None:
    """Wait for these snapshots and check that no more follow.

    The deletion of an already expired snapshot shows that the scheduler has processed the container again.
    """
    within(30, f"the snapshots are {wanted}", lambda: names(api) == list(wanted))
    marker = f"marker{next(_unique)}"
    expired = datetime.now(UTC) - timedelta(hours=1)  # The schedulers' clock has stood still since the set-up.
    api.post(f"{URL}/snapshots", {"name": marker, "expires_at": expired.isoformat()})
    within(30, "the marker has expired", lambda: marker not in names(api))
    assert names(api) == list(wanted)


@pytest.mark.extension("snapshot_scheduling")
def test_schedule_neither_skips_nor_duplicates_snapshots(
    cluster: Cluster, api: Daemon, clock: Path, directory: Path
) -> None:
    holder = cluster[1]
    change(holder, "@hourly", "config", "set", "c1", "snapshots.schedule=@hourly", "snapshots.schedule.stopped=true")
    expect(api)
    advance(clock, HOUR)
    expect(api, "snap0")

    holder.kill()
    holder.start().wait_ready()
    expect(api, "snap0")

    holder.kill()
    advance(clock, 3 * HOUR)
    holder.start().wait_ready()
    expect(api, "snap0", "snap1")

    (directory / "crash").touch()
    advance(clock, HOUR)
    within(30, "the daemon has crashed during the snapshot", lambda: not (directory / "crash").exists())
    holder.kill()
    holder.start().wait_ready()
    expect(api, "snap0", "snap1", "snap2")

    api.lxc("move", "c1", "--target=m3")
    expect(api, "snap0", "snap1", "snap2")
    advance(clock, HOUR)
    expect(api, "snap0", "snap1", "snap2", "snap3")


@pytest.mark.extension("volume_snapshot_scheduling")
def test_volume_follows_schedule_of_pool_across_a_move(cluster: Cluster, api: Daemon, clock: Path) -> None:
    url = "/1.0/storage-pools/default/volumes/custom/timed/snapshots"
    api.lxc("storage", "set", "default", "volume.snapshots.schedule=@hourly", "volume.snapshots.pattern=auto-%d")
    api.lxc("storage", "volume", "create", "default", "timed", "--target=m1")
    api.lxc("storage", "set", "default", "volume.snapshots.schedule=", "volume.snapshots.pattern=")
    within(30, "the schedule has begun", lambda: "snapshot schedule of volume changed" in cluster[1].output())
    api.post("/1.0/storage-pools/default/volumes/custom/timed?target=m3", {"source": {"location": "m1"}})
    advance(clock, HOUR)
    assert within(30, "the snapshot", lambda: api.get(url))[0].startswith(f"{url}/auto-0")
    assert "snapshot schedule of volume changed" not in cluster[3].output()
    with pytest.raises(AssertionError, match="@startup applies only to instances"):
        api.lxc("storage", "volume", "set", "default", "timed", "snapshots.schedule=@startup")
    api.lxc("project", "set", "default", "restricted=true", "restricted.devices.nic=allow")
    within(30, "the schedule is suspended", lambda: "snapshot schedule of volume changed" in cluster[3].output())
    api.lxc("project", "set", "default", "restricted=", "restricted.devices.nic=")
    api.lxc("storage", "volume", "delete", "default", "timed")


@pytest.mark.extension("snapshot_schedule_aliases", "instance_snapshot_never")
def test_profile_schedules_snapshots_of_running_containers(cluster: Cluster, api: Daemon, clock: Path) -> None:
    config = {"snapshots.schedule": "@startup, 30 * * * *", "snapshots.pattern": "auto-%d"}
    api.post("/1.0/profiles", {"name": (profile := f"hourly{next(_unique)}"), "config": config})
    api.lxc("profile", "add", "c1", profile)
    advance(clock, HOUR)
    expect(api)
    change(cluster[1], "30 * * * *", "start", "c1")
    expect(api, "auto-0")
    advance(clock, HOUR)
    expect(api, "auto-0", "auto-1")

    change(cluster[1], "inactive", "stop", "--force", "c1")
    advance(clock, HOUR)
    api.lxc("config", "set", "c1", "snapshots.schedule=@never")
    change(cluster[1], "@never", "start", "c1")
    advance(clock, HOUR)
    expect(api, "auto-0", "auto-1")


def expiry(api: Daemon, name: str, container: str = "c1") -> str:
    result: str = api.get(f"/1.0/instances/{container}/snapshots/{name}")["expires_at"]
    return result


@pytest.mark.extension("snapshot_expiry", "snapshot_expiry_creation")
def test_snapshots_are_deleted_when_they_expire(cluster: Cluster, api: Daemon, clock: Path) -> None:
    api.lxc("config", "set", "c1", "snapshots.expiry=2H")
    for arguments in (["default"], ["kept", "--no-expiry"], ["edited"], ["cleared"]):
        api.lxc("snapshot", "c1", *arguments)
    info = api.get(f"{URL}/snapshots/default")
    lifetime = datetime.fromisoformat(info["expires_at"]) - datetime.fromisoformat(info["created_at"])
    assert round(lifetime / timedelta(hours=1), 1) == 2
    assert expiry(api, "kept") == NEVER

    later = (datetime.now(UTC) + timedelta(hours=5)).strftime("%Y-%m-%dT%H:%M:%SZ")
    _status, headers, _body = api.request("GET", f"{URL}/snapshots/edited")
    api.lxc("config", "edit", "c1/edited", stdin=f"expires_at: {later}".encode())
    assert (
        api.request("PUT", f"{URL}/snapshots/edited", json.dumps({}).encode(), {"If-Match": headers["etag"]})[0] == 412
    )
    api.patch(f"{URL}/snapshots/edited", {})
    assert f"expires_at: {later}" in api.lxc("config", "show", "c1/edited").stdout.decode()
    api.put(f"{URL}/snapshots/cleared", {})

    advance(clock, 3 * HOUR)
    expect(api, "kept", "edited", "cleared")
    advance(clock, 3 * HOUR)
    expect(api, "kept", "cleared")
    volumes = cluster[1].directory / "snapshots/c1"
    within(30, "the volumes are deleted", lambda: {path.name for path in volumes.iterdir()} == {"cleared", "kept"})


@pytest.mark.release
def test_expiry_dates_survive_copies_and_backups(api: Daemon, tmp_path: Path) -> None:
    api.post(f"{URL}/snapshots", {"name": "dated", "expires_at": (date := "2130-01-02T03:04:05Z")})
    api.post(f"{URL}/snapshots", {"name": "kept"})
    api.lxc("copy", "c1", "local", "--target=m1")
    api.lxc("copy", "c1", "migrated", "--target=m3")
    api.lxc("export", "c1", str(tmp_path / "c1.tar"), "--compression=none")
    api.lxc("import", str(tmp_path / "c1.tar"), "imported")
    for name in ("local", "migrated", "imported"):
        assert (expiry(api, "dated", name), expiry(api, "kept", name)) == (date, NEVER)
        api.lxc("delete", name)
