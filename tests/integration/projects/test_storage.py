"""Containers and volumes of the same name in two projects, on `dir` and btrfs, and their adoption."""

import pytest

from tests.harness.daemons import Daemon, within
from tests.harness.pools import temporary_pool
from tests.harness.projects import (
    SHARED_IMAGES,
    create,
    delete_containers,
    lxc,
    read_note,
    temporary_project,
    write_note,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("driver", ["dir", "btrfs"])
def test_same_names_in_two_projects(server: Daemon, fingerprint: str, driver: str) -> None:
    projects, volumes = ("default", "my-team"), "/1.0/storage-pools/both/volumes/custom"
    devices = {
        "root": {"type": "disk", "path": "/", "pool": "both"},
        "data": {"type": "disk", "path": "/data", "pool": "both", "source": "data", "limits.read": "100MB"},
    }
    with temporary_pool(server, "both", driver, {} if driver == "dir" else {"size": "4GiB"}):
        with temporary_project(server, "my-team"):
            for project in projects:
                server.post(f"{volumes}?project={project}", {"name": "data"})
                create(server, project, "c1", fingerprint, devices=devices)
                write_note(server, project, "c1", project)
                lxc(server, project, "snapshot c1 s_1")
                write_note(server, project, "c1", "overwritten")
            for command in ("rename c1/s_1 c1/s2", "rename c1 c2", "copy c2 c1", "delete c2"):
                lxc(server, "my-team", command)
            server.kill()
            server.start().wait_ready()
            for project, snapshot in zip(projects, ("s_1", "s2"), strict=True):
                lxc(server, project, f"restore c1 {snapshot}")
                lxc(server, project, "start c1")
                write_note(server, project, "c1", f"volume of {project}", "/data/note")
            for project in projects:
                assert read_note(server, project, "c1") == project
                assert read_note(server, project, "c1", "/data/note") == f"volume of {project}"
            assert server.get("/internal/cluster/status")["unknown"] == []
        assert read_note(server, "default", "c1", "/data/note") == "volume of default"
        delete_containers(server, "default")
        server.delete(f"{volumes}/data")


@pytest.mark.release
def test_orphans_are_adopted_into_their_project(server: Daemon) -> None:
    pool = server.directory / "storage-pools/default"
    (pool / "containers/lost_web/rootfs").mkdir(parents=True)
    refused = server.command("adopt", "--yes", "default/containers/lost_web", check=False)
    assert b"lxc project create lost" in refused.stdout + refused.stderr
    with temporary_project(server, "lost"):
        (pool / "custom/lost_data").mkdir(parents=True)
        server.command("adopt", "--yes", "default/containers/lost_web", "default/custom/lost_data")
        assert server.get("/1.0/projects/lost")["used_by"] == [
            "/1.0/instances/web?project=lost",
            "/1.0/profiles/default?project=lost",
            "/1.0/storage-pools/default/volumes/custom/data?project=lost",
        ]
    within(30, "the descriptions are deleted too", lambda: not list(pool.glob("*/lost_*")))


@pytest.mark.extension("projects_compression")
def test_project_overrides_the_compression_algorithms(server: Daemon, fingerprint: str) -> None:
    config = {"backups.compression_algorithm": "xz -1", "images.compression_algorithm": "bzip2"}
    with temporary_project(server, "p", SHARED_IMAGES | config):
        create(server, "p", "c1", fingerprint)
        server.post("/1.0/instances/c1/backups?project=p", {"name": "b"})
        assert server.request("GET", "/1.0/instances/c1/backups/b/export?project=p")[2].startswith(b"\xfd7zXZ")
        published = server.post("/1.0/images?project=p", {"source": {"type": "container", "name": "c1"}})
        url = f"/1.0/images/{published['metadata']['fingerprint']}"
        assert server.request("GET", f"{url}/export")[2].startswith(b"BZh")
        server.delete(url)
