"""Request and response types of /1.0/images."""

from datetime import datetime
from typing import Annotated

import msgspec

from lxdnode.api.types.bounds import BOUNDED, Name, ProfileNames


class AliasName(msgspec.Struct):
    """Name and description of an alias, as listed in an image or requested for a new one."""

    name: Name = ""
    description: str = ""


class Source(msgspec.Struct):
    """Source of a new image: instance, snapshot, image (on another server) or url.

    With no `type` and `mode` set to push, another server will upload the image. `project` is the project of the
    instance, or of the image on the other server.
    """

    type: str = ""
    mode: str = ""
    name: Name = ""
    alias: str = ""
    fingerprint: str = ""
    url: str = ""
    server: str = ""
    protocol: str = ""
    certificate: str = ""
    secret: str = ""
    project: str = ""
    image_type: str = ""


class ImagesPost(msgspec.Struct):
    """Request to add an image from a source, as the JSON body of POST /1.0/images."""

    source: Source = msgspec.field(default_factory=Source)
    filename: str = ""
    public: bool = False
    auto_update: bool = False
    properties: dict[str, str] = {}
    aliases: Annotated[list[AliasName], BOUNDED] = []
    compression_algorithm: str = ""
    profiles: ProfileNames = []


class ImageExportPost(msgspec.Struct):
    """Request to push an image to another server, with that server's URL, PEM certificate and token secret."""

    target: str = ""
    certificate: str = ""
    secret: str = ""
    project: str = ""
    profiles: ProfileNames = []


class ImagePut(msgspec.Struct):
    """Request to update an image. PATCH merges properties by key and keeps omitted fields.

    As in LXD, an omitted `expires_at` or one in the year 1 leaves the expiry date unchanged.
    """

    auto_update: bool | None = None
    public: bool | None = None
    properties: dict[str, str] | None = None
    profiles: ProfileNames | None = None
    expires_at: datetime | None = None


class UpdateSource(msgspec.Struct):
    """The remote server and alias from which an image was downloaded."""

    alias: str
    certificate: str
    protocol: str
    server: str
    image_type: str = ""


class Image(msgspec.Struct):
    """An image. `update_source` is present only if it was downloaded from another server.

    An instance that is created from the image without a list of profiles gets `profiles`.
    """

    auto_update: bool
    properties: dict[str, str]
    public: bool
    profiles: list[str]
    aliases: list[AliasName]
    architecture: str
    cached: bool
    filename: str
    fingerprint: str
    size: int
    created_at: datetime
    expires_at: datetime
    last_used_at: datetime
    uploaded_at: datetime
    project: str
    update_source: UpdateSource | msgspec.UnsetType = msgspec.UNSET
    type: str = "container"


class AliasesPost(msgspec.Struct):
    """Request to create an image alias."""

    name: Name = ""
    target: str = ""
    description: str = ""


class AliasPut(msgspec.Struct):
    """Request to update an image alias. PATCH keeps omitted fields."""

    description: str | None = None
    target: str | None = None


class AliasPost(msgspec.Struct):
    """Request to rename an image alias."""

    name: Name = ""


class Alias(msgspec.Struct):
    """An image alias. `target` is the image's full fingerprint."""

    description: str
    target: str
    name: str
    type: str = "container"
