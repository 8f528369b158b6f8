"""Convert an OCI image into a unified image, within limits on the disk space that this may take."""

import os
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.config import format_size
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.pack import pack
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.linux.walk import walk_bottom_up
from lxdnode.drivers.oci import layers
from lxdnode.drivers.oci.config import ImageConfig
from lxdnode.drivers.oci.manifests import ConfigFile, best_platform
from lxdnode.drivers.oci.skopeo import Access, Skopeo
from lxdnode.drivers.storage import fsutil
from lxdnode.node.errors import TooLarge
from lxdnode.node.images.files import IncomingImage
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.projects.uploads import Upload

WORK_PREFIX = ".oci-"
"""Prefix of the working directories, which are in the directory of the images."""
_FREE_EXPANSION = 1 << 30
_MAX_RATIO = 100
"""An image may unpack to `_FREE_EXPANSION` bytes plus this multiple of its compressed size. About 3 is usual."""
_MIN_FILE_SIZE = 4096
_MAX_CONFIG = 64 << 10
"""Maximum bytes of an image's defaults, which every instance and snapshot has in its record."""
_SAMPLE_INTERVAL = 0.2
_STALL_TIMEOUT = 120.0


@asynccontextmanager
async def workspace(images: Path, access: Access | None = None) -> AsyncIterator[Skopeo]:
    """Yield a `Skopeo` for fetching OCI images, with a temporary working directory below the directory `images`."""
    directory = Path(await trio.Path(images).resolve(), f"{WORK_PREFIX}{uuid.uuid4()}")  # The symlink may change.
    try:
        for path in (images, directory):  # Only root may reach an image's setuid programs and device nodes.
            path.mkdir(mode=0o700, exist_ok=True)
        yield Skopeo(directory / "download", access)
    finally:
        with trio.CancelScope(shield=True):
            await fsutil.remove(directory)


async def convert(
    skopeo: Skopeo,
    source: str,
    size: int,
    properties: Mapping[str, str],
    incoming: IncomingImage,
    upload: Upload,
    report: Callable[[str], None] = lambda _text: None,
) -> None:
    """Fetch and unpack an OCI image, and write it to `incoming`.

    Args:
        skopeo: The result of `workspace`.
        source: See `Skopeo.copy`.
        size: Bytes of the compressed image.
        properties: Image properties in addition to `type` and `oci.config`.
        upload: Counts the temporary files towards a project's limit.
        report: Receives the progress.

    Raises:
        DriverError: The image is unavailable or invalid, or not for this host.
        TooLarge: The image takes too much space.
    """
    volume = skopeo.directory.with_name("volume")
    volume.mkdir()
    budget = _SpaceBudget(size, upload, report)
    with closing(upload):
        async with budget.watching(skopeo.directory, "Downloading", scaled_timeout(_STALL_TIMEOUT)):
            config = await skopeo.copy(source)
        text = await compute(_metadata, config, properties)
        async with budget.watching(volume, "Unpacking"):
            await layers.unpack(skopeo.layers, config.rootfs.diff_ids, skopeo.directory / "layout", volume)
        await fsutil.remove(skopeo.directory)
    report("Packing")
    await pack(volume, text, "zstd", partial(incoming.write, "metadata"))


def _metadata(config: ConfigFile, properties: Mapping[str, str]) -> bytes:
    """Return the metadata.yaml for an image, or raise DriverError."""
    architecture = best_platform(config).linux_architecture
    defaults = msgspec.json.encode(config.config or ImageConfig())
    if len(defaults) > _MAX_CONFIG:
        raise DriverError(f"the image's command and environment have more than {_MAX_CONFIG} bytes")
    # Reproducible builds have no date, or that of 1970, but metadata.yaml needs one.
    created = int(config.created.timestamp()) if config.created and config.created.year > 1970 else 1
    own = {"type": "oci", "architecture": architecture, "oci.config": defaults.decode()}
    return metadata.encode(metadata.Metadata(architecture, created, properties={**properties, **own}))


class _SpaceBudget:
    """Ends a step that writes too much. It measures periodically, because a directory has neither quota nor event."""

    def __init__(self, compressed: int, upload: Upload, report: Callable[[str], None]) -> None:
        self._compressed = compressed
        self._upload = upload
        self._report = report

    @asynccontextmanager
    async def watching(self, directory: Path, step: str, patience: float = float("inf")) -> AsyncIterator[None]:
        """Fail the block if a directory gets too large, or if its size does not change for `patience` seconds."""
        with unwrap_exception_groups():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch, directory, step, patience)
                yield
                nursery.cancel_scope.cancel()
        await self._check(directory)

    async def _watch(self, directory: Path, step: str, patience: float) -> None:
        previous = -1
        changed_at = trio.current_time()
        while True:
            started = trio.current_time()
            if (size := await self._check(directory)) != previous:
                previous = size
                changed_at = started
                self._report(f"{step}: {format_size(size)}")
            elif started - changed_at > patience:
                raise DriverError(f"no data has arrived for {patience:.0f} s")
            await trio.sleep(max(_SAMPLE_INTERVAL, 2 * (trio.current_time() - started)))

    async def _check(self, directory: Path) -> int:
        """Return a directory's size in bytes, or raise TooLarge."""
        size, files = await trio.to_thread.run_sync(_measure, directory)
        self._upload.add(max(size - self._upload.size, 0))
        if size > (limit := _FREE_EXPANSION + _MAX_RATIO * self._compressed):
            raise TooLarge(
                f"the image's {format_size(self._compressed)} unpack to more than {format_size(limit)}, so it is "
                "refused as a decompression bomb"
            )
        space = await trio.to_thread.run_sync(os.statvfs, directory)
        if size > space.f_bavail * space.f_frsize or (space.f_files and files > space.f_favail):
            raise TooLarge("unpacking the image would use more than half of this server's free disk space")
        return size


def _measure(root: Path) -> tuple[int, int]:
    """Return the bytes and the number of the files in a tree that is being written. Blocks."""
    size = 0
    files = 0
    for directory in walk_bottom_up(root):
        for name in directory.names():
            with suppress(FileNotFoundError):
                status = os.stat(name, dir_fd=directory.descriptor, follow_symlinks=False)
                size += max(status.st_size // max(status.st_nlink, 1), _MIN_FILE_SIZE)
                files += 1
    return size, files
