"""Replace the files of a ZFS volume with those of a snapshot volume, keeping what the administrator has added.

The first of three methods that loses nothing is used:

1. `zfs rollback`, if the files are those of the dataset's newest ZFS snapshot.
2. A clone replaces the dataset and takes over its older ZFS snapshots, if the dataset has only what this driver made.
3. The files are copied into the dataset, which is rolled back if that fails.

Rejected: moving the additions to a clone, which is impossible for newer snapshots. Rejected: refusing, which a tool's
hourly snapshots would make the rule.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

from msgspec.structs import replace

from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.zfs import quotas
from lxdnode.drivers.storage.zfs.cli import NONE, dataset_of, get, roll_back, sync, zfs
from lxdnode.drivers.storage.zfs.datasets import Datasets
from lxdnode.drivers.suggestions import shell_command

_SUFFIX = ".fresh"
_COPYING = "lxd-node:restoring"
"""Property that marks a dataset whose files are being replaced one by one."""


@dataclass(frozen=True)
class Restore:
    """A restore of the dataset `name` from the dataset `source`. Both names are relative.

    Attributes:
        unmounted: Keeps the volume unmounted during an `async with` block.
        copy_files: Makes the volume's files identical to the source's.
    """

    datasets: Datasets
    source: str
    name: str
    unmounted: Callable[[], AbstractAsyncContextManager[None]]
    copy_files: Callable[[], Awaitable[None]]

    @property
    def _path(self) -> str:
        return self.datasets.path(self.name)

    async def run(self) -> None:
        """Restore the volume. This can be repeated after a crash.

        Raises:
            RestoreRefused: It failed, and the volume's files are unchanged.
            DriverError: It failed otherwise.
        """
        if await get(self._path, _COPYING) != [NONE]:  # After a crash, there is no intact state to return to.
            async with quotas.lifted(self._path):
                await self.copy_files()
        else:
            try:
                await self._restore_intact()
            except RestoreRefused:
                with suppress(DriverError):
                    await zfs("inherit", _COPYING, self._path)
                raise
        await zfs("inherit", _COPYING, self._path)

    async def _restore_intact(self) -> None:
        async with AsyncExitStack() as stack:
            async with self._refusing():
                [origin] = await get(self.datasets.path(self.source), "origin")
                quota, used = map(int, await get(self._path, "quota", "used"))
                can_roll_back = await self._is_newest(origin) and await self.datasets.is_unchanged(self.source, origin)
                donors = [] if can_roll_back else await self._donors(has_quota=bool(quota))
                await stack.enter_async_context(quotas.lifted(self._path))
            if can_roll_back:
                async with AsyncExitStack() as mount, self._refusing():
                    await mount.enter_async_context(self.unmounted())
                    await roll_back(origin)
            elif donors:
                await self._replace(donors)
            else:
                await self._copy(quota and max(quota + quotas.OVERSHOOT, used))

    @asynccontextmanager
    async def _refusing(self) -> AsyncIterator[None]:
        """Report the failure of a block that leaves the volume's files unchanged as `RestoreRefused`."""
        try:
            yield
        except DriverError as error:
            raise self._refusal(error) from error

    def _refusal(self, cause: object) -> RestoreRefused:
        return RestoreRefused(f"Cannot replace the files of {self._path}, which are unchanged: {cause}")

    async def _is_newest(self, snapshot: str) -> bool:
        """Return whether a ZFS snapshot is the volume's, and no snapshot or bookmark is newer."""
        listing = await zfs("list", "-Hp", "-d", "1", "-t", "snapshot,bookmark", "-o", "name,createtxg", self._path)
        created = {name: int(moment) for name, moment in listing}
        return snapshot in created and created[snapshot] == max(created.values())

    async def _donors(self, *, has_quota: bool) -> list[str]:
        """Return the datasets whose ZFS snapshots a replacement takes over, or [] if the dataset must be kept."""
        datasets = self.datasets
        donors = [datasets.path(self.source)]
        [fork] = await get(donors[0], "origin")
        while (kind := datasets.kind_of(fork)) and kind.is_snapshot:
            donors.append(dataset_of(fork))
            [fork] = await get(donors[-1], "origin")
        is_descendant = dataset_of(fork) == self._path
        donors = [*donors, self._path] if is_descendant else donors[:1]
        if await datasets.foreign_objects(*{*donors, self._path}) or await datasets.foreign_settings(self._path):
            return []
        # Snapshot volumes that stay behind would no longer count towards the quota. A container's newer ones are
        # about to be deleted.
        if has_quota and not (is_descendant and datasets.kind_of(self._path) is Kind.CONTAINER):
            for snapshot, clones in await datasets.cloned_snapshots(self._path):
                if snapshot == fork:
                    break
                if any((kind := datasets.kind_of(clone)) and kind.is_snapshot for clone in clones):
                    return []
        return donors

    async def _replace(self, donors: list[str]) -> None:
        datasets = self.datasets
        directory, _, own = self.name.partition("/")
        fresh = f"{directory}/.{own}{_SUFFIX}"
        async with AsyncExitStack() as mount:
            async with self._refusing(), Rollback() as undo:
                await mount.enter_async_context(self.unmounted())
                await datasets.delete(fresh)
                undo.add(f"delete {fresh}", datasets.delete, fresh)
                await datasets.clone(self.source, fresh)
                image = (await quotas.read(datasets.path(fresh))).image
                quota = replace(await quotas.read(self._path), image=image)
                await zfs("set", quota.assignment, *await datasets.own_settings(self._path), datasets.path(fresh))
                await datasets.promote(fresh, donors.__contains__)
                await datasets.delete(self.name)
            await datasets.rename(fresh, self.name)

    async def _copy(self, most: int) -> None:
        """Copy the files, unless the dataset would then use more than `most` bytes (0 for any amount)."""
        async with AsyncExitStack() as stack:
            async with self._refusing():
                [before] = await stack.enter_async_context(self.datasets.temporary_snapshots(self.name))
                await zfs("set", f"{_COPYING}=true", self._path)
            try:
                await self.copy_files()
                await sync(self._path)
                needed = int((await get(self._path, "used"))[0]) - int((await get(before, "used"))[0])
            except DriverError as error:
                await roll_back(before)
                raise self._refusal(error) from error
            # If someone has taken a snapshot meanwhile, there is no way back, and the volume ends up full.
            if most and needed > most and await self._is_newest(before):
                await roll_back(before)
                command = shell_command("zfs list -t snapshot", self._path)
                raise self._refusal(
                    f"with its snapshots, the volume would need {needed} bytes. Increase its size, or delete "
                    f'snapshots, including those of other tools ("{command}")'
                )


async def finish_replacements(datasets: Datasets, only: str = "") -> None:
    """Put the clones in place whose volume an interrupted restore has already deleted, or just that of `only`."""
    names = await datasets.all()
    for fresh in names:
        name = fresh.replace("/.", "/", 1).removesuffix(_SUFFIX)
        if "/." in fresh and fresh.endswith(_SUFFIX) and name not in names and only in ("", name):
            await datasets.rename(fresh, name)
