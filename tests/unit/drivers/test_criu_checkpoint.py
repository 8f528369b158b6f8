"""Validation of untrusted CRIU checkpoints, and extraction of errors from CRIU logs."""

import tracemalloc
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.lxc.checkpoint import log_errors, require_regular_files


def test_checkpoint_of_regular_files_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "core-1.img").write_bytes(b"")
    require_regular_files(tmp_path)


def test_symlinked_or_missing_checkpoint_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "host").mkdir()
    (tmp_path / "host" / "secret").write_text("")
    (tmp_path / "state").symlink_to(tmp_path / "host")
    with pytest.raises(DriverError, match="state is not a regular file"):
        require_regular_files(tmp_path / "state")
    (tmp_path / "linked").mkdir()
    (tmp_path / "linked" / "restore.log").symlink_to(tmp_path / "host" / "secret")
    with pytest.raises(DriverError, match=r"restore\.log is not a regular file"):
        require_regular_files(tmp_path / "linked")
    with pytest.raises(DriverError, match="missing is not a regular file"):
        require_regular_files(tmp_path / "missing")


def test_large_log_is_parsed_in_bounded_memory(tmp_path: Path) -> None:
    """A container with many processes can make CRIU write gigabytes of log."""
    file = tmp_path / "dump.log"
    with open(file, "w") as lines:
        lines.writelines(f"(00.1) 7f{number:08x}-7f{number:08x} (4K) prot 0x1\n" for number in range(200_000))
        lines.write("(00.2) Error (criu/files.c:1): no\n(00.3) Error (criu/cr-dump.c:1): Dumping FAILED.\n")
    tracemalloc.start()
    try:
        result = log_errors(tmp_path / "missing", file)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
    assert result == "(00.2) Error (criu/files.c:1): no\n(00.3) Error (criu/cr-dump.c:1): Dumping FAILED."
