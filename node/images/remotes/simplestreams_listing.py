"""The images of a simplestreams server in a compact form, and the messages of the process that produces it.

That process is called the reader (`simplestreams_reader.py`).
"""

import struct
import zlib
from collections.abc import Sequence
from typing import Self

import msgspec

from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.node.errors import NodeError
from lxdnode.node.images.remotes.offered import OfferedImage

MAX_LISTING_SIZE = 64 << 20
"""Maximum bytes of memory for one server's listing. Lists of 200 MB in Ubuntu's format need about 20 MB."""
LENGTH = struct.Struct("!I")
"""The length prefix of each message from the reader, and of each piece of a file that is sent to the reader.

An empty piece ends a file.
"""
TOO_LARGE = "it lists more than can be kept in memory. Use a server or a mirror with fewer images"


class File(msgspec.Struct, array_like=True):
    """A file of an image. `path` is relative to the server's URL."""

    path: str
    sha256: str


class Build(msgspec.Struct, array_like=True):
    """One version of a product, as the image for one instance type.

    Attributes:
        type: The instance type, or "" for a unified image whose type the server does not state.
        size: Bytes of all files.
        files: The metadata and the root file system, or the unified image.
        created_at: Unix timestamp.
        expires_at: Unix timestamp, or 0 for never.
    """

    fingerprint: str
    type: str
    size: int
    files: list[File]
    architecture: str
    properties: dict[str, str]
    created_at: float
    expires_at: float


class Block(msgspec.Struct, array_like=True):
    """A compressed batch of image builds from a simplestreams server, which saves memory in a large listing.

    `fingerprints` lists their fingerprints in the same order, each after a space.
    """

    fingerprints: str
    compressed: bytes

    @classmethod
    def of(cls, builds: Sequence[Build]) -> Self:
        """Compress some image builds into a `Block`."""
        fingerprints = "".join(f" {build.fingerprint}" for build in builds)
        return cls(fingerprints, zlib.compress(msgspec.msgpack.encode(builds), 1))

    def matching(self, prefix: str) -> list[Build]:
        """Return the image builds in this block whose fingerprints start with `prefix`."""
        if f" {prefix}" not in self.fingerprints:
            return []
        builds = msgspec.msgpack.decode(zlib.decompress(self.compressed), type=list[Build])
        return [build for build in builds if build.fingerprint.startswith(prefix)]


class Listing(msgspec.Struct, tag=True):
    """The images on a simplestreams server: all builds, and fingerprints by alias for each type."""

    blocks: list[Block]
    aliases: dict[str, str]
    vm_aliases: dict[str, str]
    offered: list[OfferedImage]

    def find(self, name: str, kind: str = CONTAINER) -> Build:
        """Look up an image by alias or fingerprint prefix. Call from a worker thread.

        Raises:
            NodeError: No image matches, or several.
        """
        # Clients name no type for an alias that has only a virtual machine's image.
        aliases = self.vm_aliases if kind == VIRTUAL_MACHINE or name not in self.aliases else self.aliases
        wanted = aliases.get(name, name)
        found: Build | None = None
        for build in (build for block in self.blocks if wanted for build in block.matching(wanted)):
            if found and found.fingerprint != build.fingerprint:
                raise NodeError("Provided partial image fingerprint matches more than one image")
            found = build
            if found.fingerprint == wanted:
                break
        if found is None:
            raise NodeError("The requested image couldn't be found")
        return found


class Fetch(msgspec.Struct, tag=True):
    """A request from the process that parses simplestreams lists, for the file at `path` below the server's URL."""

    path: str


class Failure(msgspec.Struct, tag=True):
    """A message from the process that parses simplestreams lists, saying why it cannot use the last file."""

    reason: str


Message = Fetch | Failure | Listing
