"""restic below the real `Repository` class. The snapshots are in memory, and there are no locks."""

import hashlib
import json
import os
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import parse_bits
from lxdnode.drivers.restic import disk_segments, repository
from lxdnode.drivers.restic.access import Access
from lxdnode.drivers.storage import block_volume_files
from tests.harness.chaos.simulation import trees
from tests.harness.chaos.simulation.fakes.patches import Patches, returning
from tests.harness.chaos.simulation.world import pause, world

_TRANSFER_BITS = 1_000_000
"""What each backup or restore of a volume counts towards the target's bandwidth."""


@dataclass(frozen=True)
class _Snapshot:
    id: str
    tags: list[str]
    tree: trees.Node


_repositories: defaultdict[str, list[_Snapshot]] = defaultdict(list)
"""The snapshots by location, oldest first."""


@dataclass(frozen=True)
class _Call:
    """The arguments after the name of a restic command, with the paths that its sandbox has."""

    access: Access
    arguments: Sequence[str]
    mounts: sandbox.Mounts
    stdin: int | None = None

    @property
    def snapshots(self) -> list[_Snapshot]:
        return _repositories[self.access.location]

    def option(self, name: str) -> list[str]:
        """Return the values of an option, without the escapes of `repository.literal`."""
        values = (argument.partition("=")[2] for argument in self.arguments if argument.startswith(f"--{name}="))
        return [re.sub(r"\\(.)", r"\1", value) for value in values]

    def newest(self) -> trees.Node:
        """Return the files of the newest snapshot with the tags of `--tag`."""
        tags = set(self.option("tag")[0].split(","))
        for snapshot in reversed(self.snapshots):
            if tags <= set(snapshot.tags):
                return snapshot.tree
        raise repository.RepositoryError("restic has failed (restic: no snapshot found)")

    async def transfer(self, direction: str) -> None:
        """Take as long as the limit for `upload` or `download` demands."""
        if rate := parse_bits(self.access.config.get(f"limits.{direction}", "")):
            await trio.sleep(_TRANSFER_BITS / rate)


async def _cat_config(call: _Call) -> bytes:
    return json.dumps({"id": hashlib.sha256(call.access.location.encode()).hexdigest()}).encode()


async def _list_snapshots(call: _Call) -> bytes:
    return json.dumps([{"id": snapshot.id, "tags": snapshot.tags} for snapshot in call.snapshots]).encode()


async def _back_up(call: _Call) -> bytes:
    if call.stdin is not None:
        files = {call.option("stdin-filename")[0]: trees.regular_file(os.read(call.stdin, 1 << 24))}
    else:
        await call.transfer("upload")
        files = {name.lstrip("/"): trees.read(os.path.realpath(path)) for name, path in call.mounts.items()}
    tree = trees.directory(files)
    for excluded in map(PurePath, call.option("exclude")):
        if parent := tree.find(str(excluded.parent)):
            parent.children.pop(excluded.name, None)
    snapshot = _Snapshot(os.urandom(32).hex(), call.option("tag"), tree)
    call.snapshots.append(snapshot)
    summary = {"message_type": "summary", "snapshot_id": snapshot.id, "total_bytes_processed": tree.bytes_beyond(None)}
    return json.dumps(summary).encode() + b"\n"


async def _restore(call: _Call) -> bytes:
    [target] = call.mounts.values()
    [included] = call.option("include")
    top, *below = included.strip("/").split("/")
    tree = call.newest().find(top)
    await call.transfer("download")
    if tree and tree.find("/".join(below)):
        await trees.copy(_only(tree, below), target)
    return b""


def _only(node: trees.Node, path: Sequence[str]) -> trees.Node:
    """Return a tree without anything but the node at a path and the directories that lead to it."""
    if not path:
        return node
    return trees.Node(node.mode, node.uid, node.gid, {path[0]: _only(node.children[path[0]], path[1:])})


async def _dump(call: _Call) -> bytes:
    if (node := call.newest().find(call.arguments[-1])) is None:
        raise repository.RepositoryError(f"restic has failed (restic: path {call.arguments[-1]} not found in snapshot)")
    return node.content


async def _forget(call: _Call) -> bytes:
    call.snapshots[:] = [snapshot for snapshot in call.snapshots if snapshot.id not in call.arguments]
    return b""


async def _nothing(_call: _Call) -> bytes:
    return b""


_COMMANDS: dict[str, Callable[[_Call], Awaitable[bytes]]] = {
    "cat": _cat_config,
    "snapshots": _list_snapshots,
    "backup": _back_up,
    "restore": _restore,
    "dump": _dump,
    "forget": _forget,
    **dict.fromkeys(("key", "list", "unlock", "prune", "check"), _nothing),
}


async def _run_restic(
    repo: repository.Repository,
    *argv: str,
    consume: repository.Consume | None = None,
    reads: sandbox.Mounts | None = None,
    writes: sandbox.Mounts | None = None,
    stdin: int | None = None,
    **_options: object,
) -> None:
    name, *arguments = (argument for argument in argv if argument != "--no-lock")
    if name not in _COMMANDS:
        world.lack_fake(f"restic {name}")
    await pause(0.01, 0.05)
    try:
        output = await _COMMANDS[name](_Call(repo.access, arguments, {**(reads or {}), **(writes or {})}, stdin))
    except OSError as error:
        raise repo._error(f"/restore/: {error}", 1) from None
    if consume and output:
        await consume(output)


async def _restore_disk(repo: repository.Repository, tags: Sequence[str], volume: Path, size: int) -> None:
    """Stand in for `disk_segments.restore`, whose thread would wait for a pipe."""
    call = _Call(repo.access, [f"--tag={','.join(tags)}"], {})
    segments = call.newest().children[disk_segments.TREE].children
    await call.transfer("download")
    async with block_volume_files.opened(volume, os.O_RDWR | os.O_CREAT) as file:
        os.ftruncate(file, size)
        for offset, segment in segments.items():
            block_volume_files.update(file, int(offset), segment.content)


def install(patches: Patches) -> None:
    patches.set(repository.Repository, "_run_once", _run_restic)
    patches.replace(repository.program, returning(Path("/usr/bin/restic")))
    patches.replace(disk_segments.restore, _restore_disk)
