"""A container or custom volume with a large file that all of its snapshots share, and the checks for its copies.

Files are written and read on the host, so that a check needs no restore.
"""

import os
import random
import subprocess
from pathlib import Path

from tests.harness.daemons import Daemon

SIZE = 16 << 20
LIMIT = 1.2 * SIZE
"""Bytes that a copy with all snapshots may occupy, and that may be sent for it."""
SNAPSHOTS = ("s0", "s1", "s2")
_DATA = random.Random(0).randbytes(SIZE)


def pool_directory(server: Daemon, pool: str) -> Path:
    """Return a pool's mount point, in the server's mount namespace."""
    return server.mounted / "storage-pools" / pool


def directory_of(server: Daemon, kind: str, pool: str, name: str) -> Path:
    """Return the directory with the files of an `instance` or a `volume`."""
    pattern = f"containers/*{name}/rootfs" if kind == "instance" else f"custom/*{name}"
    [path] = pool_directory(server, pool).glob(pattern)
    return path


def create(server: Daemon, kind: str, pool: str, name: str, *options: str) -> None:
    """Create an `instance` or a `volume`. Each snapshot changes a file without changing its size or time."""
    if kind == "instance":
        server.lxc("init", "--empty", name, "-s", pool, *options)
        (pool_directory(server, pool) / "containers" / name / "rootfs").mkdir(exist_ok=True)  # LXD creates none.
    else:
        server.lxc("storage", "volume", "create", pool, name, *options)
    files = directory_of(server, kind, pool, name)
    (files / "data").write_bytes(_DATA)
    for version in (*SNAPSHOTS, "s9"):
        (files / "version").write_text(version)
        os.utime(files / "version", (1e9, 1e9))
        (files / f"only-{version}").touch()
        if version in SNAPSHOTS:
            server.lxc(
                *(["snapshot"] if kind == "instance" else ["storage", "volume", "snapshot", pool]), name, version
            )
            (files / f"only-{version}").unlink()


def check_copy(server: Daemon, kind: str, pool: str, name: str, *, shares_data: bool = True) -> None:
    """Check the files of a copy and its snapshots and, on btrfs, their space. The pool must have no other snapshots."""
    top = pool_directory(server, pool)
    current = directory_of(server, kind, pool, name)
    trees = [*top.glob("snapshots/*/*/rootfs" if kind == "instance" else "custom-snapshots/*"), current]
    versions = [(tree / "version").read_text() for tree in trees]
    assert [*sorted(versions[:-1]), versions[-1]] == [*SNAPSHOTS, "s9"]
    for tree, version in zip(trees, versions, strict=True):
        assert sorted(path.name for path in tree.iterdir()) == ["data", f"only-{version}", "version"]
        is_intact = (tree / "data").read_bytes() == _DATA
        assert is_intact, tree
    assert not list(top.glob("images/.scratch-*"))
    if shares_data:
        assert SIZE <= occupied(top) <= LIMIT


def occupied(path: Path) -> int:
    """Return the bytes of file data under a directory on btrfs, counting shared data once."""
    subprocess.run(["sync", "-f", path], check=True)
    report = subprocess.check_output(["btrfs", "filesystem", "du", "-s", "--raw", path], text=True)
    _total, exclusive, shared, _name = report.splitlines()[-1].split()
    return int(exclusive) + int(shared)


def received(server: Daemon) -> int:
    """Return the bytes that a server's network interface has received."""
    assert server.process is not None
    return int(Path(f"/proc/{server.process.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])
