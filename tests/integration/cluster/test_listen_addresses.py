"""Setting and changing `core.https_address` and `cluster.https_address` on running members."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, short_name, within
from tests.harness.namespaces import run
from tests.harness.servers import POOL, host_of

pytestmark = pytest.mark.slow


def internal_address(member: Daemon) -> str:
    """Return a member's host:port on the cluster-internal network."""
    return f"10.101.1.{member.name[1:]}:7443"


@pytest.fixture
def two(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Two servers with a second, internal network. The first is a one-member cluster that uses it."""
    created = Cluster(directory / short_name(tmp_path), 2, f"lxda{os.getpid() % 1000}", "10.101.0")
    try:
        created.start()
        for member in created.members:
            address = internal_address(member).removesuffix(":7443")
            run("ip", "-n", host_of(member).namespace, "addr", "add", f"{address}/24", "dev", "eth0")
        wanted = {
            "config": {
                "core.https_address": created[1].address,
                "cluster.https_address": internal_address(created[1]),
                "core.trust_password": PASSWORD,
            },
            "cluster": {"enabled": True, "server_name": "m1"},
            "storage_pools": [POOL],
        }
        created[1].command("init", "--preseed", stdin=json.dumps(wanted).encode())
        yield created
    finally:
        created.stop()


def join(two: Cluster) -> None:
    """Join the second server to the cluster over the internal network."""
    wanted = {
        "config": {"core.https_address": two[2].address, "cluster.https_address": internal_address(two[2])},
        "cluster": {
            "enabled": True,
            "server_name": "m2",
            "server_address": internal_address(two[2]),
            "cluster_address": internal_address(two[1]),
            "cluster_certificate": (two[1].directory / "cluster.crt").read_text(),
            "cluster_password": PASSWORD,
            "member_config": [{"entity": "storage-pool", "name": "default", "key": "source", "value": ""}],
        },
    }
    two[2].command("init", "--preseed", stdin=json.dumps(wanted).encode())


def responds(member: Daemon, address: str) -> bool:
    """Return whether the API responds at an address."""
    argv = [*host_of(member).enter, "curl", "-sk", "--max-time", "5", f"https://{address}/1.0"]
    return subprocess.run(argv, capture_output=True, timeout=10).returncode == 0


def urls(member: Daemon) -> list[str]:
    return [one["url"] for one in member.get("/1.0/cluster/members?recursion=1")]


def connections(member: Daemon) -> str:
    """List the established TCP connections in a member's namespace."""
    return run("nsenter", f"--net=/run/netns/{host_of(member).namespace}", "ss", "-tnH", "state", "established")


@pytest.mark.release
def test_members_use_cluster_address_and_clients_use_either(two: Cluster) -> None:
    join(two)
    for member in two.members:
        assert urls(member) == [f"https://{internal_address(two[1])}", f"https://{internal_address(two[2])}"]
        config = member.get("/1.0")["config"]
        assert (config["core.https_address"], config["cluster.https_address"]) == (
            member.address,
            internal_address(member),
        )
        for other in two.members:
            assert responds(member, other.address)
            assert responds(member, internal_address(other))
    assert ":7443" in connections(two[1])
    assert ":8443" not in connections(two[1])
    # Kill the member right after its join, and restart it while the client network is down.
    two[2].kill()
    address = ["10.101.0.2/24", "dev", "eth0"]
    run("ip", "-n", host_of(two[2]).namespace, "addr", "del", *address)
    two[2].start().wait_ready()
    within(5, "m2 listens on its cluster address", lambda: responds(two[1], internal_address(two[2])))
    assert not responds(two[1], two[2].address)
    run("ip", "-n", host_of(two[2]).namespace, "addr", "add", *address)
    within(10, "m2 listens on the newly added address", lambda: responds(two[1], two[2].address))


@pytest.mark.release
def test_cluster_address_changes_live_through_another_member(two: Cluster) -> None:
    join(two)
    moved = internal_address(two[2]).replace(":7443", ":7444")
    two[1].patch("/1.0?target=m2", {"config": {"cluster.https_address": moved}})
    assert urls(two[1])[1] == f"https://{moved}"
    assert responds(two[1], moved) and not responds(two[1], internal_address(two[2]))
    assert two[1].get("/1.0?target=m2")["config"]["cluster.https_address"] == moved
    assert two[1].get("/1.0")["config"]["cluster.https_address"] == internal_address(two[1])
    two[2].post("/1.0/profiles", {"name": "moved"})
    # Without a cluster address, members use the API address. With one, the API address may be unset.
    two[2].patch("/1.0", {"config": {"cluster.https_address": ""}})
    assert urls(two[1])[1] == f"https://{two[2].address}"
    assert not responds(two[1], moved)
    two[2].patch("/1.0", {"config": {"core.https_address": "", "cluster.https_address": moved}})
    assert urls(two[1])[1] == f"https://{moved}"
    assert responds(two[1], moved) and not responds(two[1], two[2].address)
    two[1].kill()
    two[1].start().wait_ready()
    profile = {"name": "and-back"}
    within(10, "the members reconnect", lambda: two[2].request("POST", "/1.0/profiles", profile)[0] == 201)
    assert "/1.0/profiles/and-back" in two[1].get("/1.0/profiles")


REFUSED = [
    ({"cluster.https_address": "10.101.1.2:22"}, "cannot listen on https socket: Address already in use"),
    ({"cluster.https_address": "10.101.1.2:99999"}, "cannot listen on https socket: Invalid address"),
    ({"cluster.https_address": "0.0.0.0:7443"}, "Wildcard addresses aren't allowed"),
    ({"cluster.https_address": "", "core.https_address": "[::]:8443"}, "other members cannot reach"),
    ({"cluster.https_address": "", "core.https_address": ""}, "no core.https_address config is set"),
    ({"cluster.https_address": "10.101.1.2:7444", "core.https_address": "192.0.2.9:8443"}, "cannot listen on https"),
]
_OCCUPY = "import socket, sys; s = socket.create_server((sys.argv[1], int(sys.argv[2]))); sys.stdin.read()"


@pytest.mark.release
def test_invalid_listen_address_changes_nothing(two: Cluster) -> None:
    join(two)
    member, enter = two[2], host_of(two[2]).enter
    before = member.get("/1.0")["config"]
    with subprocess.Popen([*enter, "python3", "-c", _OCCUPY, "10.101.1.2", "22"], stdin=subprocess.PIPE) as occupier:
        within(5, "the port is in use", lambda: "10.101.1.2:22 " in run(*enter, "ss", "-tlnH"))
        for config, message in REFUSED:
            with pytest.raises(ApiError, match=message):
                member.patch("/1.0", {"config": config})
        occupier.communicate()
    assert member.get("/1.0")["config"] == before
    assert urls(two[1]) == [f"https://{internal_address(two[1])}", f"https://{internal_address(member)}"]
    assert responds(two[1], member.address) and responds(two[1], internal_address(member))
    assert not responds(two[1], "10.101.1.2:7444")


@pytest.mark.release
@pytest.mark.parametrize("is_wildcard", [True, False])
def test_listening_server_joins_with_separate_cluster_address(two: Cluster, is_wildcard: bool) -> None:
    joiner = two[2]
    listened, wanted = ("[::]:8443", joiner.address) if is_wildcard else (joiner.address, internal_address(joiner))
    joiner.patch("/1.0", {"config": {"core.https_address": listened}})
    request = {
        "enabled": True,
        "server_name": "m2",
        "server_address": wanted,
        "cluster_address": two[1].address,
        "cluster_certificate": (two[1].directory / "cluster.crt").read_text(),
        "cluster_password": PASSWORD,
        "member_config": [{"entity": "storage-pool", "name": "default", "key": "source", "value": ""}],
    }
    joiner.put("/1.0/cluster", request)
    config = joiner.get("/1.0")["config"]
    assert (config["core.https_address"], config["cluster.https_address"]) == (listened, wanted)
    assert urls(two[1])[1] == f"https://{wanted}"
