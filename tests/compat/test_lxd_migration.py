"""Migration of containers, volumes and images between LXD 5.0.2 and lxd-node, using the real `lxc` client."""

import os
from functools import partial
from pathlib import Path

import pytest

from tests.compat.matrix import Matrix, Scenario
from tests.harness import snapshot_history
from tests.harness.daemons import PASSWORD, Daemon
from tests.harness.lxd import InteropPair
from tests.harness.refresh import check_refresh
from tests.harness.workloads.criu_counter import Counter, requires_criu

pytestmark = pytest.mark.slow


SCENARIOS = [
    Scenario("container", "running", "lxd", "pull"),
    Scenario("container", "stopped", "lxd-node", "push"),
    Scenario("volume", "unused", "lxd", "relay"),
    Scenario("volume", "unused", "lxd-node", "pull"),
    Scenario("volume", "with a snapshot", "lxd", "pull"),
    Scenario("image", "split", "lxd", "pull"),
]
"""A subset of the scenarios that `scripts/compare migration` runs."""


@pytest.fixture(scope="module")
def matrix(neighbours: InteropPair, peers: dict[str, Daemon]) -> Matrix:
    """Both servers, with the image `bb`."""
    return Matrix(neighbours)


@pytest.mark.parametrize("way", SCENARIOS, ids=lambda way: " ".join(str(way).split()))
def test_copy_is_identical_on_target(matrix: Matrix, way: Scenario) -> None:
    assert matrix.run_scenario(way) == "equal"


@pytest.mark.release
@pytest.mark.parametrize("killed", ["source", "target"])
def test_interrupted_copy_leaves_source_unchanged(matrix: Matrix, killed: str) -> None:
    result = matrix.run_scenario(Scenario("container", "stopped", "lxd", "pull", killed))
    assert result == "nothing left, the source as it was; again: equal"


@pytest.mark.release
@pytest.mark.parametrize("kind", ["instance", "volume"])
@pytest.mark.parametrize("driver", ["dir", "btrfs"])
def test_snapshots_from_lxd_are_exact_and_sent_once(neighbours: InteropPair, kind: str, driver: str) -> None:
    """LXD compares only sizes and times, by which the snapshots' file `version` is unchanged."""
    lxd = neighbours.lxd
    ours = neighbours.lxd_node
    name = f"history-{kind}-{driver}"
    for remote, address in neighbours.addresses.items():
        ours.lxc(
            "remote",
            "add",
            f"tcp-{remote}",
            f"https://{address}",
            "--accept-certificate",
            f"--password={PASSWORD}",
            check=False,
        )
    snapshot_history.create(lxd, kind, "default", name)
    ours.lxc("storage", "create", name, driver)
    before = snapshot_history.received(ours)
    if kind == "instance":
        ours.lxc("move", f"tcp-lxd:{name}", "tcp-lxd-node:copy", "-s", name)
    else:
        ours.lxc("storage", "volume", "move", f"tcp-lxd:default/{name}", f"tcp-lxd-node:{name}/copy")
    assert snapshot_history.SIZE <= snapshot_history.received(ours) - before <= snapshot_history.LIMIT
    snapshot_history.check_copy(ours, kind, name, "copy", shares_data=driver == "btrfs")
    ours.delete("/1.0/instances/copy" if kind == "instance" else f"/1.0/storage-pools/{name}/volumes/custom/copy")
    ours.lxc("storage", "delete", name)


@pytest.mark.release
def test_container_that_ran_on_lxd_starts_on_lxd_node(peers: dict[str, Daemon]) -> None:
    """Its files are shifted, and only their owner can traverse its volume."""
    lxd, ours, name = peers["lxd"], peers["lxd-node"], "has-run"
    for remote, server in peers.items():
        lxd.lxc("remote", "add", remote, f"unix://{server.socket}", check=False)
    lxd.lxc("launch", "bb", name)
    lxd.lxc("stop", "--force", name)
    lxd.lxc("copy", f"lxd:{name}", f"lxd-node:{name}", "--mode", "relay")
    ours.lxc("start", name)
    assert ours.lxc("exec", "-T", name, "--", "stat", "-c", "%u", "/root").stdout == b"0\n"


@pytest.mark.release
@requires_criu
def test_stateful_snapshot_is_copied_to_lxd(peers: dict[str, Daemon]) -> None:
    """The other direction does not work: CRIU may not look up LXD's own mounts on this host."""
    lxd, ours, name = peers["lxd"], peers["lxd-node"], "stateful"
    for remote, server in peers.items():
        lxd.lxc("remote", "add", remote, f"unix://{server.socket}", check=False)
    ours.lxc("init", "bb", name)
    Counter(ours, name).start()
    ours.lxc("snapshot", name, "s", "--stateful")
    ours.lxc("stop", "--force", name)
    lxd.lxc("copy", f"lxd-node:{name}", f"lxd:{name}", "--mode", "relay")
    assert lxd.get(f"/1.0/containers/{name}/snapshots/s")["stateful"] is True
    assert (lxd.directory / f"storage-pools/default/containers-snapshots/{name}/s/state/inventory.img").exists()


@pytest.mark.release
def test_volume_shifted_by_lxd_has_correct_owners(peers: dict[str, Daemon]) -> None:
    """LXD shifts the volume's files and records that in its configuration."""
    lxd, ours, name = peers["lxd"], peers["lxd-node"], "has-volume"
    for remote, server in peers.items():
        lxd.lxc("remote", "add", remote, f"unix://{server.socket}", check=False)
    lxd.lxc("storage", "volume", "create", "default", "used", "snapshots.expiry=1d", "user.note=x")
    attach = ("config", "device", "add", name, "data", "disk", "pool=default", "source=used", "path=/srv")
    for server in (lxd, ours):
        server.lxc("init", "bb", name)
    lxd.lxc(*attach)
    lxd.lxc("start", name)
    lxd.lxc("exec", "-T", name, "--", "sh", "-c", "touch /srv/file; chown 1000:5 /srv/file")
    lxd.lxc("storage", "volume", "copy", "default/used", "lxd-node:default/used", "--mode", "relay")
    lxd.lxc("stop", "--force", name)
    ours.lxc(*attach)
    ours.lxc("start", name)
    seen = ours.lxc("exec", "-T", name, "--", "stat", "-c", "%u:%g", "/srv", "/srv/file").stdout
    assert seen == b"0:0\n1000:5\n"
    ours.lxc("delete", "--force", name)
    assert ours.get("/1.0/storage-pools/default/volumes/custom/used")["config"]["user.note"] == "x"
    ours.lxc("storage", "volume", "delete", "default", "used")


@pytest.mark.release
@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")])
def test_block_volume_is_copied_with_snapshot(peers: dict[str, Daemon], source: str, target: str) -> None:
    here, present = (partial(peers[server].lxc, "storage", "volume") for server in (source, target))
    old, new = (peers[one].mounted / "storage-pools/default/custom/default_disk/root.img" for one in (source, target))
    before, after = os.urandom(1 << 20), os.urandom(1 << 20)
    peers[source].lxc("remote", "add", target, f"unix://{peers[target].socket}", check=False)
    here("create", "default", "disk", "--type=block", "size=1MiB")
    old.write_bytes(before)
    here("snapshot", "default", "disk", "before")
    old.write_bytes(after)
    here("copy", "default/disk", f"{target}:default/disk", "--mode", "relay")
    assert new.read_bytes() == after
    present("restore", "default", "disk", "before")
    assert new.read_bytes() == before
    for volume in (here, present):
        volume("delete", "default", "disk")


@pytest.mark.extension("storage_api_remote_volume_snapshots")
@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")])
def test_volume_is_copied_with_snapshots_and_refreshed(peers: dict[str, Daemon], source: str, target: str) -> None:
    def folder(server: str) -> Path:
        [result] = (peers[server].mounted / "storage-pools/default/custom").glob("*kept")
        return result

    def become(state: str) -> None:
        for path in folder(source).iterdir():
            path.unlink()
        (folder(source) / state).touch()

    here, present = (partial(peers[server].lxc, "storage", "volume") for server in (source, target))
    peers[source].lxc("remote", "add", target, f"unix://{peers[target].socket}", check=False)
    here("create", "default", "kept")
    for states, options in ((("c", "b"), ()), (("a",), ("--refresh",))):
        for state in states:
            become(state)
            here("snapshot", "default", "kept", state)
        become("now")
        here("copy", "default/kept", f"{target}:default/kept", "--mode", "relay", *options)
        here("delete", "default", f"kept/{states[0]}")
        assert [one.name for one in folder(target).iterdir()] == ["now"]
    listed = peers[target].get("/1.0/storage-pools/default/volumes/custom/kept/snapshots?recursion=1")
    assert [one["name"] for one in listed] == ["kept/b", "kept/a"]
    for state in ("a", "b"):
        present("restore", "default", "kept", state)
        assert [one.name for one in folder(target).iterdir()] == [state]
    for volume in (here, present):
        volume("delete", "default", "kept")


@pytest.mark.release
@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")])
@pytest.mark.parametrize("driver", ["dir", "btrfs"])
def test_running_container_is_refreshed(peers: dict[str, Daemon], source: str, target: str, driver: str) -> None:
    """On btrfs, the first copy arrives as streams. LXD keeps no IDs for us, so the refreshes use rsync."""
    origin, server = peers[source], peers[target]
    for peer in (origin, server):
        peer.lxc("storage", "create", "refreshed", driver, *(["size=1GiB"] if driver == "btrfs" else []))
    origin.lxc("remote", "add", target, f"unix://{server.socket}", check=False)
    origin.lxc("launch", "bb", "refreshed", "--storage", "refreshed")
    arguments = ("refreshed", f"{target}:refreshed", "--mode", "relay")
    origin.lxc("copy", "--refresh", *arguments)
    check_refresh(origin, "refreshed", server, "refreshed", *arguments)
    for peer in (origin, server):
        peer.lxc("delete", "--force", "refreshed")
        peer.lxc("storage", "delete", "refreshed")
