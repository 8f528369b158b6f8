"""A sysfs tree, with udev's files, of a two-socket server with GPUs, InfiniBand, SR-IOV, USB devices and disks."""

import os
from pathlib import Path

from tests.harness.namespaces import run

GIB = 1 << 30
PCI_IDS = """# Comment
1002  AMD
\t67df  Radeon RX 580
# Comment
15b3  Mellanox
\t1003  ConnectX-3
\t\t15b3 0025  Subsystem
\t1004  ConnectX-3 VF
8086  Intel
\t1521  I350
ffff  Illegal Vendor ID
"""
USB_IDS = """0bda  Realtek Semiconductor Corp.
\t8153  RTL8153 Gigabit Ethernet Adapter
C 08  Mass Storage
\t06  SCSI
C ff  Vendor Specific Class
"""
_UDEV_SATA = r"""S:disk/by-id/ata-WDC_WD40EFRX
E:ID_ATA_SATA=1
E:ID_MODEL_ENC=WDC\x20WD40EFRX-68N32N0\x20\x20
E:ID_REVISION=82.00A82
E:ID_SERIAL_SHORT=WD-123
E:ID_ATA_ROTATION_RATE_RPM=5400"""
_DMI = """sys_vendor product_uuid product_name product_family product_version product_sku product_serial bios_vendor
bios_date bios_version chassis_vendor chassis_serial chassis_version board_vendor board_name board_serial
board_version""".split()


class FakeServer:
    """The files of the fake server, below `root`. Each DMI attribute has its own name as its value."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._processors()
        self._cards()
        self._usb()
        self._disks()
        self._write("sys/class/dmi/id", chassis_type=23, **{name: name for name in _DMI})
        self._write("usr/share/misc", **{"pci.ids": PCI_IDS, "usb.ids": USB_IDS})

    def mount(self, pid: int) -> None:
        """Show the files to a process with its own mount and network namespaces, and create the cards' interfaces.

        The drivers of these interfaces respond to ethtool: a veth has a speed, and a bridge has a firmware version.
        """
        script = f"""
            ip link add enp1 address 02:00:00:00:00:01 up type veth peer name enp2 address 02:00:00:00:00:02
            ip link set enp2 up
            for name in ib0 ib1 usb0; do ip link add $name type bridge; done
            mount -t tmpfs tmpfs /run
            mount -t tmpfs tmpfs /dev
            mknod /dev/null c 1 3
            mknod /dev/sda b 0 1
            cp -a {self._root}/run {self._root}/dev /
            for tree in sys/bus sys/class sys/devices usr/share/misc; do mount --bind {self._root}/$tree /$tree; done
        """
        run("nsenter", "--target", str(pid), "--mount", "--net", "sh", "-ec", script)

    def _write(self, directory: str, **files: object) -> str:
        for name, value in files.items():
            path = self._root / directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{value}\n")
        return directory

    def _link(self, link: str, target: str) -> None:
        path = self._root / link
        path.parent.mkdir(parents=True, exist_ok=True)
        if target.startswith("sys/"):
            (self._root / target).mkdir(parents=True, exist_ok=True)
        path.symlink_to(os.path.relpath(self._root / target, path.parent))

    def _device(self, path: str, bus: str, driver: str = "", **files: object) -> str:
        self._write(path, **files)
        self._link(f"{path}/subsystem", f"sys/bus/{bus}")
        self._link(f"sys/bus/{bus}/devices/{Path(path).name}", path)
        if driver:
            self._link(f"{path}/driver", f"sys/bus/{bus}/drivers/{driver}")
        return path

    def _member(self, device: str, kind: str, name: str, **files: object) -> str:
        """Add a device's entry in a sysfs class, such as its network interface."""
        path = self._write(f"{device}/{kind}/{name}", **files)
        self._link(f"{path}/device", device)
        self._link(f"sys/class/{kind}/{name}", path)
        return path

    def _pci(self, address: str, ids: str, kind: str, driver: str = "", node: int = -1, **files: object) -> str:
        files |= {"vendor": f"0x{ids[:4]}", "device": f"0x{ids[5:]}", "class": f"0x{kind}00", "numa_node": node}
        return self._device(f"sys/devices/pci0000:00/0000:{address}", "pci", driver, **files)

    def _processors(self) -> None:
        system = "sys/devices/system"
        self._write(system, **{"cpu/isolated": "2-3,7", "memory/block_size_bytes": f"{2048 * GIB:x}"})
        for node in (0, 1):
            values = ("MemTotal: 4096 kB", f"MemUsed: {node + 1} kB", "HugePages_Total: 4", "HugePages_Free: 1")
            meminfo = "\n".join(f"Node {node} {value}" for value in values)
            self._write(f"{system}/node/node{node}", meminfo=meminfo, numastat="")
            block = self._write(f"{system}/memory/memory{node}", online=1)
            self._link(f"{system}/node/node{node}/memory{node}", block)
        self._write(f"{system}/memory/memory2", online=0)
        for cpu in range(8):
            path, socket, core = f"{system}/cpu/cpu{cpu}", cpu // 2 % 2, cpu % 2
            self._write(f"{path}/topology", physical_package_id=socket, core_id=core, die_id=core)
            self._write(f"{path}/cache/index0", level=1, type="Data", size="32K")
            limits = {"cpuinfo_min_freq": 800_000, "cpuinfo_max_freq": 3_500_000}
            self._write(f"{path}/cpufreq", scaling_cur_freq=(core + 1) * 1_000_000, **limits)
            self._link(f"{path}/node{socket}", f"{system}/node/node{socket}")

    def _cards(self) -> None:
        gpu = self._pci("01:00.0", "1002:67df", "0300", "amdgpu", node=1)
        self._member(gpu, "drm", "card0", dev="226:0")
        self._member(gpu, "drm", "renderD128", dev="226:128")
        self._link(f"{gpu}/iommu_group", "sys/kernel/iommu_groups/17")
        self._pci("02:00.0", "1002:0000", "0302")
        for port in (1, 2):
            card = self._pci(f"03:00.{port}", "8086:1521", "0200", "igb")
            self._member(card, "net", f"enp{port}", type=1, dev_port=0, address=f"02:00:00:00:00:0{port}")
        self._write("sys/bus/pci/drivers/igb/module", version="5.6.0-k")
        card = self._pci("04:00.0", "15b3:1003", "0207", "mlx4_core", sriov_numvfs=1, sriov_totalvfs=8)
        self._write(f"{card}/infiniband/mlx4_0", node_type="1: CA")
        self._write(f"{card}/infiniband_verbs/uverbs0", dev="231:192")
        for port in (0, 1):
            self._member(card, "net", f"ib{port}", type=32, dev_port=port, address=f"80:00:02:0{port}")
            self._write(f"{card}/infiniband_mad/umad{port}", port=port + 1, dev=f"231:{port}")
            self._write(f"{card}/infiniband_mad/issm{port}", port=port + 1, dev=f"231:{64 + port}")
        function = self._pci("04:00.1", "15b3:1004", "0207", "vfio-pci")
        self._link(f"{card}/virtfn0", function)
        self._link(f"{function}/physfn", card)

    def _usb(self) -> None:
        controller = self._pci("05:00.0", "8086:a36d", "0c03", "xhci_hcd")
        hub = self._device(f"{controller}/usb2", "usb", busnum=2, devnum=1, bDeviceClass="09")

        def plug(port: int, driver: str, kind: str, subclass: str, **files: object) -> str:
            files |= {"busnum": 2, "devnum": port + 1, "bDeviceClass": "00", "speed": 5000, "idVendor": "0bda"}
            device = self._device(f"{hub}/2-{port}", "usb", "usb", **files)
            interface = {"bInterfaceNumber": "00", "bInterfaceClass": kind, "bInterfaceSubClass": subclass}
            return self._device(f"{device}/2-{port}:1.0", "usb", driver, **interface)

        adapter = plug(1, "r8152", "ff", "00", idProduct="8153")
        self._member(adapter, "net", "usb0", type=1, dev_port=0, address="02:00:00:00:00:03")
        self._member(plug(2, "udl", "ff", "00", idProduct="0001", product="Dock"), "drm", "card1", dev="226:1")
        stick = plug(3, "usb-storage", "08", "06", idProduct="0002", product="Stick")
        self._disk(self._device(f"{stick}/host1/1:0:0:0", "scsi", model="Stick"), "sdb", "8:16", removable=1)
        self._write("run/udev/data", **{"b8:16": "E:ID_USB_DRIVER=usb-storage"})

    def _disks(self) -> None:
        controller = self._pci("06:00.0", "8086:a352", "0106", "ahci")
        disk = self._disk(self._device(f"{controller}/ata1/0:0:0:0", "scsi", model="WDC WD40EFRX-68N"), "sda", "8:0")
        self._link("sys/class/block/sda1", self._write(f"{disk}/sda1", partition=1, dev="8:1", ro=0, size=2048))
        self._write("run/udev/data", **{"b8:0": _UDEV_SATA})
        self._link("dev/disk/by-id/ata-WDC_WD40EFRX", "dev/sda")
        self._link("dev/disk/by-path/pci-0000:06:00.0-ata-1", "dev/sda")
        virtio = self._pci("07:00.0", "1af4:1042", "0100", "virtio-pci")
        self._disk(self._device(f"{virtio}/virtio0", "virtio"), "vda", "254:0")
        self._link("sys/class/block/loop0", self._write("sys/devices/virtual/block/loop0", dev="7:0", size=8))

    def _disk(self, device: str, name: str, numbers: str, removable: int = 0) -> str:
        path = self._member(device, "block", name, dev=numbers, ro=0, removable=removable, size=GIB // 512)
        self._write(f"{path}/queue", rotational=int(name == "sda"), physical_block_size=4096)
        return path
