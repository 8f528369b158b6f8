"""Device logic without a host: proxy addresses, I/O limits, live updates and persisted state."""

import pkgutil
import socket
from importlib import import_module
from pathlib import Path

import pytest

from lxdnode.drivers.device_parts import Access, Mount, Nic
from lxdnode.drivers.devices.device import DeviceContext, DeviceType
from lxdnode.drivers.devices.infiniband import expand_hwaddr
from lxdnode.drivers.devices.proxy import device as proxy_device
from lxdnode.drivers.devices.proxy.address import Address
from lxdnode.drivers.devices.proxy.forkproxy import Forward
from lxdnode.drivers.devices.registry import DEVICE_TYPES
from lxdnode.drivers.linux import limits
from lxdnode.drivers.linux.cgroup import Layout, Setting
from lxdnode.drivers.linux.limits import Rates
from lxdnode.node.instances.driver.attached_devices import AttachedDevice, load_attached_devices, save_attached_devices

V1 = Layout({"blkio": Path("/sys/fs/cgroup/blkio"), "net_prio": Path("/sys/fs/cgroup/net_prio")}, None, frozenset())
V2 = Layout({}, Path("/sys/fs/cgroup"), frozenset({"io"}))


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("tcp:10.0.0.1:80", [Address("tcp", "10.0.0.1", 80)]),
        ("tcp:[::1]:80-81", [Address("tcp", "::1", 80), Address("tcp", "::1", 81)]),
        ("udp:0.0.0.0:1,3-4", [Address("udp", "0.0.0.0", port) for port in (1, 3, 4)]),
        ("unix:/a:b", [Address("unix", "/a:b", 0)]),
        ("unix:@a", [Address("unix", "@a", 0)]),
    ],
)
def test_proxy_address_parsing(text: str, found: list[Address]) -> None:
    assert proxy_device.parse(text) == found


@pytest.mark.parametrize("text", ["tcp", "tcp:1.1.1.1", "tcp:1.1.1.1:", "tcp:1.1.1.1:a", "tcp:1.1.1.1:70000", "x:1:1"])
def test_invalid_proxy_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        proxy_device.parse(text)


def test_proxy_address_converts_to_socket_address() -> None:
    assert Address("unix", "@a", 0).sockaddr == "\0a"
    assert Address("tcp", "::1", 80).sockaddr == ("::1", 80)


def test_disk_limits_are_bytes_or_iops() -> None:
    assert limits.parse_rates("10MB", "20iops", "") == Rates(read=10_000_000, writes=20)
    assert limits.parse_rates("10MB", "20iops", "1kB") == Rates(read=1000, write=1000)
    assert limits.parse_rates("", "", "") == Rates()


def test_disk_limits_on_same_block_device_are_averaged() -> None:
    rates = {"8:0": [Rates(read=100), Rates(read=300, writes=7)]}
    values = {setting.file.removeprefix("blkio.throttle."): setting.value for setting in limits.disk_rates(V1, rates)}
    assert values == {
        "read_bps_device": "8:0 200",
        "write_bps_device": "8:0 0",
        "read_iops_device": "8:0 0",
        "write_iops_device": "8:0 7",
    }
    assert limits.disk_rates(V2, rates) == [Setting("io", "io.max", "8:0 rbps=200 wbps=max riops=max wiops=7")]
    assert limits.disk_rates(V2, {"8:0": []})[0].value == "8:0 rbps=max wbps=max riops=max wiops=max"


def test_network_priority_is_set_on_all_interfaces_with_cgroup_v1() -> None:
    result = limits.network_priority(V1, "5")
    assert {setting.value for setting in result} == {f"{name} 5" for _, name in socket.if_nameindex()}
    assert limits.network_priority(V2, "5") == []


def plug(**entry: str) -> DeviceContext:
    return DeviceContext("one", entry, {}, Path("/nowhere"))


@pytest.mark.parametrize(
    ("old", "new", "stays"),
    [
        ({"type": "nic", "nictype": "p2p"}, {"type": "nic", "nictype": "p2p", "limits.max": "1Mbit"}, True),
        ({"type": "nic", "nictype": "p2p"}, {"type": "nic", "nictype": "p2p", "mtu": "1400"}, False),
        ({"type": "nic", "nictype": "p2p"}, {"type": "disk", "nictype": "p2p"}, False),
        ({"type": "disk", "path": "/a"}, {"type": "disk", "path": "/a", "limits.read": "1MB"}, True),
        ({"type": "disk", "path": "/a"}, {"type": "disk", "path": "/a", "readonly": "true"}, False),
    ],
)
def test_only_live_updatable_changes_keep_device_attached(
    old: dict[str, str], new: dict[str, str], stays: bool
) -> None:
    assert AttachedDevice(old, []).can_stay_attached(new) is stays
    assert AttachedDevice(old, []).can_stay_attached({}) is False


def test_attached_devices_round_trip_through_state_file(tmp_path: Path) -> None:
    address = Address("unix", "/s", 0)
    plugged = {
        "a/b": AttachedDevice({"type": "nic"}, [Nic("eth0", "veth1", "br0", "00:16:3e:00:00:01", type="macvlan")]),
        "c": AttachedDevice({"type": "unix-char"}, [Access("c 1:5 rwm"), Mount(Path("/x y"), "/d", owns_target=True)]),
        "d": AttachedDevice(
            {"type": "proxy"}, [Forward([address], [address], True, (1, 2), 0o600, None, False, Path("/pid"))]
        ),
    }
    save_attached_devices(tmp_path / "plugged", plugged)
    assert load_attached_devices(tmp_path / "plugged") == plugged
    assert load_attached_devices(tmp_path / "none") == {}


def test_every_device_type_is_registered_and_integration_tested() -> None:
    """Enforces the checklist in CONTRIBUTING.md: an unregistered device type cannot be used."""
    modules = pkgutil.walk_packages(import_module("lxdnode.drivers.devices").__path__, "lxdnode.drivers.devices.")
    values = [value for module in modules for value in vars(import_module(module.name)).values()]
    assert {value.name for value in values if isinstance(value, DeviceType)} == DEVICE_TYPES.keys()
    tests = "".join(file.read_text() for file in Path("tests/integration").glob("*/test_*.py"))
    assert [name for name in DEVICE_TYPES if f'"type": "{name}"' not in tests] == []


def test_device_types_declare_live_updatable_keys() -> None:
    changes = {"nic": ("limits.ingress", "limits.max", "ipv4.address"), "disk": ("size", "limits.read"), "proxy": ()}
    for kind, keys in changes.items():
        assert all(DEVICE_TYPES[kind].is_live(key) for key in (*keys, "user.x"))
    assert not DEVICE_TYPES["proxy"].is_live("listen") and not DEVICE_TYPES["disk"].is_live("source")


def test_short_infiniband_address_keeps_existing_prefix() -> None:
    present = ":".join(f"{number:02x}" for number in range(20))
    new = "fe:80:00:00:00:00:00:01"
    assert expand_hwaddr(new, present) == "00:01:02:03:04:05:06:07:08:09:0a:0b:" + new
    assert expand_hwaddr(present, new) == present
