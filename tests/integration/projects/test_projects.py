"""Projects as namespaces in a cluster: their records, features, and what stays separate between them."""

import json
import uuid
from pathlib import Path
from urllib.parse import quote

import pytest
import yaml

from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.images import unique_image
from tests.harness.monitor import Monitor
from tests.harness.projects import (
    INHERITS_ALL,
    create,
    delete_containers,
    lxc,
    temporary_project,
    write_note,
)

VOLUMES = "/1.0/storage-pools/default/volumes"


@pytest.mark.extension("project_default_network_and_storage")
def test_new_project_can_get_a_root_disk_and_a_nic(cluster: Cluster) -> None:
    for body, message in (
        ({"storage": "missing"}, 'no storage pool "missing"'),
        ({"network": "missing"}, 'no managed network "missing"'),
        ({"storage": "default", "config": {"features.profiles": "false"}}, "uses the profiles of the default"),
        ({"network": "lxdbr0", "config": {"restricted": "true", "restricted.devices.nic": "block"}}, "forbidden"),
    ):
        with pytest.raises(ApiError, match=message):
            cluster[2].post("/1.0/projects", {"name": "ready", **body})
    cluster[2].command("project", "create", "ready")
    try:
        create(cluster[3], "ready", "first")
        devices = cluster[1].get("/1.0/instances/first?project=ready")["expanded_devices"]
        assert (devices["root"]["pool"], devices["eth0"]["network"]) == ("default", "lxdbr0")
    finally:
        delete_containers(cluster[1], "ready")
        cluster[1].delete("/1.0/projects/ready")


@pytest.mark.extension("projects")
def test_create_edit_rename_and_delete(cluster: Cluster) -> None:
    cluster[1].lxc("project", "create", "one", "-c", "user.team=a")
    shown = cluster[2].get("/1.0/projects/one")
    assert shown["config"] == dict.fromkeys(INHERITS_ALL, "true") | {"user.team": "a"}
    assert shown["used_by"] == ["/1.0/profiles/default?project=one"]
    assert cluster[3].get("/1.0?project=one")["environment"]["project"] == "one"
    for path in ("", "/certificates", "/cluster/members"):  # Clients send their current project, even if it is gone.
        cluster[3].get(f"/1.0{path}?project=missing")
    cluster[2].patch("/1.0/profiles/default?project=one", {"config": {"user.kept": "1"}})
    cluster[3].lxc("project", "rename", "one", "two")
    assert cluster[1].get("/1.0/projects?project=one") == ["/1.0/projects/default", "/1.0/projects/two"]
    assert cluster[1].get("/1.0/profiles/default?project=two")["config"] == {"user.kept": "1"}
    cluster[1].lxc("project", "set", "two", "features.profiles=false")
    assert "root" in cluster[2].get("/1.0/profiles/default?project=two")["devices"]
    cluster[2].lxc("project", "delete", "two")
    assert cluster[1].request("GET", "/1.0/profiles?project=two")[0] == 404


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "message"),
    [
        ("POST", "", {"name": "a_b"}, 400, "may not contain underscores"),
        ("POST", "", {"name": "a$b"}, 400, "Invalid project name"),
        ("POST", "", {"name": "default"}, 409, "already exists"),
        ("POST", "", {"name": "a", "config": {"garbage": "1"}}, 400, 'configuration key "garbage"'),
        ("POST", "", {"name": "a", "config": {"features.networks": "maybe"}}, 400, "features.networks"),
        ("PATCH", "/default", {"config": {"features.images": "false"}}, 400, "can't change the features"),
        ("POST", "/default", {"name": "a"}, 403, "cannot be renamed"),
        ("DELETE", "/default", None, 403, "cannot be deleted"),
        ("DELETE", "/missing", None, 404, "not found"),
    ],
)
def test_bad_requests_are_refused(
    cluster: Cluster, method: str, path: str, body: object, status: int, message: str
) -> None:
    with pytest.raises(ApiError, match=message) as refused:
        cluster[2].call(method, f"/1.0/projects{path}", body)
    assert refused.value.code == status


def test_project_with_contents_cannot_be_deleted_renamed_or_change_features(cluster: Cluster) -> None:
    with temporary_project(cluster[1], "full"):
        create(cluster[1], "full", "c1")
        for method, body in (("DELETE", None), ("POST", {"name": "x"}), ("PATCH", {"config": INHERITS_ALL})):
            with pytest.raises(ApiError, match="not empty. First delete or move instances/c1"):
                cluster[2].call(method, "/1.0/projects/full", body)


def test_dotted_project_and_longest_name_get_their_own_dns_name(cluster: Cluster, cluster_fingerprint: str) -> None:
    leases = "/1.0/networks/lxdbr0/leases?project=example.org"
    with temporary_project(cluster[1], "example.org"):
        for name in ("web", "c" * 63):
            create(cluster[1], "example.org", name, cluster_fingerprint, "m1", start=True)
        within(15, "both containers have a lease", lambda: len(cluster[1].get(leases)) == 2)
        long, short = sorted(lease["hostname"] for lease in cluster[1].get(leases))
        assert short == "web"
        assert long.startswith("c" * 30)


@pytest.mark.extension("instance_all_projects")
def test_containers_of_one_name_run_side_by_side_and_survive_a_crash(
    cluster: Cluster, cluster_fingerprint: str
) -> None:
    client, host, projects = cluster[1], cluster[2], ("default", "blue")
    with temporary_project(client, "blue"):
        for project in projects:
            create(client, project, "web", cluster_fingerprint, "m2", start=True)
            write_note(client, project, "web", project)
        pids = [client.get(f"/1.0/instances/web/state?project={project}")["pid"] for project in projects]
        host.kill()
        host.start().wait_ready()
        for project, pid in zip(projects, pids, strict=True):
            assert host.get(f"/1.0/instances/web/state?project={project}")["pid"] == pid
            assert lxc(client, project, "exec web -- cat /note /proc/sys/kernel/hostname") == f"{project}web\n"
            command = {"command": ["cat", "/note"], "record-output": True}
            output = client.post(f"/1.0/instances/web/exec?project={project}", command)["metadata"]["output"]
            assert client.request("GET", output["1"])[2] == project.encode()
        for directory in ("containers", "networks/lxdbr0/dnsmasq.hosts"):
            assert sorted(path.name for path in (host.directory / directory).iterdir()) == ["blue_web", "web"]
        assert host.get("/internal/cluster/status")["unknown"] == []

        urls = ["/1.0/instances/web?project=blue", "/1.0/instances/web"]
        assert client.get("/1.0/instances?project=blue") == urls[:1]
        assert client.get("/1.0/instances?all-projects=true") == urls
        listed = json.loads(host.lxc("list", "--all-projects", "--format=json").stdout)
        assert sorted((item["project"], item["state"]["pid"]) for item in listed) == sorted(
            zip(projects, pids, strict=True)
        )
        for used in ("networks/lxdbr0", "storage-pools/default"):
            assert urls[0] in client.get(f"/1.0/{used}")["used_by"]
        assert b'name="web",project="blue"' in host.request("GET", "/1.0/metrics")[2]

        delete_containers(client, "default")
        assert lxc(client, "blue", "exec web -- cat /note") == "blue"


def test_leases_are_listed_by_project(cluster: Cluster) -> None:
    nic = {"type": "nic", "network": "lxdbr0", "ipv4.address": "10.95.0.77"}
    with temporary_project(cluster[1], "blue"):
        create(cluster[1], "blue", "web", devices={"eth0": nic})
        [lease] = cluster[2].get("/1.0/networks/lxdbr0/leases?project=blue")
        assert (lease["hostname"], lease["address"]) == ("web", "10.95.0.77")
        assert lease["hwaddr"] not in json.dumps(cluster[2].get("/1.0/networks/lxdbr0/leases"))


def test_dynamic_leases_of_other_members_are_listed_by_project(cluster: Cluster, cluster_fingerprint: str) -> None:
    leases = "/1.0/networks/lxdbr0/leases"
    with temporary_project(cluster[1], "blue"):
        create(cluster[1], "blue", "web", cluster_fingerprint, "m3", start=True)
        [lease] = within(15, "the container has a lease", lambda: cluster[2].get(f"{leases}?project=blue"))
        assert (lease["hostname"], lease["type"], lease["location"]) == ("web", "dynamic", "m3")
        assert cluster[3].get(f"{leases}?project=blue") == [lease]
        assert all(lease["hwaddr"] not in json.dumps(member.get(leases)) for member in cluster.members)


@pytest.mark.extension("storage_volumes_all_projects")
def test_features_decide_what_is_inherited(cluster: Cluster, cluster_fingerprint: str) -> None:
    member = cluster[1]
    with temporary_project(member, "own", {}), temporary_project(member, "heir", INHERITS_ALL):
        for project in ("own", "heir"):
            member.post(f"{VOLUMES}/custom?project={project}", {"name": "data", "description": project})
        assert cluster[2].get(f"{VOLUMES}/custom/data")["description"] == "heir"
        assert cluster[2].get(f"{VOLUMES}/custom/data?project=own")["description"] == "own"
        assert [item["project"] for item in member.get(f"{VOLUMES}?recursion=1&all-projects=true")] == [
            "default",
            "own",
        ]
        assert member.get("/1.0/images?project=own") == []
        assert member.get("/1.0/images?project=heir") == [f"/1.0/images/{cluster_fingerprint}"]
        with pytest.raises(ApiError, match="not found"):
            create(member, "own", "c1", cluster_fingerprint)
        disk = {"type": "disk", "pool": "default", "source": "data", "path": "/data"}
        create(member, "heir", "c1", target="m1", devices={"data": disk})
        for url in ("/1.0/profiles/default", f"{VOLUMES}/custom/data"):
            assert member.get(url)["used_by"] == ["/1.0/instances/c1?project=heir"]
        assert member.get(f"{VOLUMES}/custom/data?project=own")["used_by"] == []
    member.delete(f"{VOLUMES}/custom/data")


@pytest.mark.release
def test_image_files_stay_until_the_last_project_deletes_the_image(cluster: Cluster) -> None:
    content = unique_image(36)
    with temporary_project(cluster[1], "a", {}), temporary_project(cluster[1], "b", {}):
        for project in ("default", "a", "b"):
            id = cluster[1].call("POST", f"/1.0/images?project={project}", content)["metadata"]["fingerprint"]
            cluster[2].post(f"/1.0/images/aliases?project={project}", {"name": "base", "target": id})
        for project in ("default", "a"):
            lxc(cluster[2], project, "image delete base")
            assert cluster[1].request("GET", f"/1.0/images/{id}?project={project}")[0] == 404
        lxc(cluster[1], "b", "init base c1 --target m3")
        files = [member.directory / "images" / id for member in (cluster[1], cluster[3])]
        assert all(map(Path.exists, files))
        assert cluster[1].get("/internal/cluster/status")["unknown"] == []
        lxc(cluster[2], "b", "image delete base")
        within(30, "the files are removed", lambda: not any(map(Path.exists, files)))


@pytest.mark.extension("event_project")
def test_events_operations_and_history_name_the_project(cluster: Cluster) -> None:
    def poke() -> None:
        for project in ("default", "blue"):
            cluster[2].post(f"/1.0/profiles?project={project}", {"name": f"mark-{uuid.uuid4()}"})

    with (
        temporary_project(cluster[1], "blue"),
        Monitor(cluster[1], "lifecycle", poke, options=["--type=operation", "--project=blue"]) as own,
        Monitor(cluster[3], "lifecycle", poke, options=["--type=operation", "--all-projects"]) as everything,
    ):
        operations = {
            project: create(cluster[1], project, "seen", target="m2")["id"] for project in ("default", "blue")
        }
        expected = (operations["blue"], "/1.0/instances/seen?project=blue", "instance-created")
        within(
            30,
            "the events arrive",
            lambda: all(text in str(monitor.events()) for text in expected for monitor in (own, everything)),
        )
        assert {message["project"] for message in own.messages()} == {"blue"}
        assert operations["default"] not in str(own.events())
        # A member that opens its feeds also reports the recent operations of earlier tests, in their projects.
        projects = {message["metadata"].get("id"): message["project"] for message in everything.messages()}
        assert [projects[id] for id in operations.values()] == list(operations)

        token = cluster[2].request(
            "POST", "/1.0/images?project=blue", {"source": {"mode": "push", "fingerprint": "a" * 64}}
        )
        url = token[1]["location"]
        assert [
            url in str(cluster[1].get(f"/1.0/operations?{query}")) for query in ("", "project=blue", "all-projects=1")
        ] == [False, True, True]
        cluster[1].delete(url)

        def history(url: str) -> set[str]:
            entries = cluster[2].get(f"/internal/history?object={quote(url)}")["entries"]
            return {event["source"] for entry in entries for event in entry["events"]}

        for source in ("/1.0/instances/seen", "/1.0/instances/seen?project=blue"):
            assert history(source) == {source}
    delete_containers(cluster[1], "default")


@pytest.mark.release
def test_preseed_creates_and_dumps_projects(cluster: Cluster) -> None:
    preseed = {
        "projects": [{"name": "seeded", "config": {"features.images": False}}],
        "profiles": [{"name": "default", "project": "seeded", "config": {"user.a": "1"}}],
    }
    for _ in range(2):
        cluster[1].command("init", "--preseed", stdin=json.dumps(preseed).encode())
    dumped = yaml.safe_load(cluster[2].command("init", "--dump").stdout)
    assert dumped["projects"][1]["config"]["features.images"] == "false"
    assert [item["config"] for item in dumped["profiles"] if item.get("project") == "seeded"] == [{"user.a": "1"}]
    cluster[1].delete("/1.0/projects/seeded")
