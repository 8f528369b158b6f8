"""Apply the layers of an OCI image with umoci, in the sandbox."""

import hashlib
from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError

_MEDIA_TYPE = "application/vnd.oci.image"
_REFUSE_ESCAPES = r"""
for layer; do
    if name=$(tar -Ptf - <"/layout/blobs/sha256/$layer" | grep -m1 -E '(^|/)\.\.(/|$)'); then
        printf 'a layer has the path "%.200s", which escapes its directory' "$name"
        exit 1
    fi
done
"""
"""umoci would silently put such a file elsewhere in the image. It also resolves symlinks within the image."""
_UNPACK = r"umoci raw unpack --image /layout:image /volume/rootfs && find /volume \( -type b -o -type c \) -delete"


async def unpack(layers: Path, digests: Sequence[str], layout: Path, volume: Path) -> None:
    """Create `volume`/rootfs from an image's layers, without device nodes.

    Args:
        layers: Directory with the uncompressed layers, named by their hashes.
        digests: The layers' digests, the lowest first.
        layout: A new directory, to which the layers are moved.
        volume: An empty directory.

    Raises:
        DriverError: A layer is missing or invalid, or has a path with `..`.
    """
    hashes = [digest.removeprefix("sha256:") for digest in digests]
    await trio.to_thread.run_sync(_write_layout, layers, hashes, layout)
    async with sandbox.running(
        *("sh", "-c", _REFUSE_ESCAPES + _UNPACK, "sh", *set(hashes)),
        name="unpacking",
        reads={"/layout": layout},
        writes={"/volume": volume},
        memory=sandbox.TAR_MEMORY,
    ):
        pass


def _write_layout(layers: Path, hashes: Sequence[str], layout: Path) -> None:
    """Arrange layers as the OCI image layout that umoci reads, with the tag `image`. Blocks."""
    blobs = layout / "blobs/sha256"
    blobs.mkdir(parents=True)

    def describe(kind: str, path: Path) -> dict[str, object]:
        return {"mediaType": f"{_MEDIA_TYPE}.{kind}", "digest": f"sha256:{path.name}", "size": path.lstat().st_size}

    def add(kind: str, **document: object) -> dict[str, object]:
        data = msgspec.json.encode(document)
        path = blobs / hashlib.sha256(data).hexdigest()
        path.write_bytes(data)
        return describe(f"{kind}.v1+json", path)

    try:
        descriptors = [describe("layer.v1.tar", layers / name) for name in hashes]
    except FileNotFoundError:
        raise DriverError(
            "a layer is truncated or damaged: its digest does not match the image's configuration"
        ) from None
    config = add(
        "config",
        os="linux",
        rootfs={"type": "layers", "diff_ids": [descriptor["digest"] for descriptor in descriptors]},
    )
    manifest = add("manifest", schemaVersion=2, config=config, layers=descriptors)
    manifest["annotations"] = {"org.opencontainers.image.ref.name": "image"}
    (layout / "index.json").write_bytes(msgspec.json.encode({"schemaVersion": 2, "manifests": [manifest]}))
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    for name in set(hashes):  # Last, because they come from the sandbox and could be symlinks.
        (layers / name).rename(blobs / name)
