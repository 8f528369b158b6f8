"""NIC devices at start and by hotplug, through a member that does not host the container."""

import json
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.harness.containers import ContainerFactory, RunningContainer
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

_NIC = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}


def test_hotplugged_nic_gets_lease_and_is_detached(either: RunningContainer) -> None:
    either.add_devices(eth1={"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "hwaddr": "00:16:3e:11:22:33"})
    assert either.network()["eth1"]["hwaddr"] == "00:16:3e:11:22:33"
    assert either.network()["eth1"]["state"] == "up"
    either.run("udhcpc", "-n", "-q", "-t", "15", "-T", "1", "-s", "/usr/share/udhcpc/default.script", "-i", "eth1")
    addresses = either.network()["eth1"]["addresses"]
    assert any(one["address"].startswith("10.95.0.") for one in addresses)
    either.remove_devices("eth1")
    assert "eth1" not in either.network()
    assert "volatile.eth1.name" not in either.api.get(either.url)["config"]


def test_each_nic_type_works_by_hotplug_and_at_start(make: ContainerFactory, cluster: Cluster) -> None:
    box = make()
    assert cluster[1].host is not None
    subprocess.run([*cluster[1].host.enter, "ip", "link", "add", "spare", "type", "veth", "peer", "spare1"], check=True)
    try:
        box.add_devices(
            p2p={"type": "nic", "nictype": "p2p", "name": "pp0", "host_name": "devpp0", "mtu": "1400"},
            mac={"type": "nic", "nictype": "macvlan", "parent": "lxdbr0", "name": "mac0"},
            phys={"type": "nic", "nictype": "physical", "parent": "spare", "name": "phys0"},
        )
        for _ in ("plugged", "from the start"):
            result = box.network()
            assert {"eth0", "pp0", "mac0", "phys0"} <= result.keys()
            assert (result["pp0"]["host_name"], result["pp0"]["mtu"]) == ("devpp0", 1400)
            assert result["mac0"]["hwaddr"] == box.api.get(box.url)["config"]["volatile.mac.hwaddr"]
            box.restart()
        box.remove_devices("p2p", "mac", "phys")
        assert box.network().keys() == {"lo", "eth0"}
        links = subprocess.run([*cluster[1].host.enter, "ip", "-j", "link"], capture_output=True, check=True).stdout
        names = {link["ifname"] for link in json.loads(links)}
        assert "spare" in names and "devpp0" not in names
    finally:
        subprocess.run([*cluster[1].host.enter, "ip", "link", "del", "spare1"], check=False)


@pytest.mark.release
def test_physical_nic_is_restored_to_host(make: ContainerFactory, cluster: Cluster) -> None:
    def link(name: str) -> dict[str, Any]:
        links = {one["ifname"]: one for one in json.loads(run(*host.enter, "ip", "-j", "link"))}
        assert name in links
        return {key: links[name][key] for key in ("address", "mtu")} | {"up": "UP" in links[name]["flags"]}

    def is_back() -> bool:
        return link("lent") == before

    def die() -> None:
        os.kill(box.api.get(f"{box.url}/state")["pid"], signal.SIGKILL)
        within(5, "the container has stopped", lambda: box.api.get(box.url)["status"] == "Stopped")

    box, host = make(), host_of(cluster[1])
    nic = {"type": "nic", "nictype": "physical", "parent": "lent", "name": "eth1", "hwaddr": "00:16:3e:00:00:99"}
    run(*host.enter, "ip", "link", "add", "lent", "mtu", "1450", "up", "type", "veth", "peer", "lent1")
    try:
        before = link("lent")
        box.add_devices(more=nic | {"mtu": "1300"})
        assert (box.network()["eth1"]["hwaddr"], box.network()["eth1"]["mtu"]) == ("00:16:3e:00:00:99", 1300)
        box.remove_devices("more")
        assert is_back()
        box.add_devices(more=nic | {"mtu": "1300"})
        die()  # First with a hotplugged NIC, then with one attached at start.
        within(5, "the host NIC is restored", is_back)
        for end in (die, lambda: box.api.lxc("stop", "--force", box.name)):
            box.api.put(f"{box.url}/state", {"action": "start"})
            end()
            within(5, "the host NIC is restored", is_back)
        box.api.put(f"{box.url}/state", {"action": "start"})
        pid = box.api.get(f"{box.url}/state")["pid"]
        box.holder.kill()
        os.kill(pid, signal.SIGKILL)
        within(5, "the host NIC is restored without a daemon", is_back)
        box.holder.start().wait_ready()  # The container autostarts and takes the interface again.
        box.api.lxc("stop", "--force", box.name)
        within(5, "the host NIC is restored", is_back)
    finally:
        run(*host.enter, "ip", "link", "del", "lent1", check=False)


@pytest.mark.release
def test_vlan_link_of_exited_container_is_deleted_at_restart(make: ContainerFactory, cluster: Cluster) -> None:
    """Many kernels lack VLAN support, so a macvlan link is recorded as a VLAN instead."""
    one, other, host = make(), make(), cluster[1].host
    assert host is not None
    run(*host.enter, "ip", "link", "add", "link", "lxdbr0", "name", "lxdbr0.5", "type", "macvlan")
    for box in (one, other):
        note = cluster[1].directory / f"devices/{box.name}/vlan.eth1.lxdbr0%2E5"
        note.write_text(Path("/proc/sys/kernel/random/boot_id").read_text())
    other.api.put(f"{other.url}/state", {"action": "stop", "force": True})
    assert "lxdbr0.5" in run(*host.enter, "ip", "link"), "the first container still needs the VLAN link"
    pid = one.api.get(f"{one.url}/state")["pid"]
    cluster[1].kill()
    os.kill(pid, signal.SIGKILL)
    cluster[1].start().wait_ready()
    within(5, "the VLAN link is deleted", lambda: "lxdbr0.5" not in run(*host.enter, "ip", "link"))


def test_host_name_is_reusable_while_old_namespace_lingers(make: ContainerFactory) -> None:
    box = make()
    box.add_devices(
        more={"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth1", "host_name": "again0"}
    )
    pid = box.api.get(f"{box.url}/state")["pid"]
    with open(f"/proc/{pid}/ns/net"):  # Keep the namespace alive, as a lingering connection does.
        box.restart()
        assert box.network()["eth1"]["host_name"] == "again0"


def test_hotplugged_nic_inherits_bridge_mtu(make: ContainerFactory, cluster: Cluster) -> None:
    box, network = make(), "/1.0/networks/lxdbr0"
    before = cluster[1].get(network)["config"]
    try:
        cluster[1].put(network, {"config": before | {"bridge.mtu": "1400"}})
        box.add_devices(more={"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth1"})
        assert box.network()["eth1"]["mtu"] == 1400
    finally:
        cluster[1].put(network, {"config": before})


def test_nic_name_conflict_leaves_existing_interface_intact(make: ContainerFactory, cluster: Cluster) -> None:
    box, host = make(), cluster[1].host
    assert host is not None
    run(*host.enter, "ip", "link", "add", "own0", "address", "00:16:3e:00:00:77", "type", "veth")
    taken = "^(Failed to add interface .*: File exists$|Interface 'lxdbr0' already exists. )"
    try:
        before = run(*host.enter, "ip", "-o", "link", "show", "type", "bridge"), box.network()["eth0"]["hwaddr"]
        for entry in (
            _NIC | {"host_name": "lxdbr0"},
            {"type": "nic", "nictype": "macvlan", "parent": "lxdbr0", "name": "eth0"},
            {"type": "nic", "nictype": "physical", "parent": "own0", "name": "eth0", "hwaddr": "00:16:3e:00:00:78"},
        ):
            with pytest.raises(ApiError, match=taken):
                box.add_devices(bad=entry)
            info = run(*host.enter, "ip", "-o", "link", "show", "type", "bridge")
            assert (info, box.network()["eth0"]["hwaddr"]) == before, entry
        assert "00:16:3e:00:00:77" in run(*host.enter, "ip", "-o", "link", "show", "own0")
    finally:
        run(*host.enter, "ip", "link", "del", "own0")


def test_profile_nic_is_hotplugged_on_hosting_member(make: ContainerFactory, cluster: Cluster) -> None:
    cluster[1].post("/1.0/profiles", {"name": "wired"})
    try:
        box = make(profiles=["default", "wired"])
        device = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0"}
        cluster[3].put("/1.0/profiles/wired", {"devices": {"more": device}})
        within(5, "the NIC appears", lambda: "eth1" in box.network())
        cluster[3].put("/1.0/profiles/wired", {"devices": {}})
        within(5, "the NIC disappears", lambda: "eth1" not in box.network())
        box.api.lxc("delete", "--force", box.name)
    finally:
        cluster[1].delete("/1.0/profiles/wired")


@pytest.mark.slow
def test_mac_filtering_drops_spoofed_frames(make: ContainerFactory, cluster: Cluster) -> None:
    def filters() -> str:
        assert cluster[1].host is not None
        return run(*cluster[1].host.enter, "nft", "list", "ruleset", "bridge")

    def reaches_the_bridge(address: str) -> bool:
        box.run("ip", "link", "set", "eth1", "down")
        box.run("ip", "link", "set", "eth1", "address", address)
        box.run("ip", "link", "set", "eth1", "up")
        box.run("sh", "-c", "ip address flush dev eth1; ip address add 10.95.0.77/24 dev eth1")
        return not box.fails("ping", "-c", "1", "-W", "1", "-I", "eth1", "10.95.0.1")

    box, own, foreign = make(), "00:16:3e:aa:bb:01", "00:16:3e:aa:bb:02"
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth1", "hwaddr": own}
    box.run("ip", "link", "set", "eth0", "down")
    box.add_devices(more=nic | {"security.mac_filtering": "true"})
    within(10, "its own address passes", lambda: reaches_the_bridge(own))
    assert not reaches_the_bridge(foreign)
    box.restart()
    box.run("ip", "link", "set", "eth0", "down")
    within(10, "its own address passes", lambda: reaches_the_bridge(own))
    assert not reaches_the_bridge(foreign)
    host_end = box.network()["eth1"]["host_name"]
    box.add_devices(more=nic)
    within(10, "a foreign address passes", lambda: reaches_the_bridge(foreign))
    assert not filters() and box.network()["eth1"]["host_name"] == host_end
    box.add_devices(more=nic | {"security.mac_filtering": "true", "host_name": "veth.a"})
    assert "veth.a" in filters()
    box.api.lxc("stop", "--force", box.name)
    assert not filters()
    with pytest.raises(ApiError, match="invalid characters"):
        box.add_devices(more=nic | {"security.mac_filtering": "true", "host_name": 'a"b'})


@pytest.mark.release
def test_nic_rate_limit_changes_live(make: ContainerFactory, cluster: Cluster) -> None:
    box = make()
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"}

    def classes() -> str:
        assert cluster[1].host is not None
        host_name = box.network()["eth0"]["host_name"]
        command = [*cluster[1].host.enter, "tc", "class", "show", "dev", host_name]
        return subprocess.run(command, capture_output=True, check=True, text=True).stdout

    box.add_devices(eth0=nic | {"limits.ingress": "8Mbit"})
    before = box.network()["eth0"]["host_name"]
    assert "rate 8Mbit" in classes()
    box.add_devices(eth0=nic | {"limits.ingress": "2Mbit"})
    assert "rate 2Mbit" in classes() and box.network()["eth0"]["host_name"] == before
    box.restart()
    assert "rate 2Mbit" in classes()
    with pytest.raises(ApiError, match=r"^Failed to set bandwidth limits on veth\w+: "):
        box.add_devices(eth0=nic | {"limits.ingress": "4Mbit", "limits.egress": f"{2**62}bit"})
    within(10, "the previous limit is restored", lambda: "rate 2Mbit" in classes())
    box.add_devices(eth0=nic)
    assert "rate" not in classes()
    macvlan = {"type": "nic", "nictype": "macvlan", "parent": "lxdbr0", "limits.max": "2Mbit"}
    for _ in range(4):  # The reconciler must not attach a device that is about to be rejected.
        with pytest.raises(
            ApiError, match=r"^Network limits are only supported on bridged, p2p and routed interfaces$"
        ):
            box.add_devices(mac=macvlan)
        assert "eth1" not in box.network()
