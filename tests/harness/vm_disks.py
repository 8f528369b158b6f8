"""Disks and images of virtual machines that hold data but no operating system."""

import io
import random
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path

from tests.harness.daemons import Daemon

MIB = 1 << 20
METADATA = b"architecture: x86_64\ncreation_date: 1700000000\nproperties: {os: blank}\n"


def root_image(server: Daemon, name: str, pool: str = "default") -> Path:
    """Return the disk of an instance with a qualified name."""
    return server.mounted / "storage-pools" / pool / "containers" / name / "root.img"


def write_at(disk: Path, offset: int, data: bytes) -> None:
    with disk.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def raw_disk(path: Path, size: int = 16 * MIB, seed: int = 0) -> Path:
    """Create a sparse disk with the signature of a partition table and two areas of data."""
    with path.open("wb") as file:
        file.truncate(size)
    write_at(path, 0, b"\xfa\xf4".ljust(510, b"\0") + b"\x55\xaa")  # A BIOS that boots it halts the CPU.
    for offset in (MIB, size - 2 * MIB):
        write_at(path, offset, random.Random(seed + offset).randbytes(MIB // 2))
    return path


def qemu_img(*argv: str | Path) -> None:
    subprocess.run(["qemu-img", *argv], check=True)


def converted(raw: Path, kind: str = "qcow2", *options: str) -> Path:
    """Return a copy of a raw disk in another format."""
    path = raw.with_suffix(f".{kind}")
    qemu_img("convert", "-f", "raw", "-O", kind, *options, raw, path)
    return path


def tarball(files: Mapping[str, bytes | tuple[bytes, str]]) -> bytes:
    """Return a compressed tarball. A value is a file's contents, or a type of `tarfile` and the target of a link."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz", compresslevel=1) as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            if isinstance(content, bytes):
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
            else:
                member.type, member.linkname = content
                archive.addfile(member)
    return out.getvalue()


def unified_image(qcow2: Path) -> bytes:
    return tarball({"metadata.yaml": METADATA, "rootfs.img": qcow2.read_bytes()})


def check_disk(disk: Path, expected: Path, size: int = 0) -> None:
    """Check that a disk is sparse, and has the contents of a raw one followed by zeros up to `size`."""
    qemu_img("compare", "-U", "-f", "raw", "-F", "raw", disk, expected)
    assert disk.stat().st_size == (size or expected.stat().st_size)
    assert disk.stat().st_blocks * 512 < 4 * MIB
