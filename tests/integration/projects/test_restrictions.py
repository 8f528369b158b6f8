"""Restricted projects: forbidden configuration cannot enter by any route."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.images.architectures import host_architectures
from tests.harness.daemons import ApiError, Daemon
from tests.harness.projects import INHERITS_ALL, SHARED_IMAGES, create, lxc, read_note, temporary_project

RESTRICTED = {"restricted": "true"}
PRIVILEGED = {"security.privileged": "true"}
REFUSAL = r'Privileged containers are forbidden \(restricted.containers.privilege is "unprivileged"\)'


@pytest.fixture
def projects(server: Daemon) -> Iterator[None]:
    """The restricted project `p` and the unrestricted project `free`."""
    with temporary_project(server, "p", SHARED_IMAGES | RESTRICTED), temporary_project(server, "free"):
        yield
    assert server.get("/internal/cluster/status")["unknown"] == []


def configure(server: Daemon, config: dict[str, str]) -> None:
    server.patch("/1.0/projects/p", {"config": config})


def migration(config: dict[str, str], **source: object) -> dict[str, object]:
    """Return the request with which a client starts to push a container."""
    fields: dict[str, object] = {"name": "c1", "architecture": host_architectures()[0], "config": config}
    return fields | {"source": {"type": "migration", "mode": "push", **source}}


@pytest.mark.extension("projects_restrictions")
@pytest.mark.parametrize("owner", ["container", "snapshot"])
def test_forbidden_key_cannot_be_copied_moved_or_imported(
    server: Daemon, projects: None, owner: str, tmp_path: Path
) -> None:
    create(server, "free", "c1", config=PRIVILEGED)
    if owner == "snapshot":
        server.post("/1.0/instances/c1/snapshots?project=free", {"name": "old"})
        server.patch("/1.0/instances/c1?project=free", {"config": {"security.privileged": ""}})
    lxc(server, "free", f"export c1 {tmp_path}/c1.tar --compression none")
    refusal = f'on {owner} "c1.*{REFUSAL}'
    with pytest.raises(ApiError, match=refusal):
        server.post(
            "/1.0/instances?project=p", {"name": "c1", "source": {"type": "copy", "source": "c1", "project": "free"}}
        )
    with pytest.raises(ApiError, match=refusal):
        server.post("/1.0/instances/c1?project=free", {"migration": True, "project": "p"})
    with pytest.raises(ApiError, match=refusal):
        backup, headers = (tmp_path / "c1.tar").read_bytes(), {"Content-Type": "application/octet-stream"}
        server.call("POST", "/1.0/instances?project=p&trusted=true", backup, headers)
    assert server.get("/1.0/instances?all-projects=true") == ["/1.0/instances/c1?project=free"]


def test_forbidden_key_cannot_be_restored_from_an_older_snapshot(server: Daemon, projects: None) -> None:
    configure(server, {"restricted": "false"})
    create(server, "p", "c1", config=PRIVILEGED)
    server.post("/1.0/instances/c1/snapshots?project=p", {"name": "old"})
    with pytest.raises(ApiError, match=f'Conflict detected when changing "restricted".*{REFUSAL}'):
        configure(server, RESTRICTED)
    server.patch("/1.0/instances/c1?project=p", {"config": {"security.privileged": ""}})
    configure(server, RESTRICTED)
    with pytest.raises(ApiError, match=REFUSAL):
        server.put("/1.0/instances/c1?project=p", {"restore": "old"})


@pytest.mark.extension("projects_restricted_intercept")
def test_migration_cannot_bring_forbidden_keys_or_a_checkpoint(server: Daemon, projects: None) -> None:
    intercept = {"security.syscalls.intercept.mknod": "true"}
    for body, refusal in (
        (migration(PRIVILEGED), REFUSAL),
        (migration(intercept), "restricted.containers.interception"),
        (migration({}, live=True), "runtime state.*restricted.containers.lowlevel"),
    ):
        with pytest.raises(ApiError, match=refusal):
            server.post("/1.0/instances?project=p", body)
    configure(server, {"restricted.containers.interception": "allow"})
    status, headers, _ = server.request(
        "POST", "/1.0/instances?project=p", migration(intercept | {"volatile.uuid": "1"})
    )
    assert status == 202
    server.delete("/1.0/instances/c1?project=p")
    server.get(f"{headers['location']}/wait")


def test_volatile_keys_cannot_choose_the_id_map(server: Daemon, projects: None) -> None:
    identity = {"volatile.idmap.next": "[]", "volatile.idmap.current": "[]", "volatile.idmap.base": "1"}
    create(server, "p", "c1", config=identity)
    server.patch("/1.0/instances/c1?project=p", {"config": identity})
    assert not server.get("/1.0/instances/c1?project=p")["config"].items() & identity.items()


def test_profile_of_the_default_project_cannot_reach_a_restricted_container(server: Daemon) -> None:
    server.post("/1.0/profiles", {"name": "shared"})
    server.post("/1.0/profiles", {"name": "unused", "config": PRIVILEGED})
    with temporary_project(server, "heir", INHERITS_ALL | RESTRICTED):
        create(server, "heir", "c1", profiles=["default", "shared"])
        with pytest.raises(ApiError, match=f'container "c1" of project "heir": {REFUSAL}'):
            server.patch("/1.0/profiles/shared", {"config": PRIVILEGED})
        with pytest.raises(ApiError, match=REFUSAL):
            server.patch("/1.0/instances/c1?project=heir", {"profiles": ["default", "unused"]})
        assert server.get("/1.0/profiles/shared")["config"] == {}
    for name in ("shared", "unused"):
        server.delete(f"/1.0/profiles/{name}")


@pytest.mark.extension("projects_restricted_backups_and_snapshots")
def test_snapshots_and_backups_must_be_allowed(server: Daemon, projects: None, fingerprint: str) -> None:
    volumes = "storage-pools/default/volumes/custom"
    create(server, "p", "c1", fingerprint, config={"snapshots.schedule": "@startup"}, start=True)
    assert server.get("/1.0/instances/c1/snapshots?project=p") == []
    server.post(f"/1.0/{volumes}?project=p", {"name": "data"})
    for parent, kind in (("instances/c1", "snapshots"), (f"{volumes}/data", "snapshots"), ("instances/c1", "backups")):
        with pytest.raises(ApiError, match=f'doesn\'t allow for .* creation .restricted.{kind} is "block"'):
            server.post(f"/1.0/{parent}/{kind}?project=p", {"name": "one"})
        configure(server, {f"restricted.{kind}": "allow"})
        server.post(f"/1.0/{parent}/{kind}?project=p", {"name": "one"})
        configure(server, {f"restricted.{kind}": ""})


def test_blocked_snapshots_cannot_be_copied_or_imported(server: Daemon, projects: None, tmp_path: Path) -> None:
    create(server, "free", "c1")
    for command in (
        "snapshot c1",
        f"export c1 {tmp_path}/c1.tar --compression none",
        "storage volume create default data",
        "storage volume snapshot default data",
        f"storage volume export default data {tmp_path}/data.tar --compression none",
    ):
        lxc(server, "free", command)
    imports = (f"import {tmp_path}/c1.tar c2", f"storage volume import default {tmp_path}/data.tar")
    for project, command in (("free", "copy c1 c1 --target-project p"), *(("p", command) for command in imports)):
        with pytest.raises(AssertionError, match='restricted.snapshots is "block"'):
            lxc(server, project, command)
    lxc(server, "free", "copy c1 c1 --target-project p --instance-only")
    configure(server, {"restricted.snapshots": "allow"})
    for command in imports:
        lxc(server, "p", command)


@pytest.mark.extension("projects_networks_restricted_access")
def test_project_sees_and_uses_only_its_networks(server: Daemon, projects: None) -> None:
    server.post("/1.0/networks", {"name": "other", "config": {"ipv4.address": "none", "ipv6.address": "none"}})
    assert server.get("/1.0/networks?project=p") == ["/1.0/networks/lxdbr0", "/1.0/networks/other"]
    configure(server, {"restricted.networks.access": "lxdbr0"})
    assert server.get("/1.0/networks?project=p") == ["/1.0/networks/lxdbr0"]
    for method, path in (("GET", "other"), ("GET", "other/leases"), ("GET", "eth0/state"), ("DELETE", "other")):
        assert server.request(method, f"/1.0/networks/{path}?project=p")[0] == 404
    for nic, refusal in (
        ({"network": "other"}, "restricted.networks.access"),
        ({"network": "eth0"}, "Only managed network devices"),
        ({"network": "lxdbr0", "host_name": "eth1"}, '"host_name" is forbidden'),
    ):
        with pytest.raises(ApiError, match=refusal):
            create(server, "p", "c1", devices={"eth0": {"type": "nic", **nic}})
    server.delete("/1.0/networks/other")


@pytest.fixture
def allowed() -> Iterator[Path]:
    """A host directory with the subdirectory `data`, next to a directory `secret`. Both contain a note."""
    top = Path(tempfile.mkdtemp(prefix="lxdn-paths-"))
    for directory in (top / "allowed/data", top / "secret"):
        directory.mkdir(parents=True)
        (directory / "note").write_text(directory.name)
    yield top / "allowed"
    shutil.rmtree(top)


def test_symlinks_cannot_lead_out_of_the_allowed_disk_paths(
    server: Daemon, projects: None, fingerprint: str, allowed: Path
) -> None:
    configure(server, {"restricted.devices.disk": "allow", "restricted.devices.disk.paths": str(allowed)})
    (link := allowed / "link").symlink_to("data")
    disk = {"type": "disk", "source": str(link), "path": "/mnt"}
    create(server, "p", "c1", fingerprint, devices={"d1": disk}, start=True)
    assert read_note(server, "p", "c1", "/mnt/note") == "data"
    for target in ("../secret", allowed.parent / "secret"):
        link.unlink()
        link.symlink_to(target)
        with pytest.raises(ApiError, match="restricted.devices.disk.paths"):
            server.patch("/1.0/instances/c1?project=p", {"devices": {"d2": disk | {"path": "/srv"}}})
    with pytest.raises(ApiError, match="restricted.devices.disk.paths"):
        server.put("/1.0/instances/c1/state?project=p", {"action": "restart", "force": True})


def test_mount_point_cannot_lead_out_of_the_container(
    server: Daemon, projects: None, fingerprint: str, allowed: Path
) -> None:
    (allowed / "data").chmod(0o777)
    outside = allowed / "data/mount-point"
    server.post("/1.0/storage-pools/default/volumes/custom?project=p", {"name": "v1"})
    disk = {"type": "disk", "pool": "default", "source": "v1", "path": "/.." * 16 + str(outside)}
    create(server, "p", "c1", fingerprint, devices={"d1": disk}, start=True)
    assert not outside.exists()
    assert f" {outside} " in lxc(server, "p", "exec c1 -- cat /proc/mounts")
