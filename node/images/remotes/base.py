"""Common interface of the remote image server protocols, and downloading of files with hash verification."""

import hashlib
from dataclasses import dataclass
from typing import Protocol

from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.images.http_bodies import Write
from lxdnode.node.images.remotes.offered import is_fingerprint
from lxdnode.node.records.images import Image


@dataclass(frozen=True)
class RemoteFile:
    """An image file to download: its part (`metadata` or `rootfs`), URL and SHA-256 hash."""

    part: str
    url: str
    sha256: str


@dataclass(frozen=True)
class FoundImage:
    """An image found on a remote server.

    Attributes:
        image: The metadata that the server reports, or None to use the image's metadata.yaml.
        size: Total size of the files in bytes, or 0 if unknown.
        files: The files to download, for protocols that list them.
    """

    fingerprint: str
    image: Image | None = None
    size: int = 0
    files: tuple[RemoteFile, ...] = ()


class ImageServer(Protocol):
    """Client for one remote image server. Methods raise NodeError with LXD's messages."""

    async def find(self, name: str) -> FoundImage:
        """Look up an image by alias or fingerprint prefix."""

    async def download(self, remote_image: FoundImage, write: Write) -> None:
        """Download an image and pass its parts to `write`, in the order in which its fingerprint hashes them."""


def validate_fingerprint(fingerprint: str, server: str) -> str:
    """Return a fingerprint received from a server, or raise NodeError if it is malformed. It is used as a file name."""
    if not is_fingerprint(fingerprint):
        raise NodeError(f"{server} returned '{fingerprint}' for an image, which is not a valid fingerprint")
    return fingerprint


async def fetch(file: RemoteFile, options: ConnectionOptions, write: Write) -> None:
    """Download one image file and pass its bytes to `write`.

    Raises:
        NodeError: The download failed or the hash does not match.
    """
    digest = hashlib.sha256()
    async with http_client.exchange(file.url, options) as exchange:
        if exchange.status != 200:
            raise NodeError(f"Unable to fetch {file.url}: {exchange.status}")
        async for chunk in exchange.chunks():
            digest.update(chunk)
            await write(file.part, chunk)
    if digest.hexdigest() != file.sha256:
        raise NodeError(f"Hash mismatch for {file.url}: {digest.hexdigest()} != {file.sha256}")
