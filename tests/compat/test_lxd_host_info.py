"""LXD and lxd-node describe the same host in the same way."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import Cluster, Daemon
from tests.harness.fakes.sysfs import FakeServer
from tests.harness.lxd import Lxd, find_lxd
from tests.harness.servers import PREFIX

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_lxd() is None, reason="LXD is not installed")]


@pytest.fixture(scope="module")
def servers(directory: Path) -> Iterator[tuple[Lxd, Daemon]]:
    cluster, lxd = Cluster(directory / "o", 1, PREFIX + "i"), Lxd(directory / "l")
    try:
        yield lxd.start(), cluster.start()[1]
    finally:
        cluster.stop()
        lxd.stop()


def without(value: Any, *keys: str) -> Any:
    """Remove keys at any depth of a JSON value."""
    if isinstance(value, dict):
        return {key: without(item, *keys) for key, item in sorted(value.items()) if key not in keys}
    return [without(item, *keys) for item in value] if isinstance(value, list) else value


@pytest.mark.extension("kernel_features", "lxc_features", "api_os", "server_instance_driver_operational")
def test_environment_matches(servers: tuple[Lxd, Daemon]) -> None:
    theirs, ours = (server.get("/1.0")["environment"] for server in servers)
    assert theirs.keys() <= ours.keys()
    for key in ("kernel_features", "lxc_features", "os_name", "os_version", "project", "server_event_mode"):
        assert ours[key] == theirs[key], key
    for key in ("driver", "driver_version"):  # LXD also lists QEMU if it works.
        assert ours[key] in theirs[key].split(" | ")
    assert {"Name": "dir", "Version": "1", "Remote": False} in ours["storage_supported_drivers"]


@pytest.mark.stand_in("a sysfs tree")
def test_resources_match(servers: tuple[Lxd, Daemon], directory: Path) -> None:
    lxd, lxd_node = servers
    hardware = FakeServer(directory / "fake")
    hardware.mount(lxd.init_pids()[0])
    hardware.mount(lxd_node.get("/1.0")["environment"]["server_pid"])
    theirs, ours = (server.get("/1.0/resources") for server in servers)
    for resources in (theirs, ours):
        del resources["memory"]["used"], resources["system"]["type"]
        # Both take these from the real /proc/cpuinfo, and LXD takes them from the wrong CPU for a second socket.
        resources["cpu"] = without(resources["cpu"], "name", "vendor")
        # LXD shows zeros for an interface without a permanent address, and omits the address of a USB GPU.
        resources["network"] = without(resources["network"], "address")
        resources["gpu"] = without(resources["gpu"], "usb_address")
    # LXD asks the device node for the block size. `vpd` belongs to an extension that is not implemented.
    assert without(ours, "block_size") == without(theirs, "block_size", "vpd")
