"""Encode and decode the messages on the control websocket of LXD's migration protocol."""

from dataclasses import dataclass, field
from typing import Any

import msgspec

from lxdnode.drivers.linux.idmap import IdMap, IdMapEntry
from lxdnode.drivers.storage.stream_format import Subvolume
from lxdnode.node.errors import NodeError
from lxdnode.node.migration_protocol import protobuf

RSYNC = 0
"""`MigrationFSType` value for rsync, the only transfer method that every server supports."""
BTRFS = 1
"""`MigrationFSType` value for `btrfs send` streams, which requires btrfs pools on both sides."""
ZFS = 2
STREAM_TYPES = {"btrfs": BTRFS, "zfs": ZFS}
"""The `MigrationFSType` value of each stream format of the storage drivers."""
BLOCK = 4
"""`MigrationFSType` value BLOCK_AND_RSYNC, for block volumes that are sent as raw bytes."""
BTRFS_FEATURES = frozenset({"migration_header", "header_subvolumes"})
"""btrfs migration features: the source first lists its streams, and sends nested subvolumes as separate streams."""
LIVE = 0
"""`CRIUType` value CRIU_RSYNC: a live migration, with the checkpoint sent over a separate websocket."""
STATELESS = 2
"""`CRIUType` value NONE: a running container is sent without its processes, with one final pass over its files."""

MAX_MESSAGE_SIZE, MAX_SNAPSHOTS = 512 << 10, 5000
"""Maximum message size in bytes, and maximum snapshot count. More would not fit in one database transaction."""


@dataclass(frozen=True)
class Snapshot:
    """Snapshot metadata in a migration header.

    `architecture` is LXD's architecture ID, and times are Unix timestamps. `volume` has the `user.*` keys of an
    instance snapshot's volume. `id` is from `Driver.snapshot_ids`, or "" if the source offers no streams or is LXD.
    """

    name: str
    config: dict[str, str] = field(default_factory=dict)
    devices: dict[str, dict[str, str]] = field(default_factory=dict)
    profiles: list[str] = field(default_factory=list)
    ephemeral: bool = False
    architecture: int = 0
    created_at: float = 0
    last_used_at: int = 0
    stateful: bool = False
    expires_at: int = 0
    description: str = ""
    volume: dict[str, str] = field(default_factory=dict)
    id: str = ""


@dataclass(frozen=True)
class Header:
    """The `MigrationHeader` that each side sends first.

    Attributes:
        criu: None for a stopped container.
        idmap: On-disk ID map of the source's files.
        features: Optional rsync features, such as `xattrs`, `delete` and `compress`.
        btrfs_features: Optional btrfs features.
        refresh: The sink already has the volume, and wants only the listed `snapshots`.
        volume: The `user.*` keys of an instance's volume.
        disk_size: Bytes of a virtual machine's disk, or 0.
        sparse: A virtual machine's disks are sent without their holes. LXD knows only raw bytes.
        volume_idmap: `volatile.idmap.last` of a custom volume as it is sent, which may be "". LXD sends None.
        keeps_ids: The sink is lxd-node, whose snapshots get the IDs of the source's if they arrive as streams.
        base: The name of the source's snapshot from which the streams of a refresh start. "" asks for rsync.
    """

    fs: int = RSYNC
    criu: int | None = None
    idmap: IdMap = ()
    snapshots: tuple[Snapshot, ...] = ()
    features: frozenset[str] = frozenset()
    btrfs_features: frozenset[str] = frozenset()
    refresh: bool = False
    volume: dict[str, str] = field(default_factory=dict)
    disk_size: int = 0
    sparse: bool = False
    volume_idmap: str | None = None
    keeps_ids: bool = False
    base: str = ""


class _Subvolumes(msgspec.Struct):
    subvolumes: list[Subvolume]


@dataclass(frozen=True)
class MigrationResult:
    """The `MigrationControl` result message. The sink sends it at the end, and either side sends it to abort."""

    success: bool
    message: str = ""


def encode_header(header: Header) -> bytes:
    """Encode a `MigrationHeader` message."""
    message = protobuf.new("MigrationHeader", fs=header.fs, predump=False)
    if header.criu is not None:
        message.criu = header.criu
    if header.disk_size:
        message.volumeSize = header.disk_size
    if header.sparse:
        message.sparse = True
    if header.volume_idmap is not None:
        message.volumeIdmap = header.volume_idmap
    if header.refresh:
        message.refresh = True
    if header.keeps_ids:
        message.keepsIds = True
    if header.base:
        message.base = header.base
    message.rsyncFeatures.SetInParent()  # Send it even if empty, to state that there are no features.
    for feature in header.features:
        setattr(message.rsyncFeatures, feature, True)
    for feature in header.btrfs_features:
        setattr(message.btrfsFeatures, feature, True)
    for entry in header.idmap:
        message.idmap.add(
            isuid=entry.Isuid, isgid=entry.Isgid, hostid=entry.Hostid, nsid=entry.Nsid, maprange=entry.Maprange
        )
    _add_user_keys(message, header.volume)
    message.snapshotNames.extend(snapshot.name for snapshot in header.snapshots)
    for snapshot in header.snapshots:
        _add(message.snapshots.add(), snapshot)
    return bytes(message.SerializeToString())


def _add(message: Any, snapshot: Snapshot) -> None:
    message.name, message.ephemeral, message.architecture = snapshot.name, snapshot.ephemeral, snapshot.architecture
    message.creation_date = int(snapshot.created_at)
    if snapshot.created_at % 1:
        message.creation_microseconds = round(snapshot.created_at % 1 * 1e6)
    message.last_used_date = snapshot.last_used_at
    message.stateful, message.description = snapshot.stateful, snapshot.description
    if snapshot.expires_at:
        message.expiry_date = snapshot.expires_at
    if snapshot.id:
        message.id = snapshot.id
    message.profiles.extend(snapshot.profiles)
    _add_user_keys(message, snapshot.volume)
    for key, value in snapshot.config.items():
        message.localConfig.add(key=key, value=value)
    for name, device in snapshot.devices.items():
        entry = message.localDevices.add(name=name)
        for key, value in device.items():
            entry.config.add(key=key, value=value)


def _add_user_keys(message: Any, config: dict[str, str]) -> None:
    for key, value in config.items():
        if key.startswith("user."):
            message.volumeConfig.add(key=key, value=value)


def _user_keys(message: Any) -> dict[str, str]:
    return {setting.key: setting.value for setting in message.volumeConfig if setting.key.startswith("user.")}


def decode_header(data: bytes) -> Header:
    """Decode a `MigrationHeader`, ignoring unknown fields.

    A malicious message can take seconds to decode, so call this from a worker thread.

    Raises:
        NodeError: The message is invalid.
    """
    message = _parse("MigrationHeader", data)
    idmap = tuple(
        IdMapEntry(entry.isuid, entry.isgid, Hostid=entry.hostid, Nsid=entry.nsid, Maprange=entry.maprange)
        for entry in message.idmap
    )
    return Header(
        fs=message.fs,
        criu=message.criu if message.HasField("criu") else None,
        idmap=idmap,
        snapshots=_snapshots(message),
        features=_features(message.rsyncFeatures),
        btrfs_features=_features(message.btrfsFeatures),
        refresh=message.refresh,
        disk_size=message.volumeSize,
        sparse=message.sparse,
        volume_idmap=message.volumeIdmap if message.HasField("volumeIdmap") else None,
        volume=_user_keys(message),
        keeps_ids=message.keepsIds,
        base=message.base,
    )


def _features(message: Any) -> frozenset[str]:
    return frozenset(field.name for field, on in message.ListFields() if on)


def _snapshots(message: Any) -> tuple[Snapshot, ...]:
    """Return the snapshots in a migration header. Very old servers send only their names."""
    if len(message.snapshotNames) > MAX_SNAPSHOTS:
        raise NodeError(
            f"The other server announced {len(message.snapshotNames)} snapshots, at most {MAX_SNAPSHOTS} are accepted"
        )
    if len(message.snapshots) != len(message.snapshotNames):
        return tuple(Snapshot(name) for name in message.snapshotNames)
    return tuple(_snapshot(snapshot) for snapshot in message.snapshots)


def _snapshot(message: Any) -> Snapshot:
    return Snapshot(
        name=message.name,
        config={setting.key: setting.value for setting in message.localConfig},
        devices={device.name: {pair.key: pair.value for pair in device.config} for device in message.localDevices},
        profiles=list(message.profiles),
        ephemeral=message.ephemeral,
        architecture=message.architecture,
        created_at=message.creation_date + min(max(message.creation_microseconds / 1e6, 0), 1),
        stateful=message.stateful,
        last_used_at=message.last_used_date,
        expires_at=message.expiry_date,
        description=message.description,
        volume=_user_keys(message),
        id=message.id,
    )


def encode_subvolumes(subvolumes: list[Subvolume]) -> bytes:
    """Encode the JSON header that lists the btrfs streams to follow."""
    return msgspec.json.encode(_Subvolumes(subvolumes))


def decode_subvolumes(data: bytes) -> list[Subvolume]:
    """Decode the JSON header that lists the btrfs streams to follow, or raise NodeError if it is invalid."""
    try:
        return msgspec.json.decode(data, type=_Subvolumes).subvolumes
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise NodeError(f"The other server sent an invalid list of subvolumes: {error}") from None


def encode_result(result: MigrationResult) -> bytes:
    """Encode a `MigrationControl` message."""
    return bytes(protobuf.new("MigrationControl", success=result.success, message=result.message).SerializeToString())


def decode_result(data: bytes) -> MigrationResult:
    """Decode a `MigrationControl` message, or raise NodeError if it is invalid."""
    message = _parse("MigrationControl", data)
    return MigrationResult(message.success, message.message)


def _parse(name: str, data: bytes) -> Any:
    if len(data) > MAX_MESSAGE_SIZE:
        raise NodeError(f"The other server sent a {name} of {len(data)} bytes, at most {MAX_MESSAGE_SIZE} are accepted")
    return protobuf.parse(name, data)
