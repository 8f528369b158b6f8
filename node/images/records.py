"""Database records of images and aliases.

Image files are not replicated through Raft. Each member that has an image's files writes a placement record for it.
"""

from typing import Literal, Protocol, Self

from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.node.store.tables import DEFAULT_PROJECT, Marker, Record, Table

Phase = Literal["created", "deleting"]
"""Lifecycle phase of an image.

When the last project deletes an image, a hidden `deleting` record in the default project's group remains until no
member has its files.
"""


class RemoteImageRequest(Protocol):
    """The fields of a request that identify an image on a remote server."""

    server: str
    protocol: str
    certificate: str
    fingerprint: str
    alias: str


class Remote(Record, frozen=True):
    """The source of an image on a remote server.

    Attributes:
        protocol: `lxd`, `simplestreams` or `direct`.
        certificate: The server's certificate in PEM format, or "" to use the system trust store.
        alias: The image's alias or fingerprint on that server.
        restricted: A restricted client named the server, so it may not be an internal address, also in later updates.
    """

    server: str
    protocol: str = "lxd"
    certificate: str = ""
    alias: str = ""
    restricted: bool = False

    @classmethod
    def from_request(cls, request: RemoteImageRequest, *, restricted: bool = False) -> Self:
        """Build an image source from a request. A fingerprint takes precedence over an alias."""
        return cls(
            server=request.server.rstrip("/") if request.protocol != "direct" else request.server,
            protocol="lxd" if request.protocol in ("", "incus") else request.protocol,
            certificate=request.certificate,
            alias=request.fingerprint or request.alias,
            restricted=restricted,
        )

    def is_same_image(self, other: "Remote | None") -> bool:
        """Return whether two sources name the same image, whatever their certificates and whoever named them."""
        return other is not None and (self.server, self.protocol, self.alias) == (
            other.server,
            other.protocol,
            other.alias,
        )


class Image(Record, frozen=True):
    """Database record of an image, keyed by `image_group` and fingerprint.

    Each project has its own record, but they share the files. Times are Unix timestamps, where 0 means never.

    Attributes:
        split: The metadata and the root file system are separate files.
        cached: The image was downloaded implicitly to create a container, and can expire.
        update_source: Where to check for a newer version. None if the image was not requested by alias.
        profiles: The profiles for new containers, by the ID of the project that owns them (see `profiles.py`). A
            project without an entry uses its default profile.
        type: The type of the instances that the image creates.
    """

    size: int
    architecture: str
    split: bool = False
    filename: str = ""
    public: bool = False
    auto_update: bool = False
    cached: bool = False
    properties: dict[str, str] = {}
    created_at: float = 0.0
    expires_at: float = 0.0
    uploaded_at: float = 0.0
    phase: Phase = "created"
    update_source: Remote | None = None
    profiles: dict[str, list[str]] = {}
    type: str = CONTAINER


class ImageUse(Record, frozen=True):
    """Database record of an image's last use. It is separate so that creating containers never conflicts with edits."""

    last_used_at: float = 0.0


class Alias(Record, frozen=True):
    """Database record of an image alias, keyed by alias ID. `target` is a full fingerprint."""

    name: str
    target: str
    description: str = ""
    project: str = DEFAULT_PROJECT


def image_group(project: str) -> str:
    """Return the group of a project's records in `IMAGES` and `USES`."""
    return "" if project == DEFAULT_PROJECT else project


IMAGES = Table("images", Image, "image")
USES = Table("image_uses", ImageUse)
PLACEMENTS = Table("placements", Marker)
ALIAS_KIND = "image_alias"
ALIASES = Table("image_aliases", Alias, ALIAS_KIND)
