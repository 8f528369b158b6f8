"""What goes between LXD and lxd-node: containers, volumes and images, made with odd files and looked at afterwards.

Owns where each of the two keeps them; refuses to copy them."""

import hashlib
import random
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from lxdnode.drivers.host.idmap import decode
from scripts import busybox
from tests.harness.daemons import Daemon
from tests.harness.lxd import Lxd
from tests.harness.trees import Tree, describe, plant, seen_by

_VOLUMES = "/1.0/storage-pools/default/volumes/custom"


class Goods(Protocol):
    """Something with a name that can be copied. `size`: MiB that do not compress."""

    copy: tuple[str, ...]
    """Words of `lxc` for a copy, before source and target."""

    def make(self, server: Daemon, size: int) -> None: ...
    def address(self, remote: str) -> str: ...
    def target(self, remote: str) -> str: ...
    def look(self, server: Daemon) -> Tree: ...
    def use(self, server: Daemon) -> None: ...
    def remove(self, server: Daemon) -> None: ...


def _tree(path: Path, idmap: str) -> Tree:
    with seen_by(path, decode(idmap)) as root:
        tree = describe(root)
    del tree["."]["times"]  # LXD touches it once all is there, also when it comes from another LXD.
    return tree


def _plant(path: Path, idmap: str, size: int) -> None:
    with seen_by(path, decode(idmap)) as root:
        plant(root / "odd")
        (root / "ballast").write_bytes(random.Random(size).randbytes(size << 20))


class Container:
    """A container that has run, with a snapshot that differs from it."""

    def __init__(self, name: str, state: str) -> None:
        self._name, self._runs = name, state == "running"
        self.copy: tuple[str, ...] = ("copy", "--stateless") if self._runs else ("copy",)

    def make(self, server: Daemon, size: int) -> None:
        server.lxc("launch", "bb", self._name, "-c", "user.note=a: b")
        shown = server.get(f"/1.0/containers/{self._name}")
        rootfs = self._volume(server) / "rootfs"
        _plant(rootfs, shown["config"]["volatile.last_state.idmap"], size)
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
        found: Tree = {}
        snapshots = {one["name"].rpartition("/")[2]: one for one in server.get(f"{url}/snapshots?recursion=1")}
        for snapshot, shown in {"": server.get(url), **snapshots}.items():
            config = shown["config"]
            tree = _tree(self._volume(server, snapshot) / "rootfs", config.get("volatile.last_state.idmap", ""))
            found |= {f"{snapshot}:{path}": facts for path, facts in tree.items()}
            found[f"{snapshot}:"] = {"settings": {k: v for k, v in config.items() if not k.startswith("volatile.")}}
        return found

    def use(self, server: Daemon) -> None:
        server.lxc("start", self._name)

    def remove(self, server: Daemon) -> None:
        server.lxc("delete", "--force", self._name, check=False)


class Volume:
    """A custom volume that nobody uses, that a running container has, or that has a snapshot."""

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
        found: dict[str, str] = server.get(f"{_VOLUMES}/{self._name}")["config"]
        return found

    def _path(self, server: Daemon) -> Path:
        return server.directory / f"storage-pools/default/custom/default_{self._name}"

    def look(self, server: Daemon) -> Tree:
        config = self._config(server)
        settings = {key: value for key, value in config.items() if not key.startswith("volatile.")}
        tree = _tree(self._path(server), config.get("volatile.idmap.last", ""))
        look = ("exec", "-T", f"{self._name}-user", "--", "stat", "-c", "%u:%g", "/data/odd/own")
        inside = server.lxc(*look, check=False).stdout.decode().strip() or "1000:1001"  # Nobody has it: as it was made.
        return {":": {"settings": settings}, "odd, inside": {"owners": inside}, **tree}

    def use(self, server: Daemon) -> None:
        server.lxc("launch", "bb", f"{self._name}-user")
        server.lxc("storage", "volume", "attach", "default", self._name, f"{self._name}-user", "data", "/data")

    def remove(self, server: Daemon) -> None:
        server.lxc("delete", "--force", f"{self._name}-user", check=False)
        server.lxc("storage", "volume", "delete", "default", self._name, check=False)


class Image:
    """An image of one file or of two."""

    copy: tuple[str, ...] = ("image", "copy")

    def __init__(self, name: str, state: str) -> None:
        self._name, self._state = name, state
        self._fingerprint = ""

    def make(self, server: Daemon, size: int) -> None:
        seed = int.from_bytes(self._name.encode())  # Each has a fingerprint of its own.
        parts = busybox.assemble(busybox.find_busybox(), padding=size or 1, seed=seed)
        halves = busybox.split(parts, squashfs=True) if self._state == "split" else (busybox.unified(parts),)
        self._fingerprint = hashlib.sha256(b"".join(halves)).hexdigest()
        with tempfile.TemporaryDirectory() as folder:
            files = [Path(folder, str(number)) for number in range(len(halves))]
            for file, half in zip(files, halves, strict=True):
                file.write_bytes(half)
            # No property is added: `lxc` leaves those behind when it relays.
            server.lxc("image", "import", *map(str, files))

    def address(self, remote: str) -> str:
        return f"{remote}:{self._fingerprint}"

    def target(self, remote: str) -> str:
        return f"{remote}:"

    def look(self, server: Daemon) -> Tree:
        shown = server.get(f"/1.0/images/{self._fingerprint}")
        same = ("size", "architecture", "properties", "created_at", "expires_at", "public")
        files = sorted((server.directory / "images").glob(f"{self._fingerprint}*"))
        hashes = {file.name: {"contents": hashlib.sha256(file.read_bytes()).digest()} for file in files}
        return {":": {name: shown[name] for name in same}, **hashes}

    def use(self, server: Daemon) -> None:
        server.lxc("launch", self._fingerprint, self._name)
        server.lxc("delete", "--force", self._name)

    def remove(self, server: Daemon) -> None:
        server.lxc("image", "delete", self._fingerprint, check=False)


KINDS: dict[str, Callable[[str, str], Goods]] = {"container": Container, "volume": Volume, "image": Image}
"""What makes each kind, of a name and a state."""
