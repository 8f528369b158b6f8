"""Each kind of backup target, added with the command line and served by a real server."""

import json
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.monitor import Monitor
from tests.harness.namespaces import Host, run
from tests.harness.offsite import (
    KEY,
    TARGETS,
    backup,
    backups_of,
    create_repository,
    locks,
    push_random,
    read_file,
    refused,
    remove_everything,
    restic,
    start_backup,
)
from tests.harness.offsite_servers import SECRET, TargetServer, rest_server, s3_server, sftp_server
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = pytest.mark.slow
ONLY_ONE = ("keep.last=1", "keep.daily=0", "keep.weekly=0", "keep.monthly=0")
SERVERS = {"sftp": sftp_server, "rest": rest_server, "s3": s3_server}
KINDS = ["sftp", "rest", pytest.param("s3", marks=pytest.mark.release)]


@pytest.fixture(scope="module")
def cluster(directory: Path, restic_path: str) -> Iterator[Cluster]:
    """Two members that start no backup by themselves."""
    home = Path(tempfile.mkdtemp(dir=directory))
    home.chmod(0o711)
    created = Cluster(home, 2, PREFIX + "t")
    for member in created.members:
        member.extra["PATH"] = restic_path
    try:
        created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])
        created[1].patch("/1.0", {"config": {"backups.schedule": "@never"}})
        yield created
    finally:
        created.stop()


@pytest.fixture
def api(cluster: Cluster) -> Iterator[Daemon]:
    """The second member. The first has the stopped instance `db`."""
    cluster[1].post("/1.0/instances?target=m1", {"name": "db", "source": {"type": "none"}})
    yield cluster[2]
    remove_everything(cluster[1])


@pytest.fixture(scope="module")
def remote(cluster: Cluster) -> Host:
    return cluster.switch.up(3)[2]


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    (tmp_path / "vault.key").write_text(f"{KEY}\n")
    return tmp_path / "vault.key"


@contextmanager
def exported(api: Daemon, variables: dict[str, str]) -> Iterator[None]:
    before = api.extra
    api.extra = before | variables
    try:
        yield
    finally:
        api.extra = before


def add(api: Daemon, server: TargetServer, key_file: Path, *options: str, fails: bool = False) -> str:
    """Add the target `vault`, and return the command's output or its error."""
    argv = ("target", "add", "vault", server.location, "--key-file", str(key_file), *server.options, *options)
    with exported(api, server.variables):
        output = (refused if fails else backup)(api, *argv, "verify.schedule=@never", "prune.schedule=@never")
    assert bool(api.get(TARGETS)) != fails
    return output


def command_lines() -> str:
    lines = []
    for process in Path("/proc").glob("[0-9]*"):
        path = process / "cmdline"
        with suppress(OSError):
            if path.stat().st_uid == 0:
                lines.append(path.read_text(errors="replace"))
    return "\n".join(lines)


def assert_no_secret(cluster: Cluster, server: TargetServer, *texts: str) -> None:
    secrets = [KEY, SECRET, quote(SECRET, safe="")]
    if "--ssh-identity" in server.options:
        secrets.append(Path(server.options[1]).read_text().splitlines()[4])
    paths = (TARGETS, "/1.0/history", "/internal/history", "/1.0/operations", "/1.0/warnings", "/internal/doctor")
    seen = {path: json.dumps(cluster[2].get(f"{path}?recursion=1")) for path in (*paths, "/1.0/backup-status")}
    seen |= {member.name: member.output() for member in cluster.members} | {"given": "\n".join(texts)}
    assert [(where, secret) for where, text in seen.items() for secret in secrets if secret in text] == []


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.ci_cases("installed-rest")
def test_target_keeps_backups_and_shows_no_secret(
    kind: str, cluster: Cluster, api: Daemon, remote: Host, key_file: Path, tmp_path: Path
) -> None:
    def poke() -> None:
        api.patch("/1.0/profiles/default", {"description": str(time.time())})

    monitor = Monitor(api, "lifecycle", poke, options=("--type=operation", "--type=logging"))
    with SERVERS[kind](tmp_path / kind, remote) as server, monitor:
        create_repository(server.repository)
        add(api, server, key_file, *ONLY_ONE, "limits.upload=100kbit")
        push_random(api, "db/data")
        operation = start_backup(api, "db")
        within(60, "the upload has begun", lambda: locks(server.repository) and "instance/default" in command_lines())
        arguments = command_lines()
        api.delete(operation)
        api.get(f"{operation}/wait")

        backup(api, "target", "set", "vault", "limits.upload=")
        backup(api, "run", "db")
        data = push_random(api, "db/data")
        backup(api, "run", "db")
        backup(api, "target", "prune", "vault")
        assert sum(path.stat().st_size for path in server.repository.glob("data/*/*")) >> 20 == 1
        assert locks(server.repository) == []
        backup(api, "target", "verify", "vault")
        backup(api, "restore", "db", "--name", "copy", "--target", "m2")
        assert read_file(api, "copy/data") == data

        with server.down():
            errors = [refused(api, "run", "db"), refused(api, "target", "verify", "vault")]
        assert all('Backup target "vault": the target is unreachable' in error for error in errors), errors
        assert api.get(f"{TARGETS}/vault")["damage"] == ""
        assert_no_secret(cluster, server, arguments, json.dumps(monitor.messages()), *errors)
        backup(api, "run", "db")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.ci_cases("installed-sftp")
def test_full_server_is_reported_as_full(kind: str, api: Daemon, remote: Host, key_file: Path, tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=1500k", "tmpfs", str(disk))
    try:
        with SERVERS[kind](disk, remote) as server:
            add(api, server, key_file)
            api.patch("/1.0/instances/db", {"config": {"backups.schedule": "0 0 29 2 *"}})
            push_random(api, "db/data")
            backup(api, "run", "db")
            push_random(api, "db/data")
            error = refused(api, "run", "db")
            assert re.search("the target is (probably )?full", error), error
            within(
                30,
                "the status says so",
                lambda: re.search(b"the target is (probably )?full", api.command("status", check=False).stdout),
            )
            run("mount", "-o", "remount,size=10m", str(disk))
            backup(api, "run", "db")
    finally:
        run("umount", "--lazy", str(disk))


@pytest.mark.release
@pytest.mark.parametrize("kind", KINDS)
def test_wrong_login_or_key_adds_no_target(
    kind: str, cluster: Cluster, api: Daemon, remote: Host, key_file: Path, tmp_path: Path
) -> None:
    with SERVERS[kind](tmp_path / kind, remote) as server:
        create_repository(server.repository)
        cases = [("the key does not open the repository", server, tmp_path / "new.key")]
        if kind == "sftp":
            wrong_host_key = (tmp_path / "sftp/identity.pub").read_text().strip()
            other_user = replace(server, options=("--ssh-identity", str(tmp_path / "sftp/host"), *server.options[2:]))
            cases.append(
                ("host key is not the one", replace(server, options=(*server.options[:3], wrong_host_key)), key_file)
            )
        else:
            other_user = replace(server, variables=server.variables | {[*server.variables][1]: f"{SECRET}x"})
        if kind == "rest":
            cases.append(("--ca-file", replace(server, options=()), key_file))
        cases.append(("Check the credentials", other_user, key_file))
        errors = []
        for message, attempt, key in cases:
            errors.append(add(api, attempt, key, fails=True))
            assert message in errors[-1]
        assert_no_secret(cluster, server, *errors)


@pytest.mark.release
@pytest.mark.parametrize("kind", SERVERS)
def test_empty_location_gets_a_repository(kind: str, api: Daemon, remote: Host, key_file: Path, tmp_path: Path) -> None:
    with SERVERS[kind](tmp_path / kind, remote) as server:
        if kind == "sftp":
            server.location = server.location.replace("/~/cluster", str(server.repository))
        add(api, server, key_file)
        backup(api, "run", "db")
        assert b"instance/default/db" in restic(server.repository, "snapshots")


@pytest.mark.release
def test_host_key_is_confirmed_by_its_fingerprint(api: Daemon, remote: Host, key_file: Path, tmp_path: Path) -> None:
    with sftp_server(tmp_path / "sftp", remote) as server:
        create_repository(server.repository)
        argv = ("backup", "target", "add", "vault", server.location, "--key-file", str(key_file), *server.options[:2])
        assert api.command(*argv, stdin=b"n\n", check=False).returncode != 0
        assert api.get(TARGETS) == []
        fingerprint = run("ssh-keygen", "-lf", str(tmp_path / "sftp/host.pub")).split()[1]
        assert fingerprint in api.command(*argv, stdin=b"y\n").stderr.decode()


@pytest.mark.release
def test_append_only_target_works_and_refuses_deletions(
    api: Daemon, remote: Host, key_file: Path, tmp_path: Path
) -> None:
    with rest_server(tmp_path / "rest", remote, append_only=True) as server:
        create_repository(server.repository)
        add(api, server, key_file, *ONLY_ONE)
        backup(api, "run", "db")
        backup(api, "run", "db")
        (kept,) = backups_of(api, "db")
        assert "append_only=true" in refused(api, "target", "prune", "vault")
        assert "append_only=true" in refused(api, "delete", "--yes", kept["id"])
        assert kept in backups_of(api, "db")
        assert api.get(f"{TARGETS}/vault")["error"]

        backup(api, "target", "remove", "--yes", "vault")
        add(api, server, key_file, "--append-only", *ONLY_ONE)
        assert backups_of(api, "db") == [kept]
        backup(api, "run", "db")
        backup(api, "target", "verify", "vault")
        (newest,) = backups_of(api, "db")
        assert "is append-only" in refused(api, "target", "prune", "vault")
        assert "is append-only" in refused(api, "delete", "--yes", newest["id"])
        backup(api, "target", "set", "vault", "keep.last=5")
        backup(api, "target", "check", "vault")
        assert len(backups_of(api, "db")) == 3


@pytest.mark.release
def test_new_directory_gets_a_repository_and_a_key(api: Daemon, tmp_path: Path) -> None:
    key_file = tmp_path / "new.key"
    assert "Copy it" in backup(api, "target", "add", "vault", str(tmp_path / "vault"), "--key-file", str(key_file))
    assert key_file.stat().st_mode & 0o777 == 0o600
    run("restic", "--no-cache", f"--repo={tmp_path}/vault", f"--password-file={key_file}", "cat", "config")


def test_two_targets_cannot_have_one_repository(api: Daemon, key_file: Path, tmp_path: Path) -> None:
    """The second target would prune the backups that the first one keeps."""
    key = ("--key-file", str(key_file))
    vault = create_repository(tmp_path / "vault")
    alias = tmp_path / "alias"
    alias.symlink_to(vault)
    backup(api, "target", "add", "vault", str(vault), *key)
    assert '"vault" already has the repository' in refused(api, "target", "add", "again", str(alias), *key)

    alias.unlink()
    backup(api, "target", "add", "again", str(alias), *key)
    alias.rename(tmp_path / "other")
    alias.symlink_to(vault)
    assert '"vault" already has the repository' in refused(api, "target", "prune", "again")


@pytest.mark.release
def test_directory_must_be_shared_by_all_members(cluster: Cluster, api: Daemon, key_file: Path, tmp_path: Path) -> None:
    vault = create_repository(tmp_path / "mount/vault")
    assert cluster[1].process is not None
    enter = ("nsenter", "--mount", f"--target={cluster[1].process.pid}")
    run(*enter, "mount", "-t", "tmpfs", "tmpfs", str(vault.parent))
    try:
        error = refused(api, "target", "add", "vault", str(vault), "--key-file", str(key_file))
    finally:
        run(*enter, "umount", str(vault.parent))
    assert "Member m1 cannot use the target" in error
    assert "shared by all members" in error
    assert api.get(TARGETS) == []


@pytest.mark.release
def test_member_without_restic_names_the_package(cluster: Cluster, api: Daemon, key_file: Path, tmp_path: Path) -> None:
    argv = ("target", "add", "vault", str(create_repository(tmp_path / "vault")), "--key-file", str(key_file))
    assert cluster[1].process is not None
    enter = ("nsenter", "--mount", f"--target={cluster[1].process.pid}")
    found = (Path(directory, "restic") for directory in api.extra["PATH"].split(":"))
    programs = {str(path.resolve()) for path in found if path.exists()}
    for program in programs:
        run(*enter, "mount", "--bind", str(key_file), program)
    try:
        error = refused(api, *argv)
    finally:
        run(*enter, "umount", *programs)
    assert "Member m1" in error
    assert "apt install restic" in error
    assert "shared" not in error


@pytest.mark.release
def test_proxy_of_the_server_applies(api: Daemon, remote: Host, key_file: Path, tmp_path: Path) -> None:
    with rest_server(tmp_path / "rest", remote) as server:
        create_repository(server.repository)
        api.patch("/1.0", {"config": {"core.proxy_https": f"http://user:{quote(SECRET, safe='')}@{remote.address}:9"}})
        try:
            error = add(api, server, key_file, fails=True)
            assert "proxyconnect" in error
            assert "s3cret" not in error
            api.patch("/1.0", {"config": {"core.proxy_ignore_hosts": remote.address}})
            add(api, server, key_file)
        finally:
            api.patch("/1.0", {"config": {"core.proxy_https": "", "core.proxy_ignore_hosts": ""}})
