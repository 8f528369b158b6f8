"""Debian's docker-registry with TLS and a password, on the switch of a test's servers."""

import json
import string
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.harness.certificates import authority, issued
from tests.harness.daemons import Daemon
from tests.harness.namespaces import Host, run
from tests.harness.oci_images import OciImage, digest_of
from tests.harness.offsite_servers import SECRET, TargetServer
from tests.harness.servers import host_of

USERNAME = "alice"
PASSWORD = SECRET
_BCRYPT = "$2y$04$abcdefghijklmnopqrstuuLkMSwuqycR/wH12Qno3BOdOImt7u22C"
_OCI = "application/vnd.oci.image"
_DOCKER = "application/vnd.docker"


@dataclass
class Registry:
    """A running registry. Images are written straight into its storage, which is fast and accepts damaged ones.

    Attributes:
        certificate: The PEM certificate of its authority.
    """

    process: TargetServer
    certificate: str

    @property
    def address(self) -> str:
        """HOST:PORT, with which a reference begins."""
        return self.process.location

    def login(self, member: Daemon, project: str = "default") -> None:
        """Store the credentials and the certificate in a project."""
        body = {"username": USERNAME, "password": PASSWORD, "certificate": self.certificate}
        member.put(f"/1.0/registries/{self.address}?project={project}", body)

    def source(self, name: str) -> dict[str, str]:
        """Return the `source` of a request for the image REPOSITORY:TAG or REPOSITORY@DIGEST."""
        return {"type": "image", "mode": "pull", "protocol": "oci", "server": f"https://{self.address}", "alias": name}

    def push(self, name: str, image: OciImage, *, docker: bool = False) -> str:
        """Point REPOSITORY:TAG to an image, in OCI's format or Docker's, and return the digest of its manifest."""
        return self._tag(name, self._manifest(name, image, docker))

    def push_index(self, name: str, *images: OciImage) -> str:
        """Point REPOSITORY:TAG to an index of images for several architectures, and return its digest."""
        manifests = [
            self._manifest(name, image, False) | {"platform": {"os": "linux", "architecture": image.architecture}}
            for image in images
        ]
        return self._tag(name, self._revision(name, f"{_OCI}.index.v1+json", manifests=manifests))

    def blob_path(self, digest: str) -> Path:
        """Return the file of a layer, configuration or manifest."""
        value = digest.removeprefix("sha256:")
        return self.process.repository / "blobs/sha256" / value[:2] / value / "data"

    def _manifest(self, name: str, image: OciImage, docker: bool) -> dict[str, Any]:
        kind = f"{_DOCKER}.distribution.manifest.v2+json" if docker else f"{_OCI}.manifest.v1+json"
        config = f"{_DOCKER}.container.image.v1+json" if docker else f"{_OCI}.config.v1+json"
        layer = f"{_DOCKER}.image.rootfs.diff.tar." if docker else f"{_OCI}.layer.v1.tar+"
        layers = [self._blob(name, layer + image_layer.compression, image_layer.blob) for image_layer in image.layers]
        return self._revision(name, kind, config=self._blob(name, config, image.config_blob), layers=layers)

    def _revision(self, name: str, kind: str, **fields: object) -> dict[str, Any]:
        data = json.dumps({"schemaVersion": 2, "mediaType": kind, **fields}).encode()
        return self._blob(name, kind, data, "_manifests/revisions")

    def _blob(self, name: str, kind: str, data: bytes, links: str = "_layers") -> dict[str, Any]:
        digest = digest_of(data)
        if not self.blob_path(digest).exists():
            _write(self.blob_path(digest), data)
        self._link(name, f"{links}/{digest.replace(':', '/')}", digest)
        return {"mediaType": kind, "digest": digest, "size": len(data)}

    def _tag(self, name: str, descriptor: dict[str, Any]) -> str:
        self._link(name, f"_manifests/tags/{name.partition(':')[2] or 'latest'}/current", descriptor["digest"])
        return str(descriptor["digest"])

    def _link(self, name: str, path: str, digest: str) -> None:
        _write(self.process.repository / "repositories" / name.partition(":")[0] / path / "link", digest.encode())


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_bytes(data)
    path.with_suffix(".new").rename(path)


@contextmanager
def running_registry(directory: Path, member: Daemon, port: int = 5000, **settings: object) -> Iterator[Registry]:
    """Run a registry at address 250 of a member's switch, and log the default project in.

    Args:
        settings: Sections of the registry's configuration to add or replace.
    """
    near = host_of(member)
    host = Host(f"{near.namespace.rstrip(string.digits)}sw", f"{near.address.rpartition('.')[0]}.250")
    run("ip", "-n", host.namespace, "addr", "replace", f"{host.address}/24", "dev", "switch")
    signer = authority()
    pair = issued(signer, host.address)
    address = f"{host.address}:{port}"
    config = {
        "version": "0.1",
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(directory)}},
        "auth": {"htpasswd": {"realm": "test", "path": f"{directory}/users"}},
        "http": {"addr": address, "tls": {"certificate": f"{directory}/cert", "key": f"{directory}/key"}},
        **settings,
    }
    files = {"cert": pair.certificate, "key": pair.key, "users": f"{USERNAME}:{_BCRYPT}", "config": json.dumps(config)}
    for name, text in files.items():
        _write(directory / name, text.encode())
    argv = ["docker-registry", "serve", f"{directory}/config"]
    with TargetServer(host, port, argv, address, directory / "docker/registry/v2").running() as process:
        registry = Registry(process, signer.certificate)
        registry.login(member)
        yield registry
