"""Build an image record from the image's metadata.yaml."""

import time

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata, vm_images
from lxdnode.drivers.images.unpack import check_complete, check_split
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.node.errors import NodeError
from lxdnode.node.images.files import ImageFiles
from lxdnode.node.records.images import Image


class MissingMetadata(NodeError):
    """A tarball is not an image in LXD's format."""


async def check_file_boundary(files: ImageFiles, image: Image) -> None:
    """Raise NodeError if an image is split into metadata and rootfs files at the wrong offset.

    The fingerprint covers only their concatenation, so it does not detect this.
    """
    if image.disk_size and not image.split:  # `describe` has found the disk inside the archive.
        return
    try:
        await check_split(files.image, files.rootfs)
    except DriverError as error:
        raise NodeError(str(error)) from None


async def check_not_truncated(files: ImageFiles, image: Image) -> None:
    """Raise NodeError if the file with an image's root file system is truncated or damaged."""
    if image.disk_size and image.split:  # A disk is checked when it is converted, on a member that has qemu-img.
        return
    try:
        await check_complete(files.rootfs or files.image)
    except DriverError as error:
        raise NodeError(str(error)) from None


async def describe(files: ImageFiles) -> Image:
    """Return an image record built from the metadata.yaml in an image's files.

    Raises:
        NodeError: The files are not a valid image.
    """
    try:
        image_metadata = await metadata.read(files.image)
        disk_size = await vm_images.disk_size(files.image, files.rootfs)
    except metadata.NotInArchive as error:
        raise MissingMetadata(str(error)) from None
    except DriverError as error:
        raise NodeError(str(error)) from None
    return Image(
        type=VIRTUAL_MACHINE if disk_size else CONTAINER,
        disk_size=disk_size,
        size=files.size,
        architecture=image_metadata.architecture,
        split=files.rootfs is not None,
        properties=image_metadata.properties,
        created_at=image_metadata.creation_date,
        expires_at=image_metadata.expiry_date,
        uploaded_at=time.time(),
    )
