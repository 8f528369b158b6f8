"""The daemon's side of the fence: start its process, set the deadline and register containers and addresses."""

import fcntl
import hashlib
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.fence import process
from lxdnode.drivers.fence.process import ADDRESSES, ARMED, DEADLINE, FENCED, PROCESS
from lxdnode.drivers.linux.timeouts import scaled_timeout

_RUNTIME = Path("/run/lxd-node-fence")
"""Not in the state directory, whose disk may hang or be full."""
_START_TIMEOUT = 5.0


class Watchdog(NamedTuple):
    """The watchdog device that the fence feeds, and its timeout in seconds. Without one, they are "" and 0."""

    path: str
    timeout: int


class Fence:
    """The fence of the member whose state directory is `state`. Methods take container IDs, and raise OSError."""

    def __init__(self, state: Path) -> None:
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()  # A deadline is meaningless after a reboot.
        self.directory = _RUNTIME / hashlib.sha256(boot + bytes(state.resolve())).hexdigest()[:32]

    @property
    def announcements(self) -> Path:
        """A directory for this boot's external addresses, with or without a lease. `stop` leaves it alone."""
        return self.directory.with_suffix(".addresses")

    def running(self) -> Watchdog | None:
        """Return the watchdog of the running fence process, or None if no such process runs."""
        try:
            with (self.directory / PROCESS).open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    timeout, _, path = file.read().partition(" ")
                    return Watchdog(path, int(timeout))
        except FileNotFoundError:
            pass
        return None

    async def start(self, watchdog: str) -> None:
        """Start the fence process, which outlives the daemon. One that is already running then exits.

        Args:
            watchdog: Path of the watchdog device to feed, or "".

        Raises:
            DriverError: The process did not start, or cannot use the watchdog.
        """
        for directory in (_RUNTIME, self.directory, self.directory / ARMED, self.directory / FENCED):
            directory.mkdir(mode=0o700, exist_ok=True)
        command = (sys.executable, "-I", "-S", process.__file__, self.directory, watchdog)
        await run(*command, timeout=scaled_timeout(_START_TIMEOUT), is_service=True, name="Starting the fence")

    def stop(self) -> None:
        """Make the fence process exit without killing anything, and stop its watchdog."""
        (self.directory / PROCESS).unlink(missing_ok=True)
        shutil.rmtree(self.directory, ignore_errors=True)

    @property
    def deadline(self) -> float:
        """The end of the lease by `process.now`, or 0 if there is none."""
        return process.read_deadline(self.directory)

    async def set_deadline(self, deadline: float) -> None:
        """Change the end of the lease. If the previous one has passed, its containers are fenced first."""
        if self.deadline <= process.now():  # The fence process has done so, unless it was killed.
            await trio.to_thread.run_sync(process.fence_all, self.directory)
        self._write(self.directory / DEADLINE, repr(deadline))

    def arm(self, id: str, cgroup: str) -> Path:
        """Have the processes in a cgroup killed at the deadline, and return a file that exists until then."""
        (self.directory / FENCED / id).unlink(missing_ok=True)
        self._write(file := self.directory / ARMED / id, cgroup)
        return file

    def kill(self, id: str, cgroup: str) -> None:
        """Have one container fenced in the next pass, as if the deadline had passed."""
        self._write(self.directory / FENCED / id, cgroup)
        (self.directory / ARMED / id).unlink(missing_ok=True)

    def disarm(self, id: str) -> None:
        """Forget a container, whether it is armed or fenced."""
        for name in (ARMED, FENCED):
            (self.directory / name / id).unlink(missing_ok=True)

    def arm_address(self, address: str, withdrawal: bytes) -> None:
        """Have rtnetlink requests sent at the deadline, and then repeatedly until the lease is renewed."""
        self._write(self.directory / ADDRESSES / address, withdrawal)

    def disarm_address(self, address: str) -> None:
        """Forget an external address."""
        (self.directory / ADDRESSES / address).unlink(missing_ok=True)

    def addresses(self) -> set[str]:
        """Return the external addresses that are armed."""
        return self._names(ADDRESSES)

    def registered(self) -> set[str]:
        """Return the IDs of the containers that are armed or fenced."""
        return self._names(ARMED) | self._names(FENCED)  # In this order, because files move from the first.

    def fenced(self) -> set[str]:
        """Return the IDs of the containers that were killed and have not been armed again."""
        return self._names(FENCED)

    def _names(self, kind: str) -> set[str]:
        return {file.name for file in self.directory.glob(f"{kind}/*")}

    def _write(self, file: Path, content: str | bytes) -> None:
        new = self.directory / ".new"
        new.write_bytes(content.encode() if isinstance(content, str) else content)
        new.rename(file)
