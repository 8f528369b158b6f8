"""What is believed of the keys of a volume that another server sends. The client hands them on unread."""

import pytest

from lxdnode.node.migration.messages import Snapshot
from lxdnode.node.storage.records import Volume
from lxdnode.node.storage.volume_copies import Target
from lxdnode.node.storage.volume_migrations import _known, _records

KEY = "block.mount_options"


@pytest.mark.parametrize("driver", ["lvm", "ceph"])
@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        ("X-mount.subdir=../../../usr/local/sbin", {}),  # The volume would be that directory of the host.
        ("noatime,loop,offset=1048576,nosuid", {KEY: "noatime,nosuid"}),
        ("errors=panic", {}),
        ("--log-file=/etc/passwd", {}),  # An option of rbd.
        ("noatime,discard", {KEY: "noatime,discard"}),
    ],
)
def test_another_server_chooses_only_harmless_mount_options(driver: str, sent: str, kept: dict[str, str]) -> None:
    """A copy of a snapshot is mounted with the keys of that snapshot."""
    target = Target("pool", Volume(name="data", member=1, config={KEY: sent}), "author")
    assert _known(target, driver).volume.config == kept
    assert _records([Snapshot("old", {KEY: sent})], driver)[0].config == kept
