"""Encode and parse the backup metadata files `index.yaml` and `backup.yaml`.

Output is compatible with LXD 5.0. Input from LXD 3.3 and 5.0 is accepted. This module does no file I/O. Parsing can
take a second or two, so call it from a worker thread.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, TypeVar

import msgspec
import yaml

from lxdnode.drivers.config import is_true
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.images.metadata import dump_yaml, load_untrusted_yaml
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.storage.stream_format import Subvolume
from lxdnode.node.errors import Invalid
from lxdnode.node.instances import snapshot_db
from lxdnode.node.machinery.timeutil import ZERO_TIME, to_datetime
from lxdnode.node.profiles import bounds
from lxdnode.node.records.instances import Devices, Expanded, Snapshot
from lxdnode.node.records.networks import ports_of
from lxdnode.node.records.storage import Pool
from lxdnode.node.store.tables import View

T = TypeVar("T", bound=msgspec.Struct)
_MAX_EXPANDED_KEYS = 50_000
_MAX_EXPANDED_TEXT = 16 << 20
_NULL = ("null", "~", "")


class BackupVolume(msgspec.Struct):
    """The entry of a root volume, or of one of its snapshots, in `backup.yaml`."""

    name: str = ""
    description: str = ""
    config: dict[str, str] = {}

    @property
    def user_keys(self) -> dict[str, str]:
        """The keys that an import keeps. The others describe the volume in its original pool."""
        return {key: value for key, value in self.config.items() if key.startswith("user.")}


class BackupInstance(msgspec.Struct):
    """An instance or snapshot entry in `backup.yaml`. Only the last component of a snapshot's name is used.

    Attributes:
        overlay_addresses: The IP addresses of an instance's NICs on overlays, by device. LXD ignores this field.
    """

    name: str = ""
    architecture: str = ""
    description: str = ""
    ephemeral: bool = False
    config: dict[str, str] = {}
    devices: Devices = {}
    profiles: list[str] = []
    created_at: datetime = datetime(1970, 1, 1, tzinfo=UTC)
    last_used_at: datetime = datetime(1970, 1, 1, tzinfo=UTC)
    stateful: bool = False
    expires_at: datetime = datetime(1970, 1, 1, tzinfo=UTC)
    overlay_addresses: dict[str, list[str]] = {}
    type: str = CONTAINER


def to_backup_instance(view: View, instance: Expanded) -> BackupInstance:
    """Convert an instance or snapshot to its `backup.yaml` entry."""
    return BackupInstance(
        name=instance.name,
        type=instance.type,
        architecture=instance.record.architecture,
        description=instance.record.description,
        ephemeral=instance.record.ephemeral,
        config=dict(instance.local),
        devices=instance.record.devices,
        profiles=list(instance.profiles),
        created_at=to_datetime(instance.record.created_at),
        last_used_at=to_datetime(instance.status.last_used_at),
        stateful=instance.status.stateful,
        overlay_addresses=_overlay_addresses(view, instance),
    )


def _overlay_addresses(view: View, instance: Expanded) -> dict[str, list[str]]:
    return {device: port.addresses for device, port in ports_of(view, instance.id).items()}


class BackupPool(msgspec.Struct):
    """The entry of the instance's storage pool in `backup.yaml`."""

    name: str = ""


class BackupConfig(msgspec.Struct):
    """Contents of `backup.yaml`. Newer LXD servers write `instance` instead of `container`."""

    container: BackupInstance | None = None
    instance: BackupInstance | None = None
    snapshots: list[BackupInstance] = []
    pool: BackupPool | None = None
    volume: BackupVolume | None = None
    volume_snapshots: list[BackupVolume] = []

    def volume_of(self, snapshot: str = "") -> BackupVolume:
        """Return the entry of the root volume or of its snapshot, which is empty if the backup has none."""
        if not snapshot:
            return self.volume or BackupVolume()
        return next(
            (volume for volume in self.volume_snapshots if volume.name.rpartition("/")[2] == snapshot), BackupVolume()
        )


class Index(msgspec.Struct):
    """Contents of a backup's `index.yaml`.

    Attributes:
        optimized: The backup holds storage driver send streams instead of plain files.
        config: Embedded copy of `backup.yaml`.
    """

    name: str = ""
    backend: str = ""
    pool: str = ""
    snapshots: list[str] = []
    optimized: bool = False
    config: BackupConfig | None = None
    type: str = CONTAINER


class _Header(msgspec.Struct):
    subvolumes: list[Subvolume] = []


def read_subvolumes(text: bytes) -> tuple[Subvolume, ...]:
    """Parse `optimized_header.yaml` and return the nested subvolumes that it lists.

    Raises:
        Invalid: The text cannot be parsed.
    """
    header = _decode(text or b"{}", _Header, "optimized_header.yaml")
    return tuple(subvolume for subvolume in header.subvolumes if subvolume.path != "/")


def read_index(text: bytes) -> Index:
    """Parse a backup's `index.yaml`.

    Raises:
        Invalid: The text cannot be parsed.
    """
    return _decode(text, Index, "index.yaml")


def read_backup_config(text: bytes) -> BackupConfig:
    """Parse a backup's `backup.yaml`.

    Raises:
        Invalid: The text cannot be parsed.
    """
    return _decode(text, BackupConfig, "backup.yaml")


def _decode(text: bytes, kind: type[T], name: str) -> T:
    try:
        return msgspec.convert(_without_nulls(load_untrusted_yaml(text)), kind, strict=False)
    except (yaml.YAMLError, msgspec.ValidationError, RecursionError) as error:
        raise Invalid(f"Could not parse the backup's {name}: {error}") from None


def _without_nulls(document: Any) -> Any:
    """Drop null fields from parsed backup metadata. The free-form `config` and `devices` maps are left unchanged."""
    if isinstance(document, list):
        return [_without_nulls(entry) for entry in document]
    if not isinstance(document, dict) or ("config" not in document and "name" not in document):
        is_description = isinstance(document, dict) and document.keys() & {"container", "instance"}
        return (
            {key: _without_nulls(value) for key, value in document.items() if value not in _NULL}
            if is_description
            else document
        )
    non_null = {key: value for key, value in document.items() if value not in _NULL}
    nested = {key: _without_nulls(non_null[key]) for key in ("config", "snapshots") if key in non_null}
    return non_null | nested


async def write(
    view: View, instance: Expanded, snapshots: list[Snapshot], pool: Pool, location: str, *, optimized: bool = False
) -> tuple[bytes, bytes]:
    """Return the contents of `index.yaml` and `backup.yaml` for an instance.

    Encoding runs in a worker thread: with all the keys that an image can add, it takes seconds per snapshot.

    Args:
        location: Name of the instance's cluster member.
        optimized: The backup holds storage driver send streams instead of plain files.
    """
    description = await compute(_describe, view, instance, snapshots, pool, location)
    index = {
        "name": instance.name,
        "backend": pool.driver,
        "privileged": is_true(instance.config.get("security.privileged")),
        "pool": instance.record.pool,
        **({"snapshots": [snapshot.name for snapshot in snapshots]} if snapshots else {}),
        "optimized": optimized,
        "optimized_header": optimized and pool.driver == "btrfs",
        "type": instance.type,
        "config": description,  # LXD releases after 5.0.2 fail on an index without it.
    }
    return await compute(lambda: (dump_yaml(index), dump_yaml(description)), abandon_on_cancel=True)


async def write_config(view: View, instance: Expanded, snapshots: list[Snapshot], pool: Pool, location: str) -> bytes:
    """Return the contents of `backup.yaml` alone. See `write`."""
    return await compute(
        lambda: dump_yaml(_describe(view, instance, snapshots, pool, location)),
        queue=f"recovery files of {instance.project}",
        abandon_on_cancel=True,
    )


def _describe(view: View, instance: Expanded, snapshots: list[Snapshot], pool: Pool, location: str) -> dict[str, Any]:
    return {
        "container": _instance(view, instance, location),
        "snapshots": list(_snapshots(view, instance.id, snapshots)),
        "pool": _pool(pool),
        "volume": _volume(
            instance.name, instance.record.volume, instance.record.volume_description, location, instance.type
        ),
        "volume_snapshots": [
            _volume(snapshot.name, snapshot.volume or {}, snapshot.volume_description, location, instance.type)
            for snapshot in snapshots
        ],
    }


def write_header(subvolumes: list[Subvolume]) -> bytes:
    """Return the contents of `optimized_header.yaml`, which maps each send stream to its subvolume."""
    return dump_yaml({"subvolumes": [msgspec.to_builtins(entry) | {"uuid": ""} for entry in subvolumes]})


def _common_fields(instance: Expanded) -> dict[str, Any]:
    """Return the `backup.yaml` fields that instances and snapshots have in common."""
    return {
        "architecture": instance.record.architecture,
        "config": dict(instance.local),
        "devices": instance.record.devices,
        "ephemeral": instance.record.ephemeral,
        "profiles": list(instance.profiles),
        "stateful": instance.status.stateful,
        "description": instance.record.description,
        "created_at": _format_time(instance.record.created_at),
        "last_used_at": _format_time(instance.status.last_used_at),
        "expanded_config": dict(instance.config),
        "expanded_devices": instance.devices,
    }


def _instance(view: View, instance: Expanded, location: str) -> dict[str, Any]:
    state = {"status": "Stopped", "status_code": 102, "location": location, "type": instance.type}
    if addresses := _overlay_addresses(view, instance):
        state["overlay_addresses"] = addresses
    return {"name": instance.name, **_common_fields(instance), **state}


def _snapshots(view: View, instance_id: str, snapshots: list[Snapshot]) -> Iterator[dict[str, Any]]:
    """Yield the entries of snapshots.

    Each repeats the profiles, which could add up to gigabytes. The expanded settings are only informational, so they
    are left out from the point at which they become too large.
    """
    total = bounds.Size()
    for snapshot in snapshots:
        instance = snapshot_db.as_instance(view, instance_id, snapshot)
        fields = _common_fields(instance)
        total += bounds.measure(instance.config, instance.devices)
        text = total[bounds.TEXT] + total[bounds.DEVICE_TEXT]
        if total[bounds.KEYS] + total[bounds.DEVICES] > _MAX_EXPANDED_KEYS or text > _MAX_EXPANDED_TEXT:
            fields |= {"expanded_config": {}, "expanded_devices": {}}
        yield {"name": snapshot.name, "expires_at": _format_time(snapshot.expires_at or ZERO_TIME), **fields}


def _pool(pool: Pool) -> dict[str, Any]:
    return {
        "config": dict(pool.config),
        "description": pool.description,
        "name": pool.name,
        "driver": pool.driver,
        "used_by": [],
        "status": "Created",
    }


def _volume(name: str, config: dict[str, str], description: str, location: str, kind: str) -> dict[str, Any]:
    fields = {
        "config": BackupVolume(config=config).user_keys,
        "description": description,
        "name": name,
        "type": kind,
        "used_by": [],
    }
    return fields | {"location": location, "content_type": "filesystem" if kind == CONTAINER else "block"}


def _format_time(seconds: float) -> str:
    # strftime does not zero-pad the year.
    return to_datetime(seconds).isoformat(timespec="microseconds").replace("+00:00", "Z")
