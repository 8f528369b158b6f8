"""Validation of pool and volume configuration keys, with LXD's error messages."""

import pytest

from lxdnode.drivers.config import InvalidKey
from lxdnode.drivers.storage import keys


@pytest.mark.parametrize(
    ("driver", "config", "message"),
    [
        ("dir", {"sorce": "x"}, 'Invalid option "sorce"'),
        ("dir", {"size": "1GB"}, 'Invalid option "size"'),
        ("dir", {"btrfs.mount_options": "ro"}, 'Invalid option "btrfs.mount_options"'),
        ("ceph", {"size": "1GB"}, 'Invalid option "size"'),
        ("btrfs", {"lvm.vg_name": "x"}, 'Invalid option "lvm.vg_name"'),
        (
            "lvm",
            {"volume.zfs.use_refquota": "true"},
            'Invalid option "volume.zfs.use_refquota"',
        ),
        ("lvm", {"size": "1G"}, "Invalid value: 1G"),
        ("lvm", {"lvm.use_thinpool": "no", "lvm.thinpool_name": "x"}, 'the key "lvm.use_thinpool" cannot be set'),
    ],
)
def test_pool_rejects_keys_unsupported_by_driver(driver: str, config: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidKey, match=message):
        keys.check_pool(driver, config)


@pytest.mark.parametrize(
    ("driver", "config", "message"),
    [
        ("btrfs", {"block.filesystem": "xfs"}, "The key block.filesystem cannot be used with btrfs storage volumes"),
        ("lvm", {"zfs.use_refquota": "on"}, "The key zfs.use_refquota cannot be used with lvm"),
        ("dir", {"x": "y"}, 'Invalid option for volume .* option "x"'),
        ("dir", {"volatile.idmap.last": "0"}, "Invalid id map: "),
    ],
)  # fmt: skip
def test_volume_rejects_keys_unsupported_by_driver(driver: str, config: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidKey, match=message):
        keys.check_volume(driver, config)


def test_valid_config_is_accepted() -> None:
    keys.check_pool("dir", {"source": "/x", "rsync.bwlimit": "10", "user.note": "x"})
    keys.check_pool("lvm", {"size": "10GB", "volume.size": "1GiB", "lvm.use_thinpool": "true"})
    keys.check_volume("lvm", {"size": "10GB", "block.filesystem": "xfs"})


def test_some_keys_are_immutable() -> None:
    assert keys.immutable_keys(keys.POOL, ["source", "rsync.bwlimit", "user.x"]) == ["source"]
    assert keys.immutable_keys(keys.VOLUME, ["lvm.stripes", "size", "user.x"]) == ["lvm.stripes"]
    assert keys.immutable_keys(keys.VOLUME, ["size", "backups.schedule"]) == []
    assert keys.immutable_keys(keys.POOL, ["lvm.vg_name", "lvm.thinpool_name", "lvm.use_thinpool"]) == [
        "lvm.use_thinpool"
    ]
    assert keys.immutable_keys(keys.VOLUME, ["block.mount_options", "block.filesystem"]) == ["block.filesystem"]


def test_copy_keeps_keys_supported_by_target_driver() -> None:
    config = {"size": "1GB", "block.filesystem": "xfs", "user.x": "y", "zfs.use_refquota": "true"}
    assert keys.known_volume_keys("btrfs", config) == {"size": "1GB", "user.x": "y"}
    assert keys.known_volume_keys("dir", config | {"unknown.key": "x"}) == {"size": "1GB", "user.x": "y"}
