"""Network namespaces that outlive the daemon, because they are mounted in the state directory."""

import ctypes
import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Self, TypeVar

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.linux import netlink

T = TypeVar("T")
OVERLAYS = "overlays"
"""Subdirectory of the state directory that contains one directory per overlay, named by its number."""
_OWN = "/proc/thread-self/ns/net"
_MS_BIND = 0x1000
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Namespace:
    """The network namespace that is mounted at `path`."""

    path: Path

    @classmethod
    def of_overlay(cls, state: Path, number: int) -> Self:
        """Return an overlay's namespace, given the daemon's state directory."""
        return cls(state / OVERLAYS / str(number) / "netns")

    @property
    def exists(self) -> bool:
        """Whether the namespace is mounted. A reboot leaves only the mount point."""
        try:
            return self.path.stat().st_dev == Path(_OWN).stat().st_dev
        except FileNotFoundError:
            return False

    @property
    def prefix(self) -> tuple[str, ...]:
        """The arguments to put before a command, so that it runs in the namespace."""
        return () if self == HOST else ("nsenter", f"--net={self.path}")

    def create(self, pid: int = 0) -> None:
        """Mount a new namespace, or that of the process `pid`. Blocks, and may raise `OSError`."""
        self.path.touch(mode=0o600)
        with netlink.network_namespace(f"/proc/{pid}/ns/net") if pid else netlink.temporary_network_namespace():
            if _libc.mount(_OWN.encode(), bytes(self.path), None, ctypes.c_ulong(_MS_BIND), None):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(self.path))

    def delete(self) -> None:
        """Unmount the namespace if it exists. The kernel destroys it some time after its last use. Blocks."""
        _libc.umount2(bytes(self.path), _MNT_DETACH)
        self.path.unlink(missing_ok=True)  # Also detaches the copies in other mount namespaces.

    def entered(self) -> AbstractContextManager[None]:
        """Move the calling thread into the namespace during a `with` block, which must not await. Raises `OSError`."""
        return netlink.network_namespace(str(self.path))

    async def call(self, function: Callable[..., T], *args: object) -> T:
        """Call a blocking function in a worker thread in the namespace. Sockets that it opens stay there."""

        def inside() -> T:
            with self.entered():
                return function(*args)

        return await trio.to_thread.run_sync(inside)

    async def run(self, *argv: str, stdin: bytes = b"") -> bytes:
        """Run a command in the namespace and return its output, or raise `DriverError`."""
        return await run(*self.prefix, *argv, stdin=stdin, name=" ".join(argv[:4]))

    async def batch(self, program: str, lines: Iterable[str]) -> None:
        """Run the commands of `ip`, `bridge` or `nft`, if there are any, or raise `DriverError`."""
        if script := "".join(f"{line}\n" for line in lines):
            await self.run(program, "-f" if program == "nft" else "-batch", "-", stdin=script.encode())


HOST = Namespace(Path(_OWN))
"""The daemon's own namespace."""
