"""Container operations for the crash-point sweep, each with its setup, undo and teardown."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from tests.harness.crash.fixture import CrashFixture, Scenario, noop
from tests.harness.crash.points import scratch_directory
from tests.harness.crash.volumes import VOLUMES, trash_scenarios


def _on(
    act: Callable[[CrashFixture], None],
    undo: Callable[[CrashFixture], None] = noop,
    *,
    running: bool = False,
    first: Callable[[CrashFixture], None] = noop,
) -> Scenario:
    """Return a scenario that acts on a container with snapshot "one" and backup "b", prepared by `first`."""

    def begin(ground: CrashFixture) -> None:
        ground.make()
        if running:
            ground.start()
        first(ground)

    def end(ground: CrashFixture) -> None:
        if ground.server.get(f"/1.0/containers/{ground.name}")["status"] != "Stopped":
            ground.stop()
        ground.delete()

    return Scenario(act, undo, begin, end, starts=not running)


def _copy(snapshot: str) -> Scenario:
    def begin(ground: CrashFixture) -> None:
        ground.create(ground.other)
        for name in ("one", "two"):
            ground.add("snapshots", name, ground.other)

    return Scenario(lambda g: g.copy(g.other + snapshot), CrashFixture.delete, begin, lambda g: g.delete(g.other))


def _change_pool() -> Scenario:
    def begin(ground: CrashFixture) -> None:
        ground.make_pool("second")
        ground.make()

    def end(ground: CrashFixture) -> None:
        ground.delete()
        ground.server.delete("/1.0/storage-pools/second")

    return Scenario(lambda g: g.move("second"), lambda g: g.move("default"), begin, end)


def _import() -> Scenario:
    def begin(ground: CrashFixture) -> None:
        ground.create(ground.name)
        ground.add("snapshots", "one")
        ground.export()

    return Scenario(CrashFixture.load, CrashFixture.delete, begin)


def _ephemeral() -> Scenario:
    def begin(ground: CrashFixture) -> None:
        ground.create(ground.name, ephemeral=True)
        ground.start()

    def end(ground: CrashFixture) -> None:
        ground.stop()

    return Scenario(CrashFixture.stop, begin, begin, end)


def _make_marked(ground: CrashFixture) -> None:
    ground.create(ground.name)
    ground.add("snapshots", "one")
    ground.mark("kept")


SCENARIOS: Mapping[str, Scenario] = {
    "create": Scenario(lambda g: g.create(g.name), CrashFixture.delete),
    "create empty": Scenario(lambda g: g.create(g.name, source={"type": "none"}), CrashFixture.delete, starts=False),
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
    "restore": _on(CrashFixture.restore, lambda g: g.mark("now")),
    "restore running": _on(CrashFixture.restore, lambda g: g.mark("now"), running=True),
    "publish": _on(lambda g: g.publish("container", g.name), CrashFixture.delete_published_image),
    "publish a snapshot": _on(lambda g: g.publish("snapshot", f"{g.name}/one"), CrashFixture.delete_published_image),
    "backup": _on(lambda g: g.add("backups", "c"), lambda g: g.delete(f"{g.name}/backups/c")),
    "backup running": _on(lambda g: g.add("backups", "c"), lambda g: g.delete(f"{g.name}/backups/c"), running=True),
    "backup rename": _on(
        lambda g: g.rename(f"{g.name}/backups/b", "c"), lambda g: g.rename(f"{g.name}/backups/c", "b")
    ),
    "backup delete": _on(lambda g: g.delete(f"{g.name}/backups/b"), lambda g: g.add("backups", "b")),
    "import": _import(),
    "start": _on(CrashFixture.start, CrashFixture.stop),
    "stop": _on(lambda g: g.change(g.name, "stop", timeout=30), CrashFixture.start, running=True),
    "stop forced": _on(CrashFixture.stop, CrashFixture.start, running=True),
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
    "delete": Scenario(CrashFixture.delete, CrashFixture.make, CrashFixture.make, CrashFixture.delete),
    **trash_scenarios("container", _make_marked, CrashFixture.delete),
    **VOLUMES,
}
"""Scenarios by name. Renaming a running container is absent because the API rejects it."""


@contextmanager
def open_fixture(
    names: Sequence[str] | None = None, driver: str = "dir", kind: Callable[..., CrashFixture] = CrashFixture
) -> Iterator[CrashFixture]:
    """Provide a crash fixture for the named scenarios (default: all) on pools of `driver`."""
    with scratch_directory() as directory:
        ground = kind(directory, f"le{os.getpid():x}", {name: SCENARIOS[name] for name in names or SCENARIOS}, driver)
        try:
            ground.set_up()
            yield ground
        finally:
            ground.close()
