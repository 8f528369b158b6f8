"""Networks are repaired after other software on the host damages or blocks them."""

import os
import re
import signal
import time
from pathlib import Path

import pytest

from tests.harness.api_paths import NETWORKS
from tests.harness.bridges import QUIET, inside, links
from tests.harness.daemons import Daemon, within
from tests.harness.programs import faults, patched_daemon

pytestmark = pytest.mark.slow


def test_killed_dnsmasq_is_restarted(server: Daemon) -> None:
    pid_file = server.directory / "networks/lxdbr0/dnsmasq.pid"
    first = int(pid_file.read_text())
    os.kill(first, signal.SIGKILL)
    within(5, "dnsmasq is restarted", lambda: pid_file.read_text().strip() not in ("", str(first)))
    os.kill(int(pid_file.read_text()), 0)


def test_deleted_bridge_and_rules_are_restored_with_containers(server: Daemon, fingerprint: str) -> None:
    def reaches_the_host() -> bool:
        lease = ("udhcpc", "-n", "-q", "-t", "3", "-T", "1", "-s", "/usr/share/udhcpc/default.script", "-i", "eth0")
        return server.lxc("exec", "-T", "joined", "--", *lease, check=False).returncode == 0

    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0", "security.mac_filtering": "true"}
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": "joined", "source": source, "devices": {"eth0": nic}})
    try:
        server.put("/1.0/containers/joined/state", {"action": "start"})
        before = inside(server, "nft", "list", "ruleset")
        inside(server, "nft", "flush", "ruleset")
        within(
            5, "the rules are restored", lambda: _sorted(inside(server, "nft", "list", "ruleset")) == _sorted(before)
        )
        inside(server, "ip", "link", "del", "lxdbr0")
        within(5, "the bridge is recreated", lambda: "lxdbr0" in links(server))
        within(30, "the container reaches the host", reaches_the_host)
        for damage in ("its firewall rules were removed", "its bridge was deleted"):
            assert server.output().count(f"damage='{damage}'") == 1
        server.kill()
        inside(server, "ip", "link", "del", "lxdbr0")
        server.start().wait_ready()
        within(30, "the container reaches the host after the daemon restart", reaches_the_host)
    finally:
        server.lxc("delete", "--force", "joined")


def test_device_rules_are_restored_only_for_instances_that_outlived_the_daemon(
    server: Daemon, fingerprint: str
) -> None:
    def restored() -> list[str]:
        return re.findall(r"restored the firewall rules of a device.* instance=(\w+)", server.output()[logged:])

    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0", "security.mac_filtering": "true"}
    body = {"source": {"type": "image", "fingerprint": fingerprint}, "devices": {"eth0": nic}, "start": True}
    program = server.program
    try:
        for name in ("alive", "dead"):
            server.post("/1.0/instances", {"name": name, "config": {"boot.autostart": "false"}, **body})
        pid = server.get("/1.0/instances/dead/state")["pid"]
        server.kill()
        os.kill(pid, signal.SIGKILL)
        within(30, "the container has exited", lambda: not Path(f"/proc/{pid}").exists())
        inside(server, "nft", "flush", "ruleset")
        logged = len(server.output())
        server.program = patched_daemon(faults.check_networks_before_discovery)
        server.start().wait_ready()
        within(30, "the running container's rules are restored", lambda: "alive" in restored())
        assert restored() == ["alive"]
    finally:
        server.program = program
        server.lxc("delete", "--force", "alive", "dead")


def _sorted(ruleset: str) -> list[str]:
    return sorted(ruleset.splitlines())


@pytest.mark.release
def test_blocking_iptables_legacy_policy_is_logged_with_remedy(server: Daemon) -> None:
    inside(server, "iptables-legacy", "-P", "FORWARD", "DROP")
    server.post(NETWORKS, {"name": "fenced", "config": {"ipv4.address": "10.83.0.1/24", "ipv6.address": "none"}})
    try:
        command = "iptables-legacy -I FORWARD -i fenced -j ACCEPT && iptables-legacy -I FORWARD -o fenced -j ACCEPT"
        within(5, "the remedy is logged", lambda: f"'{command}'" in server.output())
        assert "INPUT -i fenced" not in server.output()
    finally:
        inside(server, "iptables-legacy", "-P", "FORWARD", "ACCEPT")
        server.delete(f"{NETWORKS}/fenced")


@pytest.mark.release
def test_accept_rules_are_added_to_new_firewall_and_removed(server: Daemon) -> None:
    server.post(NETWORKS, {"name": "open", "config": {**QUIET, "ipv4.address": "10.81.0.1/24"}})
    inside(server, "nft", "add table ip filter")
    inside(server, "nft", "add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }")
    try:
        within(
            5,
            "the firewall accepts the network's traffic",
            lambda: inside(server, "nft", "list", "table", "ip", "filter").count('"open"') == 2,
        )
        server.delete(f"{NETWORKS}/open")
        assert '"open"' not in inside(server, "nft", "list", "ruleset")
    finally:
        inside(server, "nft", "delete table ip filter")


@pytest.mark.release
def test_repair_of_repeatedly_deleted_bridge_backs_off(server: Daemon) -> None:
    server.post(NETWORKS, {"name": "fought", "config": QUIET})
    deleted, end = 0, time.monotonic() + 3
    while time.monotonic() < end:
        if "fought" in links(server):
            inside(server, "ip", "link", "del", "fought")
            deleted += 1
        time.sleep(0.05)
    assert deleted <= 3
    within(10, "the bridge is recreated", lambda: "fought" in links(server))
    server.delete(f"{NETWORKS}/fought")
