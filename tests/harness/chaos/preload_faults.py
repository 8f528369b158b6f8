"""Inject wall clock skew and fsync failures into a daemon with an LD_PRELOAD library."""

from pathlib import Path

from tests.harness.daemons import Daemon
from tests.harness.namespaces import run

_SOURCE = Path(__file__).with_name("preload_faults.c")


def build(directory: Path) -> Path:
    """Compile the library into `directory` and return its path."""
    library = directory / "interposed.so"
    run("gcc", "-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o", str(library), str(_SOURCE), "-ldl")
    return library


class PreloadFaults:
    """Controls the injected faults of a daemon, which loads the library at its next start."""

    def __init__(self, daemon: Daemon, library: Path) -> None:
        self._faults = Path(f"{daemon.directory}.faults")
        self._faults.mkdir(parents=True)
        daemon.extra |= {"LD_PRELOAD": str(library), "LXD_NODE_TEST_FAULTS": str(self._faults)}

    def set_clock(self, offset: int) -> None:
        """Offset the daemon's wall clock by `offset` seconds. 0 restores it."""
        fresh = self._faults / "clock.new"
        fresh.write_text(str(offset))
        fresh.rename(self._faults / "clock")

    def fail_syncs(self) -> None:
        """Make fsync and fdatasync fail with EIO until `restore_syncs`. Written data stays in the page cache."""
        (self._faults / "syncs").touch()

    def restore_syncs(self) -> None:
        (self._faults / "syncs").unlink(missing_ok=True)
