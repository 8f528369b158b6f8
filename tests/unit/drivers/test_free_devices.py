"""Which block devices are offered for a new storage pool."""

from typing import Any

import msgspec
import pytest

from lxdnode.drivers.hardware.free_devices import BlockDevice, unused


def device(name: str, type: str = "disk", **fields: Any) -> dict[str, Any]:
    return {"name": f"/dev/{name}", "type": type, "size": 1 << 30} | fields


@pytest.mark.parametrize(
    ("listed", "offered"),
    [
        (device("sda"), ["sda"]),
        (device("loop0", "loop"), ["loop0"]),
        (device("sda", ro=True), []),
        (device("sda", children=[device("sda1", "part", mountpoint="/"), device("sda2", "part")]), ["sda2"]),
        (device("sda", children=[device("sda1", "part", size=1 << 20)]), []),
        (device("sda", children=[device("md0", "raid1")]), ["md0"]),
        (device("sda", children=[device("mapper/vg-guest", "lvm")]), []),
        (device("zd0", children=[device("zd0p1", "part")]), []),
        (device("loop0", "loop", children=[device("loop0p1", "part")]), []),
        (device("rbd0"), []),
    ],
)
def test_only_unused_devices_of_the_host_are_offered(listed: dict[str, Any], offered: list[str]) -> None:
    assert [one.name.removeprefix("/dev/") for one in unused([msgspec.convert(listed, BlockDevice)])] == offered
