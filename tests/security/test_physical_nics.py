"""A physical NIC returns to the host unchanged, and no forged interface returns in its place."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.harness.attacks.guest import Guest
from tests.harness.daemons import ApiError, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

NIC = {"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"}
_SPOIL = "ip link set phys0 arp off promisc on allmulticast on multicast off group 7 alias evil txqueuelen 1 mtu 1300"


@pytest.fixture
def before(guest: Guest) -> Iterator[dict[str, Any]]:
    """Create `own0` and `own1` for passthrough, and yield the state of the host's interfaces."""
    present = _links(guest)
    for one in "01":
        _host(guest, f"ip link add own{one} type veth peer name far{one}")
    _host(guest, "ip link property add dev own0 altname second0 && ip link set own1 alias uplink group 3 arp off up")
    yield _links(guest)
    for name in _links(guest).keys() - present.keys():
        _host(guest, f"ip link del {name} || true")


def _host(guest: Guest, script: str) -> str:
    return run(*host_of(guest.server).enter, "sh", "-ec", script)


def _init(guest: Guest) -> int:
    return int(guest.server.get(f"{guest.url}/state")["pid"])


def _enter(pid: int) -> list[str]:
    return ["nsenter", "-t", str(pid), "--user", "--net", "--"]


def _inside(guest: Guest, script: str) -> str:
    return run(*_enter(_init(guest)), "sh", "-ec", script).strip()


def _links(guest: Guest) -> dict[str, Any]:
    """Return the host's interfaces, without derived flags and without bridges, which change with their ports."""
    keys = ("address", "mtu", "group", "ifalias", "altnames", "txqlen")
    return {
        one["ifname"]: ({key: one.get(key) for key in keys}, set(one["flags"]) - {"NO-CARRIER", "M-DOWN"})
        for one in json.loads(_host(guest, "ip -d -j link"))
        if one.get("linkinfo", {}).get("info_kind") != "bridge"
    }


def _ifindex(guest: Guest, name: str) -> str:
    return _inside(guest, f"ip -o link show {name}").partition(":")[0]


@contextmanager
def _nested_netns(guest: Guest) -> Iterator[int]:
    """Yield the PID of a process in a network namespace that container root created."""
    keep = [*_enter(_init(guest)), "unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(keep, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as keeper:
        assert keeper.stdout is not None and keeper.stdout.readline()
        yield keeper.pid


@pytest.mark.parametrize("is_removed", [False, True])
def test_forged_interface_of_same_kind_is_not_returned(guest: Guest, before: dict[str, Any], is_removed: bool) -> None:
    """liblxc returns whichever interface has the NIC's index, even long after the device was removed."""
    guest.add_devices(own=NIC)
    guest.power("start")
    number = _ifindex(guest, "phys0")
    guest.add_devices(own={"type": "none"}) if is_removed else _inside(guest, "ip link del phys0")
    with _nested_netns(guest) as hideout:
        _inside(guest, f"ip link add false0 index {number} type veth peer name ear netns {hideout}")
        _inside(guest, "ip link property add dev false0 altname taken0")
        guest.power("stop")
        gone = () if is_removed else ("own0", "far0")
        assert _links(guest) == {name: link for name, link in before.items() if name not in gone}


@pytest.mark.release
def test_indistinguishable_forged_interface_is_not_returned(guest: Guest, before: dict[str, Any]) -> None:
    """Some interface kinds have neither a peer nor a parent by which to recognize them."""
    _host(guest, "ip link add plain0 type ifb")
    guest.power("start")
    guest.add_devices(own=NIC | {"parent": "plain0"})
    _inside(guest, "ip link del phys0; ip link add phys0 type ifb")
    guest.power("stop")
    assert _links(guest) == before


@pytest.mark.parametrize("way", ["stop", "removal"])
def test_nic_settings_are_restored(guest: Guest, before: dict[str, Any], way: str) -> None:
    guest.add_devices(own=NIC, other=NIC | {"parent": "own1", "name": "phys1"})
    guest.power("start")
    _inside(guest, f"{_SPOIL}; ip link property del dev phys0 altname second0")
    _inside(guest, "ip link set phys1 arp on group 0 alias ''")
    guest.power("stop") if way == "stop" else guest.add_devices(own={"type": "none"}, other={"type": "none"})
    assert _links(guest).items() >= before.items()


@pytest.mark.release
def test_nics_with_swapped_indexes_keep_their_names(guest: Guest, before: dict[str, Any]) -> None:
    guest.add_devices(own=NIC, other=NIC | {"parent": "own1", "name": "phys1"})
    guest.power("start")
    swapped = {"phys0": _ifindex(guest, "phys1"), "phys1": _ifindex(guest, "phys0")}
    with _nested_netns(guest) as hideout:
        _inside(guest, f"ip link set phys0 netns {hideout}; ip link set phys1 netns {hideout}")
        for name, number in swapped.items():
            run(*_enter(hideout), *f"ip link set {name} netns {_init(guest)} index {number}".split())
    assert _ifindex(guest, "phys0") == swapped["phys0"]
    guest.power("stop")
    assert _links(guest) == before


@pytest.mark.release
@pytest.mark.parametrize("way", ["stop", "removal"])
def test_nic_returns_with_original_index(guest: Guest, before: dict[str, Any], way: str) -> None:
    """nftables `iif` rules match by index, so a different index would bypass the host's firewall."""
    number = _host(guest, "ip -o link show own0").partition(":")[0]
    guest.add_devices(own=NIC)
    guest.power("start")
    with _nested_netns(guest) as hideout:
        _inside(guest, f"ip link set phys0 netns {hideout}")
        run(*_enter(hideout), *f"ip link set phys0 netns {_init(guest)} index 4242".split())
    guest.power("stop") if way == "stop" else guest.add_devices(own={"type": "none"})
    assert _host(guest, "ip -o link show own0").partition(":")[0] == number


@pytest.mark.release
def test_nic_returns_if_its_index_is_taken(guest: Guest, before: dict[str, Any]) -> None:
    number = _host(guest, "ip -o link show own0").partition(":")[0]
    guest.add_devices(own=NIC)
    guest.power("start")
    _host(guest, f"ip link add heir0 index {number} type bridge")
    guest.power("stop")
    _host(guest, "ip link del heir0")
    assert _links(guest) == before


@pytest.mark.release
def test_parent_can_be_an_altname(guest: Guest, before: dict[str, Any]) -> None:
    guest.add_devices(own=NIC | {"parent": "second0"})
    guest.power("start")
    guest.power("stop")
    assert _links(guest) == before


@pytest.mark.release
@pytest.mark.parametrize("is_plugged", [False, True])
def test_nic_returns_while_daemon_is_down(guest: Guest, before: dict[str, Any], is_plugged: bool) -> None:
    """Otherwise the kernel would destroy the interface with the container's network namespace."""
    if is_plugged:
        guest.power("start")
    guest.add_devices(own=NIC)
    if not is_plugged:
        guest.power("start")
    init = _init(guest)
    _inside(guest, _SPOIL)
    guest.server.kill()
    try:
        os.kill(init, signal.SIGKILL)
        within(10, "the host's links are restored", lambda: _links(guest) == before)
    finally:
        guest.server.start().wait_ready()


@pytest.mark.release
def test_nic_returns_after_monitor_is_killed(guest: Guest, before: dict[str, Any]) -> None:
    """No stop hook runs in this case."""
    guest.add_devices(own=NIC)
    guest.power("start")
    _inside(guest, _SPOIL)
    os.kill(int(run("ps", "-o", "ppid=", "-p", str(_init(guest)))), signal.SIGKILL)
    within(10, "the host's links are restored", lambda: _links(guest) == before)


@pytest.mark.release
def test_nic_returns_after_failed_start(guest: Guest, before: dict[str, Any]) -> None:
    guest.server.patch(guest.url, {"config": {"raw.lxc": "lxc.hook.start-host = /bin/false"}, "devices": {"own": NIC}})
    with pytest.raises(ApiError, match=r"lxc\.hook\.start-host: Script exited with status 1"):
        guest.power("start")
    assert _links(guest)["own0"] == before["own0"]
    within(10, "no extra links remain", lambda: _links(guest) == before)


@pytest.mark.release
def test_liblxc_configures_nic_at_every_start(guest: Guest, before: dict[str, Any]) -> None:
    """Addresses in `raw.lxc` apply, also after a reboot from inside the container."""
    devices = {"eth0": {"type": "none"}, "own": NIC | {"hwaddr": "00:16:3e:00:00:99", "mtu": "1400"}}
    guest.server.patch(guest.url, {"config": {"raw.lxc": "lxc.net.0.ipv4.address = 192.0.2.7/24"}, "devices": devices})
    guest.power("start")
    first = _init(guest)
    guest.run("reboot -n -f")
    within(20, "the start is complete", lambda: "instance has rebooted" in guest.server.output())
    within(20, "the container has rebooted", lambda: _init(guest) not in (0, -1, first))
    info = _inside(guest, "ip address show up dev phys0")
    assert all(message in info for message in ("192.0.2.7/24", "00:16:3e:00:00:99", "mtu 1400", "altname second0"))
    assert _links(guest).keys() == before.keys() - {"own0"}
    guest.power("stop")
    assert _links(guest) == before


@pytest.mark.release
def test_nic_without_a_token_returns(guest: Guest, before: dict[str, Any]) -> None:
    """A wireless NIC has no token. The state files are edited, because the host has no such NIC."""
    guest.power("start")
    guest.add_devices(own=NIC | {"mtu": "1300"})
    guest.server.kill()
    directory = guest.server.directory / "devices" / guest.name
    (directory / "lent.own.own0").unlink(missing_ok=True)
    plugged = json.loads((directory / "plugged").read_text())
    plugged["own"]["parts"][0] |= {"token": "", "settings": ""}
    (directory / "plugged").write_text(json.dumps(plugged))
    guest.server.start().wait_ready()
    guest.power("stop")
    assert _links(guest) == before
