"""Read and patch CRIU's image files, addressing protobuf fields by number (see criu/images/*.proto).

Malformed images raise `DriverError`.
"""

import stat
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet
from google.protobuf.wrappers_pb2 import StringValue, UInt32Value

from lxdnode.drivers.errors import DriverError

_HEADER, _SIZE = 8, struct.Struct("<I")
"""An image starts with two magic numbers (8 bytes). Each message is then prefixed by its size."""
_DUMP, _SKIPPED, _WRITTEN = 1, 6, 7
"""Field numbers in `stats-dump`."""
_KINDS = {1: "u", 2: "g"}
"""Field numbers of the UID and GID maps in `userns-N.img`."""
_DEVICE, _FLAGS, _ROOT, _PLACE, _SOURCE, _DELETED, _NAME = 3, 5, 6, 7, 8, 16, 18
"""Field numbers in `mountpoints-N.img`."""
_NAME_TAG = b"\x92\x01"
"""Encoded protobuf tag of a mount's external name. The length follows."""
_FLAGS_TAG = b"\x28"
"""Encoded protobuf tag of a mount's flags. If it is repeated, the last value wins."""
_FILE, _GHOST, _KIND, _IS_GHOST = 1, 2, 3, 1
"""Field numbers in `remap-fpath.img`, which links each deleted-but-open file to its ghost file."""
_MODE = 3
"""Field number in `ghost-file-N.img`."""
_ID, _REGULAR, _PATH = 2, 3, 6
"""Field numbers in `files.img` and in its regular file entries."""
_MAX_GHOST_PATH = 4000
"""Longest path to which CRIU can add its own prefix and suffix. It truncates at PATH_MAX."""

_SET, _CONTROLLER, _PARTS = 1, 2, 2
"""Field numbers in `cgroup.img`: a process's cgroup set, a hierarchy, and the entries of either."""
_GROUP, _VIEW, _TOP = 2, 3, 1
"""Field numbers in those entries: the cgroup path, the length of its hidden namespace prefix, and a hierarchy's top
cgroup.
"""


class Pages(NamedTuple):
    """Number of memory pages that a dump wrote, and that it skipped as unchanged since the previous dump."""

    written: int
    skipped: int

    @property
    def unchanged(self) -> float:
        """The percentage of pages that were unchanged."""
        return 100 * self.skipped / max(self.written + self.skipped, 1)


class DumpedMount(NamedTuple):
    """A mount in a checkpoint.

    Attributes:
        device: Device number of the file system.
        root: Root of the mount within that file system.
        mount_point: Mount point in the container.
        name: Key of an external (host) mount, or "" for the container's own.
    """

    device: int
    root: str
    mount_point: str
    source: str
    name: str
    is_deleted: bool


def mounts(images: Path) -> Iterator[DumpedMount]:
    """Yield the mounts of all mount namespaces in a checkpoint."""
    with _reading(images):
        for image in images.glob("mountpoints-*.img"):
            yield from (_mounted(dict(message)) for message in _messages(image))


def _mounted(fields: Mapping[int, Any]) -> DumpedMount:
    root, mount_point, source, name = (fields.get(field, b"").decode() for field in (_ROOT, _PLACE, _SOURCE, _NAME))
    return DumpedMount(fields[_DEVICE], root, mount_point, source, name, bool(fields.get(_DELETED)))


def name_mounts(images: Path, names: Mapping[tuple[int, str], str]) -> None:
    """Mark mounts in a checkpoint as external (provided by the host) by giving them CRIU mount names.

    Args:
        names: Maps a mount's (device number, root path) to its name. Mounts that already have a name are unchanged.
    """

    def named(fields: Mapping[int, Any]) -> bytes:
        name = names.get((fields[_DEVICE], fields[_ROOT].decode()), "") if _NAME not in fields else ""
        return _NAME_TAG + StringValue(value=name).SerializeToString()[1:] if name else b""

    _extend_mounts(images, named)


def add_mount_flags(images: Path, more: Callable[[DumpedMount], int]) -> None:
    """Add the mount(2) flags that `more` returns to each mount in a checkpoint."""

    def flagged(fields: Mapping[int, Any]) -> bytes:
        flags = fields[_FLAGS] | more(_mounted(fields))
        return _FLAGS_TAG + UInt32Value(value=flags).SerializeToString()[1:] if flags != fields[_FLAGS] else b""

    _extend_mounts(images, flagged)


def _extend_mounts(images: Path, addition: Callable[[Mapping[int, Any]], bytes]) -> None:
    with _reading(images):
        for image in images.glob("mountpoints-*.img"):
            written = [image.read_bytes()[:_HEADER]]
            for message in _raw_messages(image):
                extended = message + addition(dict(_fields(message)))
                written += [_SIZE.pack(len(extended)), extended]
            new = image.with_suffix(".new")
            new.write_bytes(b"".join(written))
            new.replace(image)  # Replace atomically: a partial write would destroy the checkpoint.


def ghosts_without_suffix(images: Path) -> Iterator[str]:
    """Yield the paths of a checkpoint's deleted-but-open files that CRIU would recreate unsafely.

    CRIU normally recreates such a "ghost" file under a name with a suffix. Directories and very long paths get no
    suffix.
    """
    with _reading(images):
        found = (dict(message) for image in images.glob("remap-fpath.img") for message in _messages(image))
        remaps = {fields[_FILE]: fields for fields in found}
        if remaps:
            for fields in map(dict, _messages(images / "files.img")):
                if remap := remaps.get(fields[_ID]):
                    path = dict(_fields(fields[_REGULAR]))[_PATH]
                    if len(path) > _MAX_GHOST_PATH or _is_directory(images, remap):
                        yield path.decode()


def _is_directory(images: Path, remap: Mapping[int, int]) -> bool:
    if remap.get(_KIND) != _IS_GHOST:
        return False
    return stat.S_ISDIR(dict(_message(images / f"ghost-file-{remap[_GHOST]:x}.img"))[_MODE])


def has_top_cgroup_namespace(images: Path) -> bool:
    """Return whether the cgroup namespace of every checkpointed process is rooted at the container's top cgroup."""
    with _reading(images):
        for entry in (message for image in images.glob("cgroup.img") for message in _messages(image)):
            parts = [
                (kind, dict(_fields(part))) for kind, entry in entry for key, part in _fields(entry) if key == _PARTS
            ]
            tops = {b"", *(part[_TOP] for kind, part in parts if kind == _CONTROLLER)}
            if not all(part[_GROUP][1 : part.get(_VIEW, 0)] in tops for kind, part in parts if kind == _SET):
                return False
    return True


def pages(images: Path) -> Pages:
    """Return the page statistics of the dump in a directory."""
    with _reading(images):
        fields = dict(_fields(dict(_message(images / "stats-dump"))[_DUMP]))
        return Pages(fields[_WRITTEN], fields[_SKIPPED])


def read_idmap(images: Path) -> set[str]:
    """Return a checkpoint's ID map as `lxc.idmap` values. It is empty for a privileged container."""
    with _reading(images):
        maps = [entry for image in images.glob("userns-*.img") for entry in _message(image)]
        return {
            " ".join((_KINDS[number], *(str(value) for _number, value in sorted(_fields(data)))))
            for number, data in maps
        }


@contextmanager
def _reading(images: Path) -> Iterator[None]:
    """Convert any parsing error into `DriverError`, since the images may be untrusted."""
    try:
        yield
    except (OSError, DecodeError, KeyError, TypeError, ValueError, AttributeError, struct.error) as error:
        raise DriverError(f"{images} does not contain valid CRIU images: {error!r}") from None


def _message(image: Path) -> list[tuple[int, Any]]:
    return next(_messages(image), [])


def _messages(image: Path) -> Iterator[list[tuple[int, Any]]]:
    return map(_fields, _raw_messages(image))


def _raw_messages(image: Path) -> Iterator[bytes]:
    with open(image, "rb") as file:  # Read lazily: a large file's contents may follow the first message.
        file.seek(_HEADER)
        while size := file.read(_SIZE.size):
            yield file.read(*_SIZE.unpack(size))


def _fields(message: bytes) -> list[tuple[int, Any]]:
    fields = UnknownFieldSet(Empty.FromString(message))
    return [(fields[index].field_number, fields[index].data) for index in range(len(fields))]
