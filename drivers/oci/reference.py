"""References to images in OCI registries, such as `nginx` and `ghcr.io/owner/app:1`, with Docker's defaults."""

import re
from dataclasses import dataclass
from typing import Self

from lxdnode.drivers.errors import InvalidSetting

DOCKER_HUB = "docker.io"
REFERENCE_KEY = "image.oci.reference"
"""The instance key that names the image which updates follow."""
DIGEST = r"sha256:[0-9a-f]{64}"
_HUB_ALIASES = ("index.docker.io", "registry-1.docker.io")
_REGISTRY = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?(:(?P<port>[1-9][0-9]{0,4}))?")
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_NAME = re.compile(rf"({_COMPONENT}(?:/{_COMPONENT})*)(?::(\w[\w.-]{{0,127}}))?(?:@({DIGEST}))?", re.ASCII)
_MAX_NAME = 500


def _is_registry(text: str) -> bool:
    """Return whether the first component of a reference names a registry, and not a user of Docker Hub."""
    return "." in text or ":" in text or text == "localhost"


def registry_name(text: str) -> str:
    """Return the canonical form of a registry's HOST[:PORT], or raise InvalidSetting."""
    name = text.lower()
    match = _REGISTRY.fullmatch(name)
    if not match or not _is_registry(name) or int(match["port"] or 0) >= 1 << 16:
        # The text is not quoted, because it may contain a password.
        raise InvalidSetting("Invalid registry: give a host name with a dot or a port, such as ghcr.io or images:5000")
    return DOCKER_HUB if name in _HUB_ALIASES else name


@dataclass(frozen=True)
class Reference:
    """An image in a registry. It has a tag, a digest or both, in which case the digest decides."""

    registry: str
    repository: str
    tag: str = ""
    digest: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse [REGISTRY/]REPOSITORY[:TAG][@DIGEST], or raise InvalidSetting."""
        first, slash, rest = text.partition("/")
        return cls.in_registry(first, rest) if slash and _is_registry(first) else cls.in_registry(DOCKER_HUB, text)

    @classmethod
    def in_registry(cls, registry: str, name: str) -> Self:
        """Parse REPOSITORY[:TAG][@DIGEST], or raise InvalidSetting."""
        registry = registry_name(registry)
        if len(name) > _MAX_NAME or not (match := _NAME.fullmatch(name)):
            raise InvalidSetting(
                "Invalid image reference: write REPOSITORY[:TAG] or REPOSITORY@sha256:DIGEST, with a repository in "
                "lower case"
            )
        repository, tag, digest = match.groups("")
        if registry == DOCKER_HUB and "/" not in repository:
            repository = f"library/{repository}"
        return cls(registry, repository, tag if tag or digest else "latest", digest)

    @property
    def name(self) -> str:
        """The reference without its registry."""
        return f"{self.repository}{self.tag and ':'}{self.tag}{self.digest and '@'}{self.digest}"

    def at(self, digest: str) -> "Reference":
        """Return the reference to a digest in the same repository."""
        return Reference(self.registry, self.repository, digest=digest)

    def __str__(self) -> str:
        return f"{self.registry}/{self.name}"
