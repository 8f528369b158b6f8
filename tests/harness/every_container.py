"""Container operations for the crash-point sweep, each with its setup, undo and teardown."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from tests.harness.deaths import place
from tests.harness.every_volume import VOLUMES
from tests.harness.ground import Ground, Work, nothing


def _on(
    act: Callable[[Ground], None],
    undo: Callable[[Ground], None] = nothing,
    *,
    running: bool = False,
    first: Callable[[Ground], None] = nothing,
) -> Work:
    """Return a scenario that acts on a container with snapshot "one" and backup "b", prepared by `first`."""

    def begin(ground: Ground) -> None:
        ground.make()
        if running:
            ground.start()
        first(ground)

    def end(ground: Ground) -> None:
        if ground.server.get(f"/1.0/containers/{ground.name}")["status"] != "Stopped":
            ground.stop()
        ground.delete()

    return Work(act, undo, begin, end, starts=not running)


def _copy(snapshot: str) -> Work:
    def begin(ground: Ground) -> None:
        ground.create(ground.other)
        for name in ("one", "two"):
            ground.add("snapshots", name, ground.other)

    return Work(lambda g: g.copy(g.other + snapshot), Ground.delete, begin, lambda g: g.delete(g.other))


def _change_pool() -> Work:
    def begin(ground: Ground) -> None:
        ground.make_pool("second")
        ground.make()

    def end(ground: Ground) -> None:
        ground.delete()
        ground.server.delete("/1.0/storage-pools/second")

    return Work(lambda g: g.move("second"), lambda g: g.move("default"), begin, end)


def _import() -> Work:
    def begin(ground: Ground) -> None:
        ground.create(ground.name)
        ground.add("snapshots", "one")
        ground.export()

    return Work(Ground.load, Ground.delete, begin)


def _ephemeral() -> Work:
    def begin(ground: Ground) -> None:
        ground.create(ground.name, ephemeral=True)
        ground.start()

    def end(ground: Ground) -> None:
        ground.stop()

    return Work(Ground.stop, begin, begin, end)


WORKS: Mapping[str, Work] = {
    "create": Work(lambda g: g.create(g.name), Ground.delete),
    "create empty": Work(lambda g: g.create(g.name, source={"type": "none"}), Ground.delete, starts=False),
    "copy": _copy(""),
    "copy of a snapshot": _copy("/one"),
    "resize": _on(lambda g: g.resize("30MiB"), lambda g: g.resize("40MiB")),
    "rename": _on(lambda g: g.rename(g.name, g.other), lambda g: g.rename(g.other, g.name)),
    "change of the pool": _change_pool(),
    "snapshot": _on(lambda g: g.add("snapshots", "two"), lambda g: g.delete(f"{g.name}/snapshots/two")),
    "snapshot rename": _on(
        lambda g: g.rename(f"{g.name}/snapshots/one", "two"), lambda g: g.rename(f"{g.name}/snapshots/two", "one")
    ),
    "snapshot delete": _on(lambda g: g.delete(f"{g.name}/snapshots/one"), lambda g: g.add("snapshots", "one")),
    "restore": _on(Ground.restore, lambda g: g.mark("now")),
    "restore running": _on(Ground.restore, lambda g: g.mark("now"), running=True),
    "publish": _on(lambda g: g.publish("container", g.name), Ground.withdraw),
    "publish a snapshot": _on(lambda g: g.publish("snapshot", f"{g.name}/one"), Ground.withdraw),
    "backup": _on(lambda g: g.add("backups", "c"), lambda g: g.delete(f"{g.name}/backups/c")),
    "backup running": _on(lambda g: g.add("backups", "c"), lambda g: g.delete(f"{g.name}/backups/c"), running=True),
    "backup rename": _on(
        lambda g: g.rename(f"{g.name}/backups/b", "c"), lambda g: g.rename(f"{g.name}/backups/c", "b")
    ),
    "backup delete": _on(lambda g: g.delete(f"{g.name}/backups/b"), lambda g: g.add("backups", "b")),
    "import": _import(),
    "start": _on(Ground.start, Ground.stop),
    "stop": _on(lambda g: g.change(g.name, "stop", timeout=30), Ground.start, running=True),
    "stop forced": _on(Ground.stop, Ground.start, running=True),
    "stop ephemeral": _ephemeral(),
    "restart": _on(lambda g: g.change(g.name, "restart", timeout=30), running=True),
    "restart forced": _on(lambda g: g.change(g.name, "restart", force=True), running=True),
    "freeze": _on(lambda g: g.change(g.name, "freeze"), lambda g: g.change(g.name, "unfreeze"), running=True),
    "unfreeze": _on(
        lambda g: g.change(g.name, "unfreeze"),
        lambda g: g.change(g.name, "freeze"),
        running=True,
        first=lambda g: g.change(g.name, "freeze"),
    ),
    "plug": _on(lambda g: g.plug(True), lambda g: g.plug(False), running=True),
    "unplug": _on(lambda g: g.plug(False), lambda g: g.plug(True), running=True),
    "delete": Work(Ground.delete, Ground.make, Ground.make, Ground.delete),
    **VOLUMES,
}
"""Scenarios by name. Renaming a running container is absent because the API rejects it."""


@contextmanager
def founded(
    names: Sequence[str] | None = None, driver: str = "dir", kind: Callable[..., Ground] = Ground
) -> Iterator[Ground]:
    """Provide a crash fixture for the named scenarios (default: all) on pools of `driver`."""
    with place() as directory:
        ground = kind(directory, f"le{os.getpid():x}", {name: WORKS[name] for name in names or WORKS}, driver)
        try:
            ground.found()
            yield ground
        finally:
            ground.close()
