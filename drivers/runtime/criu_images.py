"""What the images say that CRIU has written of a container: their fields have numbers (criu/images/*.proto)."""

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
"""Bytes before the first message: two magic numbers. Each begins with its size."""
_DUMP, _SKIPPED, _WRITTEN = 1, 6, 7
"""Of `stats-dump`."""
_KINDS = {1: "u", 2: "g"}
"""Of `userns-N.img`: the maps of users and of groups."""
_DEVICE, _FLAGS, _ROOT, _PLACE, _SOURCE, _DELETED, _NAME = 3, 5, 6, 7, 8, 16, 18
"""Of `mountpoints-N.img`."""
_NAMED = b"\x92\x01"
"""What stands before a name there; its length follows."""
_FLAGGED = b"\x28"
"""What stands before flags there. Of several the last count."""
_FILE, _GHOST, _KIND, _IS_GHOST = 1, 2, 3, 1
"""Of `remap-fpath`: a file that was removed but is open, and the image that has it."""
_MODE = 3
"""Of `ghost-file-N.img`."""
_ID, _REGULAR, _PATH = 2, 3, 6
"""Of `files`, and of what it has of a file."""
_LONGEST = 4000
"""Bytes of a path to which CRIU can add its own directory and its mark: it cuts off what does not fit (PATH_MAX)."""

_SET, _CONTROLLER, _PARTS = 1, 2, 2
"""Of `cgroup.img`: the groups of a process, one a hierarchy, and what a hierarchy has."""
_GROUP, _VIEW, _TOP = 2, 3, 1
"""Of such a part: the path of a group, how much of it the process does not see, and the first group of a hierarchy."""


class Pages(NamedTuple):
    """What a dump wrote of the memory, and what had not changed since the one before."""

    written: int
    skipped: int

    @property
    def unchanged(self) -> float:
        """In percent."""
        return 100 * self.skipped / max(self.written + self.skipped, 1)


class Mounted(NamedTuple):
    """A mount of a container: of which file system (`device`) it shows what, from `root` on, at which `place`. `name`:
    by which the host's is found again, "" for what is the container's own."""

    device: int
    root: str
    place: str
    source: str
    name: str
    is_deleted: bool


def mounts(images: Path) -> Iterator[Mounted]:
    """The mounts in all mount namespaces of a container. DriverError."""
    with _reading(images):
        for image in images.glob("mountpoints-*.img"):
            yield from (_mounted(dict(message)) for message in _messages(image))


def _mounted(fields: Mapping[int, Any]) -> Mounted:
    root, place, source, name = (fields.get(one, b"").decode() for one in (_ROOT, _PLACE, _SOURCE, _NAME))
    return Mounted(fields[_DEVICE], root, place, source, name, bool(fields.get(_DELETED)))


def name_mounts(images: Path, names: Mapping[tuple[int, str], str]) -> None:
    """Gives the mounts names that have none, by `device` and `root`. DriverError."""

    def named(fields: Mapping[int, Any]) -> bytes:
        name = names.get((fields[_DEVICE], fields[_ROOT].decode()), "") if _NAME not in fields else ""
        return _NAMED + StringValue(value=name).SerializeToString()[1:] if name else b""

    _extend_mounts(images, named)


def flag_mounts(images: Path, more: Callable[[Mounted], int]) -> None:
    """Gives each mount `more` flags, those of mount(2). DriverError."""

    def flagged(fields: Mapping[int, Any]) -> bytes:
        flags = fields[_FLAGS] | more(_mounted(fields))
        return _FLAGGED + UInt32Value(value=flags).SerializeToString()[1:] if flags != fields[_FLAGS] else b""

    _extend_mounts(images, flagged)


def _extend_mounts(images: Path, addition: Callable[[Mapping[int, Any]], bytes]) -> None:
    with _reading(images):
        for image in images.glob("mountpoints-*.img"):
            written = [image.read_bytes()[:_HEADER]]
            for message in _parts(image):
                extended = message + addition(dict(_fields(message)))
                written += [_SIZE.pack(len(extended)), extended]
            new = image.with_suffix(".new")
            new.write_bytes(b"".join(written))
            new.replace(image)  # A crash half-way would take the processes.


def unmarked(images: Path) -> Iterator[str]:
    """The paths of removed files and directories that a process has open, or works in, and that CRIU makes again under
    names without its mark. DriverError."""
    with _reading(images):
        found = (dict(message) for image in images.glob("remap-fpath.img") for message in _messages(image))
        remaps = {fields[_FILE]: fields for fields in found}
        for fields in map(dict, _messages(images / "files.img")) if remaps else ():
            if remap := remaps.get(fields[_ID]):
                path = dict(_fields(fields[_REGULAR]))[_PATH]
                if len(path) > _LONGEST or _is_directory(images, remap):
                    yield path.decode()


def _is_directory(images: Path, remap: Mapping[int, int]) -> bool:
    if remap.get(_KIND) != _IS_GHOST:
        return False
    return stat.S_ISDIR(dict(_message(images / f"ghost-file-{remap[_GHOST]:x}.img"))[_MODE])


def sees_all_groups(images: Path) -> bool:
    """Whether the processes see the control groups of their container from its first on. DriverError."""
    with _reading(images):
        for entry in (message for image in images.glob("cgroup.img") for message in _messages(image)):
            parts = [(kind, dict(_fields(part))) for kind, one in entry for key, part in _fields(one) if key == _PARTS]
            tops = {b"", *(part[_TOP] for kind, part in parts if kind == _CONTROLLER)}
            if not all(part[_GROUP][1 : part.get(_VIEW, 0)] in tops for kind, part in parts if kind == _SET):
                return False
    return True


def pages(images: Path) -> Pages:
    """What the dump wrote whose images lie in a directory. DriverError when they do not say it."""
    with _reading(images):
        fields = dict(_fields(dict(_message(images / "stats-dump"))[_DUMP]))
        return Pages(fields[_WRITTEN], fields[_SKIPPED])


def user_ids(images: Path) -> set[str]:
    """The id map of the processes, as lines of `lxc.idmap`; none for those of a privileged container. DriverError."""
    with _reading(images):
        maps = [one for image in images.glob("userns-*.img") for one in _message(image)]
        return {
            " ".join((_KINDS[number], *(str(value) for _number, value in sorted(_fields(data)))))
            for number, data in maps
        }


@contextmanager
def _reading(images: Path) -> Iterator[None]:
    """Whoever sent images may have written anything into them."""
    try:
        yield
    except (OSError, DecodeError, KeyError, TypeError, ValueError, AttributeError, struct.error) as error:
        raise DriverError(f"{images} has no images of CRIU's: {error!r}") from None


def _message(image: Path) -> list[tuple[int, Any]]:
    return next(_messages(image), [])


def _messages(image: Path) -> Iterator[list[tuple[int, Any]]]:
    return map(_fields, _parts(image))


def _parts(image: Path) -> Iterator[bytes]:
    with open(image, "rb") as file:  # What follows the first message may be the content of a large file.
        file.seek(_HEADER)
        while size := file.read(_SIZE.size):
            yield file.read(*_SIZE.unpack(size))


def _fields(message: bytes) -> list[tuple[int, Any]]:
    found = UnknownFieldSet(Empty.FromString(message))
    return [(found[index].field_number, found[index].data) for index in range(len(found))]
