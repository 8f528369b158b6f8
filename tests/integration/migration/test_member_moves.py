"""Moving stopped containers between members, including crashes during a move."""

import os
from collections.abc import Iterator

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import ApiError, Cluster, Daemon, within

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def fingerprint(cluster: Cluster) -> str:
    """An image on the first member that is large enough to interrupt a move."""
    done = cluster[1].call("POST", "/1.0/images", unified(assemble(find_busybox(), padding=24)))
    result: str = done["metadata"]["fingerprint"]
    return result


@pytest.fixture
def name(cluster: Cluster, fingerprint: str, request: pytest.FixtureRequest) -> Iterator[str]:
    """A container on the second member with the snapshot `before`. It is deleted afterwards."""
    created = request.node.name.removeprefix("test_").partition("[")[0].replace("_", "-")[:50].rstrip("-")
    source = {"type": "image", "fingerprint": fingerprint}
    config = {"security.idmap.isolated": "true"}
    cluster[1].post("/1.0/containers?target=m2", {"name": created, "source": source, "config": config})
    cluster[1].call("POST", f"/1.0/containers/{created}/files?path=/root/mark", b"first", {"X-LXD-uid": "1000"})
    cluster[1].post(f"/1.0/containers/{created}/snapshots", {"name": "before"})
    cluster[1].call("POST", f"/1.0/containers/{created}/files?path=/root/mark", b"second")
    yield created
    for one in (created, f"{created}-new"):
        cluster[1].lxc("delete", "--force", one, check=False)


def volumes(member: Daemon, name: str) -> list[bool]:
    """Return whether a member has the container's volume and its snapshot volumes."""
    pool = member.directory / "storage-pools/default"
    return [(pool / kind / name).exists() for kind in ("containers", "snapshots")]


def mark(cluster: Cluster, name: str) -> str:
    """Read the container's marker file."""
    return cluster[1].request("GET", f"/1.0/containers/{name}/files?path=/root/mark")[2].decode()


@pytest.mark.parametrize("new", ["", "-new"], ids=["same name", "another name"])
@pytest.mark.ci_cases("another name")
def test_move_keeps_config_files_and_snapshots(cluster: Cluster, name: str, new: str) -> None:
    was = cluster[1].get(f"/1.0/containers/{name}")
    big = os.urandom(2 << 20)
    cluster[1].call("POST", f"/1.0/containers/{name}/files?path=/root/big", big)
    cluster[1].lxc("move", name, name + new, "--target", "m3")
    now = cluster[1].get(f"/1.0/containers/{name}{new}")
    for field in ("config", "expanded_config"):  # A new name makes it a new instance for cloud-init.
        key = "volatile.cloud-init.instance-id"
        assert (now[field].pop(key) != was[field].pop(key)) == bool(new)
    assert now == was | {"name": name + new, "location": "m3"}
    assert volumes(cluster[3], name + new) == [True, True] and volumes(cluster[2], name) == [False, False]
    assert cluster[2].request("GET", f"/1.0/containers/{name}{new}/files?path=/root/big")[2] == big
    cluster[2].put(f"/1.0/containers/{name}{new}/state", {"action": "start"})
    assert cluster[1].lxc("exec", "-T", name + new, "--", "stat", "-c", "%u", "/root/mark").stdout == b"1000\n"
    for old, renamed, target in (name + new, name, "m1"), (name, name + new, "m3"):  # A running one is restarted.
        cluster[2].lxc("exec", "-T", old, "--", "touch", f"/root/to-{target}")
        cluster[2].lxc("move", old, renamed, "--stateless", "--target", target)
        assert cluster[2].get(f"/1.0/containers/{renamed}")["location"] == target
        cluster[2].lxc("exec", "-T", renamed, "--", "rm", f"/root/to-{target}")
    cluster[1].put(f"/1.0/containers/{name}{new}/state", {"action": "stop", "force": True})
    cluster[1].put(f"/1.0/containers/{name}{new}", {"restore": "before"})
    assert mark(cluster, name + new) == "first"
    # And back again.
    cluster[2].lxc("move", name + new, name, "--target", "m2")
    assert cluster[1].get(f"/1.0/containers/{name}")["location"] == "m2"
    assert volumes(cluster[3], name + new) == [False, False]


@pytest.mark.release
def test_invalid_move_is_rejected(cluster: Cluster, name: str) -> None:
    cluster[1].post("/1.0/containers", {"name": f"{name}-new", "source": {"type": "none"}})
    for target, new, message in [
        ("m2", name, f"Instance {name} is on member m2 already"),
        ("m9", name, 'Cluster member not found. Check the name "m9"'),
        ("m3", f"{name}-new", f'Name "{name}-new" already in use'),
        ("m3", "-x", 'Invalid instance name: Name must not start with "-" character'),
    ]:
        with pytest.raises(ApiError) as refusal:
            cluster[1].post(f"/1.0/containers/{name}?target={target}", {"name": new, "migration": True})
        assert str(refusal.value) == message
    assert volumes(cluster[2], name) == [True, True]
    foreign = cluster[3].directory / "storage-pools/default/containers" / name
    foreign.mkdir(parents=True)
    with pytest.raises(ApiError, match="an orphaned volume with that name exists"):
        cluster[1].post(f"/1.0/containers/{name}?target=m3", {"name": name, "migration": True})
    assert foreign.exists()
    foreign.rmdir()
    assert cluster[1].get(f"/1.0/containers/{name}")["location"] == "m2" and mark(cluster, name) == "second"


@pytest.mark.release
@pytest.mark.parametrize("falls", [2, 3], ids=["old member", "new member"])
def test_crash_during_move_leaves_one_complete_container(cluster: Cluster, name: str, falls: int) -> None:
    arriving = cluster[3].directory / "storage-pools/default/containers" / name / "rootfs"
    status, _, _ = cluster[2].request("POST", f"/1.0/containers/{name}?target=m3", {"name": name, "migration": True})
    assert status == 202
    within(10, "the transfer has begun", arriving.exists)
    cluster[falls].kill()
    cluster[falls].start().wait_ready()

    def is_whole() -> bool:
        location = cluster[1].get(f"/1.0/containers/{name}")["location"]
        here, present = (2, 3) if location == "m2" else (3, 2)
        return volumes(cluster[here], name) == [True, True] and volumes(cluster[present], name) == [False, False]

    within(15, "exactly one complete container exists", is_whole)
    within(20, "the container starts", lambda: cluster[1].put(f"/1.0/containers/{name}/state", {"action": "start"}))
    assert mark(cluster, name) == "second"


@pytest.mark.release
@pytest.mark.parametrize("asked", [1, 2, 3])
def test_copy_to_another_member(cluster: Cluster, name: str, asked: int) -> None:
    """`lxc copy` is run through the source, the target and a third member."""
    cluster[asked].lxc("copy", name, f"{name}-new", "--target", "m3")
    copied = cluster[1].get(f"/1.0/containers/{name}-new")
    assert copied["location"] == "m3" and volumes(cluster[3], f"{name}-new") == [True, True]
    assert mark(cluster, f"{name}-new") == "second" and mark(cluster, name) == "second"
    assert (
        copied["config"]["volatile.eth0.hwaddr"]
        != cluster[1].get(f"/1.0/containers/{name}")["config"]["volatile.eth0.hwaddr"]
    )
    cluster[1].put(f"/1.0/containers/{name}-new/state", {"action": "start"})
    assert mark(cluster, f"{name}-new") == "second"


@pytest.mark.parametrize(
    ("folder", "below"), [("files?path=/root", "/"), ("metadata/templates?path=", "")], ids=["files", "templates"]
)
@pytest.mark.ci_cases("files")
def test_writes_acknowledged_during_move_are_kept(cluster: Cluster, name: str, folder: str, below: str) -> None:
    """Writes that could be lost must fail."""
    files = f"/1.0/containers/{name}/{folder}"
    move = cluster[1].request("POST", f"/1.0/containers/{name}?target=m3", {"name": name, "migration": True})[1]
    responses: dict[str, tuple[int, bytes]] = {}
    while cluster[1].get(f"{move['location']}")["status"] == "Running":
        status, _headers, body = cluster[1].request("POST", f"{files}{below}{len(responses)}", b"x")
        responses[str(len(responses))] = status, body
    assert cluster[1].get(f"{move['location']}/wait")["err"] == ""
    acknowledged = {number for number, (status, _) in responses.items() if status == 200}
    assert acknowledged - set(cluster[1].get(files)) == set()
    assert any(b"it is being moved" in body for _, body in responses.values())
    in_vain = set(cluster[1].get(files)) & (responses.keys() - acknowledged)
    assert len(in_vain) <= 1, "only the in-flight write may be unacknowledged: tar fails on files that change"
