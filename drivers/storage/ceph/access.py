"""The tools of Ceph, for one OSD pool.

Owns as whom they ask which cluster, and that they end when nobody answers; refuses to know what they are asked."""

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
"""Seconds for a monitor to answer."""
LIMIT = 300.0
"""Seconds for what is short: the disks (OSDs) may be away while the monitors answer."""
SILENT = 40.0
"""Seconds after which Ceph has noticed that a client is gone."""
_SILENCE = "timed out"
NO_IMAGE = "(2) No such file"
"""What errors say of an image that is not there."""


@dataclass(frozen=True)
class Access:
    """`pool`: the name of the OSD pool. Methods raise DriverError with the tool's words."""

    cluster: str
    user: str
    pool: str

    def image(self, name: str) -> str:
        """An image as `rbd` takes it."""
        return f"{self.pool}/{name}"

    async def rbd(self, *words: str, limit: float | None = LIMIT, allowed: int = 0) -> str:
        """`limit`: None for what takes as long as there are data. `allowed`: a status that is no failure."""
        return await self._ask("rbd", f"--client-mount-timeout={_PATIENCE}", *words, limit=limit, allowed=allowed)

    async def rbd_json(self, *words: str) -> Any:
        """What `rbd` says, as data."""
        return json.loads(await self.rbd(*words, "--format", "json"))

    async def survey(self) -> Any:
        """All images and their snapshots, with their origins, but half ones, which cannot be opened."""
        return json.loads(await self.rbd("ls", "--long", self.pool, "--format", "json", allowed=errno.ENOENT) or "[]")

    async def remove_object(self, name: str) -> None:
        """Removes one of the objects of which images are made."""
        await self._ask("rados", f"--client-mount-timeout={_PATIENCE}", "rm", "--pool", self.pool, name, limit=LIMIT)

    def piping(
        self, *words: str, stdin: int = DEVNULL, stdout: int = DEVNULL
    ) -> AbstractAsyncContextManager[trio.Process]:
        """`rbd` while it reads or writes a stream: see `command.running`."""
        own = (*self._tool("rbd"), f"--client-mount-timeout={_PATIENCE}")
        return running(*own, *words, "--no-progress", name=f"rbd {words[0]}", stdin=stdin, stdout=stdout)

    def _tool(self, name: str) -> tuple[str, ...]:
        return (name, "--cluster", self.cluster, "--id", self.user)

    async def ceph(self, *words: str) -> str:
        """Asks the monitors."""
        return await self._ask("ceph", f"--connect-timeout={_PATIENCE}", *words, limit=LIMIT)

    async def _ask(self, tool: str, *words: str, limit: float | None, allowed: int = 0) -> str:
        name = f"{tool} {words[1]}"
        try:
            return (await run(*self._tool(tool), *words, timeout=limit, name=name, allowed=(0, allowed))).decode()
        except DriverError as error:
            if _SILENCE not in str(error):
                raise
        raise DriverError(
            f'No monitor of the Ceph cluster "{self.cluster}" answers client.{self.user}: see whether it runs, whether '
            f"/etc/ceph/{self.cluster}.conf has its addresses, and whether there is a keyring of this user"
        )

    async def resources(self) -> Resources:
        """How full the cluster is."""
        stats = json.loads(await self.ceph("df", "--format", "json"))["stats"]
        return Resources(stats["total_used_raw_bytes"], stats["total_bytes"])
