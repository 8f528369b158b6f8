"""Crash fixture that simulates a power loss during or immediately after an operation."""

import os
import shutil
import signal
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from tests.harness.crash.fixture import CrashFixture, Scenario
from tests.harness.crash.lossy_disk import LossyDisk
from tests.harness.crash.points import END, CrashPoint, has_died
from tests.harness.crash.state_snapshot import container_cgroups
from tests.harness.daemons import processes_of, within
from tests.harness.namespaces import run

_SIZE = "4G"
_THAWED = {"freezer.state": "THAWED", "cgroup.freeze": "0"}
"""Freezer file and value, for cgroup v1 and v2, that thaw processes so that they can be killed."""


class PowerLossFixture(CrashFixture):
    """A crash fixture whose state directory is on a disk that loses unsynced writes.

    Power is cut after each operation or, with `at_lines`, before each traced source line.
    """

    def __init__(
        self,
        directory: Path,
        prefix: str,
        works: Mapping[str, Scenario],
        driver: str = "dir",
        *,
        at_lines: bool = False,
    ) -> None:
        super().__init__(directory, prefix, works, driver)
        self._at_lines = at_lines
        self._disk = LossyDisk(self.server.directory, _SIZE)

    def set_up(self) -> None:
        self._disk.create()
        super().set_up()

    def close(self) -> None:
        super().close()
        self._disk.unmount()

    def record(self) -> list[CrashPoint]:
        """Return the crash points. "freeze" is skipped: a frozen container restarts as running after a power loss."""
        if self._at_lines:
            return super().record()
        return [CrashPoint(name, "power", END) for name in self.works if name != "freeze"]

    def mark(self, text: str) -> None:
        """Write the marker file and sync it, because only synced writes survive."""
        super().mark(text)
        run("sync", "--file-system", str(self.server.mounted / "storage-pools/default/containers" / self.name))

    def _restart_if_crashed(self, death: CrashPoint) -> bool:
        died = death.line == END or has_died(self.server)
        self._cut_power()
        return died

    def _cut_power(self) -> None:
        """Simulate a power loss and reboot, dropping all processes, mounts, links, cgroups and temporary files."""
        pools = {loop for loop, file in _loops().items() if file.startswith(f"{self.server.directory}/")}
        self.server.kill()
        self._disk.freeze()
        _kill(processes_of(self.server.directory))
        self.halt()
        self._disk.unmount()
        within(30, "no pool is in use", lambda: not pools & _loops().keys())
        within(30, "the cgroups are removed", self._remove_cgroups)
        for path in Path(self.server.extra["TMPDIR"]).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self._disk.thaw()
        self.boot()

    def _remove_cgroups(self) -> bool:
        result = [
            Path(directory) for top in container_cgroups(self.prefix) for directory, *_ in os.walk(top, topdown=False)
        ]
        for name, text in _THAWED.items():
            for directory in result:
                if (directory / name).exists():
                    (directory / name).write_text(text)
        for directory in result:
            _kill(map(int, (directory / "cgroup.procs").read_text().split()))
        for directory in result:
            directory.rmdir()
        return True


def _loops() -> dict[tuple[str, str], str]:
    """Map (loop device, backing inode) to the backing file's path, which is valid while it is mounted."""
    lines = run("losetup", "--list", "--noheadings", "--output", "NAME,BACK-INO,BACK-FILE").splitlines()
    rows = [line.split(maxsplit=2) for line in lines]
    return {(row[0], row[1]): row[2] for row in rows if len(row) == 3}  # Another test's device may be detaching.


def _kill(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
