"""Build and launch malicious images."""

import io
import tarfile
from collections.abc import Iterable
from pathlib import Path

from tests.harness.daemons import Daemon

METADATA = b"architecture: x86_64\ncreation_date: 1\n"


def member(
    name: str, *, content: bytes = b"", link: str = "", kind: bytes = tarfile.REGTYPE
) -> tuple[tarfile.TarInfo, bytes]:
    """Return a tar entry and its content."""
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode, entry.linkname = len(content), 0o755, link
    entry.type = tarfile.SYMTYPE if link else kind
    return entry, content


def tarball(entries: Iterable[tuple[tarfile.TarInfo, bytes]]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for entry, content in entries:
            archive.addfile(entry, io.BytesIO(content))
    return out.getvalue()


def launch(server: Daemon, folder: Path, name: str, *halves: bytes) -> None:
    """Import an image from the given files and create a container from it."""
    for number, half in enumerate(halves):
        (folder / str(number)).write_bytes(half)
    server.lxc("image", "import", *(str(folder / str(number)) for number in range(len(halves))), "--alias", name)
    try:
        server.post("/1.0/containers", {"name": name, "source": {"type": "image", "alias": name}})
    finally:
        server.lxc("image", "delete", name)


def peak_rss(process: Path) -> int:
    """Return the peak RSS of a process in KiB."""
    (line,) = (line for line in (process / "status").read_text().splitlines() if line.startswith("VmHWM:"))
    return int(line.split()[1])
