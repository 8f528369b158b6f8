"""Build an image record from the image's metadata.yaml."""

import time

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.unpack import check_halves
from lxdnode.node.errors import NodeError
from lxdnode.node.images.files import Files
from lxdnode.node.images.records import Image


async def check_whole(files: Files) -> None:
    """Raise NodeError if an image is split into metadata and rootfs files at the wrong offset.

    The fingerprint covers only their concatenation, so it does not detect this.
    """
    try:
        await check_halves(files.image, files.rootfs)
    except DriverError as error:
        raise NodeError(str(error)) from None


async def describe(files: Files) -> Image:
    """Return an image record built from the metadata.yaml in an image's files.

    Raises:
        NodeError: The files are not a valid image.
    """
    try:
        told = await metadata.read(files.image)
    except DriverError as error:
        raise NodeError(str(error)) from None
    return Image(
        size=files.size,
        architecture=told.architecture,
        split=files.rootfs is not None,
        properties=told.properties,
        created_at=told.creation_date,
        expires_at=told.expiry_date,
        uploaded_at=time.time(),
    )
