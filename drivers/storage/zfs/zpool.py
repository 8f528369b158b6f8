"""Create, claim and release the root dataset of a ZFS pool, and the zpool, loop file or device under it.

Ownership is recorded in a dataset property, so that foreign datasets are never deleted, and are adopted only
on request.
"""

from collections.abc import Mapping
from pathlib import Path

from lxdnode.drivers.command import retry_while_busy, run
from lxdnode.drivers.config import is_true, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import backing_device
from lxdnode.drivers.storage.base import DIRECTORIES, loop_file_path
from lxdnode.drivers.storage.base_recoverable import host_mounts, require_owner_inactive
from lxdnode.drivers.storage.keys import PREALLOCATE
from lxdnode.drivers.storage.zfs.cli import BUSY, NONE, destroy, exists, get, is_empty, zfs
from lxdnode.drivers.storage.zfs.datasets import KINDS, Datasets
from lxdnode.drivers.suggestions import shell_command

_OWNER_PROPERTY = "lxd-node:pool"
"""Property that holds the state directory and name of the pool that owns a dataset."""
_CREATED_PROPERTY = "lxd-node:made"
"""Property that records what was created for the pool and is deleted with it: "zpool", "dataset" or unset."""
_PROPERTIES = {"mountpoint": "legacy", "acltype": "posixacl", "xattr": "sa", "setuid": "on", "exec": "on"}


class ZfsBacking:
    """The backing storage of one ZFS pool. Methods are idempotent and raise `DriverError` on failure."""

    def __init__(self, state: Path, pool: str, config: Mapping[str, str]) -> None:
        self._state = state
        self._pool = pool
        self._config = config
        self._source = config.get("source", "")
        self._file = loop_file_path(state, pool)
        self._owner = f"{state}/{pool}"

    @property
    def dataset(self) -> str:
        """The name of the dataset that contains the pool's volumes. It may not exist yet."""
        return self._config.get("zfs.pool_name") or (self._source if self._is_dataset else self._pool)

    @property
    def _zpool(self) -> str:
        return self.dataset.partition("/")[0]

    @property
    def _is_loop_backed(self) -> bool:
        return self._source in ("", str(self._file))

    @property
    def _is_dataset(self) -> bool:
        return bool(self._source) and not self._source.startswith("/")

    async def is_claimed(self) -> bool:
        """Return whether the root dataset exists and is marked as this pool's."""
        return await exists(self.dataset) and (await get(self.dataset, _OWNER_PROPERTY))[0] == self._owner

    async def describe_lock(self) -> str:
        """Say how to unlock the root dataset if it is encrypted and its key is not loaded. Otherwise return ""."""
        status, root = await get(self.dataset, "keystatus", "encryptionroot")
        if status != "unavailable":
            return ""
        command = shell_command("zfs load-key", root)
        return f'The ZFS dataset {self.dataset} is locked, because its key is not loaded. Run "{command}"'

    async def claim(self) -> dict[str, str]:
        """Create or adopt the root dataset, and return the configuration keys that locate it."""
        size = ""
        if not await self.is_claimed():
            size = await self._make()
        await self._set_up_type_datasets()
        source = str(self._file) if self._is_loop_backed else self.dataset
        return {"source": source, "size": size or self._config.get("size", ""), "zfs.pool_name": self.dataset}

    async def create_type_datasets(self) -> None:
        """Create the missing parent dataset of each volume type. A crash may have left some out, and LXD lacks some."""
        existing = await Datasets(self.dataset).children()
        for directory, _mode in DIRECTORIES.values():
            if directory not in existing:
                await zfs("create", "-p", f"{self.dataset}/{directory}")

    async def _set_up_type_datasets(self) -> None:
        """Create the parent dataset of each volume type, and keep the volumes from inheriting `snapdir=visible`.

        A visible `.zfs` directory would count as one of a volume's files, which can be neither deleted nor replaced.
        """
        await self.create_type_datasets()
        await zfs("set", "snapdir=hidden", *(f"{self.dataset}/{directory}" for directory in KINDS))

    async def _make(self) -> str:
        """Create or adopt the zpool or dataset. Returns the size of the loop file, or "" if there is none."""
        if self._is_loop_backed:
            await backing_device.require_blank_file(self._file)
            size = self._config.get("size") or f"{backing_device.default_size_gib(self._file.parent.parent)}GiB"
            async with Rollback() as undo:
                undo.add(f"remove {self._file}", self._remove_file)
                backing_device.create_sparse_file(self._file, parse_size(size))
                if is_true(self._config.get(PREALLOCATE)):
                    await backing_device.allocate(self._file, parse_size(size))
                await self._make_zpool(self._file)
            return size
        if self._is_dataset:
            await self._adopt_dataset()
        else:
            device = backing_device.block_device(self._source)
            await backing_device.require_blank(device)
            await self._make_zpool(device)
        return ""

    async def _make_zpool(self, disk: Path) -> None:
        if await exists(self._zpool):
            raise DriverError(f'A zpool "{self._zpool}" already exists. Specify a different zfs.pool_name')
        properties = {**_PROPERTIES, "compression": "on", _OWNER_PROPERTY: self._owner, _CREATED_PROPERTY: "zpool"}
        args = [arg for name, value in properties.items() for arg in ("-O", f"{name}={value}")]
        await run("zpool", "create", "-m", "legacy", *args, self.dataset, disk)

    async def _adopt_dataset(self) -> None:
        if self.dataset != self._source:
            raise DriverError('invalid combination of "source" and "zfs.pool_name" property')
        if not await exists(self._zpool):
            raise DriverError(f'The zpool "{self._zpool}" does not exist')
        await self._require_free()
        args = [f"{name}={value}" for name, value in {**_PROPERTIES, _OWNER_PROPERTY: self._owner}.items()]
        if not await exists(self.dataset):
            options = [arg for option in (*args, f"{_CREATED_PROPERTY}=dataset") for arg in ("-o", option)]
            await zfs("create", "-p", *options, self.dataset)
            return
        if not await is_empty(self.dataset):
            raise DriverError(
                "Provided ZFS pool (or dataset) isn't empty: a new storage pool needs one without child datasets. "
                f"To leave its data alone, use a new dataset in it: source={self.dataset}/lxd-node. "
                "If it was a storage pool before and you want its volumes back, set source.recover=true"
            )
        await zfs("set", *args, self.dataset)

    async def _require_free(self) -> None:
        """Raise `DriverError` if the dataset belongs to another pool, or is inside one and would be deleted with it."""
        current = self.dataset
        while not await exists(current):
            current = current.rpartition("/")[0]
        [owner] = await get(current, _OWNER_PROPERTY)
        if owner != NONE:
            raise DriverError(f'LXD already uses ZFS dataset "{current}" for pool "{owner}"')

    async def find_existing(self) -> dict[str, str]:
        """Import the zpool of a pool that is being recovered, and return the configuration keys that locate it."""
        if self._is_loop_backed:
            size = backing_device.require_loop_file(self._file)
            return {"source": str(self._file), "size": size, "zfs.pool_name": await self._import_file()}
        if not self._is_dataset:
            raise DriverError(
                'Cannot recover the pool: set source to the name of its zpool or dataset, which "zpool import" '
                f"lists, or move its loop file to {self._file} and do not set a source"
            )
        if self.dataset != self._source:
            raise DriverError('invalid combination of "source" and "zfs.pool_name" property')
        if not await exists(self._zpool):
            await run("zpool", "import", "-N", self._zpool)  # Not forced: another host may be using the disks.
        return {"source": self.dataset, "size": "", "zfs.pool_name": self.dataset}

    async def _import_file(self) -> str:
        """Import the zpool in the pool's loop file, and return its name."""
        name, guid = [await backing_device.probe(self._file, tag, ("zfs_member",)) for tag in ("LABEL", "UUID")]
        if not name:
            raise DriverError(f"Cannot recover the pool: {self._file} has no zpool")
        if self._config.get("zfs.pool_name", name) != name:
            raise DriverError(f'Cannot recover the pool: its zpool is "{name}". Do not set zfs.pool_name')
        if await exists(name):
            if (await run("zpool", "get", "-Hp", "-o", "value", "guid", name)).decode().strip() != guid:
                raise DriverError(f'Cannot recover the pool: another zpool "{name}" is imported. Export it first')
            if f"\t{self._file}\t".encode() in await run("zpool", "list", "-HPv", name):
                return name
            # It is still imported from the file's old location, which may be a copy.
            await ZfsBacking(self._state, self._pool, {"zfs.pool_name": name}).require_unused()
            await run("zpool", "export", name)
        await run("zpool", "import", "-N", "-f", "-d", self._file, guid)  # Forced: its host may have been lost.
        return name

    async def require_unused(self) -> None:
        """Raise `DriverError` unless the root dataset holds a storage pool that nothing on this host has mounted."""
        datasets = Datasets(self.dataset)
        if not {"containers", "images"} <= set(await datasets.children()):
            raise DriverError(
                f'Cannot recover the pool: the ZFS dataset "{self.dataset}" is not a storage pool. Set source to the '
                'parent of the dataset "containers"'
            )
        [owner] = await get(self.dataset, _OWNER_PROPERTY)
        await require_owner_inactive("zfs", lambda state, pool: f"{state}/{pool}" == owner)
        for (point, source), pid in (await host_mounts()).items():
            if datasets.kind_of(str(source)):
                raise DriverError(
                    f"Cannot recover the pool: {source} is in use, mounted at {point} (process {pid}). Stop the "
                    "server and the instances that use it, and unmount it"
                )

    async def has_marks(self) -> bool:
        """Return whether a server of ours has claimed this very dataset, and has therefore marked its volumes.

        That is not so for a pool of LXD, or for the copy of a pool that `zfs receive` has created.
        """
        return await zfs("get", "-H", "-o", "source", _OWNER_PROPERTY, self.dataset) == [["local"]]

    async def take_over(self) -> None:
        """Claim the root dataset of an existing pool, whoever has claimed it before."""
        properties = {**_PROPERTIES, _OWNER_PROPERTY: self._owner}
        if self._is_loop_backed:  # The loop file is deleted with the pool.
            properties[_CREATED_PROPERTY] = "zpool"
        await zfs("set", *(f"{name}={value}" for name, value in properties.items()), self.dataset)
        await self._set_up_type_datasets()

    async def release(self) -> None:
        """Delete all volumes, and the zpool, dataset and loop file if they were created for the pool.

        In a zpool that was not created for the pool, what others have added remains, with the datasets above it.

        Raises:
            DriverError: That would affect the datasets, holds or clones of others.
        """
        if await self.is_claimed():
            [created] = await get(self.dataset, _CREATED_PROPERTY)
            datasets = Datasets(self.dataset)
            if created == "zpool":
                await datasets.require_no_foreign()
                await retry_while_busy(lambda: run("zpool", "destroy", self.dataset), BUSY)
            else:
                await datasets.delete_all()
                if created == "dataset" and await is_empty(self.dataset):
                    await destroy(self.dataset)
                else:
                    await zfs("inherit", _CREATED_PROPERTY, self.dataset)
                    await zfs("inherit", _OWNER_PROPERTY, self.dataset)
        self._remove_file()

    async def grow(self) -> None:
        """Grow a loop-backed zpool to the configured size."""

        async def expand() -> None:
            await run("zpool", "online", "-e", self._zpool, self._file)
            await run("zpool", "sync", self._zpool)

        if self._is_loop_backed:
            preallocate = is_true(self._config.get(PREALLOCATE))
            await backing_device.grow(self._file, self._config.get("size", ""), expand, preallocate=preallocate)

    def _remove_file(self) -> None:
        if self._is_loop_backed:
            large_files.unlink(self._file)

    async def attach(self) -> None:
        """Import the zpool if necessary, such as after a reboot. Does nothing if it does not exist."""
        if self._config.get("zfs.pool_name") and not await exists(self._zpool):
            where = ("-d", self._file.parent) if self._is_loop_backed else ()
            try:
                await run("zpool", "import", "-N", *where, self._zpool)
            except DriverError as error:
                if "no such pool" not in str(error):
                    raise
