"""A simplestreams remote with one image, published under a path of the fake HTTPS server."""

import hashlib
import json
from collections.abc import Iterator
from typing import Any

from scripts.lib import busybox
from tests.harness.fakes import https_server

INDEX = b'{"index": {"images": {"datatype": "image-downloads", "path": "images.json", "products": ["x"]}}}'
"""The index of a server whose only list is images.json."""


class SimplestreamsRemote:
    """A simplestreams remote at a new `url`, so that no daemon has cached its index.

    `kind` is "squashfs", "root.tar.xz" or the file type of a single-file image, and each `seed` gives a different
    image. `fingerprint` and `paths` identify the image and its files.
    """

    def __init__(self, site: https_server.HttpsSite, path: str, kind: str = "squashfs", seed: int = 1) -> None:
        self.url = site.url + path
        parts = busybox.assemble(busybox.find_busybox(), padding=1, seed=seed)
        is_unified = "combined" in kind
        files = [busybox.unified(parts)] if is_unified else busybox.split(parts, squashfs=kind == "squashfs")
        self.fingerprint = hashlib.sha256(b"".join(files)).hexdigest()
        self.paths = [f"{path}/images/lxd.tar.xz", f"{path}/images/rootfs"][: len(files)]
        site.files |= dict(zip(self.paths, files, strict=True))
        items = {"meta": item(kind if is_unified else "lxd.tar.xz", "images/lxd.tar.xz", files[0])}
        if not is_unified:
            combined = {"squashfs": "combined_squashfs_sha256", "root.tar.xz": "combined_rootxz_sha256"}[kind]
            items["meta"][combined] = self.fingerprint
            items["root"] = item(kind, "images/rootfs", files[1])
        product = {
            "aliases": "bb/3.8,bb", "arch": "amd64", "os": "Busybox", "release": "3.8", "release_title": "3.8",
            "support_eol": "2030-05-01", "versions": {"20180720_13:00": {"items": items}, "short": {"items": items}},
        }  # fmt: skip
        listed = {"format": "products:1.0", "products": {"bb:3.8:amd64:default": product, "bad": {"arch": "z80"}}}
        entry = {"datatype": "image-downloads", "path": "streams/v1/images.json", "products": ["bb:3.8:amd64:default"]}
        site.files[f"{path}/streams/v1/index.json"] = json.dumps({"index": {"images": entry, "other": {}}}).encode()
        site.files[f"{path}/streams/v1/images.json"] = json.dumps(listed).encode()

    def source(self, **more: str) -> dict[str, str]:
        """Return the `source` object of a request for the image."""
        return {"type": "image", "server": self.url, "protocol": "simplestreams", **more}


def item(kind: str, path: str, content: bytes) -> dict[str, Any]:
    """Return the entry of an index for one file of an image."""
    return {"ftype": kind, "path": path, "size": len(content), "sha256": hashlib.sha256(content).hexdigest()}


def ubuntu_list(releases: int) -> Iterator[bytes]:
    """Yield a list in the format of Ubuntu's. Each release has the alias of its number, 100 builds and 0.4 MB."""
    kinds = "disk1.img lxd.tar.xz manifest ova root.manifest root.tar.xz squashfs squashfs.manifest tar.gz vhd vmdk"
    yield b'{"products": {"": {}'
    for release in range(releases):
        versions = {}
        for serial in (f"{2000 + build // 4}010{1 + build % 4}" for build in range(100)):
            items = {}
            for kind in kinds.split():
                path = f"server/releases/r{release}/release-{serial}/ubuntu-{release}.04-server-cloudimg-amd64.{kind}"
                items[kind] = item(kind, path, path.encode()) | {"md5": "0" * 32}
            for combined in ("disk1-img", "rootxz", "squashfs"):
                fingerprint = hashlib.sha256(f"{release}{serial}{combined}".encode()).hexdigest()
                items["lxd.tar.xz"][f"combined_{combined}_sha256"] = fingerprint
            versions[serial] = {"items": items, "label": "release", "pubname": f"ubuntu-r{release}-amd64-{serial}"}
        product = {"aliases": str(release), "arch": "amd64", "os": "ubuntu", "release": f"r{release}"}
        yield f', "{release}": {json.dumps(product | {"versions": versions}, indent=2)}'.encode()
    yield b"}}"
