"""Passthrough of SR-IOV virtual functions to a network namespace. Needs an SR-IOV NIC, as in scripts/lab."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices import cleanup
from lxdnode.drivers.devices.device import DeviceContext
from lxdnode.drivers.devices.nic import hotplug
from lxdnode.drivers.devices.nic.device import NIC
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.process import Process
from tests.harness.daemons import scaled_timeout

CARDS = [path.parents[1] for path in Path("/sys/class/net").glob("*/device/sriov_totalvfs")]
pytestmark = [
    pytest.mark.lab,
    pytest.mark.skipif(not CARDS, reason="this host has no SR-IOV network card"),
]
HWADDR = "00:16:3e:00:00:51"


@pytest.fixture
def card(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The interface name of a physical function that has no virtual functions enabled."""
    # An emulated card is slow to create its functions, and a late one takes the name of one that has left.
    monkeypatch.setattr("lxdnode.drivers.devices.nic.sriov._INTERFACE_TIMEOUT", scaled_timeout(10))
    count = CARDS[0] / "device/sriov_numvfs"
    count.write_text("0")
    yield CARDS[0].name
    count.write_text("0")


def shown() -> dict[str, Any]:
    """Return the settings of the host's interfaces by name, as `ip` reports them."""
    reported = json.loads(subprocess.run(["ip", "-j", "link"], capture_output=True, check=True).stdout)
    kept = ("address", "mtu", "vfinfo_list")
    return {one["ifname"]: {key: one[key] for key in kept if key in one} for one in reported}


@pytest.mark.extension("network_sriov")
def test_virtual_function_is_configured_and_restored(card: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    entry = {"type": "nic", "nictype": "sriov", "parent": card, "name": "inside0", "hwaddr": HWADDR, "vlan": "5"}
    directory = tmp_path / "one"
    directory.mkdir()

    def lend(**more: str) -> tuple[Nic, subprocess.Popen[bytes]]:
        (nic,) = NIC.start(DeviceContext("eth0", entry | more, {}, directory))
        assert isinstance(nic, Nic)
        guest = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec sleep 600"], stdout=subprocess.PIPE)
        request.addfinalizer(guest.wait)
        request.addfinalizer(guest.kill)
        assert guest.stdout
        with guest.stdout as output:
            assert output.read(1)
        hotplug.attach(nic, Process(guest.pid, os.pidfd_open(guest.pid)))
        return nic, guest

    def settings() -> tuple[str, int, bool]:
        one = shown()[card]["vfinfo_list"][0]
        return one["address"], one["vlan_list"][0].get("vlan", 0), one["spoofchk"]

    nic, guest = lend()
    assert settings()[1:] == (5, False) and nic.link not in shown()
    inside = subprocess.run(["nsenter", f"--net=/proc/{guest.pid}/ns/net", "ip", "link"], capture_output=True).stdout
    assert b"inside0" in inside and HWADDR.encode() in inside
    hotplug.detach(nic, f"/proc/{guest.pid}/ns/net")
    cleanup.remove(directory)
    free = shown()
    assert settings() == ("00:00:00:00:00:00", 0, True) and HWADDR not in str(free)
    guest.kill()
    guest.wait()

    nic, guest = lend(**{"security.mac_filtering": "true"})
    assert settings() == (HWADDR, 5, True)
    os.kill(guest.pid, signal.SIGKILL)  # Only the kernel returns the interface to the host.
    guest.wait()
    cleanup.remove(directory)
    assert shown() == free

    count = CARDS[0] / "device/sriov_numvfs"
    count.write_text("0")
    count.write_text("1")
    subprocess.run(["udevadm", "settle"], check=True)
    NIC.start(DeviceContext("eth0", entry, {}, directory))
    with pytest.raises(DriverError, match=rf"of sriov device '{card}' seem to be in use \(1 of \d+ possible"):
        NIC.start(DeviceContext("eth1", entry, {}, directory))
    cleanup.remove(directory)
