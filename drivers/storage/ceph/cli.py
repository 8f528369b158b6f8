"""Run `ceph`, `rbd` and `rados` for one OSD pool, with the configured cluster, user and timeouts."""

import errno
import json
from dataclasses import dataclass
from typing import Any

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Resources

_MONITOR_TIMEOUT = 10
"""Seconds to wait for a Ceph monitor."""
COMMAND_TIMEOUT = 300.0
"""Timeout in seconds for short commands. OSDs can be down while the monitors still respond."""
CLIENT_TIMEOUT = 40.0
"""Seconds until Ceph notices that a client is gone."""
_TIMED_OUT = "timed out"
_KILLED = "seconds and was killed"
NO_IMAGE = "(2) No such file"
"""Text in the error message for a missing RBD image."""


@dataclass(frozen=True)
class CephCli:
    """Runs Ceph commands as one user on the OSD pool `pool`. Methods raise `DriverError` if a command fails."""

    cluster: str
    user: str
    pool: str

    def image(self, name: str) -> str:
        """Return the `POOL/NAME` specification of an RBD image."""
        return f"{self.pool}/{name}"

    async def rbd(self, *args: str, limit: float | None = COMMAND_TIMEOUT, allowed: int = 0) -> str:
        """Run `rbd` and return its output.

        Args:
            limit: Timeout in seconds, or None for commands whose duration depends on the amount of data.
            allowed: An additional exit code that counts as success.
        """
        return await self._run("rbd", f"--client-mount-timeout={_MONITOR_TIMEOUT}", *args, limit=limit, allowed=allowed)

    async def rbd_json(self, *args: str) -> Any:
        """Run `rbd` and return its parsed JSON output."""
        return json.loads(await self.rbd(*args, "--format", "json"))

    async def list_with_parents(self) -> Any:
        """List all RBD images and snapshots with their parents, except incomplete images that cannot be opened."""
        return json.loads(await self.rbd("ls", "--long", self.pool, "--format", "json", allowed=errno.ENOENT) or "[]")

    async def rados(self, *args: str) -> str:
        """Run `rados` on the OSD pool and return its output."""
        timeout = f"--client-mount-timeout={_MONITOR_TIMEOUT}"
        return await self._run("rados", timeout, *args, "--pool", self.pool, limit=COMMAND_TIMEOUT)

    async def ceph(self, *args: str) -> str:
        """Run `ceph` and return its output."""
        return await self._run("ceph", f"--connect-timeout={_MONITOR_TIMEOUT}", *args, limit=COMMAND_TIMEOUT)

    async def _run(self, tool: str, *args: str, limit: float | None, allowed: int = 0) -> str:
        name = f"{tool} {args[1]}"
        argv = (tool, "--cluster", self.cluster, "--id", self.user, *args)
        try:
            return (await run(*argv, timeout=limit, name=name, allowed=(0, allowed))).decode()
        except DriverError as error:
            if _KILLED in str(error):
                raise self.stuck_error(str(error)) from None
            if _TIMED_OUT not in str(error):
                raise
        raise DriverError(
            f'No monitor of the Ceph cluster "{self.cluster}" responds to client.{self.user}. Check that the '
            f"cluster is running, that /etc/ceph/{self.cluster}.conf has its addresses, and that this user "
            "has a keyring"
        )

    def stuck_error(self, symptom: str) -> DriverError:
        """Return the error for a request that did not end, with the faults that make Ceph wait instead of failing."""
        return DriverError(
            f'{symptom}. The OSD pool "{self.pool}" may be full or over its quota, or its OSDs may be down. '
            'Run "ceph health detail"'
        )

    async def resources(self) -> Resources:
        """Return the used and total raw capacity of the Ceph cluster."""
        stats = json.loads(await self.ceph("df", "--format", "json"))["stats"]
        return Resources(stats["total_used_raw_bytes"], stats["total_bytes"])
