"""The disk I/O limits that are reported as having no effect."""

from pathlib import Path

import pytest

from lxdnode.drivers.storage.registry import find
from lxdnode.node.instances.lxc.limits import ignored_rates


@pytest.mark.parametrize(
    ("driver", "source", "ignored"),
    [
        ("btrfs", "/state/disks/fast.img", set()),
        ("zfs", "tank", {"limits.write"}),
        ("zfs", "/state/disks/fast.img", {"limits.read", "limits.write"}),
    ],
)
def test_limits_that_zfs_evades_are_reported(driver: str, source: str, ignored: set[str]) -> None:
    devices = {
        "root": {"type": "disk", "pool": "fast", "limits.read": "1MB", "limits.write": "1MB"},
        "host": {"type": "disk", "source": "/srv", "limits.max": "1MB"},
    }
    assert set(ignored_rates(devices, lambda pool: find(driver)(Path("/state"), pool, {"source": source}))) == ignored
