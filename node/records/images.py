"""Database records of images, aliases and logins to registries.

Image files are not replicated through Raft. Each member that has an image's files writes a placement record for it.
"""

from typing import Literal, Protocol, Self

from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.oci.reference import Reference
from lxdnode.node.errors import Invalid
from lxdnode.node.store.tables import DEFAULT_PROJECT, Marker, Record, Table

OCI = "oci"
"""The protocol of OCI registries."""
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
    secret: str


def is_remote(request: RemoteImageRequest) -> bool:
    """Return whether a request names an image outside the cluster."""
    return bool(request.server) or request.protocol == OCI


def secret_of(request: RemoteImageRequest) -> str:
    """Return the secret for one download: LXD's token, or the USER:PASSWORD in the URL of a registry."""
    return request.server.partition("://")[2].rpartition("@")[0] if request.protocol == OCI else request.secret


def _reference_of(request: RemoteImageRequest) -> Reference:
    """Return the OCI image that a request names. Without a server, its alias is a complete reference."""
    name = request.alias or request.fingerprint
    if not request.server:
        return Reference.parse(name)
    if not request.server.startswith("https://"):
        raise Invalid("The URL of an OCI registry must begin with https://")
    registry, slash, prefix = request.server.removeprefix("https://").rpartition("@")[2].rstrip("/").partition("/")
    return Reference.in_registry(registry, f"{prefix}{slash}{name}")


class Remote(Record, frozen=True):
    """The source of an image on a remote server.

    Attributes:
        protocol: `lxd`, `simplestreams`, `direct` or `oci`.
        certificate: The server's certificate in PEM format, or "" to use the system trust store.
        alias: The image's alias or fingerprint on that server.
        restricted: A restricted client named the server, so the server may not have an internal address. This also
            applies to later updates.
        type: The instance type, which selects among the images that have the alias.
        project: The project whose login to an OCI registry is used. It need not own the image.
    """

    server: str
    protocol: str = "lxd"
    certificate: str = ""
    alias: str = ""
    restricted: bool = False
    type: str = CONTAINER
    project: str = ""

    @classmethod
    def in_registry(cls, reference: Reference, project: str, certificate: str = "", restricted: bool = False) -> Self:
        """Return the source of an OCI image."""
        return cls(f"https://{reference.registry}", OCI, certificate, reference.name, restricted, project=project)

    @property
    def reference(self) -> Reference:
        """The image that a source with the protocol `oci` names."""
        return Reference.in_registry(self.server.removeprefix("https://"), self.alias)

    @classmethod
    def from_request(
        cls, request: RemoteImageRequest, *, restricted: bool = False, type: str = "", project: str = ""
    ) -> Self:
        """Build an image source from a request. A fingerprint takes precedence over an alias.

        Raises:
            Invalid, InvalidSetting: The source of an OCI image is malformed.
        """
        if request.protocol == OCI:
            if type not in ("", CONTAINER):
                raise Invalid("An OCI image can only create a container, not a virtual machine")
            return cls.in_registry(_reference_of(request), project, request.certificate, restricted)
        return cls(
            server=request.server.rstrip("/") if request.protocol != "direct" else request.server,
            protocol="lxd" if request.protocol in ("", "incus") else request.protocol,
            certificate=request.certificate,
            alias=request.fingerprint or request.alias,
            restricted=restricted,
            type=type or CONTAINER,
        )

    def is_same_image(self, other: "Remote | None") -> bool:
        """Return whether two sources name the same image, whatever their certificates and whoever named them."""
        return other is not None and (self.server, self.protocol, self.alias, self.type) == (
            other.server,
            other.protocol,
            other.alias,
            other.type,
        )


class Image(Record, frozen=True):
    """Database record of an image, keyed by `image_group` and fingerprint.

    Each project has its own record, but they share the files. Times are Unix timestamps, where 0 means never.

    Attributes:
        split: The metadata and the root file system are separate files.
        cached: The image was downloaded implicitly to create an instance, and can expire.
        update_source: Where to check for a newer version. None if the image was not requested by alias.
        profiles: The profiles for new instances, by the ID of the project that owns them (see `profiles.py`). A
            project without an entry uses its default profile.
        type: The type of the instances that the image creates.
        disk_size: Bytes of a virtual machine's disk, or 0.
        pulled: The reference and the digest of an image from an OCI registry. Clients can edit only the properties.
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
    disk_size: int = 0
    pulled: tuple[str, str] | None = None


class ImageUse(Record, frozen=True):
    """Database record of an image's last use. It is separate so that creating instances never conflicts with edits."""

    last_used_at: float = 0.0


class Alias(Record, frozen=True):
    """Database record of an image alias, keyed by alias ID. `target` is a full fingerprint."""

    name: str
    target: str
    description: str = ""
    project: str = DEFAULT_PROJECT


class Registry(Record, frozen=True):
    """Database record of a project's login to an OCI registry, keyed by ID.

    Attributes:
        name: HOST[:PORT].
        secret: The password, which is never shown.
        certificate: The PEM certificate of a private authority, or "".
    """

    name: str = ""
    project: str = DEFAULT_PROJECT
    username: str = ""
    secret: str = ""
    certificate: str = ""


def image_group(project: str) -> str:
    """Return the database group under which a project's records are stored in the tables `IMAGES` and `USES`."""
    return "" if project == DEFAULT_PROJECT else project


IMAGES = Table("images", Image, "image")
USES = Table("image_uses", ImageUse)
PLACEMENTS = Table("placements", Marker)
REGISTRIES = Table("registries", Registry, "registry")
ALIAS_KIND = "image_alias"
ALIASES = Table("image_aliases", Alias, ALIAS_KIND)
