"""Join tokens, member settings, groups, placement, failure domains and witnesses."""

import base64
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.programs import clustering, patched_daemon
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = pytest.mark.slow

MEMBERS = "/1.0/cluster/members"
_BRIDGE = {"name": "lxdbr0", "config": {"ipv4.address": "none", "ipv6.address": "none"}}
_DEFAULTS = {"description": "", "groups": ["default"], "failure_domain": "default"}


@pytest.fixture(scope="module")
def servers(directory: Path) -> Iterator[Cluster]:
    """A cluster without a password: m1 to m3 run containers, and m4 is a witness. m5 has not joined."""
    created = Cluster(directory / "a", 5, PREFIX + "a")
    created[4].program = patched_daemon(clustering.remove_liblxc)
    try:
        first = created.start()[1]
        config = {"core.https_address": first.address}
        first.bootstrap(config=config, storage_pools=[POOL], networks=[_BRIDGE], profiles=[ROOT_ALONE])
        created.join_with_token(created[2])
        preseed = {"cluster": {"enabled": True, "cluster_token": created[2].join_token("m3")}}
        created[3].command("init", "--preseed", stdin=json.dumps(preseed).encode())
        created.join_with_token(created[4], "--witness")
        yield created
    finally:
        created.stop()


@pytest.fixture
def api(servers: Cluster) -> Iterator[Daemon]:
    """The member m2. Containers, groups and member settings are reset afterwards."""
    member = servers[2]
    within(
        30,
        "the witness is one of three voters",
        lambda: len(now := voters(member)) == 3 and "m4" in now,
    )
    yield member
    for url in member.get("/1.0/instances?all-projects=true"):
        member.delete(url)
    for url in member.get("/1.0/projects"):
        if not url.endswith("/default"):
            member.delete(url)
    for url in member.get(MEMBERS):
        member.patch(url, _DEFAULTS | {"config": dict.fromkeys(member.get(url)["config"], "")})
    for url in member.get("/1.0/cluster/groups"):
        if not url.endswith("/default"):
            member.delete(url)


def voters(api: Daemon) -> set[str]:
    return {one["server_name"] for one in api.get(f"{MEMBERS}?recursion=1") if one["role"] != "spare"}


def place(api: Daemon, name: str, query: str = "", **body: Any) -> str:
    api.post(f"/1.0/instances?{query}", {"name": name, "source": {"type": "none"}, **body})
    return str(api.get(f"/1.0/instances/{name}?{query}")["location"])


def refusal(member: Daemon, *argv: str) -> str:
    done = member.lxc(*argv, check=False)
    assert done.returncode == 1
    return done.stderr.decode()


@pytest.mark.extension("clustering_join_token")
@pytest.mark.extension("cluster_join_token_expiry")
@pytest.mark.extension("clustering_server_address")
def test_join_token_admits_one_server(servers: Cluster, api: Daemon) -> None:
    def failed_join(token: str, *options: str) -> str:
        done = servers[5].command("cluster", "join", token, *options, check=False)
        assert done.returncode == 1
        return done.stderr.decode()

    assert api.get(f"{MEMBERS}/m3")["url"] == f"https://{servers[3].address}", "the address was derived"
    assert api.lxc("cluster", "list-tokens", "-f", "csv").stdout == b"", "used tokens are deleted"
    assert "already has a member" in refusal(api, "cluster", "add", "m3")
    replaced, revoked = api.join_token("m5"), servers[1].join_token("m5")
    assert servers[3].lxc("cluster", "list-tokens", "-f", "csv").stdout.decode().split(",")[:2] == ["m5", revoked]
    assert "the token is unknown" in failed_join(replaced)
    assert 'the token is for the member name "m5"' in failed_join(revoked, "--name", "other")
    forged = json.loads(base64.b64decode(revoked)) | {"fingerprint": "00" * 32}
    assert "does not match the token" in failed_join(base64.b64encode(json.dumps(forged).encode()).decode())
    servers[3].lxc("cluster", "revoke-token", "m5")
    assert "the token is unknown" in failed_join(revoked)

    api.patch("/1.0", {"config": {"cluster.join_token_expiry": "1S"}})
    expired = api.join_token("m5")
    api.patch("/1.0", {"config": {"cluster.join_token_expiry": ""}})
    within(30, "the token expires", lambda: not api.lxc("cluster", "list-tokens", "-f", "csv").stdout)
    assert "Token has expired" in failed_join(expired)

    token = api.join_token("m5")
    assert "cannot be created" in failed_join(token, "--pool", "default:source=/proc/missing")
    answers = ["yes", servers[5].address, "yes", "yes", token, "yes", "", "no"]
    servers[5].command("init", stdin="\n".join([*answers, ""]).encode())
    assert api.get(f"{MEMBERS}/m5")["status"] == "Online", "a failed join does not use up the token"
    api.lxc("cluster", "remove", "m5")
    within(30, "m5 is standalone", lambda: not servers[5].get("/1.0/cluster")["enabled"])
    assert "the token is unknown" in failed_join(token)


@pytest.mark.extension("clustering_description")
@pytest.mark.extension("clustering_edit_roles")
def test_member_settings_are_edited_and_validated(servers: Cluster, api: Daemon) -> None:
    url = f"{MEMBERS}/m3"
    etag = api.request("GET", url)[1]["etag"]
    api.lxc("cluster", "set", "m3", "user.rack=7")
    api.patch(url, {"description": "top", "config": {"user.row": "b"}})
    shown = servers[1].get(url)
    assert (shown["description"], shown["config"]) == ("top", {"user.rack": "7", "user.row": "b"})
    assert api.request("PATCH", url, b"{}", {"If-Match": etag})[0] == 412
    api.lxc("cluster", "unset", "m3", "user.rack")
    assert api.get(url)["config"] == {"user.row": "b"}
    changes: dict[str, dict[str, object]] = {
        "Invalid cluster configuration key": {"config": {"colour": "red"}},
        "scheduler.instance": {"config": {"scheduler.instance": "some"}},
        "at least one group": {"groups": []},
        'Cluster group not found. Check the name "none"': {"groups": ["none"]},
        '"event-hub" role is not supported': {"roles": ["event-hub"]},
        "Invalid cluster role": {"roles": ["king"]},
    }
    for message, change in changes.items():
        with pytest.raises(ApiError, match=message):
            api.patch(url, change)
    assert "cannot be dropped" in refusal(api, "cluster", "role", "remove", "m4", "database")


def test_evacuation_stays_in_the_cluster_group_of_the_launch(api: Daemon) -> None:
    def planned() -> dict[str, Any]:
        return dict(api.get(f"{MEMBERS}/m2/evacuation")["instances"][0])

    api.post("/1.0/cluster/groups", {"name": "edge", "members": ["m2"]})
    assert place(api, "a", "target=@edge") == "m2"
    assert 'm1 is not in the group "edge" (volatile.cluster.group)' in planned()["reason"]
    api.patch("/1.0/cluster/groups/edge", {"members": ["m2", "m3"]})
    api.patch(f"{MEMBERS}/m3", {"config": {"scheduler.instance": "group"}})
    assert planned()["target"] == "m3"

    api.lxc("move", "a", "--target", "m1")
    assert "volatile.cluster.group" not in api.get("/1.0/instances/a")["config"]
    api.post("/1.0/instances/a?target=@edge", {"migration": True})
    assert api.get("/1.0/instances/a")["config"]["volatile.cluster.group"] == "edge"
    api.patch("/1.0/cluster/groups/edge", {"members": []})
    api.delete("/1.0/cluster/groups/edge")
    assert "volatile.cluster.group" not in api.get("/1.0/instances/a")["config"]


@pytest.mark.extension("clustering_groups")
@pytest.mark.extension("clustering_config")
def test_groups_and_scheduler_decide_the_placement(api: Daemon) -> None:
    api.lxc("cluster", "group", "create", "fast")
    assert api.get("/1.0/cluster/groups/fast")["config"] == {}
    for method, path in (("POST", ""), ("PUT", "/fast"), ("PATCH", "/fast")):
        with pytest.raises(ApiError, match="no configuration keys"):
            api.call(method, f"/1.0/cluster/groups{path}", {"name": "other", "config": {"user.rack": "1"}})
    api.lxc("cluster", "group", "assign", "m3", "default,fast")
    api.patch(f"{MEMBERS}/m3", {"config": {"scheduler.instance": "group"}})
    api.patch(f"{MEMBERS}/m1", {"config": {"scheduler.instance": "manual"}})
    assert [place(api, "a"), place(api, "b"), place(api, "c", "target=@fast")] == ["m2", "m2", "m3"]
    assert place(api, "d", "target=m1") == "m1"
    api.lxc("move", "d", "--target", "@fast")
    assert api.get("/1.0/instances/d")["location"] == "m3"

    config = {"features.profiles": "false", "restricted": "true", "restricted.cluster.groups": "fast"}
    api.post("/1.0/projects", {"name": "own", "config": config})
    api.lxc("cluster", "group", "rename", "fast", "ssd")
    assert api.get("/1.0/cluster/groups/ssd")["members"] == ["m3"]
    assert api.get("/1.0/instances/c")["config"]["volatile.cluster.group"] == "ssd"
    assert place(api, "e", "project=own&target=@ssd") == "m3"
    refusals = {
        "": r"m2 is in none of the project's .* \(ssd\); m3 has scheduler.instance=group; m4 is a witness$",
        "m2": "isn't allowed to use this cluster member",
        "@default": "isn't allowed to use this cluster group",
        "@fast": 'Cluster group not found. Check the name "fast"',
    }
    for target, message in refusals.items():
        with pytest.raises(ApiError, match=message):
            place(api, "f", f"project=own&target={target}")
    with pytest.raises(ApiError, match="isn't allowed to use this cluster member"):
        api.post("/1.0/instances/e?project=own&target=m2", {"migration": True})
    with pytest.raises(ApiError, match="isn't allowed to use this cluster member"):
        api.post("/1.0/instances/a", {"migration": True, "project": "own"})
    assert "Only empty cluster groups" in refusal(api, "cluster", "group", "delete", "ssd")
    api.patch("/1.0/cluster/groups/ssd", {"members": []})
    assert "restricted.cluster.groups of own" in refusal(api, "cluster", "group", "delete", "ssd")


@pytest.mark.extension("cluster_member_state")
def test_memory_decides_the_placement(api: Daemon) -> None:
    state = api.get(f"{MEMBERS}/m1/state")
    assert 0 < state["sysinfo"]["free_ram"] < state["sysinfo"]["total_ram"]
    assert state["storage_pools"]["default"]["space"]["total"] > 0
    with pytest.raises(ApiError, match=r"m1 has \d+MiB of memory available, but limits.memory is 1PiB; m2 has"):
        place(api, "huge", config={"limits.memory": "1PiB"})
    with ThreadPoolExecutor() as pool:
        assert sorted(pool.map(lambda name: place(api, name), "abc")) == ["m1", "m2", "m3"]
    place(api, "d", "target=m3")
    for member in ("m1", "m2"):  # The member with the most containers then has the most uncommitted memory.
        place(api, f"large-{member}", f"target={member}", config={"limits.memory": "90%"})
    place(api, "e", "target=m3")
    assert place(api, "small", config={"limits.memory": "32MiB"}) == "m3"


@pytest.mark.release
def test_move_does_not_leave_a_volume_behind(api: Daemon) -> None:
    volumes = "/1.0/storage-pools/default/volumes"
    api.post(f"{volumes}?target=m3", {"name": "data", "type": "custom"})
    assert place(api, "a", devices={"d": {"type": "disk", "pool": "default", "source": "data", "path": "/d"}}) == "m3"
    for member in ("m1", "m3"):
        api.lxc("move", "a", "--target", member)
        assert api.get(f"{volumes}/custom/data")["location"] == member
    with pytest.raises(ApiError, match="still has the following containers: a"):
        api.patch(f"{MEMBERS}/m3", {"roles": [*api.get(f"{MEMBERS}/m3")["roles"], "witness"]})
    api.delete("/1.0/instances/a")
    api.delete(f"{volumes}/custom/data")


@pytest.mark.release
def test_source_of_pending_pool_can_be_corrected(api: Daemon) -> None:
    api.lxc("storage", "create", "pending", "dir", "source=/typo", "--target", "m1")
    api.lxc("storage", "set", "pending", "source=/srv/pool", "--target", "m1")
    config = api.get("/1.0/storage-pools/pending?target=m1")["config"]
    assert config == {"source": "/srv/pool", "volatile.initial_source": "/srv/pool"}
    api.delete("/1.0/storage-pools/pending")


@pytest.mark.release
def test_container_cannot_use_pending_network(api: Daemon) -> None:
    api.post("/1.0/networks?target=m1", {"name": "pending"})
    with pytest.raises(ApiError, match="network is not fully created"):
        place(api, "a", "target=m1", devices={"eth0": {"type": "nic", "network": "pending"}})
    api.delete("/1.0/networks/pending")


def test_witness_has_no_workloads_pools_or_networks(servers: Cluster, api: Daemon, image: bytes) -> None:
    witness = servers[4]
    assert witness.get("/1.0")["environment"]["driver"] == ""
    assert not any((witness.directory / "storage-pools").iterdir())
    assert not any((witness.directory / "networks").iterdir())
    assert place(witness, "a") == "m1"
    fingerprint = witness.call("POST", "/1.0/images", image, {"Content-Type": "application/octet-stream"})["metadata"][
        "fingerprint"
    ]
    assert not list(witness.directory.glob(f"images/{fingerprint}*"))
    assert list(servers[1].directory.glob(f"images/{fingerprint}*"))
    for command in (
        "init --empty b --target m4",
        "move a --target m4",
        "storage volume create default v --target m4",
        "storage create more dir --target m4",
    ):
        assert '"m4" is a witness' in refusal(api, *command.split())
    assert "it lacks the pools or networks default, lxdbr0" in refusal(
        api, "cluster", "role", "remove", "m4", "witness"
    )
    for kind, body in (("storage-pools", {"name": "more", "driver": "dir"}), ("networks", {"name": "more"})):
        for name in ("m1", "m2", "m3"):
            witness.post(f"/1.0/{kind}?target={name}", body)
        witness.post(f"/1.0/{kind}", body | {"config": _BRIDGE["config"] if kind == "networks" else {}})
        shown = api.get(f"/1.0/{kind}/more")
        assert (shown["status"], shown["locations"]) == ("Created", ["m1", "m2", "m3"])
        witness.delete(f"/1.0/{kind}/more")


@pytest.mark.extension("clustering_roles")
@pytest.mark.extension("database_leader")
@pytest.mark.extension("clustering_sizing")
def test_roles_show_the_voters_and_standbys(api: Daemon) -> None:
    def roles() -> list[str]:
        return sorted(role for one in api.get(f"{MEMBERS}?recursion=1") for role in one["roles"])

    expected = [*["database"] * 3, "database-leader", "database-standby", "witness"]
    within(30, "all roles are taken", lambda: roles() == expected)
    api.patch("/1.0", {"config": {"cluster.max_standby": "0"}})
    assert "database-standby" not in roles()
    api.patch("/1.0", {"config": {"cluster.max_standby": ""}})


@pytest.mark.extension("clustering_failure_domains")
def test_voters_spread_over_domains_and_hand_over_at_shutdown(servers: Cluster, api: Daemon) -> None:
    def spares() -> list[str]:
        return [one["server_name"] for one in api.get(f"{MEMBERS}?recursion=1") if one["role"] == "spare"]

    for name, domain in {"m1": "a", "m2": "a", "m3": "b", "m4": "c"}.items():
        api.patch(f"{MEMBERS}/{name}", {"failure_domain": domain})
    within(30, "each domain has a voter", lambda: spares() in (["m1"], ["m2"]))
    servers[3].command("shutdown")
    within(30, "m3 is replaced", lambda: spares() == ["m3"])
    servers[3].start().wait_ready()
    within(30, "m3 votes again", lambda: spares() in (["m1"], ["m2"]))
