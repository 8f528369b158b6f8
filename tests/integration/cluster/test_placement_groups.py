"""Placement groups in launches, copies, evacuations and failovers."""

import json
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from tests.harness import failover
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.slow

GROUPS = "/1.0/placement-groups"
GROUP = f"{GROUPS}/web"
JOIN = "--config=placement.group=web"


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "g"), image, failover.PATIENT) as created:
        yield created


@pytest.fixture
def api(cluster: Cluster) -> Iterator[Daemon]:
    """A member of a cluster in which m3 is the busiest, so that only a group sends instances there."""
    member = cluster[2]
    for number in range(4):
        member.post("/1.0/instances?target=m3", {"name": f"other{number}", "source": {"type": "none"}})
    member.command("placement-group", "create", "web", "policy=spread", "rigor=strict")
    yield member
    member.lxc("delete", "--force", *(url.rpartition("/")[2] for url in member.get("/1.0/instances")))
    member.command("placement-group", "delete", "web")


def locations(api: Daemon) -> Counter[str]:
    return Counter(api.get(url)["location"] for url in api.get(GROUP)["used_by"] if "/instances/" in url)


def error_of(api: Daemon, *argv: str) -> str:
    result = api.lxc(*argv, check=False)
    assert result.returncode
    return result.stderr.decode()


@pytest.mark.extension("instance_placement_groups")
def test_spread_group_keeps_instances_apart(api: Daemon) -> None:
    api.lxc("init", "bb", "a", JOIN)
    api.lxc("copy", "a", "b")
    api.lxc("init", "bb", "c", JOIN)
    assert locations(api) == {"m1": 1, "m2": 1, "m3": 1}
    assert "m1 already has an instance of the strict placement group" in error_of(api, "init", "bb", "d", JOIN)
    assert "m3 already has an instance" in error_of(api, "config", "set", "other0", "placement.group=web")
    assert "m3 already has an instance" in error_of(api, "profile", "set", "default", "placement.group=web")
    api.command("placement-group", "set", "web", "rigor=permissive")
    api.lxc("init", "bb", "d", JOIN)
    with pytest.raises(ApiError, match="has several instances on"):
        api.patch(GROUP, {"config": {"rigor": "strict"}})
    [listed] = json.loads(api.command("placement-group", "list", "--format=json").stdout)
    assert (listed["rigor"], listed["users"]) == ("permissive", 4)


def test_simultaneous_launches_cannot_break_a_strict_group(cluster: Cluster, api: Daemon) -> None:
    def create(member: Daemon) -> int:
        return member.lxc("init", "--empty", f"by-{member.name}", "--target=m1", JOIN, check=False).returncode

    with ThreadPoolExecutor() as threads:
        assert sorted(threads.map(create, cluster.members)) == [0, 1, 1]


@pytest.mark.release
def test_group_must_exist_in_the_project_and_stays_while_it_is_used(api: Daemon) -> None:
    api.lxc("project", "create", "shop")
    join = ("profile", "set", "default", "placement.group=web", "--project=shop")
    assert 'does not exist in project "shop"' in error_of(api, *join)
    for config in ({"policy": "spread"}, {"policy": "near", "rigor": "strict"}, {"size": "3"}):
        assert api.request("POST", GROUPS, {"name": "bad", "config": config})[0] == 400
    api.post(f"{GROUPS}?project=shop", {"name": "www", "config": {"policy": "compact", "rigor": "strict"}})
    api.post(f"{GROUPS}/www?project=shop", {"name": "web"})
    api.lxc(*join)
    assert api.get(f"{GROUP}?project=shop")["used_by"] == ["/1.0/profiles/default?project=shop"]
    assert api.get(GROUP)["used_by"] == []
    with pytest.raises(ApiError, match="in use"):
        api.delete(f"{GROUP}?project=shop")
    assert "Only empty projects" in error_of(api, "project", "delete", "shop")
    api.lxc("profile", "unset", "default", "placement.group", "--project=shop")
    api.delete(f"{GROUP}?project=shop")
    api.lxc("project", "delete", "shop")


@pytest.mark.release
def test_backups_of_a_strict_group_can_be_restored_on_one_member(api: Daemon, tmp_path: Path) -> None:
    api.lxc("init", "--empty", "a", "--target=m1", JOIN)
    api.lxc("init", "--empty", "b", "--target=m2", JOIN)
    api.lxc("export", "a", f"{tmp_path}/a.tar.gz")
    api.lxc("delete", "a")
    api.lxc("import", f"{tmp_path}/a.tar.gz")
    assert locations(api) == {"m2": 2}


@pytest.mark.release
def test_dumped_preseed_creates_groups_before_their_profiles(api: Daemon) -> None:
    profile = "/1.0/profiles/grouped"
    api.post("/1.0/profiles", {"name": "grouped", "config": {"placement.group": "web"}})
    before = api.get(GROUP)
    dumped = yaml.safe_load(api.command("init", "--dump").stdout)
    api.delete(profile)
    api.delete(GROUP)
    preseed = {section: dumped[section] for section in ("profiles", "placement_groups")}
    api.command("init", "--preseed", stdin=json.dumps(preseed).encode())
    assert api.get(GROUP) == before
    api.delete(profile)


@pytest.mark.release
def test_evacuation_keeps_a_compact_group_together(api: Daemon) -> None:
    api.patch(GROUP, {"config": {"policy": "compact"}})
    api.lxc("init", "--empty", "a", "--target=m3", JOIN)
    for name in "bc":
        api.lxc("init", "--empty", name, JOIN)
    assert locations(api) == {"m3": 3}
    api.lxc("cluster", "evacuate", "m3", "--force")
    assert locations(api) in ({"m1": 3}, {"m2": 3})
    api.lxc("cluster", "restore", "m3", "--force")
    assert locations(api) == {"m3": 3}


@pytest.mark.release
def test_evacuation_breaks_a_spread_group_only_if_it_must(api: Daemon) -> None:
    api.lxc("init", "--empty", "a", "--target=m1", JOIN)
    api.lxc("init", "--empty", "b", "--target=m2", JOIN)
    api.lxc("cluster", "evacuate", "m1", "--force")
    assert locations(api) == {"m2": 1, "m3": 1}
    api.lxc("cluster", "evacuate", "m2", "--force")
    assert locations(api) == {"m3": 2}
    assert b"has several instances on m3" in api.command("doctor", check=False).stdout
    for name in ("m1", "m2"):
        api.lxc("cluster", "restore", name, "--force")
    assert locations(api) == {"m1": 1, "m2": 1}


@pytest.mark.release
def test_failover_follows_the_group(cluster: Cluster, api: Daemon) -> None:
    api.lxc("init", "bb", "grouped", "--target=m1", "--config=cluster.failover=true", JOIN)
    assert failover.wait_protected(api, "grouped")["standby"] == "m2"
    api.lxc("init", "--empty", "peer", "--target=m2", JOIN)
    api.lxc("start", "grouped")
    api.command("failover", "replicate", "grouped")
    within(30, "m3 is the standby", lambda: failover.status(api, "grouped")["standby"] == "m3")
    api.command("failover", "force", "--yes", "grouped")
    assert failover.wait_running(api, "grouped", not_on=cluster[1]) == "m3"
    failover.wait_protected(api, "grouped")


@pytest.mark.release
def test_compact_group_has_one_standby(api: Daemon) -> None:
    api.patch(GROUP, {"config": {"policy": "compact"}})
    for name in "abc":
        api.lxc("init", "bb", name, "--target=m3", "--config=cluster.failover=true", JOIN)
        failover.wait_protected(api, name)
    assert len({failover.status(api, name)["standby"] for name in "abc"}) == 1


@pytest.mark.release
def test_errors_on_a_standalone_server_name_no_member(server: Daemon) -> None:
    server.post(GROUPS, {"name": "web", "config": {"policy": "spread", "rigor": "strict"}})
    init = ("init", "--empty", JOIN)
    server.lxc(*init, "a")
    assert "This server already has an instance" in error_of(server, *init, "b")
    server.patch(GROUP, {"config": {"rigor": "permissive"}})
    server.lxc(*init, "b")
    with pytest.raises(ApiError, match="has several instances on this server"):
        server.patch(GROUP, {"config": {"rigor": "strict"}})
