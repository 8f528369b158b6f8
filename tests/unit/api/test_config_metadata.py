"""The entities of GET /1.0/metadata/configuration that LXD-UI looks up for devices."""

import pytest

from lxdnode.api.config_metadata import describe_all
from lxdnode.drivers.devices.registry import DEVICE_TYPES


def _keys(entity: str) -> set[str]:
    return {name for entry in describe_all()["configs"][entity]["device-conf"]["keys"] for name in entry}


@pytest.mark.parametrize(
    ("variant", "present", "absent"),
    [
        ("nic-bridged", "security.acls", "ipv4.host_table"),
        ("nic-ipvlan", "mode", "hwaddr"),
        ("nic-macvlan", "network", "limits.max"),
        ("nic-p2p", "limits.max", "parent"),
        ("nic-physical", "vlan", "security.acls"),
        ("nic-routed", "ipv4.host_address", "network"),
        ("nic-sriov", "security.mac_filtering", "nictype"),
        ("gpu-physical", "pci", "gputype"),
        ("unix-usb", "vendorid", "user.*"),
    ],
)
def test_device_variant_has_only_its_own_keys(variant: str, present: str, absent: str) -> None:
    assert _keys(f"device-{variant}") & {present, absent} == {present}


def test_only_device_types_have_the_key_type() -> None:
    entities = [name for name in describe_all()["configs"] if name.startswith("device-") and "type" in _keys(name)]
    assert entities == [f"device-{name}" for name in DEVICE_TYPES]
