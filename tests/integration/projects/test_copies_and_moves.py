"""Copying and moving containers, volumes and images between projects, and between members within a project."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon
from tests.harness.projects import create, lxc, read_note, temporary_project, write_note

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes/custom"


@pytest.fixture
def projects(cluster: Cluster, cluster_fingerprint: str) -> Iterator[None]:
    """The projects `a` and `b`, with a container `c1` on m2 in `a` that has a note and a snapshot."""
    with temporary_project(cluster[1], "a"), temporary_project(cluster[1], "b"):
        create(cluster[1], "a", "c1", cluster_fingerprint, "m2")
        write_note(cluster[1], "a", "c1", "old")
        lxc(cluster[1], "a", "snapshot c1 s1")
        write_note(cluster[1], "a", "c1", "new")
        yield
    assert all(member.get("/internal/cluster/status")["unknown"] == [] for member in cluster.members)


def check_arrived(member: Daemon, project: str, name: str) -> None:
    assert read_note(member, project, name) == "new"
    assert member.get(f"/1.0/instances/{name}/snapshots/s1?project={project}")["profiles"] == ["default"]
    lxc(member, project, f"restore {name} s1")
    assert read_note(member, project, name) == "old"
    assert (
        f"/1.0/instances/{name}?project={project}" in member.get(f"/1.0/profiles/default?project={project}")["used_by"]
    )


@pytest.mark.extension("container_copy_project")
@pytest.mark.parametrize("target", ["m2", "m3"])
@pytest.mark.ci_cases("m3")
def test_copy_to_another_project(cluster: Cluster, projects: None, target: str) -> None:
    lxc(cluster[1], "a", f"copy c1 c1 --target-project b --target {target}")
    check_arrived(cluster[1], "b", "c1")
    assert read_note(cluster[1], "a", "c1") == "new"


@pytest.mark.extension("instance_project_move")
def test_move_to_another_project(cluster: Cluster, projects: None) -> None:
    create(cluster[1], "b", "taken")
    with pytest.raises(ApiError, match='"taken" already in use'):
        cluster[1].post("/1.0/instances/c1?project=a", {"name": "taken", "migration": True, "project": "b"})
    lxc(cluster[1], "a", "move c1 --target-project b")
    check_arrived(cluster[1], "b", "c1")
    assert cluster[1].get("/1.0/projects/a")["used_by"] == ["/1.0/profiles/default?project=a"]
    lxc(cluster[1], "b", "start c1")


def test_instance_does_not_leave_its_volume_in_the_old_project(cluster: Cluster, projects: None) -> None:
    def refused(message: str, url: str, body: object) -> None:
        with pytest.raises(ApiError, match=message):
            member.post(url, body)

    member = cluster[1]
    move = ("/1.0/instances/c1?project=a", {"migration": True, "project": "b"})
    devices = {"data": {"type": "disk", "pool": "default", "source": "v1", "path": "/data"}}
    member.post(f"{VOLUMES}?project=a&target=m2", {"name": "v1"})
    member.patch("/1.0/instances/c1?project=a", {"devices": devices})
    source = {"type": "copy", "source": "c1", "project": "a"}
    refused("Storage volume not found", "/1.0/instances?project=b", {"name": "c1", "source": source})
    refused('would lose its volume "v1".*Detach it', *move)
    member.post(f"{VOLUMES}?project=b&target=m2", {"name": "v1"})
    refused('would lose its volume "v1"', *move)
    refused('would lose its volume "v1"', move[0], move[1] | {"config": {"user.moved": "yes"}})
    lxc(member, "a", "config device remove c1 data")
    member.patch("/1.0/profiles/default?project=a", {"devices": devices})
    refused('Hide the profile\'s device "data"', *move)
    lxc(member, "a", "config device add c1 data none")
    refused("Storage volume not found", move[0], move[1] | {"devices": {"more": devices["data"] | {"source": "v2"}}})
    member.post(*move)
    lxc(member, "a", "profile device remove default data")


@pytest.mark.release
def test_move_is_refused_if_the_project_lacks_a_profile(cluster: Cluster, projects: None) -> None:
    lxc(cluster[1], "a", "profile create extra")
    lxc(cluster[1], "a", "profile add c1 extra")
    with pytest.raises(ApiError, match='profile "extra" doesn\'t exist'):
        cluster[1].post("/1.0/instances/c1?project=a", {"migration": True, "project": "b"})
    assert read_note(cluster[1], "a", "c1") == "new"


@pytest.mark.release
def test_move_between_members_leaves_the_namesake_alone(
    cluster: Cluster, projects: None, cluster_fingerprint: str
) -> None:
    for name, member in (("c1", "m2"), ("c2", "m3")):
        create(cluster[1], "b", name, cluster_fingerprint, member)
        write_note(cluster[1], "b", name, "other")
    lxc(cluster[1], "a", "move c1 c2 --target m3")
    check_arrived(cluster[1], "a", "c2")
    assert [read_note(cluster[1], "b", name) for name in ("c1", "c2")] == ["other", "other"]


@pytest.mark.release
def test_export_and_import_into_another_project(cluster: Cluster, projects: None, tmp_path: Path) -> None:
    lxc(cluster[1], "a", f"export c1 {tmp_path}/c1.tar --compression none")
    lxc(cluster[1], "b", f"import {tmp_path}/c1.tar")
    check_arrived(cluster[1], "b", "c1")


@pytest.mark.extension("image_source_project")
@pytest.mark.extension("images_target_project")
def test_publish_and_push_an_image_into_another_project(cluster: Cluster, projects: None) -> None:
    member = cluster[1]
    with temporary_project(member, "c", {}), temporary_project(member, "d", {}):
        body = {"source": {"type": "container", "name": "c1", "project": "a"}, "compression_algorithm": "none"}
        id = member.post("/1.0/images?project=c", body)["metadata"]["fingerprint"]
        response = member.request("POST", "/1.0/images?project=d", {"source": {"mode": "push", "fingerprint": id}})
        target = {
            "target": f"https://{member.address}",
            "certificate": member.get("/1.0")["environment"]["certificate"],
            "secret": json.loads(response[2])["metadata"]["metadata"]["secret"],
            "project": "d",
        }
        member.post(f"/1.0/images/{id}/export?project=c", target)
        assert [id in str(member.get(f"/1.0/images?project={name}")) for name in ("default", "c", "d")] == [
            False,
            True,
            True,
        ]


@pytest.mark.extension("storage_api_project")
@pytest.mark.extension("storage_volume_project_move")
def test_copy_and_move_a_volume(cluster: Cluster, projects: None) -> None:
    member, directory = cluster[1], cluster[2].directory / "storage-pools/default/custom"
    member.post(f"{VOLUMES}?project=a&target=m2", {"name": "v1"})
    (directory / "a_v1/note").write_text("data")
    lxc(member, "a", "storage volume snapshot default v1 s1")
    source = {"type": "copy", "name": "v1", "project": "a"}
    member.post(f"{VOLUMES}?project=b&target=m2", {"name": "copy", "source": source})
    lxc(member, "a", "storage volume attach default v1 c1 /data")
    with pytest.raises(ApiError, match="first detach it from /1.0/instances/c1"):
        member.post(f"{VOLUMES}/v1?project=a", {"name": "v1", "project": "b"})
    lxc(member, "a", "storage volume detach default v1 c1")
    lxc(member, "a", "storage volume move default/v1 default/v1 --target-project b")
    assert {path.parent.name: path.read_text() for path in directory.glob("*/note")} == {
        "b_copy": "data",
        "b_v1": "data",
    }
    assert member.get(f"{VOLUMES}/v1/snapshots?project=b") == [f"{VOLUMES}/v1/snapshots/s1?project=b"]
