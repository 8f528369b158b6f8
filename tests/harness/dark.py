"""A server on which operations on containers are tried while its power is cut: also at the moment at which one has just
succeeded.

Owns what a host loses with its power; what must hold afterwards is `ground.py`'s, and what of the disk is lost
`power.py`'s."""

import os
import shutil
import signal
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from tests.harness.daemons import processes_of, unhurried, within
from tests.harness.deaths import END, Death, has_died
from tests.harness.ground import Ground, Work
from tests.harness.namespaces import run
from tests.harness.power import Disk
from tests.harness.scene import groups

_SIZE = "4G"
_THAWED = {"freezer.state": "THAWED", "cgroup.freeze": "0"}
"""What lets the processes of a control group die, in the file of either version."""


class Dark(Ground):
    """Its state directory is a disk of its own. Its power is cut after each operation, or before lines of ours
    (`at_lines`)."""

    def __init__(
        self, directory: Path, prefix: str, works: Mapping[str, Work], driver: str = "dir", *, at_lines: bool = False
    ) -> None:
        super().__init__(directory, prefix, works, driver)
        self._at_lines = at_lines
        self._disk = Disk(self.server.directory, _SIZE)

    def found(self) -> None:
        self._disk.make()
        super().found()

    def close(self) -> None:
        super().close()
        self._disk.unmount()

    def record(self) -> list[Death]:
        """A container that was frozen runs after a power cut, since it starts anew: that one is left out."""
        if self._at_lines:
            return super().record()
        return [Death(name, "power", END) for name in self.works if name != "freeze"]

    def mark(self, text: str) -> None:
        """A file that is written into a container is on the disk when somebody syncs it, as everywhere."""
        super().mark(text)
        run("sync", "--file-system", str(self.server.mounted / "storage-pools/default/containers" / self.name))

    def _take_death(self, death: Death) -> bool:
        died = death.line == END or has_died(self.server)
        self._cut_power()
        return died

    def _cut_power(self) -> None:
        """Without power there are no processes, mounts, links and control groups, and no temporary files."""
        pools = {loop for loop, file in _loops().items() if file.startswith(f"{self.server.directory}/")}
        self.server.kill()
        self._disk.freeze()
        _kill(processes_of(self.server.directory))
        self.halt()
        self._disk.unmount()
        within(unhurried(20), "no pool is in use", lambda: not pools & _loops().keys())
        within(unhurried(20), "no control groups", self._remove_groups)
        for path in Path(self.server.extra["TMPDIR"]).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self._disk.thaw()
        self.boot()

    def _remove_groups(self) -> bool:
        found = [Path(folder) for top in groups(self.prefix) for folder, *_ in os.walk(top, topdown=False)]
        for name, text in _THAWED.items():
            for folder in found:
                if (folder / name).exists():
                    (folder / name).write_text(text)
        for folder in found:
            _kill(map(int, (folder / "cgroup.procs").read_text().split()))
        for folder in found:
            folder.rmdir()
        return True


def _loops() -> dict[tuple[str, str], str]:
    """The loop devices, with the inodes of their files, and the paths of these as long as they are mounted."""
    lines = run("losetup", "--list", "--noheadings", "--output", "NAME,BACK-INO,BACK-FILE").splitlines()
    rows = [line.split(maxsplit=2) for line in lines]
    return {(row[0], row[1]): row[2] for row in rows if len(row) == 3}  # That of another test may be going just now.


def _kill(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
