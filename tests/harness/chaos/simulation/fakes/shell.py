"""The shell of a simulated container, which knows only the commands of the workload. Each write is synced."""

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path

from tests.harness.chaos.simulation import disk
from tests.harness.chaos.simulation.world import world

_BALLAST_SIZE = 16


class _Failed(Exception):
    """A command has exited with status 1."""


class Shell:
    """Runs one script.

    Args:
        mounts: A descriptor of each mounted directory, by its path in the container.
        first_id: The host's ID for root in the container. The root file system has an ID-mapped mount instead.
    """

    def __init__(self, mounts: Mapping[str, int], first_id: int) -> None:
        self._mounts = mounts
        self._first_id = first_id
        self._directory = "/"
        self._output: list[str] = []

    def run(self, script: str) -> tuple[int, bytes]:
        """Run a script as `sh -e` would, and return its exit status and output."""
        status = 0
        try:
            while script:
                script = self._run_first_command(script).removeprefix("; ")
        except (_Failed, OSError):
            status = 1
        return status, "".join(f"{line}\n" for line in self._output).encode()

    def _run_first_command(self, script: str) -> str:
        """Run the first command of a script, and return the rest."""
        for pattern, command in _COMMANDS.items():
            if match := re.match(f"(?:{pattern})(?=; |$)", script):
                command(self, *match.groups())
                return script[match.end() :]
        return world.lack_fake(f"the guest's command {script}")

    def _on_host(self, path: str) -> Path:
        if path in self._mounts:
            return Path(f"/proc/self/fd/{self._mounts[path]}")
        return Path(f"/proc/self/fd/{self._mounts['/']}{path}")

    @property
    def _here(self) -> Path:
        return self._on_host(self._directory)

    @property
    def _id_offset(self) -> int:
        return self._first_id if self._directory in self._mounts else 0

    def _sync(self) -> None:
        disk.sync(self._here.resolve(), whole_file_system=True)

    def _check_mounted(self, path: str) -> None:
        if path not in self._mounts:
            raise _Failed

    def _make_directory(self, path: str) -> None:
        self._on_host(path).mkdir(exist_ok=True)

    def _change_directory(self, path: str) -> None:
        self._directory = path

    def _list(self, path: str) -> None:
        self._output += sorted(file.name for file in self._on_host(path).glob("*"))

    def _list_owners(self) -> None:
        for file in sorted(self._here.glob("m*")):
            status = file.stat()
            self._output.append(f"{file.name}:{status.st_uid - self._id_offset}:{status.st_gid - self._id_offset}")

    def _write_ballast(self) -> None:
        (self._here / "ballast").write_bytes(os.urandom(_BALLAST_SIZE))
        os.chown(self._here / "ballast", self._id_offset, self._id_offset)

    def _write_marker(self, name: str, size: str, uid: str, gid: str) -> None:
        new = self._here / f".{name}"
        new.write_text((f"{name}\n" * int(size))[: int(size)])
        os.chown(new, int(uid) + self._id_offset, int(gid) + self._id_offset)
        new.rename(self._here / name)
        self._sync()

    def _remove(self, name: str) -> None:
        (self._here / name).unlink()
        self._sync()

    def _damage_volumes(self) -> None:
        for path in (path for path in self._mounts if path != "/"):
            self._change_directory(path)
            for file in self._here.glob("m*"):
                file.unlink()
            (self._here / "mjunk").write_text("\n")
            self._sync()

    def _fail(self) -> None:
        raise _Failed

    def _succeed(self) -> None:
        pass


_COMMANDS: dict[str, Callable[..., None]] = {
    r"grep -q ' (\S+) ' /proc/mounts": Shell._check_mounted,
    r"mkdir -p (\S+)": Shell._make_directory,
    r"cd (\S+)": Shell._change_directory,
    r"ls (\S+) \|\| true": Shell._list,
    r"stat -c %n:%u:%g m\* 2> /dev/null \|\| true": Shell._list_owners,
    r"head -c \d+ /dev/urandom > ballast": Shell._write_ballast,
    r"yes (\w+) \| head -c (\d+) > \S+ chown (\d+):(\d+) \S+ mv \S+ \w+": Shell._write_marker,
    r"rm (\w+)": Shell._remove,
    r"for d in /mnt/d\*; do rm .*; done": Shell._damage_volumes,
    r"exit 1": Shell._fail,
    r"sleep 1|true": Shell._succeed,
}
"""The method for each command, by a regular expression whose groups are the arguments."""
