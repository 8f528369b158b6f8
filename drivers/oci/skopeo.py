"""Read images from registries and archives with skopeo, in the sandbox."""

import hashlib
import os
import re
import shutil
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.images.unpack import detect
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.oci.manifests import ConfigFile, Manifest, best_platform, decode
from lxdnode.drivers.oci.reference import Reference

_MAX_DOCUMENT = 4 << 20
"""Maximum bytes of a manifest or a configuration file, as in skopeo."""
_INSPECT_TIMEOUT = 60.0
_ARCHIVE_MARKERS = {"docker-archive": "manifest.json", "oci-archive": "oci-layout"}
"""A file that identifies each format. Recent versions of `docker save` write both."""
_FATAL = re.compile(r'level=fatal msg="(.*)"')
_REMEDIES = {
    "unauthorized|denied|invalid username|authentication required": (
        "Check the name, and store credentials with lxd-node registry login"
    ),
    "x509": "Give the certificate of the registry's authority to lxd-node registry login --ca-file",
    "manifest unknown|name unknown": "Check the repository, and the tag or digest",
    "(?i)digest did not match|unexpected EOF|size mismatch|gzip:|flate:": "A layer is truncated or damaged",
}


def missing_programs() -> list[str]:
    """Return the programs for OCI images that are not installed. Their packages have the same names."""
    return [name for name in ("skopeo", "umoci") if not shutil.which(name, path=sandbox.PATH)]


async def archive_format(archive: Path) -> str:
    """Return skopeo's name for the format of a tarball, or "" if it is neither Docker's nor OCI's."""
    script = 'tar "$0" -tf /archive | grep -qxF -e "$1" -e "./$1"'
    for name, marker in _ARCHIVE_MARKERS.items():
        with suppress(DriverError):
            kind = detect(archive)
            await sandbox.run("sh", "-c", script, kind.tar, marker, reads={"/archive": archive}, memory=kind.memory)
            return name
    return ""


@dataclass(frozen=True)
class Access:
    """How to reach a registry. `certificate` has PEM certificates to trust in addition to the system's."""

    registry: str
    network: sandbox.Network
    username: str = ""
    password: str = field(default="", repr=False)
    certificate: str = ""

    @property
    def token(self) -> str:
        """The credentials as in HTTP's basic authentication."""
        return b64encode(f"{self.username}:{self.password}".encode()).decode()


class Skopeo:
    """Fetches one image into `layers`, below an empty directory. Methods raise DriverError."""

    def __init__(self, directory: Path, access: Access | None = None) -> None:
        """Prepare the directory. Without `access`, skopeo has no network."""
        if missing := " ".join(missing_programs()):
            raise DriverError(f"a program for OCI images is missing on this server. Run: apt install {missing}")
        self.directory = directory
        self.layers = directory / "layers"
        self._access = access
        self._reads = {"/certificates": directory / "certificates"}
        self._writes = {"/layers": self.layers, "/var/tmp": directory / "tmp"}
        for path in (self._reads | self._writes).values():
            path.mkdir(parents=True)
        if access and access.certificate:
            (directory / "certificates/ca.crt").write_text(access.certificate)

    async def resolve(self, reference: Reference) -> tuple[str, int]:
        """Return the digest of an image's manifest for this host, and the bytes of its compressed layers."""
        digest, manifest = await self._manifest(reference)
        if manifest.manifests:
            platforms = [listed.platform for listed in manifest.manifests]
            chosen = manifest.manifests[platforms.index(best_platform(*platforms))]
            digest, manifest = await self._manifest(reference.at(chosen.digest))
        if not manifest.layers:
            raise DriverError("it is not a container image in the format of OCI or of Docker's schema 2")
        return digest, sum({layer.digest: layer.size for layer in manifest.layers}.values())

    async def _manifest(self, reference: Reference) -> tuple[str, Manifest]:
        data = await self._inspect(f"docker://{reference.at(reference.digest) if reference.digest else reference}")
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        if reference.digest not in ("", digest):
            raise DriverError(f"the registry sent a manifest with the digest {digest} instead of {reference.digest}")
        return digest, await compute(decode, data, Manifest)

    def add_archive(self, archive: Path, kind: str) -> str:
        """Let skopeo read a file whose `archive_format` is `kind`, and return its name for `copy`."""
        self._reads["/archive"] = archive
        return f"{kind}:/archive"

    async def copy(self, source: str) -> ConfigFile:
        """Verify and decompress an image's layers into files named by their hashes, and return its configuration.

        An OCI layout as the target would lose Docker's HEALTHCHECK, and keep zstd layers, which umoci 0.4 cannot read.

        Args:
            source: `docker://REFERENCE`, or the result of `add_archive`.
        """
        await self._decompress_archive()
        options = ("--quiet", "--src-cert-dir=/certificates", "--dest-decompress", "--remove-signatures")
        await self._run("copy", *options, source, "dir:/layers")
        return await compute(decode, await self._inspect("--config", "dir:/layers"), ConfigFile)

    async def _decompress_archive(self) -> None:
        """Replace a gzip archive with a plain one, because Debian 12's skopeo misreads it."""
        archive = self._reads.get("/archive")
        if archive and detect(archive).extension == ".tar.gz":
            plain = self.directory / "archive"
            async with await trio.open_file(plain, "xb") as file:
                await sandbox.run("gzip", "-dc", "/archive", reads=self._reads, stdout=file.fileno())
            self._reads["/archive"] = plain

    async def _inspect(self, *arguments: str) -> bytes:
        with _memory_file() as output, trio.move_on_after(scaled_timeout(_INSPECT_TIMEOUT)):
            await self._run("inspect", "--raw", "--cert-dir=/certificates", *arguments, stdout=output)
            return os.pread(output, _MAX_DOCUMENT, 0)
        raise DriverError(f"the registry has not answered within {_INSPECT_TIMEOUT:g} s")

    async def _run(self, command: str, *arguments: str, stdout: int | None = None) -> None:
        access = self._access
        logins = {access.registry: {"auth": access.token}} if access and access.username else {}
        try:
            with _memory_file(msgspec.json.encode({"auths": logins})) as credentials:
                async with sandbox.running(
                    *("skopeo", "--insecure-policy", command, f"--authfile=/proc/self/fd/{credentials}", *arguments),
                    name="skopeo",
                    reads=self._reads,
                    writes=self._writes,
                    stdout=stdout,
                    pass_fds=[credentials],
                    network=access.network if access else None,
                ):
                    pass
        except DriverError as error:
            raise DriverError(self._explain(str(error))) from None

    def _explain(self, output: str) -> str:
        """Return skopeo's error with a remedy, and without credentials that a registry has quoted."""
        message = re.sub(r'\\+"', '"', match[1]) if (match := _FATAL.search(output)) else output
        if self._access and self._access.password:
            message = message.replace(self._access.token, "(hidden)").replace(self._access.password, "(hidden)")
        remedy = next((text for pattern, text in _REMEDIES.items() if re.search(pattern, message)), "")
        return with_remedy(message, remedy)


@contextmanager
def _memory_file(content: bytes = b"") -> Iterator[int]:
    descriptor = os.memfd_create("skopeo")
    try:
        os.pwrite(descriptor, content, 0)
        yield descriptor
    finally:
        os.close(descriptor)
