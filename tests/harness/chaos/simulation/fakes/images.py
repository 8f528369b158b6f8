"""Image files and the OCI registry. An image file is just its metadata.yaml, and unpacks to an empty `/bin`."""

import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from lxdnode.drivers.images import metadata, pack, unpack, vm_images
from lxdnode.drivers.oci import layers, skopeo
from lxdnode.drivers.oci.manifests import ConfigFile
from lxdnode.drivers.oci.reference import Reference
from tests.harness.chaos.random_workload.site import APPLICATIONS
from tests.harness.chaos.simulation import trees
from tests.harness.chaos.simulation.fakes.patches import Patches, returning, returning_soon
from tests.harness.chaos.simulation.fakes.programs import failing_as
from tests.harness.chaos.simulation.world import pause

IMAGE_FILE = metadata.encode(metadata.Metadata("x86_64", creation_date=1))
"""The image of the system containers."""
_TAGS = {f"sha256:{hashlib.sha256(tag.encode()).hexdigest()}": tag for tag in APPLICATIONS}
"""The tag of each application's image, by its digest."""


async def _read_metadata(archive: Path) -> metadata.Metadata:
    await pause(0.004, 0.02)
    return metadata.parse(archive.read_bytes())


async def _extract(archive: Path, target: Path, *, without: str = "") -> None:
    with failing_as("Unpack"):
        archive.stat()
        await trees.copy(trees.directory({"bin": trees.directory()}), target / "rootfs")


async def _pack(_volume: Path, text: bytes, _compressor: str, write: Callable[[bytes], Awaitable[None]]) -> None:
    await write(text)


async def _resolve(_skopeo: skopeo.Skopeo, reference: Reference) -> tuple[str, int]:
    await pause(0.01, 0.05)
    return reference.digest or next(digest for digest, tag in _TAGS.items() if tag == reference.tag), 1000


async def _pull(_skopeo: skopeo.Skopeo, source: str) -> ConfigFile:
    await pause(0.02, 0.2)
    command = ["/bin/sh", "-c", APPLICATIONS[_TAGS[source.rpartition("@")[2]]]]
    return msgspec.convert({"os": "linux", "architecture": "amd64", "config": {"Cmd": command}}, ConfigFile)


def install(patches: Patches) -> None:
    patches.replace(metadata.read, _read_metadata)
    patches.replace(vm_images.disk_size, returning_soon(0))
    patches.replace(unpack.extract, _extract)
    patches.replace(unpack.extension_of, returning(".tar"))
    patches.replace(unpack.check_complete, returning_soon(None))
    patches.replace(unpack.check_split, returning_soon(None))
    patches.replace(pack.pack, _pack)
    patches.replace(layers.unpack, returning_soon(None))
    patches.replace(skopeo.missing_programs, returning([]))
    patches.replace(skopeo.archive_format, returning_soon(""))
    patches.set(skopeo.Skopeo, "resolve", _resolve)
    patches.set(skopeo.Skopeo, "copy", _pull)
