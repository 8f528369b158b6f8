"""`lxd-node cluster set-addresses`: all hosts of a cluster move to another network."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, short_name, within
from tests.harness.failover import (
    PATIENT,
    failover_cluster,
    shorten_lease,
    wait_for_voters,
    wait_protected,
    wait_running,
)
from tests.harness.namespaces import run
from tests.harness.overlay_guests import booted, expect_exchange, launch
from tests.harness.servers import PREFIX, host_of

pytestmark = pytest.mark.slow
NEW = {"m1": "10.102.0.1", "m2": "10.102.0.2", "m3": "10.102.0.3"}
EXTERNAL = "10.94.0.100"


@pytest.fixture
def cluster(directory: Path, tmp_path: Path, image: bytes) -> Iterator[Cluster]:
    with failover_cluster(Cluster(directory / short_name(tmp_path), 3, PREFIX + "a"), image, PATIENT) as created:
        yield created


def move_hosts(cluster: Cluster, addresses: dict[str, str]) -> None:
    for member in cluster.members:
        if member.name in addresses:
            run(*host_of(member).enter, "ip", "-4", "address", "flush", "dev", "eth0")
    for member in cluster.members:
        if member.name in addresses:
            run(*host_of(member).enter, "ip", "address", "add", f"{addresses[member.name]}/24", "dev", "eth0")
        run(*host_of(member).enter, "ip", "neighbour", "flush", "dev", "eth0")


def set_addresses(member: Daemon, addresses: dict[str, str], *, check: bool = True) -> str:
    pairs = (f"{name}={address}" for name, address in addresses.items())
    done = member.command("cluster", "set-addresses", *pairs, check=check)
    assert check or done.returncode
    return (done.stdout + done.stderr).decode()


def status(member: Daemon) -> str:
    return member.command("status", check=False).stdout.decode()


def wait_without_quorum(cluster: Cluster) -> None:
    def has_none() -> bool:
        return all(member.get("/internal/cluster/status")["missing"] for member in cluster.members)

    within(30, "no member has a quorum", has_none)


def wait_writable(member: Daemon) -> None:
    change = {"config": {"user.writer": member.name}}
    within(60, f"{member.name} accepts a change", lambda: [member.patch("/1.0/profiles/default", change)])


def wait_settled(cluster: Cluster, addresses: dict[str, str]) -> None:
    """Wait until all members have recorded the addresses, and forward requests to each other."""

    def is_settled() -> bool:
        for member in cluster.members:
            listed = {one["server_name"]: one["url"] for one in member.get("/1.0/cluster/members?recursion=1")}
            assert listed == {name: f"https://{host}:8443" for name, host in addresses.items()}
            for name, host in addresses.items():
                assert member.get(f"/1.0?target={name}")["config"]["core.https_address"] == f"{host}:8443"
        return True

    within(60, "the members have their new addresses", is_settled)


def test_cluster_resumes_after_all_addresses_have_changed(cluster: Cluster) -> None:
    first, restarted, late = cluster.members
    first.post("/1.0/networks", {"name": "overlay0", "type": "overlay"})
    first.post("/1.0/networks/overlay0/forwards", {"listen_address": EXTERNAL})
    fingerprint = first.get("/1.0/images/aliases/bb")["target"]
    launch(first, fingerprint, "moved-db", "overlay0")
    launch(late, fingerprint, "moved-client", "overlay0")
    first.patch("/1.0/instances/moved-db", {"config": {"cluster.failover": "true"}})
    wait_protected(first, "moved-db", 60)
    shorten_lease(first, first)
    fingerprints = [(member.directory / "server.crt").read_text() for member in cluster.members]

    move_hosts(cluster, NEW)
    restarted.kill()
    restarted.start().wait_ready_without_quorum()
    wait_without_quorum(cluster)
    with pytest.raises(ApiError, match=r"No quorum.*lxd-node cluster set-addresses"):
        first.patch("/1.0", {"config": {"core.https_address": NEW["m1"]}})
    assert "m1 no longer has the address 10.94.0.1:8443" in status(first)
    within(60, "the fence stops the instance", lambda: first.get("/1.0/instances/moved-db/state")["pid"] <= 0)

    assert "does not have the address 10.102.0.9:8443" in set_addresses(first, NEW | {"m1": "10.102.0.9"}, check=False)
    set_addresses(restarted, NEW | {"m1": "10.102.0.9"})
    assert f"The fixed address {EXTERNAL} " in set_addresses(restarted, NEW)
    with pytest.raises(ApiError, match=r"No quorum.*m1 \(10.102.0.1:8443\)"):
        restarted.post("/1.0/profiles", {"name": "early"})
    restarted.kill()
    restarted.start().wait_ready_without_quorum()
    set_addresses(first, NEW)
    wait_writable(first)
    wait_writable(restarted)
    within(60, "the status names the late member", lambda: 'set-addresses" on m3 too' in status(first))

    set_addresses(late, NEW)
    wait_writable(late)
    wait_settled(cluster, NEW)
    wait_running(late, "moved-db")
    wait_protected(late, "moved-db", 90)
    expect_exchange(booted(late, "moved-client"), booted(late, "moved-db"))
    assert [(member.directory / "server.crt").read_text() for member in cluster.members] == fingerprints
    wait_for_voters(cluster)
    assert "set-addresses" not in status(first) and "cannot listen" not in status(first)


def test_members_swap_addresses_and_one_then_moves_by_itself(cluster: Cluster) -> None:
    original = {member.name: host_of(member).address for member in cluster.members}
    rotated = {"m1": original["m2"], "m2": original["m3"], "m3": original["m1"]}
    move_hosts(cluster, rotated)
    wait_without_quorum(cluster)
    for member in cluster.members[1:]:  # These two still run the Raft nodes with which they have joined.
        set_addresses(member, rotated)
    wait_writable(cluster[2])
    for member in cluster.members:
        set_addresses(member, rotated)
    wait_settled(cluster, rotated)

    # Without the command, one member can move, because it still reaches the others.
    alone = {"m2": "10.94.0.20"}
    move_hosts(cluster, alone)
    change = {"config": {"core.https_address": alone["m2"]}}
    within(60, "m2 changes its address", lambda: [cluster[2].patch("/1.0", change)])
    wait_settled(cluster, rotated | alone)
    cluster[1].kill()
    cluster[1].start().wait_ready()
    wait_settled(cluster, rotated | alone)

    set_addresses(cluster[1], {"m3": "10.94.0.30"})
    within(30, "the status shows the mistake", lambda: "connects to m3 at 10.94.0.30:8443" in status(cluster[2]))
    set_addresses(cluster[1], {"m3": rotated["m3"]})
    wait_settled(cluster, rotated | alone)
    within(30, "the finding ends", lambda: "set-addresses" not in status(cluster[2]))
