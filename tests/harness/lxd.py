"""Run a real LXD in private namespaces, alone or next to lxd-node, for interoperability tests."""

import ctypes
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.harness.daemons import PASSWORD, Cluster, Daemon, scaled_timeout, within

_INSIDE = """
mount --make-rprivate / && mount -t proc proc /proc && ip link set lo up &&
{ [ ! -d /var/lib/lxd ] || mount -t tmpfs tmpfs /var/lib/lxd; } && exec "$@"
"""
_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None, use_errno=True)


def find_lxd() -> str | None:
    """Return the path of the LXD daemon, or None if it is not installed."""
    return shutil.which("lxd")


class Lxd(Daemon):
    """A real LXD with its state in `directory`, controlled like any other `Daemon`.

    Args:
        shares_ipc: Stay in the host's IPC namespace. LVM's commands wait for udev with a semaphore.
    """

    def __init__(self, directory: Path, *, shares_ipc: bool = False) -> None:
        super().__init__(directory, name="lxd")
        self._shares_ipc = shares_ipc

    def start(self, *options: str) -> "Lxd":
        """Start LXD in private namespaces. It is killed when this process exits."""
        self.directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        ipc = () if self._shares_ipc else ("--ipc",)
        spaces = ("--mount", "--net", "--pid", *ipc, "--uts", "--fork", "--kill-child=KILL")
        with open(f"{self.directory}.log", "ab") as output:
            self.process = subprocess.Popen(
                ["unshare", *spaces, "sh", "-c", _INSIDE, "inside", "lxd", "--group", "root", *options],
                env={**self.environment, "LXD_OFFLINE": "1"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                preexec_fn=lambda: _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
            )
        within(30, "LXD answers", lambda: self.get("/1.0")["environment"]["server_version"])
        return self

    def init_pids(self) -> list[int]:
        """Return the PIDs of the children of unshare, that is, the init of LXD's PID namespace."""
        assert self.process is not None
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text()
        return [int(pid) for pid in children.split()]

    def kill(self) -> None:
        """Kill the init of LXD's PID namespace, and with it everything that LXD started."""
        assert self.process is not None
        with suppress(ProcessLookupError):  # It has just exited.
            for pid in self.init_pids():
                os.kill(pid, signal.SIGKILL)
        self.process.wait(scaled_timeout(10))

    def stop(self) -> None:
        """Kill LXD and clean up the host."""
        if self.process is not None and self.process.poll() is None:
            self.kill()
        self.clean_up()


def importable_path(reader: Daemon, backup: Path) -> str:
    """Return the path of the backup to import on a server, decompressed for LXD.

    LXD 5.0.2 reads a compressed backup several times through one descriptor and rewinds while the previous decompressor
    is still reading. The next one sometimes misses bytes, and LXD hangs.
    """
    if not isinstance(reader, Lxd):
        return str(backup)
    plain = backup.with_suffix(".tar")
    subprocess.run(["zstd", "--decompress", "--quiet", backup, "-o", plain], check=True)  # zstd also reads gzip.
    return str(plain)


class InteropPair:
    """LXD and lxd-node on one switch, each with a pool and a root disk in the default profile."""

    def __init__(self, folder: Path, prefix: str, network: str) -> None:
        self._cluster = Cluster(folder / "o", 1, prefix, network)
        self.lxd, self.lxd_node = Lxd(folder / "l"), self._cluster[1]
        self.servers: dict[str, Daemon] = {"lxd": self.lxd, "lxd-node": self.lxd_node}

    def start(self) -> "InteropPair":
        self._cluster.start()
        self.lxd.start()
        for server in self.servers.values():
            server.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
            server.put("/1.0/profiles/default", {"devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}})
            # LXD retries binding to a missing address only after 30 seconds.
            address = ":8443" if server is self.lxd else server.address
            server.patch("/1.0", {"config": {"core.https_address": address, "core.trust_password": PASSWORD}})
        self._plug()
        return self

    def _plug(self) -> None:
        self.addresses = {"lxd-node": self.lxd_node.address}
        self.addresses["lxd"] = f"{self._cluster.switch.attach_process(self.lxd.init_pids()[0], 9)}:8443"

    def revive(self, server: Daemon) -> None:
        """Restart a server that was killed."""
        server.start()
        if server is self.lxd:
            self._plug()
        else:
            server.wait_ready()

    @contextmanager
    def slow(self, rate: int) -> Iterator[Callable[[], int]]:
        """Limit the link between the servers to `rate` kbit/s. Yield a function that counts the bytes transferred."""
        switch = self._cluster.switch
        before = switch.bytes_transferred(1)
        switch.throttle(1, rate)
        try:
            yield lambda: switch.bytes_transferred(1) - before
        finally:
            switch.unthrottle(1)

    def stop(self) -> None:
        self.lxd.stop()
        self._cluster.stop()
