"""The manifests, indexes and configuration files of OCI and Docker images. All are untrusted."""

from contextlib import suppress
from datetime import datetime
from typing import Annotated, TypeVar

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.architectures import canonical, host_architectures
from lxdnode.drivers.oci.config import ImageConfig
from lxdnode.drivers.oci.reference import DIGEST

T = TypeVar("T")
_Digest = Annotated[str, msgspec.Meta(pattern=rf"\A{DIGEST}\Z")]
_Word = Annotated[str, msgspec.Meta(max_length=64)]
_FEW = msgspec.Meta(max_length=256)
"""The limit for layers and platforms. Docker allows 127 layers."""
_GO_NAMES = {"386": "i686", "mipsle": "mips", "mips64le": "mips64"}
_BASE_VARIANTS = (None, "", "v1", "v7", "v8")
"""The CPU variants of amd64, arm and arm64 that every host of that architecture can run."""


class Platform(msgspec.Struct, frozen=True):
    """An operating system and an architecture, by Go's names."""

    os: _Word = ""
    architecture: _Word = ""
    variant: _Word | None = ""

    @property
    def linux_architecture(self) -> str:
        """LXD's name of the architecture, or "" if it is unknown or the system is not Linux."""
        with suppress(ValueError):
            return canonical(_GO_NAMES.get(self.architecture, self.architecture)) if self.os == "linux" else ""
        return ""


class Descriptor(msgspec.Struct, frozen=True):
    """A link to a layer or a manifest of `size` bytes."""

    digest: _Digest
    size: Annotated[int, msgspec.Meta(ge=0)] = 0
    platform: Platform = Platform()


class Manifest(msgspec.Struct, frozen=True):
    """The `layers` of an image, or an index with `manifests` for several platforms."""

    layers: Annotated[tuple[Descriptor, ...], _FEW] | None = None
    manifests: Annotated[tuple[Descriptor, ...], _FEW] | None = None


class _Rootfs(msgspec.Struct, frozen=True):
    diff_ids: Annotated[tuple[_Digest, ...], _FEW] = ()


class ConfigFile(Platform, frozen=True):
    """The configuration file of an image. `rootfs.diff_ids` are the digests of its uncompressed layers."""

    created: datetime | None = None
    config: ImageConfig | None = None
    rootfs: _Rootfs = _Rootfs()


def decode(data: bytes, kind: type[T]) -> T:
    """Decode a `Manifest` or a `ConfigFile`, or raise DriverError."""
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise DriverError(f"the image's manifest or configuration is invalid: {error}") from None


def best_platform(*platforms: Platform) -> Platform:
    """Return the platform that suits this host best, or raise DriverError if it can run none."""
    for architecture in host_architectures():
        if matches := [platform for platform in platforms if platform.linux_architecture == architecture]:
            return min(matches, key=lambda platform: platform.variant not in _BASE_VARIANTS)
    offered = ", ".join(
        sorted({f"{platform.os}/{platform.architecture}" for platform in platforms} - {"unknown/unknown"})
    )
    raise DriverError(
        f"the image is not available for this server's architecture, {host_architectures()[0]}: it has {offered}"
    )
