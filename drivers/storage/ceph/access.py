"""Run `ceph`, `rbd` and `rados` for one OSD pool, with the configured cluster, user and timeouts."""

import errno
import json
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from subprocess import DEVNULL
from typing import Any

import trio

from lxdnode.drivers.command import run, running
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Resources

_PATIENCE = 10
"""Seconds to wait for a Ceph monitor."""
LIMIT = 300.0
"""Timeout in seconds for short commands. OSDs can be down while the monitors still respond."""
SILENT = 40.0
"""Seconds until Ceph notices that a client is gone."""
_SILENCE = "timed out"
NO_IMAGE = "(2) No such file"
"""Text in the error message for a missing RBD image."""


@dataclass(frozen=True)
class Access:
    """Runs Ceph commands as one user on the OSD pool `pool`. Methods raise `DriverError` if a command fails."""

    cluster: str
    user: str
    pool: str

    def image(self, name: str) -> str:
        """Return the `POOL/NAME` specification of an RBD image."""
        return f"{self.pool}/{name}"

    async def rbd(self, *words: str, limit: float | None = LIMIT, allowed: int = 0) -> str:
        """Run `rbd` and return its output.

        Args:
            limit: Timeout in seconds, or None for commands whose duration depends on the amount of data.
            allowed: An additional exit code that counts as success.
        """
        return await self._ask("rbd", f"--client-mount-timeout={_PATIENCE}", *words, limit=limit, allowed=allowed)

    async def rbd_json(self, *words: str) -> Any:
        """Run `rbd` and return its parsed JSON output."""
        return json.loads(await self.rbd(*words, "--format", "json"))

    async def survey(self) -> Any:
        """List all RBD images and snapshots with their parents, except incomplete images that cannot be opened."""
        return json.loads(await self.rbd("ls", "--long", self.pool, "--format", "json", allowed=errno.ENOENT) or "[]")

    async def remove_object(self, name: str) -> None:
        """Delete one RADOS object from the OSD pool."""
        await self._ask("rados", f"--client-mount-timeout={_PATIENCE}", "rm", "--pool", self.pool, name, limit=LIMIT)

    def piping(
        self, *words: str, stdin: int = DEVNULL, stdout: int = DEVNULL
    ) -> AbstractAsyncContextManager[trio.Process]:
        """Run `rbd` while the `async with` block streams its input or output."""
        own = (*self._tool("rbd"), f"--client-mount-timeout={_PATIENCE}")
        return running(*own, *words, "--no-progress", name=f"rbd {words[0]}", stdin=stdin, stdout=stdout)

    def _tool(self, name: str) -> tuple[str, ...]:
        return (name, "--cluster", self.cluster, "--id", self.user)

    async def ceph(self, *words: str) -> str:
        """Run `ceph` and return its output."""
        return await self._ask("ceph", f"--connect-timeout={_PATIENCE}", *words, limit=LIMIT)

    async def _ask(self, tool: str, *words: str, limit: float | None, allowed: int = 0) -> str:
        name = f"{tool} {words[1]}"
        try:
            return (await run(*self._tool(tool), *words, timeout=limit, name=name, allowed=(0, allowed))).decode()
        except DriverError as error:
            if _SILENCE not in str(error):
                raise
        raise DriverError(
            f'No monitor of the Ceph cluster "{self.cluster}" responds to client.{self.user}. Check that the '
            f"cluster is running, that /etc/ceph/{self.cluster}.conf has its addresses, and that this user "
            "has a keyring"
        )

    async def resources(self) -> Resources:
        """Return the used and total raw capacity of the Ceph cluster."""
        stats = json.loads(await self.ceph("df", "--format", "json"))["stats"]
        return Resources(stats["total_used_raw_bytes"], stats["total_bytes"])
