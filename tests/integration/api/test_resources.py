"""`lxc info --resources`, on this machine and on a fake server with the hardware that this machine may lack."""

import os
import platform
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.harness.daemons import Cluster
from tests.harness.fakes.sysfs import GIB, FakeServer
from tests.harness.namespaces import run
from tests.harness.servers import PREFIX

stand_in = pytest.mark.stand_in("a sysfs tree")


@pytest.fixture(scope="module")
def members(directory: Path) -> Iterator[Cluster]:
    """Two members. The second has the hardware of `FakeServer`."""
    cluster = Cluster(directory / "r", 2, PREFIX + "r")
    try:
        cluster.start().form()
        FakeServer(directory / "fake").mount(cluster[2].get("/1.0")["environment"]["server_pid"])
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def fake(members: Cluster) -> Any:
    """The second member's resources, as the first one serves them."""
    return members[1].get("/1.0/resources?target=m2")


@pytest.mark.extension("resources", "resources_v2", "resources_cpu_socket")
def test_real_processors_and_memory(members: Cluster) -> None:
    resources = members[2].get("/1.0/resources?target=m1")
    sockets = resources["cpu"]["sockets"]
    threads = {thread["id"]: one["socket"] for one in sockets for core in one["cores"] for thread in core["threads"]}
    assert len(threads) == resources["cpu"]["total"] == os.cpu_count()
    for cpu, socket in threads.items():
        assert socket == max(int(Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/physical_package_id").read_text()), 0)
    assert resources["cpu"]["architecture"] == platform.machine()
    assert resources["memory"]["total"] >= psutil.virtual_memory().total
    assert resources["memory"]["total"] > resources["memory"]["used"] > 0
    assert (
        f"CPU{'s' * (len(sockets) > 1)} ({platform.machine()}):"
        in members[1].lxc("info", "--resources").stdout.decode()
    )


@pytest.mark.extension("api_os", "kernel_features", "lxc_features", "server_instance_driver_operational")
def test_environment_describes_the_host(members: Cluster) -> None:
    environment = members[2].get("/1.0?target=m1")["environment"]
    assert f'NAME="{environment["os_name"]}"' in Path("/etc/os-release").read_text().splitlines()
    assert (environment["driver"], environment["firewall"]) == ("lxc", "nftables")
    assert run("lxc-start", "--version").strip() == environment["driver_version"]
    # Every supported kernel and liblxc has these.
    assert environment["kernel_features"]["idmapped_mounts"] == environment["lxc_features"]["pidfd"] == "true"


@stand_in
def test_lxc_shows_the_hardware_of_the_target(members: Cluster) -> None:
    shown = members[1].lxc("info", "--resources", "--target", "m2").stdout.decode()
    for line in ("Socket 1:", "Product: Radeon RX 580 (67df)", "Link speed: 10000Mbit/s", "WDC WD40EFRX-68N32N0"):
        assert line in shown


@stand_in
@pytest.mark.extension("resources_numa", "resources_cpu_threads_numa", "resources_cpu_core_die")
def test_topology(fake: Any) -> None:
    socket = fake["cpu"]["sockets"][1]
    assert (fake["cpu"]["total"], socket["socket"]) == (8, 1)
    assert (socket["frequency_minimum"], socket["frequency"], socket["frequency_turbo"]) == (800, 1500, 3500)
    assert socket["cache"] == [{"level": 1, "type": "Data", "size": 32768}]
    assert [(core["core"], core["die"]) for core in socket["cores"]] == [(0, 0), (1, 1)]
    assert socket["cores"][0]["threads"] == [
        {"id": 2, "thread": 0, "numa_node": 1, "online": True, "isolated": True},
        {"id": 6, "thread": 1, "numa_node": 1, "online": True, "isolated": False},
    ]
    node, page = fake["memory"]["nodes"][1], fake["memory"]["hugepages_size"]
    assert (fake["memory"]["total"], node["total"], node["used"]) == (4096 * GIB, 2048 * GIB, 2048)
    assert (node["numa_node"], node["hugepages_used"], node["hugepages_total"]) == (1, 3 * page, 4 * page)


@stand_in
@pytest.mark.extension("resources_gpu", "resources_gpu_usb")
def test_gpus(fake: Any) -> None:
    radeon, dock, driverless = fake["gpu"]["cards"]
    assert (radeon["vendor"], radeon["driver"], radeon["numa_node"]) == ("AMD", "amdgpu", 1)
    assert (radeon["drm"]["card_device"], radeon["drm"]["render_name"]) == ("226:0", "renderD128")
    assert (dock["usb_address"], dock["drm"]["id"]) == ("2:3", 1)
    assert driverless["pci_address"] == "0000:02:00.0"
    assert driverless.keys().isdisjoint(("driver", "drm", "product"))


@stand_in
@pytest.mark.extension("resources_infiniband", "resources_network_firmware", "resources_network_usb")
def test_network_cards(fake: Any) -> None:
    ethernet, _second, infiniband, adapter = fake["network"]["cards"]
    assert fake["network"]["total"] == 5
    assert (ethernet["product"], ethernet["driver_version"]) == ("I350", "5.6.0-k")
    [port] = ethernet["ports"]
    assert (port["link_detected"], port["link_duplex"], port["port_type"]) == (True, "full", "twisted pair")
    assert infiniband["ports"][1]["infiniband"] == {
        "issm_name": "issm1",
        "mad_name": "umad1",
        "verb_name": "uverbs0",
        "issm_device": "231:65",
        "mad_device": "231:1",
        "verb_device": "231:192",
    }
    assert [function["product"] for function in infiniband["sriov"]["vfs"]] == ["ConnectX-3 VF"]
    assert (adapter["usb_address"], adapter["firmware_version"]) == ("2:2", "N/A")


@stand_in
@pytest.mark.extension("resources_disk_sata", "resources_disk_id", "resources_disk_address")
def test_disks(fake: Any) -> None:
    sata, stick, virtio = fake["storage"]["disks"]
    assert fake["storage"]["total"] == 4
    assert (sata["type"], sata["rpm"], sata["block_size"], sata["size"]) == ("sata", 5400, 4096, GIB)
    assert (sata["serial"], sata["firmware_version"]) == ("WD-123", "82.00A82")
    assert (sata["device_id"], sata["device_path"]) == ("ata-WDC_WD40EFRX", "pci-0000:06:00.0-ata-1")
    assert sata["partitions"] == [{"id": "sda1", "device": "8:1", "partition": 1, "read_only": False, "size": 1 << 20}]
    assert (stick["type"], stick["usb_address"], stick["removable"]) == ("usb", "2:4", True)
    assert (virtio["type"], virtio["pci_address"]) == ("virtio", "0000:07:00.0")


@stand_in
@pytest.mark.extension("resources_usb_pci", "resources_pci_iommu")
def test_usb_and_pci_devices(fake: Any) -> None:
    adapter, _dock, stick = fake["usb"]["devices"]
    assert (adapter["product"], adapter["speed"]) == ("RTL8153 Gigabit Ethernet Adapter", 5000)
    [interface] = stick["interfaces"]
    assert (interface["class"], interface["subclass"], interface["driver"]) == ("Mass Storage", "SCSI", "usb-storage")
    radeon = fake["pci"]["devices"][0]
    assert (fake["pci"]["total"], radeon["pci_address"], radeon["iommu_group"]) == (9, "0000:01:00.0", 17)


@stand_in
@pytest.mark.extension("resources_system")
def test_dmi(fake: Any) -> None:
    system = fake["system"]
    assert (system["vendor"], system["firmware"]["date"]) == ("sys_vendor", "bios_date")
    assert (system["chassis"]["type"], system["motherboard"]["product"]) == ("Rack Mount Chassis", "board_name")
