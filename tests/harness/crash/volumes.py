"""Volume and pool operations for the crash-point sweep."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from lxdnode.drivers.linux.fsync import sync_file_system
from tests.harness.crash.fixture import CrashFixture, Scenario
from tests.harness.daemons import within
from tests.harness.metrics import scrape

_SECOND = "/1.0/storage-pools/second"
_VOLUMES = "/1.0/storage-pools/default/volumes"


def _make(ground: CrashFixture, name: str = "v", **fields: Any) -> None:
    ground.server.post(f"{_VOLUMES}/custom", {"name": name} | fields)


def _fill(ground: CrashFixture) -> None:
    """Create a volume with a file, and a snapshot taken before the file existed."""
    _make(ground)
    _snapshot(ground, "empty")
    _touch(ground)


def _touch(ground: CrashFixture) -> None:
    (ground.server.mounted / "storage-pools/default/custom/default_v/file").touch()
    sync_file_system(ground.server.mounted / "storage-pools/default/custom/default_v")


def _snapshot(ground: CrashFixture, name: str = "new") -> None:
    ground.server.post(f"{_VOLUMES}/custom/v/snapshots", {"name": name})


def _refreshing() -> Scenario:
    """Return a scenario in which `w` is refreshed from `v` and loses a snapshot of its own."""

    def make_old(ground: CrashFixture) -> None:
        _make(ground, "w")
        ground.server.post(f"{_VOLUMES}/custom/w/snapshots", {"name": "old"})

    source, delete = {"type": "copy", "name": "v", "refresh": True}, partial(_delete, name="w")
    refresh = partial(_make, name="w", source=source)
    return Scenario(refresh, _both(delete, make_old), _both(_fill, make_old), _both(delete, _delete))


def _both(
    first: Callable[[CrashFixture], None], second: Callable[[CrashFixture], None]
) -> Callable[[CrashFixture], None]:
    def do(ground: CrashFixture) -> None:
        first(ground)
        second(ground)

    return do


def _copy(ground: CrashFixture) -> None:
    _make(ground, "w", source={"type": "copy", "pool": "default", "name": "v"})


def _delete(ground: CrashFixture, name: str = "v") -> None:
    ground.server.delete(f"{_VOLUMES}/custom/{name}")


def _rename(old: str, new: str) -> Scenario:
    return Scenario(
        lambda g: g.server.post(f"{_VOLUMES}/custom/{old}", {"name": new}),
        lambda g: g.server.post(f"{_VOLUMES}/custom/{new}", {"name": old}),
        _fill,
        _delete,
    )


def _move(ground: CrashFixture, pool: str, target: str) -> None:
    ground.server.post(f"/1.0/storage-pools/{pool}/volumes/custom/v", {"name": "v", "pool": target})


def _between_pools() -> Scenario:
    def begin(ground: CrashFixture) -> None:
        ground.make_pool("second")
        _fill(ground)

    def end(ground: CrashFixture) -> None:
        _delete(ground)
        _delete_pool(ground)

    return Scenario(lambda g: _move(g, "default", "second"), lambda g: _move(g, "second", "default"), begin, end)


def _change(ground: CrashFixture, size: str) -> None:
    """Update the volume's description and, where supported, its size."""
    config = {} if ground.driver == "dir" else {"size": size}
    ground.server.put(f"{_VOLUMES}/custom/v", {"description": size, "config": config})


def _delete_pool(ground: CrashFixture) -> None:
    ground.server.delete(_SECOND)


def _delete_image_volume(ground: CrashFixture) -> None:
    """Delete the cached image volume, if there is one."""
    for url in ground.server.get(f"{_VOLUMES}/image"):
        ground.server.delete(url)


def _delete_with_image(ground: CrashFixture) -> None:
    if f"/1.0/containers/{ground.name}" in ground.server.get("/1.0/containers"):
        ground.delete()
    _delete_image_volume(ground)


def _unpack(ground: CrashFixture) -> None:
    """Create the cached image volume, if the driver uses one."""
    ground.create(ground.name)
    ground.delete()


def trash_scenarios(
    noun: str, make: Callable[[CrashFixture], None], delete: Callable[[CrashFixture], None]
) -> dict[str, Scenario]:
    """Return the scenarios in which an object goes to the trash, is restored from it, and is deleted from it."""

    def enable(ground: CrashFixture) -> None:
        ground.server.patch("/1.0", {"config": {"trash.retention": "1d"}})

    def disable(ground: CrashFixture) -> None:
        ground.server.patch("/1.0", {"config": {"trash.retention": ""}})

    def restore(ground: CrashFixture) -> None:
        ground.server.post(ground.server.get("/1.0/trash")[0], {})

    def empty(ground: CrashFixture) -> None:
        ground.server.delete("/1.0/trash")
        within(30, "the data is deleted", lambda: not scrape(ground.server).value("lxd_node_trash_pending_deletions"))

    fill = _both(make, delete)
    return {
        f"{noun} to the trash": Scenario(delete, restore, _both(enable, make), _both(disable, delete)),
        f"{noun} from the trash": Scenario(restore, delete, _both(enable, fill), _both(disable, empty)),
        f"{noun} purge": Scenario(empty, fill, _both(enable, fill), _both(disable, empty)),
    }


VOLUMES: Mapping[str, Scenario] = {
    "create and unpack": Scenario(lambda g: g.create(g.name), _delete_with_image, _delete_image_volume, stop=_unpack),
    "volume create": Scenario(_make, _delete),
    "volume copy": Scenario(_copy, lambda g: _delete(g, "w"), _fill, _delete),
    "volume snapshot": Scenario(_snapshot, lambda g: _delete(g, "v/snapshots/new"), _fill, _delete),
    "volume restore": Scenario(
        lambda g: g.server.put(f"{_VOLUMES}/custom/v", {"restore": "empty"}), _touch, _fill, _delete
    ),
    "volume refresh": _refreshing(),
    "volume rename": _rename("v", "w"),
    "volume change": Scenario(lambda g: _change(g, "20MiB"), lambda g: _change(g, "10MiB"), _fill, _delete),
    "volume change of the pool": _between_pools(),
    "volume delete": Scenario(_delete, _fill, _fill, _delete),
    **trash_scenarios("volume", _fill, _delete),
    "pool create": Scenario(lambda g: g.make_pool("second"), _delete_pool),
    "pool delete": Scenario(
        _delete_pool, lambda g: g.make_pool("second"), lambda g: g.make_pool("second"), _delete_pool
    ),
}
"""Scenarios by name."""
