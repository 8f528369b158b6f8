"""Project limits and placement restrictions in a cluster, and the usage that the API reports."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon
from tests.harness.images import unique_image
from tests.harness.projects import SHARED_IMAGES, create, lxc, temporary_project
from tests.harness.restricted import Client

VOLUMES = "/1.0/storage-pools/default/volumes/custom"
MIB = 1 << 20


def resource(member: Daemon, project: str, name: str) -> tuple[int, int]:
    """Return the limit and the usage of a resource."""
    state = member.get(f"/1.0/projects/{project}/state")["resources"][name]
    return state["Limit"], state["Usage"]


def block_volume(name: str, mebibytes: int) -> dict[str, object]:
    """Return a request for a block volume, the only type that has a size in a `dir` pool."""
    return {"name": name, "content_type": "block", "config": {"size": f"{mebibytes}MiB"}}


@pytest.mark.extension("projects_limits_instances")
def test_instance_limit_holds_when_all_members_create_at_once(cluster: Cluster) -> None:
    def attempt(number: int) -> str:
        member = cluster.members[number % 3]
        try:
            create(member, "p", f"c{number}", target=member.name)
        except ApiError as error:
            return str(error)
        return ""

    with temporary_project(cluster[1], "p", SHARED_IMAGES | {"limits.instances": "4"}), ThreadPoolExecutor(9) as pool:
        refusal = (
            'Reached maximum number of instances in project "p": limits.instances is 4, the usage is 4, and the '
            "request needs 1 more"
        )
        assert sorted(pool.map(attempt, range(9))) == [""] * 4 + [refusal] * 5
        assert len(cluster[2].get("/1.0/instances?project=p")) == 4
        assert all(member.get("/internal/cluster/status")["unknown"] == [] for member in cluster.members)


@pytest.mark.extension("projects_limits")
@pytest.mark.extension("project_usage")
def test_memory_limit_covers_updates_profiles_restores_and_copies(cluster: Cluster) -> None:
    member, exceeded = cluster[1], 'Reached maximum aggregate value "300MiB" for "limits.memory"'
    with temporary_project(member, "p"):
        create(member, "p", "a", target="m2", config={"limits.memory": "250MiB"})
        member.post("/1.0/instances/a/snapshots?project=p", {"name": "big"})
        member.patch("/1.0/instances/a?project=p", {"config": {"limits.memory": "150MiB"}})
        create(member, "p", "b", target="m3")
        with pytest.raises(ApiError, match='container "b" has no "limits.memory"'):
            member.patch("/1.0/projects/p", {"config": {"limits.memory": "300MiB"}})
        member.patch("/1.0/profiles/default?project=p", {"config": {"limits.memory": "100MiB"}})
        with pytest.raises(ApiError, match='"limits.memory" is too low'):
            member.patch("/1.0/projects/p", {"config": {"limits.memory": "200MiB"}})
        member.patch("/1.0/projects/p", {"config": {"limits.memory": "300MiB"}})
        for method, path, body in (
            ("PATCH", "instances/a", {"config": {"limits.memory": "201MiB"}}),
            ("PATCH", "profiles/default", {"config": {"limits.memory": "151MiB"}}),
            ("PUT", "instances/a", {"restore": "big"}),
            ("POST", "instances", {"name": "c", "source": {"type": "copy", "source": "b"}}),
        ):
            with pytest.raises(ApiError, match=exceeded):
                member.call(method, f"/1.0/{path}?project=p", body)
        assert resource(cluster[3], "p", "memory") == (300 * MIB, 250 * MIB)
        assert "CONTAINERS,UNLIMITED,2" in lxc(member, "p", "project info p --format csv")
        member.delete("/1.0/instances/b?project=p")
        member.put("/1.0/instances/a?project=p", {"restore": "big"})


@pytest.mark.extension("projects_limits_disk")
def test_disk_limit_covers_root_disks_and_moved_or_refreshed_volumes(cluster: Cluster) -> None:
    member, exceeded = cluster[1], 'Reached maximum aggregate value "10MiB" for "limits.disk"'
    with temporary_project(member, "p", {"limits.disk": "10MiB"}), temporary_project(member, "free"):
        root = {"type": "disk", "path": "/", "pool": "default", "size": "4MiB"}
        create(member, "p", "c1", devices={"root": root})
        member.post(f"{VOLUMES}?project=p", block_volume("small", 2))
        member.post(f"{VOLUMES}?project=free", block_volume("large", 8))
        create(member, "free", "c2", devices={"root": root | {"size": "5MiB"}})
        source = {"type": "copy", "pool": "default", "name": "large", "project": "free"}
        for method, url, body in (
            ("POST", f"{VOLUMES}?project=p&target=m2", block_volume("new", 5)),
            ("PATCH", f"{VOLUMES}/small?project=p", {"config": {"size": "7MiB"}}),
            ("POST", f"{VOLUMES}?project=p", {"name": "new", "source": source}),
            ("POST", f"{VOLUMES}?project=p", {"name": "small", "source": source | {"refresh": True}}),
            ("POST", f"{VOLUMES}/large?project=free", {"name": "large", "pool": "default", "project": "p"}),
            ("POST", "/1.0/instances/c2?project=free", {"migration": True, "project": "p"}),
        ):
            with pytest.raises(ApiError, match=exceeded):
                member.call(method, url, body)
        with pytest.raises(ApiError, match='custom volume "new" has no "size"'):
            member.post(f"{VOLUMES}?project=p", {"name": "new"})
        assert resource(member, "p", "disk") == (10 * MIB, 6 * MIB)
        member.post(f"{VOLUMES}/small/snapshots?project=p", {"name": "usable"})
        assert member.get("/internal/cluster/status")["unknown"] == []


def test_images_together_must_fit_into_the_disk_limit(cluster: Cluster) -> None:
    member, first, second = cluster[2], unique_image(1), unique_image(2)
    with temporary_project(member, "p", {"limits.disk": str(len(first) + len(second) - 1)}):
        member.call("POST", "/1.0/images?project=p", first)
        with pytest.raises(ApiError, match=f"the usage is .*{len(first)}.*needs .*{len(second)}"):
            member.call("POST", "/1.0/images?project=p", second)
        assert len(list((member.directory / "images").iterdir())) == 1


@pytest.mark.parametrize("path", ["images", "instances"])
def test_upload_of_restricted_client_stops_at_the_disk_limit(cluster: Cluster, tmp_path: Path, path: str) -> None:
    member, binary = cluster[2], {"Content-Type": "application/octet-stream"}
    with temporary_project(member, "p", {"limits.disk": "1KiB"}):
        client = Client.generate(tmp_path / "tenant").trust(cluster.members, ["p"])
        status, body = client.request(member, "POST", f"/1.0/{path}?project=p", bytes(2048), binary)
        member.delete(client.url)
    assert status == 413 and "limits.disk" in body
    assert not [*member.directory.glob("images/.incoming-*"), *member.directory.glob("backups/.import-*")]


@pytest.mark.extension("usedby_consistency")
def test_used_by_names_the_project_and_the_member_of_a_volume(cluster: Cluster) -> None:
    with temporary_project(cluster[1], "p"):
        urls = [f"{VOLUMES}/data?project=p&target={name}" for name in ("m2", "m3")]
        for name in ("m2", "m3"):
            cluster[1].post(f"{VOLUMES}?project=p&target={name}", {"name": "data"})
        for owner in ("projects/p", "storage-pools/default"):
            assert [url for url in cluster[1].get(f"/1.0/{owner}")["used_by"] if "/volumes/" in url] == urls
        assert [cluster[1].get(url)["location"] for url in urls] == ["m2", "m3"]


@pytest.mark.extension("projects_restricted_cluster_target")
def test_only_administrators_choose_a_member_unless_the_project_allows_it(cluster: Cluster, tmp_path: Path) -> None:
    refusal, empty = "doesn't allow cluster member targeting .restricted.cluster.target", {"source": {"type": "none"}}
    with temporary_project(cluster[1], "p", SHARED_IMAGES | {"restricted": "true"}):
        client = Client.generate(tmp_path / "tenant").trust(cluster.members, ["p"])
        create(cluster[1], "p", "by-admin", target="m1")
        client.call(cluster[1], "POST", "/1.0/instances?project=p", {**empty, "name": "placed"})
        assert cluster[1].get("/1.0/instances/placed?project=p")["location"] != "m1"
        for path, body in (("", empty), ("/by-admin", {"migration": True})):
            with pytest.raises(ApiError, match=refusal):
                client.call(cluster[2], "POST", f"/1.0/instances{path}?project=p&target=m3", body)
        cluster[1].patch("/1.0/projects/p", {"config": {"restricted.cluster.target": "allow"}})
        client.call(cluster[1], "POST", "/1.0/instances/by-admin?project=p&target=m3", {"migration": True})
        assert cluster[1].get("/1.0/instances/by-admin?project=p")["location"] == "m3"
        cluster[1].delete(client.url)
