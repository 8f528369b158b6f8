"""GPU devices on a simulated PCI bus. tests/integration/devices/test_usb_gpu_vlan.py uses a real card."""

import os
import stat
from pathlib import Path

import pytest

from lxdnode.drivers.devices import gpu
from lxdnode.drivers.devices.device import DeviceContext
from lxdnode.drivers.devices.registry import validate_devices


def test_physical_gpu_passes_all_nodes_of_the_selected_card(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu, "_PCI_DEVICES", tmp_path / "pci")
    monkeypatch.setattr(gpu, "_DEV", tmp_path)
    for directory in ("dri", "state"):
        (tmp_path / directory).mkdir()
    for number, vendor in enumerate(("8086", "1002")):
        card = tmp_path / f"pci/0000:0{number}:00.0"
        for name, minor in ((f"card{number}", number), (f"renderD{128 + number}", 128 + number)):
            (card / "drm" / name).mkdir(parents=True)
            os.mknod(tmp_path / "dri" / name, stat.S_IFCHR | 0o660, os.makedev(226, minor))
        (card / "vendor").write_text(f"0x{vendor}\n")
        (card / "device").write_text("0x0001\n")
    entry = {"type": "gpu", "gputype": "physical", "vendorid": "1002"}
    validate_devices({"card": entry})
    gpu.GPU.start(DeviceContext("card", entry, {}, tmp_path / "state"))
    assert sorted(os.minor(node.stat().st_rdev) for node in (tmp_path / "state").iterdir()) == [1, 129]
