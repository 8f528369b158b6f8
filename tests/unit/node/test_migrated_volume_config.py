"""Sanitizing the configuration of a volume from another server, which the client relays unchecked."""

import pytest

from lxdnode.node.records.storage import Volume, VolumeSnapshot
from lxdnode.node.storage.volume_copies import CopyTarget
from lxdnode.node.storage.volume_migrations import drop_unsupported_keys, validated_snapshots

KEY = "block.mount_options"


@pytest.mark.parametrize("driver", ["lvm", "ceph"])
@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        ("X-mount.subdir=../../../usr/local/sbin", {}),  # Would mount that host directory as the volume.
        ("noatime,loop,offset=1048576,nosuid", {KEY: "noatime,nosuid"}),
        ("errors=panic", {}),
        ("--log-file=/etc/passwd", {}),  # An rbd option.
        ("noatime,discard", {KEY: "noatime,discard"}),
    ],
)
def test_only_safe_mount_options_are_kept(driver: str, sent: str, kept: dict[str, str]) -> None:
    """Snapshots are filtered too, because a copy of a snapshot is mounted with the snapshot's options."""
    target = CopyTarget("pool", Volume(name="data", member=1, config={KEY: sent}), "author")
    assert drop_unsupported_keys(target, driver).volume.config == kept
    assert validated_snapshots([VolumeSnapshot(name="old", config={KEY: sent})], driver)[0].config == kept
