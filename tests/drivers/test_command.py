"""Error messages of failed external commands."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """A file system of 64 KiB."""
    directory = tmp_path / "small"
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "none", directory], check=True)
    yield directory
    subprocess.run(["umount", directory], check=True)


async def test_enospc_is_reported_in_one_line(tmp_path: Path, small: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "large").write_bytes(b"x" * (1 << 20))
    with pytest.raises(DriverError, match=r"^rsync failed: No space left on device: free up disk space$"):
        await fsutil.copy(source, small)


async def test_captured_stderr_is_bounded() -> None:
    """rsync repeats whatever the remote server sends it."""
    script = "head -c 20M /dev/zero >&2; echo reason >&2; stat -Lc %s /dev/stderr; exit 1"
    with pytest.raises(DriverError, match="^talking failed: .*reason$"):
        async with command.running("sh", "-c", script, name="talking", stdout=subprocess.PIPE) as tool:
            assert tool.stdout is not None and int(await tool.stdout.receive_some()) < 1 << 20


async def test_error_includes_tail_of_stderr() -> None:
    with pytest.raises(DriverError, match="\n99999\n100000$"):
        async with command.running("sh", "-c", "seq 100000 >&2; exit 1", name="counting"):
            pass
