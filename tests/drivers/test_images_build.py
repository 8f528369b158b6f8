"""The project's busybox image is reproducible and can be read by the regular image code."""

import gzip
import hashlib
import io
import tarfile
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.unpack import detect, unpack
from scripts.lib import busybox


@pytest.fixture(scope="module")
def parts() -> busybox.Parts:
    try:
        return busybox.assemble(busybox.find_busybox())
    except busybox.NoBusybox as missing:
        pytest.skip(str(missing))


def test_image_build_is_reproducible(parts: busybox.Parts) -> None:
    again = busybox.assemble(busybox.find_busybox())
    assert busybox.unified(parts) == busybox.unified(again)
    assert busybox.split(parts, squashfs=True) == busybox.split(again, squashfs=True)


def test_padding_seed_changes_fingerprint() -> None:
    result = busybox.find_busybox()
    first, second = (
        hashlib.sha256(busybox.unified(busybox.assemble(result, padding=1, seed=seed))).hexdigest() for seed in (1, 2)
    )
    assert first != second


async def test_unified_image_unpacks_with_owners_and_modes(parts: busybox.Parts, tmp_path: Path) -> None:
    image, target = tmp_path / "image", tmp_path / "container"
    image.write_bytes(busybox.unified(parts))
    target.mkdir()
    await unpack(image, target)
    assert (target / "rootfs/sbin/init").stat().st_mode & 0o7777 == 0o755
    assert (target / "rootfs/tmp").stat().st_mode & 0o7777 == 0o1777
    assert (target / "templates/hostname.tpl").read_text() == "{{ container.name }}\n"
    reported = await trio.run_process(["chroot", target / "rootfs", "/bin/sh", "-c", "id -u"],
                          capture_stdout=True)  # fmt: skip
    assert reported.stdout.startswith(b"0\n")


@pytest.mark.parametrize("squashfs", [False, True])
async def test_split_image_unpacks_to_same_tree(parts: busybox.Parts, tmp_path: Path, squashfs: bool) -> None:
    halves = [tmp_path / "metadata", tmp_path / "rootfs"]
    for path, content in zip(halves, busybox.split(parts, squashfs=squashfs), strict=True):
        path.write_bytes(content)
    target = tmp_path / "container"
    target.mkdir()
    await unpack(halves[0], target, rootfs=halves[1])
    assert (await metadata.read(halves[0])).properties["os"] == "Busybox"
    assert (target / "rootfs").stat().st_mode & 0o777 == 0o755
    assert (target / "rootfs/bin/sh").readlink() == Path("/bin/busybox")


@pytest.mark.parametrize(
    ("compress", "extension"),
    [
        (["cat"], ".tar"),
        (["gzip"], ".tar.gz"),
        (["bzip2"], ".tar.bz2"),
        (["xz"], ".tar.xz"),
        (["zstd"], ".tar.zst"),
        (["lzma"], ".tar.lzma"),
    ],
)
async def test_compression_is_detected_from_content(
    parts: busybox.Parts, tmp_path: Path, compress: list[str], extension: str
) -> None:
    image = tmp_path / "image"
    small = busybox.archive([*parts.metadata, busybox.Entry("rootfs")])
    image.write_bytes((await trio.run_process(compress, stdin=small, capture_stdout=True)).stdout)
    assert detect(image).extension == extension
    assert (await metadata.read(image)).architecture
    target = tmp_path / "container"
    target.mkdir()
    await unpack(image, target)


async def test_image_with_dot_slash_paths_is_accepted(parts: busybox.Parts, tmp_path: Path) -> None:
    directory, image, target = tmp_path / "folder", tmp_path / "image", tmp_path / "container"
    directory.mkdir()
    target.mkdir()
    image.write_bytes(busybox.unified(parts))
    await unpack(image, directory)
    await trio.run_process(["tar", "-C", directory, "-cJf", image, "."])
    assert (await metadata.read(image)).architecture
    await unpack(image, target)


async def test_invalid_image_is_rejected_with_lxd_messages(tmp_path: Path) -> None:
    image, target = tmp_path / "image", tmp_path / "container"
    target.mkdir()
    image.write_bytes(b"hello")
    with pytest.raises(DriverError, match="Unsupported compression"):
        await metadata.read(image)
    with pytest.raises(DriverError, match="Unpack failed, Unsupported compression"):
        await unpack(image, target)
    image.write_bytes(busybox.archive([busybox.Entry("metadata.yaml", 0o644, b"x")]))
    with pytest.raises(DriverError, match=f"Image is missing a rootfs: {image}"):
        await unpack(image, target)


async def test_damaged_metadata_tarball_is_rejected(parts: busybox.Parts, tmp_path: Path) -> None:
    plain = busybox.archive(parts.metadata)
    for damaged in (plain[:600], gzip.compress(plain)[:100], gzip.compress(plain)[:-8] + bytes(8)):
        (tmp_path / "image").write_bytes(damaged)
        with pytest.raises(DriverError, match=r"Could not extract image metadata.yaml from tar"):
            await metadata.read(tmp_path / "image")


async def test_oversized_metadata_is_rejected(tmp_path: Path) -> None:
    image = tmp_path / "image"
    image.write_bytes(busybox.archive([busybox.Entry("metadata.yaml", 0o644, b"#" * (2 << 20))]))
    with pytest.raises(DriverError, match=r"Could not extract image metadata.yaml from tar"):
        await metadata.read(image)


async def test_rootfs_symlink_is_not_followed(tmp_path: Path) -> None:
    outside, target = tmp_path / "outside", tmp_path / "container"
    outside.mkdir()
    target.mkdir()
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        link = tarfile.TarInfo("rootfs")
        link.type, link.linkname = tarfile.SYMTYPE, str(outside)
        tar.addfile(link)
    head, root = tmp_path / "metadata", tmp_path / "rootfs"
    head.write_bytes(out.getvalue())
    root.write_bytes(busybox.archive([busybox.Entry("escaped", 0o644, b"x")]))
    with pytest.raises(DriverError, match="Unsupported image format"):
        await unpack(head, target, rootfs=root)
    assert not list(outside.iterdir())
