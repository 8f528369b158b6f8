"""Project limits and placement restrictions in a cluster, and the usage that the API reports."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon
from tests.harness.images import unique_image
from tests.harness.projects import SHARED_IMAGES, create, findings, lxc, read_note, temporary_project, write_note
from tests.harness.restricted import Client

VOLUMES = "/1.0/storage-pools/default/volumes/custom"
SIZED_VOLUMES = "/1.0/storage-pools/sized/volumes/custom"
MIB = 1 << 20


def resource(member: Daemon, project: str, name: str) -> tuple[int, int]:
    """Return the limit and the usage of a resource."""
    state = member.get(f"/1.0/projects/{project}/state")["resources"][name]
    return state["Limit"], state["Usage"]


def block_volume(name: str, mebibytes: int) -> dict[str, object]:
    """Return a request for a block volume, the only type whose size a `dir` pool enforces."""
    return {"name": name, "content_type": "block", "config": {"size": f"{mebibytes}MiB"}}


@pytest.fixture(scope="module")
def sized(cluster: Cluster) -> Iterator[dict[str, str]]:
    """A root disk of 4 MiB in the btrfs pool `sized`."""
    cluster[1].post("/1.0/storage-pools", {"name": "sized", "driver": "btrfs"})
    yield {"type": "disk", "path": "/", "pool": "sized", "size": "4MiB"}
    cluster[1].delete("/1.0/storage-pools/sized")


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
def test_disk_limit_covers_root_disks_and_moved_or_refreshed_volumes(cluster: Cluster, sized: dict[str, str]) -> None:
    member, exceeded = cluster[1], 'Reached maximum aggregate value "10MiB" for "limits.disk"'
    with temporary_project(member, "p", {"limits.disk": "10MiB"}), temporary_project(member, "free"):
        create(member, "p", "c1", devices={"root": sized})
        member.post(f"{VOLUMES}?project=p", block_volume("small", 2))
        member.post(f"{VOLUMES}?project=free", block_volume("large", 8))
        create(member, "free", "c2", devices={"root": sized | {"size": "5MiB"}})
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
            member.post(f"{SIZED_VOLUMES}?project=p", {"name": "new"})
        assert resource(member, "p", "disk") == (10 * MIB, 6 * MIB)
        member.post(f"{VOLUMES}/small/snapshots?project=p", {"name": "usable"})
        assert member.get("/internal/cluster/status")["unknown"] == []


def test_pool_without_quotas_warns_about_sizes_and_is_refused_under_a_limit(
    cluster: Cluster, sized: dict[str, str]
) -> None:
    member = cluster[1]
    unenforced = {"root": sized | {"pool": "default"}}
    with temporary_project(member, "p"), temporary_project(member, "free"):
        create(member, "p", "p", target="m2", devices=unenforced)
        assert findings(cluster[2]) == ["Volume size is not enforced"]
        member.post(f"{VOLUMES}?project=free&target=m2", {"name": "v", "config": {"size": "1MiB"}})
        member.patch("/1.0/projects/p", {"config": {"limits.disk": "50MiB"}})
        assert findings(cluster[2]) == ["Volume size is not enforced", "Project disk limit is not enforced"]
        member.post("/1.0/instances/p?project=p", {"migration": True, "pool": "sized"})
        assert findings(cluster[2]) == ["Volume size is not enforced"]
        create(member, "free", "free", target="m2", devices=unenforced)
        for url, body in (
            ("/1.0/instances?project=p", {"name": "c", "source": {"type": "none"}, "devices": unenforced}),
            ("/1.0/instances/p?project=p", {"migration": True, "pool": "default"}),
            ("/1.0/instances/free?project=free", {"migration": True, "project": "p"}),
            (f"{VOLUMES}?project=p&target=m3", {"name": "v", "config": {"size": "1MiB"}}),
            (f"{VOLUMES}/v?project=free", {"name": "v", "pool": "default", "project": "p"}),
        ):
            with pytest.raises(ApiError, match='storage pool "default" cannot enforce sizes'):
                member.post(url, body)


@pytest.mark.extension("projects_limits_disk_pool")
def test_pool_limit_counts_only_that_pool(cluster: Cluster, sized: dict[str, str]) -> None:
    member = cluster[1]
    with temporary_project(member, "p", SHARED_IMAGES | {"limits.disk.pool.sized": "6MiB"}):
        create(member, "p", "inside", target="m2", devices={"root": sized})
        create(member, "p", "outside", target="m3", devices={"root": sized | {"pool": "default"}})
        member.post(f"{SIZED_VOLUMES}?project=p&target=m3", {"name": "v", "config": {"size": "1MiB"}})
        assert resource(member, "p", "disk.sized") == (6 * MIB, 5 * MIB)
        for method, url, body in (
            ("PATCH", f"{SIZED_VOLUMES}/v", {"config": {"size": "3MiB"}}),
            ("POST", "/1.0/instances/outside", {"migration": True, "pool": "sized"}),
        ):
            with pytest.raises(ApiError, match='aggregate value "6MiB" for "limits.disk.pool.sized"'):
                member.call(method, f"{url}?project=p", body)
        for pool, refusal in (("default", "is too low"), ("missing", "does not exist")):
            with pytest.raises(ApiError, match=refusal):
                member.patch("/1.0/projects/p", {"config": {f"limits.disk.pool.{pool}": "0"}})
        member.delete("/1.0/instances/outside?project=p")
        member.patch("/1.0/projects/p", {"config": {"limits.disk.pool.default": "0"}})
        assert member.get("/1.0/storage-pools?project=p") == ["/1.0/storage-pools/sized"]


@pytest.mark.extension("projects_restricted_storage_pool_access")
def test_project_sees_and_uses_only_the_listed_pools(cluster: Cluster, sized: dict[str, str], tmp_path: Path) -> None:
    member = cluster[1]
    key = "restricted.storage-pools.access"
    with temporary_project(member, "p", SHARED_IMAGES | {"restricted": "true", key: "default"}):
        client = Client.generate(tmp_path / "tenant").trust(cluster.members, ["p"])
        create(member, "p", "c", target="m2")
        assert client.call(member, "GET", "/1.0/storage-pools?project=p") == ["/1.0/storage-pools/default"]
        assert client.request(member, "GET", "/1.0/storage-pools/sized?project=p")[0] == 404
        disk = {"type": "disk", "path": "/mnt", "pool": "sized", "source": "v"}
        for url, body in (
            ("/1.0/instances", {"name": "d", "source": {"type": "none"}, "devices": {"root": sized}}),
            ("/1.0/instances/c", {"migration": True, "pool": "sized"}),
            ("/1.0/profiles", {"name": "root", "devices": {"root": sized}}),
            ("/1.0/profiles", {"name": "data", "devices": {"data": disk}}),
            (SIZED_VOLUMES, {"name": "v"}),
        ):
            with pytest.raises(ApiError, match=key):
                client.call(member, "POST", f"{url}?project=p", body)
        member.patch("/1.0/projects/p", {"config": {key: "default, sized"}})
        client.call(member, "POST", f"{SIZED_VOLUMES}?project=p", {"name": "v"})
        with pytest.raises(ApiError, match='Conflict detected .* custom volume "v"'):
            member.patch("/1.0/projects/p", {"config": {key: "default"}})
        member.delete(client.url)


@pytest.mark.release
@pytest.mark.parametrize("target", ["m2", "m3"], ids=["same-member", "other-member"])
def test_restricted_client_refreshes_and_rebuilds(
    cluster: Cluster, sized: dict[str, str], tmp_path: Path, target: str
) -> None:
    member = cluster[1]
    with temporary_project(member, "p", SHARED_IMAGES | {"restricted": "true", "limits.disk": "16MiB"}):
        client = Client.generate(tmp_path / "tenant").trust(cluster.members, ["p"])
        client.lxc(member, "remote", "add", "corp", member.address, "--accept-certificate", "--project", "p")
        client.lxc(member, "remote", "switch", "corp")
        files = {}
        for name, owner in (("a", cluster[2]), ("b", cluster[int(target[1])])):
            create(member, "p", name, target=owner.name, devices={"root": sized})
            owner.post(f"{SIZED_VOLUMES}?project=p", {"name": name, "config": {"size": "4MiB"}})
            files[name] = owner.mounted / f"storage-pools/sized/custom/p_{name}/f"
        write_note(member, "p", "a", "new")
        client.lxc(member, "copy", "a", "b", "--refresh")
        assert read_note(member, "p", "b") == "new"
        client.call(member, "POST", "/1.0/instances/b/rebuild?project=p", {"source": {"type": "none"}})
        assert member.get("/1.0/instances/b/files?path=/&project=p") == []
        files["a"].write_text("new")
        members = []
        if target != "m2":  # Each member can have a volume of the same name.
            lxc(member, "p", "project set p restricted.cluster.target=allow")
            members = ["--mode=relay", "--target=m2", f"--destination-target={target}"]
        client.lxc(member, "storage", "volume", "copy", "sized/a", "sized/b", "--refresh", *members)
        assert files["b"].read_text() == "new"
        lxc(member, "p", "project set p restricted.snapshots=allow")
        lxc(member, "p", "snapshot a")
        lxc(member, "p", "project unset p restricted.snapshots")
        with pytest.raises(AssertionError, match="doesn't allow for snapshot creation"):
            client.lxc(member, "copy", "a", "b", "--refresh")
        member.delete(client.url)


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


def test_publication_stops_at_the_disk_limit(cluster: Cluster) -> None:
    member = cluster[2]
    with temporary_project(member, "p", {"limits.disk": "10"}), temporary_project(member, "free"):
        create(member, "free", "c", target="m2")
        with pytest.raises(ApiError, match="being received are larger than 10B"):
            member.post("/1.0/images?project=p", {"source": {"type": "container", "name": "c", "project": "free"}})
    assert not [*member.directory.glob("images/.incoming-*")]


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
        # A volume can be created beside an instance, as `lxd-node launch --volume` does.
        client.call(cluster[2], "POST", f"{VOLUMES}?project=p&target=m1", {"name": "beside"})
        client.call(cluster[2], "DELETE", f"{VOLUMES}/beside?project=p&target=m1")
        cluster[1].patch("/1.0/projects/p", {"config": {"restricted.cluster.target": "allow"}})
        client.call(cluster[1], "POST", "/1.0/instances/by-admin?project=p&target=m3", {"migration": True})
        assert cluster[1].get("/1.0/instances/by-admin?project=p")["location"] == "m3"
        cluster[1].delete(client.url)
