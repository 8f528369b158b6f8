"""USB, GPU and VLAN devices. Requires a kernel that supports them (scripts/lab)."""

import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.requirements import has_module

CARDS = sorted(Path("/sys/bus/pci/devices").glob("*/drm/card*"))


pytestmark = pytest.mark.lab
usb = pytest.mark.skipif(not has_module("dummy_hcd"), reason="this kernel has no dummy_hcd (virtual USB bus)")
vlan = pytest.mark.skipif(not has_module("8021q"), reason="this kernel has no VLANs")
gpu = pytest.mark.skipif(not CARDS, reason="this host has no graphics card")
VENDOR, PRODUCT = "1a2b", "3c4d"


class Box:
    """A container under test."""

    def __init__(self, server: Daemon, name: str) -> None:
        self.api = server
        self.url = f"/1.0/containers/{name}"

    def change(self, action: str) -> None:
        self.api.put(f"{self.url}/state", {"action": action, "force": True})

    def plug(self, **devices: dict[str, str]) -> None:
        """Add or update devices. Type `none` removes a device."""
        self.api.patch(self.url, {"devices": devices})

    def output(self, line: str) -> str:
        """Run a shell command in the container and return its output."""
        done = self.api.post(f"{self.url}/exec", {"command": ["sh", "-c", line], "record-output": True})
        return self.api.request("GET", done["metadata"]["output"]["1"])[2].decode().strip()


@pytest.fixture(params=["unprivileged", "privileged"])
def box(server: Daemon, fingerprint: str, request: pytest.FixtureRequest) -> Iterator[Box]:
    """A running container, once unprivileged and once privileged."""
    config = {"security.privileged": str(request.param == "privileged").lower()}
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": f"hw-{request.param}", "source": source, "config": config})
    created = Box(server, f"hw-{request.param}")
    created.change("start")
    yield created
    if server.get(created.url)["status"] != "Stopped":
        created.change("stop")
    server.delete(created.url)


class UsbGadget:
    """A virtual USB device: the serial gadget on the dummy_hcd bus."""

    def push_in(self) -> None:
        modprobe("g_serial", f"idVendor=0x{VENDOR}", f"idProduct=0x{PRODUCT}")

    def pull_out(self) -> None:
        modprobe("--remove", "g_serial")


def modprobe(*arguments: str) -> None:
    subprocess.run(["modprobe", *arguments], check=True)


@pytest.fixture
def plug() -> Iterator[UsbGadget]:
    """A USB device that is not yet connected."""
    modprobe("dummy_hcd")
    created = UsbGadget()
    yield created
    created.pull_out()
    modprobe("--remove", "dummy_hcd")


@usb
@pytest.mark.extension("usb_devices")
@pytest.mark.extension("usb_optional_vendorid")
def test_usb_device_follows_host_hotplug(box: Box, plug: UsbGadget) -> None:
    box.plug(
        one={"type": "usb", "vendorid": VENDOR, "uid": "5", "mode": "0640"}, other={"type": "usb", "vendorid": "ffff"}
    )
    assert box.output("find /dev/bus -type c") == ""
    plug.push_in()
    within(30, "the device node appears", lambda: box.output("find /dev/bus -type c") != "")
    node = box.output("find /dev/bus -type c")
    assert box.output(f"stat -c '%u %g %a %t' {node}") == "5 0 640 bd"
    assert VENDOR[2:] + " " + VENDOR[:2] in box.output(
        f"head -c 18 {node} | od -A n -t x1"
    )  # Read the device descriptor as libusb does.
    box.change("restart")
    assert box.output("find /dev/bus -type c") == node
    plug.pull_out()
    within(30, "the device node disappears", lambda: box.output("find /dev/bus -type c") == "")
    plug.push_in()
    within(30, "the device node reappears", lambda: box.output("find /dev/bus -type c") != "")
    box.plug(one={"type": "usb", "vendorid": VENDOR, "productid": "0000"})
    assert box.output("find /dev/bus -type c") == ""
    box.plug(one={"type": "usb", "vendorid": VENDOR, "productid": PRODUCT})
    assert box.output("stat -c %a $(find /dev/bus -type c)") == "664"  # The mode of the host's node.
    box.plug(one={"type": "usb"})
    assert len(box.output("find /dev/bus -type c").split()) > 1  # The gadget and its root hub.
    box.plug(one={"type": "none"})
    assert box.output("find /dev/bus -type c") == ""


@pytest.fixture
def dummy(server: Daemon) -> Iterator[Callable[..., str]]:
    """Create `dummy0` in the server's namespace and yield a function that runs `ip` there."""
    assert server.host is not None
    enter = ["nsenter", f"--net=/run/netns/{server.host.namespace}", "ip"]

    def ip(*arguments: str) -> str:
        return subprocess.run([*enter, *arguments], check=True, capture_output=True, text=True).stdout

    ip("link", "add", "dummy0", "type", "dummy")
    ip("link", "set", "dummy0", "up")
    yield ip
    ip("link", "del", "dummy0")


@vlan
@pytest.mark.extension("network_vlan")
@pytest.mark.extension("network_vlan_physical")
def test_nic_uses_vlan_of_its_parent(box: Box, dummy: Callable[..., str]) -> None:
    nic = {"type": "nic", "parent": "dummy0"}
    dummy("link", "add", "link", "dummy0", "name", "seven", "type", "vlan", "id", "7")
    box.plug(
        top={"nictype": "macvlan", "vlan": "5", "name": "top0", **nic},
        known={"nictype": "macvlan", "vlan": "7", "name": "top1", **nic},
        whole={"nictype": "physical", "vlan": "9", "name": "whole0", **nic},
    )
    for restarted in (False, True):
        if restarted:
            box.change("restart")
        info = dummy("-d", "link", "show")
        assert "dummy0.5@dummy0" in info and "vlan protocol 802.1Q id 5" in info
        assert "dummy0.7" not in info and "dummy0.9@" not in info
        inside = box.output("ip -d link show; ls /sys/class/net")
        assert {"top0", "top1", "whole0"} < set(inside.split())
        upper = {name: box.output(f"cat /sys/class/net/{name}/iflink") for name in ("top0", "top1")}
        assert dummy("-o", "link", "show", "dummy0.5").split(":")[0] == upper["top0"]
        assert dummy("-o", "link", "show", "seven").split(":")[0] == upper["top1"]
    box.plug(whole={"type": "none"}, top={"type": "none"})
    assert not {"dummy0.5", "dummy0.9"} & set(re.findall(r"[\w.]+(?=@)", dummy("link", "show")))
    assert "seven@dummy0" in dummy("link", "show")
    assert not {"top0", "whole0"} & set(box.output("ls /sys/class/net").split())


@vlan
def test_vlan_of_exited_container_is_deleted_at_restart(box: Box, dummy: Callable[..., str]) -> None:
    box.api.patch(box.url, {"config": {"boot.autostart": "false"}})
    box.plug(top={"type": "nic", "nictype": "macvlan", "parent": "dummy0", "vlan": "5", "name": "top0"})
    assert "dummy0.5@dummy0" in dummy("link", "show")
    pid = box.api.get(f"{box.url}/state")["pid"]
    box.api.kill()
    os.kill(pid, signal.SIGKILL)
    box.api.start().wait_ready()
    within(5, "the VLAN link is deleted", lambda: "dummy0.5" not in dummy("link", "show"))


@gpu
@pytest.mark.extension("gpu_devices")
def test_gpu_is_selected_by_ids_or_pci_address(box: Box) -> None:
    card = CARDS[0]
    address, vendor = card.parents[1].name, (card.parents[1] / "vendor").read_text().strip().removeprefix("0x")
    assert box.output("ls /dev/dri") == ""
    for choice in (
        {},
        {"gputype": "physical"},
        {"pci": address},
        {"vendorid": vendor},
        {"id": card.name.removeprefix("card")},
    ):
        box.plug(card={"type": "gpu", "gid": "44", **choice})
        assert box.output(f"stat -c '%g %a %t' /dev/dri/{card.name}") == "44 660 e2", choice
        assert box.output(f"dd if=/dev/dri/{card.name} count=0 2>&1 && echo opened").endswith("opened")
        box.plug(card={"type": "none"})
        assert box.output(f"ls /dev/dri/{card.name}") == ""
    for choice in ({"vendorid": "0000"}, {"vendorid": vendor, "productid": "0000"}, {"id": "77"}):
        with pytest.raises(ApiError, match="^Failed to detect requested GPU device"):
            box.plug(card={"type": "gpu", **choice})
    box.plug(card={"type": "gpu"})
    box.change("restart")
    assert card.name in box.output("ls /dev/dri").split()
