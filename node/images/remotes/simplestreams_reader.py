"""The program that turns the JSON lists of a simplestreams server into a `Listing`. Its argument is the server's URL.

The lists are untrusted, and Ubuntu's have hundreds of megabytes. They are parsed as they arrive, one product at a time,
in a process whose memory and CPU time the kernel limits. Rejected: a thread of the daemon, in which a long string or
deep nesting takes any amount of memory, and a parser in C keeps the interpreter lock.

The daemon fetches the files. `simplestreams_listing.py` has the messages on standard input and output.
"""

import os
import re
import resource
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import ijson
import msgspec

from lxdnode.drivers.images.architectures import canonical, host_architectures
from lxdnode.drivers.instance_type import CONTAINER, INSTANCE_TYPES, VIRTUAL_MACHINE
from lxdnode.node.images.remotes.offered import MAX_OFFERED, OfferedImage, is_fingerprint
from lxdnode.node.images.remotes.simplestreams_listing import (
    LENGTH,
    MAX_LISTING_SIZE,
    TOO_LARGE,
    Block,
    Build,
    Failure,
    Fetch,
    File,
    Listing,
    Message,
)

_LIMITS = {resource.RLIMIT_DATA: 256 << 20, resource.RLIMIT_CPU: 120, resource.RLIMIT_CORE: 0}
"""Bytes and seconds. Lists of 200 MB need a quarter of this memory, and a few seconds."""
_NOBODY = 65534
_READ_SIZE = 4 << 20
"""The parser scans an unfinished string again after each read, so small reads would make a long one take minutes."""
_MAX_LISTS = 100
_MAX_ENTRY_SIZE = 8 << 10
"""Maximum bytes of a build, which becomes a database record, and of an alias. Larger ones are skipped."""
_BLOCK_BUILDS = 100
_ALIAS_OVERHEAD = 250
"""Bytes that the daemon needs for an alias besides its name."""
_UBUNTU = "https://cloud-images.ubuntu.com"


class Readable(Protocol):
    """A file from a simplestreams server, which is read as it arrives."""

    def read(self, size: int, /) -> bytes:
        """Return the next `size` bytes, or fewer at the end."""


class _Entry(msgspec.Struct):
    path: str = ""
    datatype: str = ""
    products: list[str] | None = None


class _Item(msgspec.Struct):
    ftype: str = ""
    path: str = ""
    size: int = 0
    sha256: str = ""
    combined_type: str = ""
    combined_sha256: str = ""
    combined_rootxz_sha256: str = ""
    combined_squashfs_sha256: str = ""
    combined_kvm: str = msgspec.field(default="", name="combined_disk-kvm-img_sha256")
    combined_uefi: str = msgspec.field(default="", name="combined_uefi1-img_sha256")
    combined_disk: str = msgspec.field(default="", name="combined_disk1-img_sha256")


class _Version(msgspec.Struct):
    items: dict[str, _Item] | None = None
    label: str = ""


class _Product(msgspec.Struct):
    aliases: str = ""
    arch: str = ""
    os: str = ""
    release: str = ""
    release_title: str = ""
    version: str = ""
    variant: str = ""
    support_eol: str = ""
    requirements: dict[str, str] | None = None
    lxd_requirements: dict[str, str] | None = None
    versions: dict[str, _Version] | None = None


class _Newest(NamedTuple):
    """The build that a product's aliases name for the instance type `kind`."""

    kind: str
    aliases: str
    build: Build


def read_listing(server: str, open_file: Callable[[str], Readable]) -> Listing:
    """Read the images of the server with the URL `server`, whose files `open_file` opens by their relative paths.

    Raises:
        ValueError, ijson.JSONError, msgspec.ValidationError: The file that was opened last is invalid.
        MemoryError: The listing is too large.
    """
    entries = (msgspec.convert(entry, _Entry) for entry in _values(open_file("streams/v1/index.json"), "index"))
    paths = dict.fromkeys(entry.path for entry in entries if entry.datatype == "image-downloads" and entry.products)
    if len(paths) > _MAX_LISTS or any(len(path) > _MAX_ENTRY_SIZE for path in paths):
        raise ValueError(
            f"the server's index names more than {_MAX_LISTS} image lists, or a list whose path is too long"
        )
    collector = _Collector(server)
    for path in paths:
        for product in _values(open_file(path), "products"):
            collector.add(msgspec.convert(product, _Product))
    return collector.finish()


def _values(file: Readable, key: str) -> Iterator[Any]:
    """Yield the values of the object that a JSON document has under `key`."""
    return (value for _name, value in ijson.kvitems(file, key, buf_size=_READ_SIZE))


class _Collector:
    """Builds a listing from products. Its methods raise MemoryError if the daemon could not keep the result."""

    def __init__(self, server: str) -> None:
        self._implied_prefix = "ubuntu/" if server.startswith(_UBUNTU) else ""
        self._listing = Listing([], {}, {}, [])
        self._pending: list[Build] = []
        self._newest: list[_Newest] = []
        self._size = 0

    def add(self, product: _Product) -> None:
        """Add all builds of a product."""
        builds = sorted(_builds(product), key=_age)
        for kind in INSTANCE_TYPES:
            # A build of unknown type may be for either, which its download shows.
            candidates = [build for build in builds if build.type in (kind, "")]
            if kind == VIRTUAL_MACHINE:
                candidates.sort(key=lambda build: build.type == kind)
            if candidates and product.aliases:
                self._newest.append(_Newest(kind, product.aliases, candidates[-1]))
        for build in builds:
            self._pending.append(build)
            if len(self._pending) == _BLOCK_BUILDS:
                self._compress()

    def finish(self) -> Listing:
        """Return the listing. If several releases or variants have the same alias, the first in sort order gets it."""
        self._compress()
        self._newest.sort(key=lambda newest: _age(newest.build), reverse=True)
        self._newest.sort(key=_precedence)
        native = host_architectures()[0]
        for kind, aliases, build in self._newest:
            is_native = build.architecture == native
            # Aliases without an architecture apply only to the host's.
            suffixes = [""] * is_native + [f"/{build.properties['architecture']}"]
            names = (f"{alias}{suffix}" for alias in aliases.split(",") if alias for suffix in suffixes)
            granted = list(self._grant(kind, names, build.fingerprint))
            is_offered = granted and is_native and kind == (build.type or CONTAINER)
            if is_offered and len(self._listing.offered) < MAX_OFFERED:
                entry = OfferedImage(build.fingerprint, kind, granted, build.properties["description"], build.size)
                self._count(len(msgspec.json.encode(entry)) + _ALIAS_OVERHEAD * len(granted))
                self._listing.offered.append(entry)
        return self._listing

    def _grant(self, kind: str, names: Iterator[str], fingerprint: str) -> Iterator[str]:
        """Point those aliases that are still free to an image, and yield them."""
        taken = self._listing.aliases if kind == CONTAINER else self._listing.vm_aliases
        for name in (name.removeprefix(self._implied_prefix) for name in names):
            if name not in taken and len(name) <= _MAX_ENTRY_SIZE:
                self._count(sys.getsizeof(name) + _ALIAS_OVERHEAD)
                taken[name] = fingerprint
                yield name

    def _compress(self) -> None:
        block = Block.of(self._pending)
        self._count(len(block.fingerprints) + len(block.compressed))
        self._listing.blocks.append(block)
        self._pending.clear()

    def _count(self, size: int) -> None:
        self._size += size
        if self._size > MAX_LISTING_SIZE:
            raise MemoryError


def _age(build: Build) -> tuple[float, list[int]]:
    """Return a key that sorts newer builds last. A serial is a date with a time or counter, as in `20261230.10`."""
    return build.created_at, [int(number) for number in re.findall("[0-9]{1,18}", build.properties["serial"][8:])]


def _precedence(newest: _Newest) -> tuple[bool, list[str]]:
    is_guess = newest.kind == VIRTUAL_MACHINE and not newest.build.type
    return is_guess, [newest.build.properties.get(name, "") for name in ("os", "release", "variant")]


def _builds(product: _Product) -> Iterator[Build]:
    """Yield the valid builds of a product."""
    try:
        architecture = canonical(product.arch)
    except ValueError:
        return
    expires_at = _parse_date(product.support_eol, "([0-9]{4})-([0-9]{2})-([0-9]{2})") or 0.0
    for serial, version in (product.versions or {}).items():
        created_at = _parse_date(serial, "([0-9]{4})([0-9]{2})([0-9]{2})")
        if created_at is None:
            continue
        properties = _properties(product, version, serial)
        for kind, fingerprint, items in _images(version):
            files = [File(item.path, item.sha256) for item in items]
            size = sum(item.size for item in items)
            build = Build(fingerprint, kind, size, files, architecture, properties, created_at, expires_at)
            if 0 < size < 1 << 63 and len(msgspec.msgpack.encode(build)) <= _MAX_ENTRY_SIZE:
                yield build


def _images(version: _Version) -> Iterator[tuple[str, str, list[_Item]]]:
    """Yield the type, the fingerprint and the files of a version's image for each instance type that it has.

    A split image is preferred to a single file, and squashfs to a tarball. Incus's servers use their own name in the
    file types.
    """
    by_type = {item.ftype: item for item in (version.items or {}).values()}
    metadata = by_type.get("lxd.tar.xz") or by_type.get("incus.tar.xz") or _Item()
    split = [
        (CONTAINER, "squashfs", metadata.combined_squashfs_sha256 or metadata.combined_sha256),
        (CONTAINER, "root.tar.xz", metadata.combined_rootxz_sha256 or metadata.combined_sha256),
        (VIRTUAL_MACHINE, "disk-kvm.img", metadata.combined_kvm),
        (VIRTUAL_MACHINE, "uefi1.img", metadata.combined_uefi),
        (VIRTUAL_MACHINE, "disk1.img", metadata.combined_disk),
    ]
    images = [(kind, fingerprint, [metadata, by_type[root]]) for kind, root, fingerprint in split if root in by_type]
    # Debian 13's `incus-simplestreams` does not say whether a unified image is for a virtual machine.
    for file_type, default in (("lxd_combined.tar.gz", CONTAINER), ("incus_combined.tar.gz", "")):
        if unified := by_type.get(file_type):
            images.append((unified.combined_type or default, unified.sha256, [unified]))
    found = set()
    for kind, fingerprint, items in images:
        if is_fingerprint(fingerprint) and (kind or CONTAINER) not in found:
            found.add(kind or CONTAINER)
            yield kind, fingerprint, items


def _properties(product: _Product, version: _Version, serial: str) -> dict[str, str]:
    details = ("" if product.variant == "default" else product.variant, version.label, serial)
    description = f"{product.os} {product.release_title} {product.arch}"
    requirements = product.lxd_requirements or product.requirements or {}
    properties = {
        "os": product.os,
        "release": product.release,
        "version": product.version,
        "variant": product.variant,
        "architecture": product.arch,
        "label": version.label,
        "serial": serial,
        "description": description + "".join(f" ({detail})" for detail in details if detail),
        **{f"requirements.{name}": value for name, value in requirements.items()},
    }
    return {name: value for name, value in properties.items() if value}


def _parse_date(text: str, pattern: str) -> float | None:
    """Return the Unix timestamp of the UTC date at the start of `text`, or None. `pattern` has its three numbers."""
    match = re.match(pattern, text)
    try:
        return datetime(int(match[1]), int(match[2]), int(match[3]), tzinfo=UTC).timestamp() if match else None
    except ValueError:
        return None


class _RemoteFile:
    """A file that the daemon fetches. It must be read to its end before the next one is opened."""

    def __init__(self, path: str) -> None:
        _send(Fetch(path))
        self._left = 0
        self._has_ended = False

    def read(self, size: int, /) -> bytes:
        data = bytearray()
        while len(data) < size and not self._has_ended:
            if not self._left:
                (self._left,) = LENGTH.unpack(sys.stdin.buffer.read(LENGTH.size))
            piece = sys.stdin.buffer.read(min(size - len(data), self._left))
            self._has_ended = not piece
            self._left -= len(piece)
            data += piece
        return bytes(data)


def _send(message: Message) -> None:
    encoded = msgspec.msgpack.encode(message)
    sys.stdout.buffer.write(LENGTH.pack(len(encoded)))
    sys.stdout.buffer.write(encoded)
    sys.stdout.buffer.flush()


def _confine() -> None:
    for kind, limit in _LIMITS.items():
        resource.setrlimit(kind, (limit, limit))
    with suppress(OSError):  # If the host runs out of memory, the kernel must kill this process and not an instance.
        Path("/proc/self/oom_score_adj").write_text("1000")
    with suppress(OSError):  # It is not root, or its user namespace has no other user.
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setuid(_NOBODY)


def _result(server: str) -> Message:
    try:
        return read_listing(server, _RemoteFile)
    except MemoryError:
        return Failure(TOO_LARGE)
    except (ValueError, ijson.JSONError, msgspec.ValidationError) as error:
        problem = str(error).partition("\n")[0]
        return Failure(f"it is not a valid simplestreams image list: {problem:.200}")


if __name__ == "__main__":
    _confine()
    _send(_result(sys.argv[1]))
