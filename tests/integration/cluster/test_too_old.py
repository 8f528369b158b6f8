"""Databases below the oldest supported schema version are refused, wherever they come from.

The current version plays the old one, and the new one is a copy with a higher `OLDEST_SCHEMA_VERSION`.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from tests.harness import versions
from tests.harness.crash.disk_faults import damage
from tests.harness.daemons import ApiError, Cluster, Daemon, short_name, within
from tests.harness.versions import NEXT_LEVEL

pytestmark = pytest.mark.slow

REFUSED = f"has schema version {SCHEMA_VERSION}, but this version of lxd-node needs at least {NEXT_LEVEL}"


@pytest.fixture(scope="module")
def new_source(directory: Path) -> str:
    """The PYTHONPATH of the version that refuses the current one."""
    return str(versions.incompatible_release(directory / "new") / "src")


@pytest.fixture
def servers(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three servers that have not been started."""
    cluster = Cluster(directory / short_name(tmp_path), 3, f"lxdf{os.getpid() % 1000}", "10.101.5")
    cluster.switch.down()
    try:
        cluster.switch.up(3)
        yield cluster
    finally:
        cluster.stop()


def fingerprint(directory: Path) -> dict[Path, object]:
    """Return the contents and metadata of everything in a directory. Any write or chmod changes a ctime."""
    result: dict[Path, object] = {}
    for path in (directory, *directory.rglob("*")):
        status = path.lstat()
        contents = path.read_bytes() if path.is_file() else None
        result[path] = (status.st_ino, status.st_mode, status.st_ctime_ns, contents)
    return result


def failure_of(server: Daemon, *argv: str) -> str:
    done = server.command(*argv, check=False)
    assert done.returncode != 0
    return (done.stdout + done.stderr).decode()


def test_old_state_directory_is_refused_and_stays_unchanged(servers: Cluster, new_source: str) -> None:
    server = servers[1].start().wait_ready()
    server.post("/1.0/profiles", {"name": "kept"})
    server.kill()
    # Give a starting daemon more to tidy up than the socket and the temporary files of the killed one.
    with max((server.directory / "raft").glob("journal-*")).open("ab") as journal:
        journal.write(b"\0\0\0")
    (server.directory / "raft.new").mkdir()
    (server.directory / "reserve").unlink()
    (server.directory / "logs").chmod(0o777)
    before = fingerprint(server.directory)

    server.extra["PYTHONPATH"] = new_source
    output = failure_of(server, "daemon", "--logfile", str(server.directory / "logs/new.log"))
    assert f"The database in {server.directory}/raft {REFUSED}. Nothing was changed. Export" in output
    for command in ("store verify", "store dump", "store history", "doctor", "activateifneeded"):
        assert REFUSED in " ".join(failure_of(server, *command.split()).split()), command
    assert fingerprint(server.directory) == before

    del server.extra["PYTHONPATH"]
    assert server.start().wait_ready().get("/1.0/profiles/kept")


def test_old_cluster_and_its_backup_are_refused(servers: Cluster, new_source: str, tmp_path: Path) -> None:
    old, also_old, new = servers.members
    new.extra["PYTHONPATH"] = new_source
    for server in servers.members:
        server.start()
    for server in servers.members:
        server.wait_ready()
    old.bootstrap()
    servers.join(also_old)

    backup = str(tmp_path / "backup")
    old.command("cluster", "backup", backup)
    assert f"The backup {REFUSED}" in failure_of(new, "cluster", "restore", "--yes", backup)
    assert f"The backup {backup} {REFUSED}" in failure_of(new, "store", "dump", backup)

    with pytest.raises(ApiError, match=f"The cluster {REFUSED}"):
        new.put("/1.0/cluster", servers.join_request(new, old))
    assert not new.get("/1.0/cluster")["enabled"]
    within(30, "the join is dropped", lambda: len(old.get("/1.0/cluster/members")) == 2)

    # The version of a damaged database is unknown, so the daemon learns it from the other member.
    also_old.terminate()
    damage(also_old, "journal")
    also_old.extra["PYTHONPATH"] = new_source
    assert f"The cluster {REFUSED}" in failure_of(also_old, "daemon")
