"""The points before the calls of the storage drivers that change something, and the failure of one such call."""

from collections.abc import Awaitable, Callable
from functools import wraps

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.btrfs.driver import Btrfs
from lxdnode.drivers.storage.btrfs.replicas import BtrfsReplicas
from lxdnode.drivers.storage.dir.driver import Dir
from tests.harness.chaos.simulation import breakpoints
from tests.harness.chaos.simulation.fakes.patches import Patches
from tests.harness.chaos.simulation.host import current_host
from tests.harness.chaos.simulation.world import world

_METHODS: dict[type, tuple[str, ...]] = {
    Dir: ("create_volume", "copy_volume", "restore_volume", "rename_volume", "delete_volumes"),
    Btrfs: ("copy_volume", "set_quota"),
    BtrfsReplicas: ("receive", "mark_received", "rename", "promote", "prune"),
}


def _with_point(method: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
    @wraps(method)
    async def call(*arguments: object, **options: object) -> object:
        await breakpoints.reach(breakpoints.BEFORE_STORAGE_CALL, method.__qualname__)
        host = current_host()
        if host.fails_storage_call:
            host.fails_storage_call = False
            host.changed.notify()
            world.note(host.name, f"{method.__qualname__} fails")
            raise DriverError("The storage call has failed: Input/output error")
        return await method(*arguments, **options)

    return call


def install(patches: Patches) -> None:
    for cls, names in _METHODS.items():
        for name in names:
            patches.set(cls, name, _with_point(vars(cls)[name]))
