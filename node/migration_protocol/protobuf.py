"""The protobuf schema of LXD's migration protocol.

The protobuf classes are built at import time from a table. Generated code would be a second, less readable copy of the
schema.
"""

from collections.abc import MutableSequence
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError, Message

from lxdnode.node.errors import NodeError

_FIELDS = {
    "MigrationHeader": "1 fs int32!, 2 criu int32, 3 idmap IDMapType*, 4 snapshotNames string*, 5 snapshots Snapshot*, "
    "7 predump bool, 8 rsyncFeatures RsyncFeatures, 9 refresh bool, 12 btrfsFeatures BtrfsFeatures, "
    "11 volumeSize int64, 1001 volumeConfig Config*, 1002 sparse bool, 1003 volumeIdmap string, "
    "1004 keepsIds bool, 1005 base string",
    "RsyncFeatures": "1 xattrs bool, 2 delete bool, 3 compress bool, 1001 links bool, 1002 acls bool, "
    "1003 checksum bool, 1004 first_pass_checksum bool, 1005 in_place bool, 1006 xxhash bool",
    "BtrfsFeatures": "1 migration_header bool, 2 header_subvolumes bool",
    "IDMapType": "1 isuid bool!, 2 isgid bool!, 3 hostid int32!, 4 nsid int32!, 5 maprange int32!",
    "Config": "1 key string!, 2 value string!",
    "Device": "1 name string!, 2 config Config*",
    "Snapshot": "1 name string!, 2 localConfig Config*, 3 profiles string*, 4 ephemeral bool!, 5 localDevices Device*, "
    "6 architecture int32!, 7 stateful bool!, 8 creation_date int64, 9 last_used_date int64, 10 expiry_date int64, "
    "1001 description string, 1002 volumeConfig Config*, 1003 creation_microseconds int32, 1004 id string",
    "MigrationControl": "1 success bool!, 2 message string",
}
"""Protobuf schema. Each field is given as number, name and type, where `!` means required and `*` repeated.

Enums are encoded as int32. The feature messages postdate the baseline API and match LXD 5.0.2, which assumes all rsync
features if that message is absent. Field numbers above 1000 are lxd-node extensions, which LXD ignores.
"""


def new(name: str, **fields: Any) -> Any:
    """Return a new protobuf message of the named type."""
    return _classes[f"lxdnode.{name}"](**fields)


def parse(name: str, data: bytes) -> Any:
    """Decode a protobuf message of the named type, or raise NodeError if it is invalid."""
    message = new(name)
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise NodeError(f"The other server sent an invalid {name}: {error}") from None
    if not message.IsInitialized():
        raise NodeError(f"The other server sent an incomplete {name}")
    if _has_invalid_utf8(message):
        raise NodeError(f"The other server sent a {name} with text that is not valid UTF-8")
    return message


def _has_invalid_utf8(value: object) -> bool:
    """Return whether a message contains invalid UTF-8, which protobuf returns as bytes instead of a string."""
    if isinstance(value, Message):
        return any(_has_invalid_utf8(inner) for _field, inner in value.ListFields())
    return any(map(_has_invalid_utf8, value)) if isinstance(value, MutableSequence) else isinstance(value, bytes)


def _build() -> dict[str, Any]:
    """Build the protobuf message classes from the schema table, keyed by full name."""
    file = descriptor_pb2.FileDescriptorProto(name="lxdnode/migration.proto", package="lxdnode", syntax="proto2")
    for name, fields in _FIELDS.items():
        message = file.message_type.add(name=name)
        for field_ in fields.split(", "):
            _declare(message, *field_.split())
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {f"lxdnode.{name}": _class(pool, name) for name in _FIELDS}


def _class(pool: descriptor_pool.DescriptorPool, name: str) -> Any:
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(f"lxdnode.{name}"))


def _declare(message: descriptor_pb2.DescriptorProto, number: str, name: str, kind: str) -> None:
    form = descriptor_pb2.FieldDescriptorProto
    scalars = {"bool": form.TYPE_BOOL, "int32": form.TYPE_INT32, "int64": form.TYPE_INT64, "string": form.TYPE_STRING}
    label = {"!": form.LABEL_REQUIRED, "*": form.LABEL_REPEATED}.get(kind[-1], form.LABEL_OPTIONAL)
    descriptor = message.field.add(name=name, number=int(number), label=label)
    if scalar := scalars.get(kind.rstrip("!*")):
        descriptor.type = scalar
    else:
        descriptor.type, descriptor.type_name = form.TYPE_MESSAGE, f".lxdnode.{kind.rstrip('!*')}"


_classes = _build()
