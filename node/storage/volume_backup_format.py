"""Encode and parse the description of a custom volume in LXD's format, for backups and for recovery.

This module does no file I/O. Parsing can take a second or two, so call it from a worker thread.
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

import msgspec
import yaml

from lxdnode.drivers.images.metadata import dump_yaml, load_untrusted_yaml
from lxdnode.drivers.storage.base import ContentType
from lxdnode.node.errors import Invalid
from lxdnode.node.machinery.timeutil import ZERO_TIME, expiry_seconds, to_datetime
from lxdnode.node.records.storage import Pool, Volume, VolumeSnapshot

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NULL = ("null", "~", "")


class SavedVolume(msgspec.Struct):
    """The description of a custom volume or of one of its snapshots."""

    name: str = ""
    description: str = ""
    config: dict[str, str] = {}
    content_type: ContentType = "filesystem"
    created_at: datetime = _EPOCH
    expires_at: datetime = _EPOCH
    project: str = ""

    def to_snapshot(self) -> VolumeSnapshot:
        """Return the record of the described snapshot. Some LXD releases write its name as `VOLUME/SNAPSHOT`."""
        return VolumeSnapshot(
            name=self.name.rpartition("/")[2],
            description=self.description,
            config=self.config,
            created_at=expiry_seconds(self.created_at),
            expires_at=expiry_seconds(self.expires_at),
        )


class _Config(msgspec.Struct):
    volume: SavedVolume
    volume_snapshots: list[SavedVolume] = []


class VolumeIndex(msgspec.Struct):
    """Contents of the `index.yaml` of a custom volume.

    Attributes:
        optimized: The backup holds send streams of the driver `backend` instead of plain files.
    """

    name: str
    config: _Config
    backend: str = ""
    optimized: bool = False


def decode(text: bytes) -> VolumeIndex:
    """Parse the `index.yaml` of a custom volume.

    Raises:
        Invalid: The text is malformed, or describes something else.
    """
    try:
        document = load_untrusted_yaml(text)
        if not isinstance(document, dict) or document.get("type") != "custom":
            raise Invalid('The file is not a backup of a custom volume: import an instance with "lxd-node import"')
        config = _without_nulls(document.get("config"))
        if isinstance(config, dict):
            snapshots = config.get("volume_snapshots", [])
            config["volume"] = _without_nulls(config.get("volume"))
            config["volume_snapshots"] = [*map(_without_nulls, snapshots)] if isinstance(snapshots, list) else snapshots
        return msgspec.convert(document | {"config": config}, VolumeIndex, strict=False)
    except (yaml.YAMLError, msgspec.ValidationError, RecursionError) as error:
        raise Invalid(f"Could not parse the backup's index.yaml: {error}") from None


def _without_nulls(entry: Any) -> Any:
    return {key: value for key, value in entry.items() if value not in _NULL} if isinstance(entry, dict) else entry


def encode(pool: Pool, volume: Volume, snapshots: Iterable[VolumeSnapshot], is_optimized: bool = False) -> bytes:
    """Return the `index.yaml` of a custom volume with the given snapshots."""
    entries = [
        _entry(volume, snapshot)
        | {
            "created_at": to_datetime(snapshot.created_at),
            "expires_at": to_datetime(snapshot.expires_at or ZERO_TIME),
        }
        for snapshot in snapshots
    ]
    index = {
        "name": volume.name,
        "backend": pool.driver,
        "pool": pool.name,
        "snapshots": [entry["name"] for entry in entries],
        "optimized": is_optimized,
        "optimized_header": False,
        "type": "custom",
        "config": {
            "volume": _entry(volume, volume) | {"type": "custom", "project": volume.project},
            "volume_snapshots": entries,
        },
    }
    # `to_builtins` turns times into RFC 3339 strings.
    return dump_yaml(msgspec.to_builtins(index))


def _entry(volume: Volume, record: Volume | VolumeSnapshot) -> dict[str, Any]:
    fields = {"name": record.name, "description": record.description, "config": dict(record.config)}
    return fields | {"content_type": volume.content_type}
