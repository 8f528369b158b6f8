"""Whether a host can give KVM to QEMU, which does not run as root."""

from pathlib import Path

import pytest

from lxdnode.drivers.qemu import host


@pytest.mark.parametrize(("mode", "expected"), [(0o660, True), (0o666, True), (0o600, False), (0o640, False)])
def test_device_is_usable_only_through_its_group(tmp_path: Path, mode: int, expected: bool) -> None:
    device = tmp_path / "kvm"
    assert not host.is_usable(device)
    device.touch()
    device.chmod(mode)
    assert host.is_usable(device) == expected
