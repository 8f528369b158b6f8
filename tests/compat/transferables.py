"""Containers, volumes and images to copy between LXD and lxd-node.

Each class creates an object with unusual files and inspects it where either server stores it. The callers do the
copying.
"""

import hashlib
import random
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from lxdnode.drivers.linux.idmap import decode
from scripts.lib import busybox
from tests.harness.daemons import Daemon
from tests.harness.fs_compare import Tree, container_view, create_sample_tree, describe
from tests.harness.lxd import Lxd

_VOLUMES = "/1.0/storage-pools/default/volumes/custom"


class Transferable(Protocol):
    """A named object that can be copied between servers. `size` is the MiB of incompressible data to add."""

    copy: tuple[str, ...]
    """The `lxc` arguments for a copy, before the source and target."""

    def make(self, server: Daemon, size: int) -> None: ...
    def address(self, remote: str) -> str: ...
    def target(self, remote: str) -> str: ...
    def look(self, server: Daemon) -> Tree: ...
    def use(self, server: Daemon) -> None: ...
    def remove(self, server: Daemon) -> None: ...


def _tree(path: Path, idmap: str) -> Tree:
    with container_view(path, decode(idmap)) as root:
        tree = describe(root)
    del tree["."]["times"]  # LXD changes the root's timestamps after a transfer, even from another LXD.
    return tree


def _plant(path: Path, idmap: str, size: int) -> None:
    with container_view(path, decode(idmap)) as root:
        create_sample_tree(root / "odd")
        (root / "ballast").write_bytes(random.Random(size).randbytes(size << 20))


class Container:
    """A container that has been started and has a snapshot with different content."""

    def __init__(self, name: str, state: str) -> None:
        self._name, self._runs = name, state == "running"
        self.copy: tuple[str, ...] = ("copy", "--stateless") if self._runs else ("copy",)

    def make(self, server: Daemon, size: int) -> None:
        server.lxc("launch", "bb", self._name, "-c", "user.note=a: b")
        info = server.get(f"/1.0/containers/{self._name}")
        rootfs = self._volume(server) / "rootfs"
        _plant(rootfs, info["config"]["volatile.last_state.idmap"], size)
        server.lxc("snapshot", self._name, "before")
        (rootfs / "odd/own").write_text("later")
        if not self._runs:
            server.lxc("stop", "--force", self._name)

    def address(self, remote: str) -> str:
        return f"{remote}:{self._name}"

    target = address

    def _volume(self, server: Daemon, snapshot: str = "") -> Path:
        pool = server.directory / "storage-pools/default"
        snapshots = "containers-snapshots" if isinstance(server, Lxd) else "snapshots"
        return pool / snapshots / self._name / snapshot if snapshot else pool / "containers" / self._name

    def look(self, server: Daemon) -> Tree:
        url = f"/1.0/containers/{self._name}"
        result: Tree = {}
        snapshots = {one["name"].rpartition("/")[2]: one for one in server.get(f"{url}/snapshots?recursion=1")}
        for snapshot, info in {"": server.get(url), **snapshots}.items():
            config = info["config"]
            tree = _tree(self._volume(server, snapshot) / "rootfs", config.get("volatile.last_state.idmap", ""))
            result |= {f"{snapshot}:{path}": facts for path, facts in tree.items()}
            result[f"{snapshot}:"] = {"settings": {k: v for k, v in config.items() if not k.startswith("volatile.")}}
        return result

    def use(self, server: Daemon) -> None:
        server.lxc("start", self._name)

    def remove(self, server: Daemon) -> None:
        server.lxc("delete", "--force", self._name, check=False)


class Volume:
    """A custom volume that is unused, attached to a running container, or has a snapshot."""

    copy: tuple[str, ...] = ("storage", "volume", "copy")

    def __init__(self, name: str, state: str) -> None:
        self._name, self._state = name, state

    def make(self, server: Daemon, size: int) -> None:
        server.lxc("storage", "volume", "create", "default", self._name, "user.note=a: b")
        if self._state == "in use":
            self.use(server)
        _plant(self._path(server), self._config(server).get("volatile.idmap.last", ""), size)
        if self._state == "with a snapshot":
            server.lxc("storage", "volume", "snapshot", "default", self._name, "before")

    def address(self, remote: str) -> str:
        return f"{remote}:default/{self._name}"

    target = address

    def _config(self, server: Daemon) -> dict[str, str]:
        result: dict[str, str] = server.get(f"{_VOLUMES}/{self._name}")["config"]
        return result

    def _path(self, server: Daemon) -> Path:
        return server.directory / f"storage-pools/default/custom/default_{self._name}"

    def look(self, server: Daemon) -> Tree:
        config = self._config(server)
        settings = {key: value for key, value in config.items() if not key.startswith("volatile.")}
        tree = _tree(self._path(server), config.get("volatile.idmap.last", ""))
        look = ("exec", "-T", f"{self._name}-user", "--", "stat", "-c", "%u:%g", "/data/odd/own")
        # Not attached: assume the original owners.
        inside = server.lxc(*look, check=False).stdout.decode().strip() or "1000:1001"
        return {":": {"settings": settings}, "odd, inside": {"owners": inside}, **tree}

    def use(self, server: Daemon) -> None:
        server.lxc("launch", "bb", f"{self._name}-user")
        server.lxc("storage", "volume", "attach", "default", self._name, f"{self._name}-user", "data", "/data")

    def remove(self, server: Daemon) -> None:
        server.lxc("delete", "--force", f"{self._name}-user", check=False)
        server.lxc("storage", "volume", "delete", "default", self._name, check=False)


class Image:
    """A unified or split image."""

    copy: tuple[str, ...] = ("image", "copy")

    def __init__(self, name: str, state: str) -> None:
        self._name, self._state = name, state
        self._fingerprint = ""

    def make(self, server: Daemon, size: int) -> None:
        seed = int.from_bytes(self._name.encode())  # Gives each image its own fingerprint.
        parts = busybox.assemble(busybox.find_busybox(), padding=size or 1, seed=seed)
        halves = busybox.split(parts, squashfs=True) if self._state == "split" else (busybox.unified(parts),)
        self._fingerprint = hashlib.sha256(b"".join(halves)).hexdigest()
        with tempfile.TemporaryDirectory() as directory:
            files = [Path(directory, str(number)) for number in range(len(halves))]
            for file, half in zip(files, halves, strict=True):
                file.write_bytes(half)
            # Add no properties: `lxc` drops them in relay mode.
            server.lxc("image", "import", *map(str, files))

    def address(self, remote: str) -> str:
        return f"{remote}:{self._fingerprint}"

    def target(self, remote: str) -> str:
        return f"{remote}:"

    def look(self, server: Daemon) -> Tree:
        info = server.get(f"/1.0/images/{self._fingerprint}")
        same = ("size", "architecture", "properties", "created_at", "expires_at", "public")
        files = sorted((server.directory / "images").glob(f"{self._fingerprint}*"))
        hashes = {file.name: {"contents": hashlib.sha256(file.read_bytes()).digest()} for file in files}
        return {":": {name: info[name] for name in same}, **hashes}

    def use(self, server: Daemon) -> None:
        server.lxc("launch", self._fingerprint, self._name)
        server.lxc("delete", "--force", self._name)

    def remove(self, server: Daemon) -> None:
        server.lxc("image", "delete", self._fingerprint, check=False)


KINDS: dict[str, Callable[[str, str], Transferable]] = {"container": Container, "volume": Volume, "image": Image}
"""The constructor of each kind, which takes a name and a state."""
