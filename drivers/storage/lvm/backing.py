"""Create, claim and release the volume group of an LVM pool, and its loop file or block device.

Ownership is recorded in tags, so that foreign groups and volumes are never deleted, and are adopted only on request.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from lxdnode.drivers.command import retry_while_busy, run
from lxdnode.drivers.config import is_true, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import backing_device
from lxdnode.drivers.storage.base import loop_file_path
from lxdnode.drivers.storage.base_recoverable import require_owner_inactive
from lxdnode.drivers.storage.lvm import recovery
from lxdnode.drivers.storage.lvm.volume_group import (
    CREATED_TAG,
    VolumeGroup,
    dependent_snapshots,
    find_by_device,
    find_by_tag,
    lvm,
)

_OWNER_TAG = "lxd-node:pool:"
_FORMER_OWNER = "former-"
"""Prefix of the owner tag of a pool from which another pool has taken the volume group over."""
_LXD_TAG = "lxd_pool"
_LOOP_VANISHED = re.compile("failed to re-use loop device")
_GROUP_EXISTS = 'A volume group "{}" already exists. Specify a different lvm.vg_name'


def _owner_tag(state: Path, pool: str) -> str:
    return _OWNER_TAG + re.sub(r"[^\w+.\-/=!:&#]", "_", f"{state}/{pool}", flags=re.ASCII)


class LvmBacking:
    """The backing storage of one LVM pool. Methods are idempotent and raise `DriverError` on failure."""

    def __init__(self, state: Path, pool: str, config: Mapping[str, str]) -> None:
        self._state = state
        self._pool = pool
        self._config = config
        self._source = config.get("source", "")
        self._file = loop_file_path(state, pool)
        self._tag = _owner_tag(state, pool)

    @property
    def group(self) -> VolumeGroup:
        """The pool's volume group, which may not exist yet."""
        return VolumeGroup(self._config.get("lvm.vg_name") or (self._source if self._is_group else self._pool))

    @property
    def is_reused(self) -> bool:
        """Whether the volume group may have foreign logical volumes and thin pools."""
        return is_true(self._config.get("lvm.vg.force_reuse"))

    @property
    def _is_loop_backed(self) -> bool:
        return self._source in ("", str(self._file))

    @property
    def _is_group(self) -> bool:
        return bool(self._source) and "/" not in self._source

    @property
    def _device(self) -> Path:
        """The block device given as `source`. Raises `DriverError` if it is not one."""
        return backing_device.block_device(self._source)

    async def claim(self, thin_pool: str) -> dict[str, str]:
        """Create or adopt the volume group, and return the configuration keys that locate it.

        Args:
            thin_pool: The only logical volume that an adopted group may already contain.
        """
        if self._is_loop_backed:
            size = self._config.get("size") or f"{backing_device.default_size_gib(self._state)}GiB"
            await self._make_on_file(parse_size(size))
            return {"source": str(self._file), "size": size, "lvm.vg_name": self.group.name}
        if self._is_group:
            await self._adopt_group(thin_pool)
        else:
            await self._make_on_device(self._device)
        return {"source": self.group.name, "size": "", "lvm.vg_name": self.group.name}

    async def is_claimed(self) -> bool:
        """Return whether the volume group exists and is tagged as this pool's."""
        return self._tag in (await self.group.tags() or ())

    async def _make_on_file(self, size: int) -> None:
        if self._file.exists() and await self.is_claimed():
            return
        await backing_device.require_blank_file(self._file)
        if await self.group.tags() is not None:
            raise DriverError(_GROUP_EXISTS.format(self.group.name))
        async with Rollback() as undo:
            undo.add(f"remove {self._file}", self._remove_file)
            backing_device.create_sparse_file(self._file, size)
            await self.attach()
            await self.group.create(Path(await backing_device.loop_of(self._file)), (CREATED_TAG, self._tag))

    async def _make_on_device(self, device: Path) -> None:
        if not await self._is_mine():  # A daemon may have created it and died before recording the pool.
            await backing_device.require_blank(device)
            await self.group.create(device, (CREATED_TAG, self._tag))

    async def _is_mine(self) -> bool:
        """Return whether the volume group exists, raising `DriverError` if it is not this pool's."""
        tags = await self.group.tags()
        if tags is not None and self._tag not in tags:
            raise DriverError(_GROUP_EXISTS.format(self.group.name))
        return tags is not None

    async def _adopt_group(self, thin_pool: str) -> None:
        group = self.group
        if group.name != self._source:
            raise DriverError('invalid combination of "source" and "lvm.vg_name" property')
        tags = await group.tags()
        if tags is None:
            raise DriverError(f'the requested volume group "{group.name}" does not exist')
        if self._tag in tags:
            return
        if others := [tag.removeprefix(_OWNER_TAG) for tag in tags if tag.startswith(_OWNER_TAG)]:
            raise DriverError(f'LXD already uses volume group "{group.name}" for pool "{others[0]}"')
        listing = await group.details()
        if recovery.storage_volumes(listing, is_from_lxd=_LXD_TAG in tags):
            raise DriverError(
                f'volume group "{group.name}" has the volumes of another pool: set source.recover=true to use them'
            )
        if any(entry.name != thin_pool for entry in listing) and not self.is_reused:
            raise DriverError(
                f'volume group "{group.name}" is not empty: set lvm.vg.force_reuse=true to share it, or '
                "source.recover=true to use the volumes in it"
            )
        await group.tag(self._tag)

    async def claim_thin_pool(self, name: str, striping: Sequence[str]) -> None:
        """Create the thin pool in a claimed volume group, or adopt it. `striping` is from `striping_options`."""
        existing = next((entry for entry in await self.group.details() if entry.name == name), None)
        if existing is None:
            metadata = parse_size(self._config.get("lvm.thinpool_metadata_size", ""))
            await self.group.create_thin_pool(name, metadata, striping)
        elif existing.is_thin_pool:
            await self.group.adopt(existing)
        else:
            raise DriverError(f"{self.group.name}/{name} is not a thin pool. Specify a different lvm.thinpool_name")

    async def find_existing(self) -> dict[str, str]:
        """Find the volume group of a pool that is being recovered, and return the configuration keys that locate it."""
        if self._is_loop_backed:
            size = backing_device.require_loop_file(self._file)
            await self.attach()
            name = await find_by_device(await backing_device.loop_of(self._file))
        elif self._is_group:
            size, name = "", self._source
        else:
            raise DriverError(
                'Cannot recover the pool: set source to the name of its volume group, which "vgs" lists, or move its '
                f"loop file to {self._file} and do not set a source"
            )
        if await VolumeGroup(name).tags() is None:
            raise DriverError(f"Cannot recover the pool: found no volume group for {self._source or self._file}")
        if self._config.get("lvm.vg_name", name) != name:
            raise DriverError(f'Cannot recover the pool: its volume group is "{name}". Do not set lvm.vg_name')
        return {"source": str(self._file) if self._is_loop_backed else name, "size": size, "lvm.vg_name": name}

    async def is_from_lxd(self) -> bool:
        """Return whether the volume group may have volumes of LXD, which can be recognized only by their names."""
        tags = await self.group.tags() or []
        return _LXD_TAG in tags or not any(tag.startswith(_OWNER_TAG) for tag in tags)

    async def take_over(self) -> None:
        """Claim the volume group and the volumes of an existing pool that is not in use, whoever has had them."""
        tags = await self.group.tags() or []
        owners = {tag for tag in tags if tag.startswith(_OWNER_TAG)}
        await require_owner_inactive("lvm", lambda state, pool: _owner_tag(state, pool) in owners)
        # Before the group gets its new owner, after which a repeated attempt would recognize only marked volumes.
        for entry in await recovery.check(self.group, self._config, is_from_lxd=await self.is_from_lxd()):
            await self.group.adopt(entry)
        others = owners - {self._tag}
        old = others | {_LXD_TAG, _FORMER_OWNER + self._tag}
        # The loop file is deleted with the pool.
        new = {self._tag, *(_FORMER_OWNER + tag for tag in others), *([CREATED_TAG] if self._is_loop_backed else [])}
        await self.group.replace_tags(sorted(old), sorted(new))

    async def require_not_taken_over(self) -> None:
        """Raise `DriverError` if another pool has taken the volume group over."""
        tags = await self.group.tags() or []
        if self._tag not in tags and _FORMER_OWNER + self._tag in tags:
            raise DriverError(f'Another pool has taken over volume group "{self.group.name}" from pool "{self._pool}"')

    async def release(self) -> None:
        """Delete the volume group and its loop file, or only the pool's volumes if the group was adopted or shared."""
        tags = await self.group.tags() or []
        has_foreign = bool(tags) and not all(entry.is_own for entry in await self.group.details())
        if self._tag in tags and CREATED_TAG in tags and not has_foreign:
            await self.group.remove()
        elif self._tag in tags:
            await self._clear()
            await self.group.replace_tags([self._tag, CREATED_TAG], [])
        if not has_foreign:
            await self._remove_file()

    async def _clear(self) -> None:
        """Delete the pool's logical volumes, and the thin pool if it was created for them.

        Whatever a foreign volume depends on is kept, and is foreign from then on.
        """
        listing = await self.group.details()
        for entry in listing:
            if entry.is_own and not entry.is_thin_pool and not dependent_snapshots(entry, listing):
                await self.group.delete(entry.name)
        remaining = await self.group.details()
        used = {entry.thin_pool for entry in remaining}
        for entry in (entry for entry in remaining if entry.is_own):
            if entry.is_thin_pool and CREATED_TAG in entry.tags and entry.name not in used:
                await self.group.delete(entry.name)
            else:
                await self.group.disown(entry)

    async def _remove_file(self) -> None:
        await self.detach()
        large_files.unlink(self._file)

    async def rename(self, thin_pool: str) -> None:
        """Rename the volume group and its thin pool to match the configuration.

        A shared group is never renamed, because other programs, and perhaps /etc/fstab, refer to its name. The disk of
        another member can have a group with the same tag, so a group is renamed only if no other group has that tag.
        """
        names = await find_by_tag(self._tag)
        if names and self.group.name not in names:
            if self.is_reused or len(names) > 1:
                cause = "it is shared with other programs" if self.is_reused else "several groups have its tag"
                raise DriverError(
                    f'The volume group of pool "{self._pool}" is not called "{self.group.name}", and cannot be renamed '
                    f"because {cause}. Set {' or '.join(f'lvm.vg_name={name}' for name in names)}"
                )
            await lvm("vgrename", names[0], self.group.name)
        if names and thin_pool and not self.is_reused:
            await self.group.rename_thin_pool(thin_pool)

    # The loop device.

    async def is_attached(self) -> bool:
        """Return whether the pool has a loop file that is attached to a loop device, and will stay attached."""
        if not (self._is_loop_backed and self._file.exists()):
            return False
        # While udev has the device open, a detach only sets its autoclear flag.
        flags = await run("losetup", "--noheadings", "--output", "AUTOCLEAR", "--associated", self._file)
        return b"0" in flags.split()

    async def attach(self) -> None:
        """Attach the pool's loop file, if it has one, to a loop device. This cancels a deferred detach."""
        if self._is_loop_backed and self._file.exists() and not await self.is_attached():
            await retry_while_busy(lambda: run("losetup", "--find", "--nooverlap", self._file), _LOOP_VANISHED)

    async def detach(self) -> None:
        """Detach the pool's loop device, if it has one."""
        if self._is_loop_backed and self._file.exists() and (loop := await backing_device.loop_of(self._file)):
            await run("losetup", "--detach", loop)

    async def grow(self, thin_pool: str) -> None:
        """Grow a loop-backed volume group and its thin pool to the configured size."""

        async def expand() -> None:
            await self.group.resize_physical_volume(Path(await backing_device.loop_of(self._file)))
            if thin_pool:
                await self.group.grow_thin_pool(thin_pool)

        if self._is_loop_backed:
            await backing_device.grow(self._file, self._config.get("size", ""), expand)
