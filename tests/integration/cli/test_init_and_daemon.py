"""The `lxd-node` command: setup, cluster membership, shutdown and help."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import PASSWORD, Cluster, Daemon, scaled_timeout, short_name, within

pytestmark = [pytest.mark.slow, pytest.mark.real_exec]


@pytest.fixture
def servers(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Two uninitialized servers."""
    created = Cluster(directory / short_name(tmp_path), 2, f"lxdc{os.getpid() % 1000}", "10.97.0")
    try:
        yield created.start()
    finally:
        created.stop()


def out(member: Daemon, *argv: str, stdin: str = "") -> str:
    return member.command(*argv, stdin=stdin.encode()).stdout.decode()


@pytest.mark.release
def test_interactive_init_then_join_and_remove_member(servers: Cluster) -> None:
    first, second = servers.members
    answers = ["y", first.address, "n", "alpha", "y", PASSWORD, PASSWORD, "y", "default", "dir", *[""] * 6]
    out(first, "init", stdin="\n".join(answers) + "\n")
    assert json.loads(out(first, "cluster", "list", "--format", "json"))[0]["name"] == "alpha"
    assert first.get("/1.0/networks/overlay0")["managed"]

    fingerprint = first.get("/1.0")["environment"]["certificate_fingerprint"]
    join = ["cluster", "join", first.address, "--name", "beta", "--address", second.address, "--password", PASSWORD]
    wrong = second.command(*join, "--fingerprint", "00" * 32, check=False)
    assert wrong.returncode == 1
    assert f"the server presented certificate {fingerprint}" in wrong.stderr.decode()
    asked = second.command(*join, check=False)  # The fingerprint prompt gets no answer.
    assert asked.returncode == 130 and "there is no terminal" in asked.stderr.decode()
    wrong = second.command(*join, "--fingerprint", fingerprint, "--password", "wrong", check=False)
    assert wrong.returncode == 1 and "The trust password does not match the cluster's" in wrong.stderr.decode()
    assert "beta is now a member" in out(second, *join, "--fingerprint", fingerprint)

    listed = out(second, "cluster", "list", "--format", "csv").splitlines()
    assert [line.split(",")[0] for line in listed] == ["alpha", "beta"]
    assert out(second, "cluster", "leader").strip() == "alpha"
    assert "leader alpha, term" in out(second, "cluster", "status")
    assert json.loads(out(first, "cluster", "show", "beta", "--format", "json"))[0]["role"] == "spare"

    assert "beta was removed" in out(first, "cluster", "remove", "beta")
    within(10, "beta is standalone", lambda: not second.get("/1.0/cluster")["enabled"])
    gone = first.command("cluster", "show", "beta", check=False)
    assert (gone.returncode, gone.stderr.decode().strip()) == (
        1,
        "Error: there is no member called beta. See: lxd-node cluster list",
    )


def test_init_auto_succeeds_and_failed_preseed_rolls_back(servers: Cluster) -> None:
    first, second = servers.members
    out(first, "init", "--auto", "--address", first.address, "--trust-password", PASSWORD)
    info = first.get("/1.0/profiles/default")["devices"]
    assert (info["root"]["pool"], info["eth0"]["network"]) == ("default", "lxdbr0")
    assert first.get("/1.0")["config"]["core.https_address"] == first.address

    wanted = {
        "config": {"images.auto_update_interval": 9},
        "storage_pools": [{"name": "fast", "driver": "dir"}],
        "profiles": [{"name": "odd", "config": {"nope": "1"}}],
    }
    failed = second.command("init", "--preseed", stdin=json.dumps(wanted).encode(), check=False)
    assert (failed.returncode, failed.stderr.decode().strip()) == (1, "Error: Unknown configuration key: nope")
    assert second.get("/1.0")["config"] == {}
    assert second.get("/1.0/storage-pools") == []
    for entry, message in (
        ({"confg": {}}, b'unknown field "confg"'),
        ({"project": "web"}, b'Project not found. Check the name "web"'),
    ):
        preseed = json.dumps({"profiles": [{"name": "default", **entry}]}).encode()
        assert message in second.command("init", "--preseed", stdin=preseed, check=False).stderr
    both = second.command("init", "--auto", "--preseed", check=False)
    assert both.returncode == 2


@pytest.mark.release
def test_waitready_and_shutdown(servers: Cluster) -> None:
    member = servers[1]
    out(member, "waitready", "--timeout", "5")
    assert out(member, "version").startswith("lxd-node ")
    assert "_lxd_node_completion" in out(member, "completion", "bash")
    out(member, "shutdown", "--timeout", "20")
    assert member.process is not None
    assert member.process.wait(scaled_timeout(10)) == 0
    assert not member.socket.exists()
    late = member.command("waitready", "--timeout", "0.3", check=False)
    assert late.returncode == 1
    assert "Is the daemon running?" in late.stderr.decode()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.ci_cases("15")
def test_signal_stops_daemon_and_leaves_containers_running(
    servers: Cluster, image: bytes, number: signal.Signals
) -> None:
    member = servers[1]
    out(member, "init", "--auto")
    member.post("/1.0/images", image)
    fingerprint = member.get("/1.0/images")[0].rsplit("/", 1)[1]
    member.post("/1.0/containers", {"name": "stays", "source": {"type": "image", "fingerprint": fingerprint}})
    member.put("/1.0/containers/stays/state", {"action": "start"})
    pid = member.get("/1.0/containers/stays/state")["pid"]
    member.signal(number)
    assert member.process is not None
    assert member.process.wait(scaled_timeout(10)) == 0
    assert Path(f"/proc/{pid}").exists()
    member.start().wait_ready()
    assert member.get("/1.0/containers/stays/state")["pid"] == pid
    member.signal(signal.SIGPWR)
    assert member.process.wait(40) == 0
    assert not Path(f"/proc/{pid}").exists()


@pytest.mark.release
def test_commands_have_help(servers: Cluster) -> None:
    for arguments in ([], ["daemon"], ["init"], ["cluster"], ["cluster", "join"], ["shutdown"], ["completion"]):
        assert out(servers[1], *arguments, "--help").startswith("Usage: lxd-node")
    unknown = servers[1].command("clutser", check=False)
    assert unknown.returncode == 2
    assert "clutser" in unknown.stderr.decode()
