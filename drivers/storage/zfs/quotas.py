"""Limit the size of ZFS datasets.

As in LXD, `size` is the dataset's `quota`: snapshots count, and the image does not. ZFS charges a clone for nothing of
its origin, and any other dataset for everything. So a clone that inherits more than an image also gets a `refquota`,
and the quota of a dataset that contains its image, as after a move, is larger by that image. The same goes for
snapshots from a backup, another server or another driver: their source may not have counted them.

Functions take full dataset names, and raise `DriverError` on failure.
"""

import re
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import structlog
import trio
from msgspec.structs import replace

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.zfs.cli import NONE, dataset_of, get, sync, zfs

logger = structlog.get_logger(__name__)

PROPERTY = "lxd-node:quota"
"""Property that holds a dataset's `Quota` as JSON."""
SPACE_PROPERTIES = ("quota", "refquota", "reservation", "refreservation")
OVERSHOOT = 1 << 20
"""Bytes by which a full volume may be over its limit, because ZFS accounts for writes afterwards."""
IMAGE = re.compile(r".*/images/[^./][^/]*")
"""Matches the dataset of an image and its snapshots, but not the internal datasets next to it."""
_LIFTED = 1 << 60
"""A limit that has no effect. With `none`, the dataset could be chosen to take over the data of a deleted one."""
_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)


class Quota(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a dataset's limits are computed from.

    Attributes:
        size: The volume's size in bytes, or 0 if it is unlimited.
        image: Bytes of the image that the volume was created from.
        received: Bytes of the snapshots that arrived with the volume, which do not count.
        owned: The `SPACE_PROPERTIES` that this driver has set. The others are the administrator's.
        accepts_any: The files were just replaced, so it is too late to refuse the next size.
        is_exceeded: The dataset uses more than its size. ZFS refuses such a limit, so it is limited to what it uses.
    """

    size: int = 0
    use_refquota: bool = False
    reserve: bool = False
    image: int = 0
    received: int = 0
    owned: tuple[str, ...] = ()
    accepts_any: bool = False
    is_exceeded: bool = False

    @property
    def assignment(self) -> str:
        """The argument of `zfs set` that stores this value."""
        return f"{PROPERTY}={msgspec.json.encode(self).decode()}"

    def for_copy(self) -> "Quota":
        """Return the value for a new copy of the dataset, which has no limits yet."""
        return Quota(size=self.size, image=self.image, received=self.received)


def decode(text: str | bytes) -> Quota | None:
    """Decode the value of `PROPERTY`, or return None if it has none."""
    try:
        return msgspec.json.decode(text, type=Quota)
    except msgspec.DecodeError:
        return None


async def read(path: str) -> Quota:
    """Return the `Quota` of a dataset or snapshot. If it has none, its image is looked up among its origins."""
    if IMAGE.fullmatch(path):
        return Quota(image=int((await get(path, "referenced"))[0]))
    text, origin = await get(dataset_of(path), PROPERTY, "origin")
    return decode(text) or Quota(image=0 if origin == NONE else (await read(origin)).image)


async def read_all(base: str) -> dict[str, Quota]:
    """Return the `Quota` of each dataset under `base` that has its own. A volume's foreign children inherit one."""
    listing = await zfs("get", "-Hr", "-t", "filesystem", "-s", "local", "-o", "name,value", PROPERTY, base)
    return {path: quota for path, text in listing if (quota := decode(text))}


async def limit(path: str, size: int, *, use_refquota: bool, reserve: bool, force: bool = False) -> None:
    """Limit a dataset to `size` bytes (0 for no limit), and with `reserve`, guarantee it that much.

    Args:
        use_refquota: Snapshots do not count, and the image does.
        force: Accept a new size that is below the usage.
    """
    async with _lock(path):
        [text] = await get(path, PROPERTY)
        # LXD does not record what it has set.
        old = decode(text) or replace(await read(path), owned=("quota",) if force else SPACE_PROPERTIES)
        new = replace(old, size=size, use_refquota=use_refquota, reserve=reserve, accepts_any=False)
        if force:  # A busy dataset can outgrow its limit before that is set. `tighten` then tries again.
            old = replace(new, is_exceeded=True)
        is_unchanged = size == old.size and (use_refquota == old.use_refquota or not old.owned)
        if await _apply(path, old, new, is_strict=not (is_unchanged or old.accepts_any)):
            logger.warning("a volume exceeds its size and cannot grow: increase the size", dataset=path, size=size)


async def exempt_snapshots(path: str) -> None:
    """Let later limits leave room for all that a dataset uses now, just after its last snapshot was received."""
    async with _lock(path):
        [used] = await get(path, "used")
        await zfs("set", replace(await read(path), received=int(used)).assignment, path)


async def tighten(base: str) -> None:
    """Lower the limits of the datasets under `base` that exceed their size, as far as their usage has shrunk."""
    for path in [path for path, quota in (await read_all(base)).items() if quota.is_exceeded]:
        try:
            async with _lock(path):
                if (quota := await read(path)).is_exceeded:
                    await _apply(path, quota, quota, is_strict=False)
        except DriverError as error:
            logger.warning("failed to lower the quota of a volume", dataset=path, error=str(error))


@asynccontextmanager
async def lifted(path: str) -> AsyncIterator[None]:
    """Lift a dataset's limits while the `async with` block replaces its files, or the dataset itself."""
    async with _lock(path):
        quota = replace(await read(path), accepts_any=True, is_exceeded=False)
        limits = [f"{name}={_LIFTED}" for name in quota.owned if name.endswith("quota")]
        await zfs("set", quota.assignment, *limits, path)
    is_replaced = False
    try:
        yield
        is_replaced = True
    finally:
        with trio.CancelScope(shield=True):
            async with _lock(path):
                quota = replace(await read(path), accepts_any=is_replaced)
                await _apply(path, quota, quota if limits else replace(quota, size=0), is_strict=False)


def _lock(path: str) -> trio.Lock:
    return _locks[path.rpartition("/")[0]]


async def _apply(path: str, old: Quota, new: Quota, *, is_strict: bool) -> bool:
    """Set the properties that `new` calls for, and return whether the dataset exceeds its size.

    Args:
        old: What stays recorded if this fails.
        is_strict: Fail if the dataset exceeds its size.
    """
    origin, *values = await get(path, "origin", "used", "referenced", *SPACE_PROPERTIES)
    current = dict(zip(("used", "referenced", *SPACE_PROPERTIES), map(int, values), strict=True))
    wanted = await _wanted(new, origin)
    if not new.use_refquota and current["refquota"] and "refquota" not in old.owned:
        wanted.pop("refquota", None)
    is_exceeded = False
    for name, counter in (("quota", "used"), ("refquota", "referenced")):
        if name in wanted and current[name] != wanted[name] < current[counter]:
            await sync(path)
            used = int((await get(path, counter))[0])
            if is_strict and used > wanted[name] + (0 if old.size else OVERSHOOT):
                raise DriverError(
                    f"Cannot limit {path} to {new.size} bytes: it already uses {used - wanted[name]} bytes more. "
                    "Choose a larger size, or delete files or snapshots"
                )
            is_exceeded |= used > wanted[name]
            wanted[name] = max(wanted[name], min(used, current[name] or used))
    settings = dict.fromkeys(old.owned, 0) | wanted
    if changes := [f"{name}={value or 'none'}" for name, value in settings.items() if value != current[name]]:
        # ZFS sets as many as it can, in an order that keeps the reservation within the quota.
        await zfs("set", replace(old, owned=tuple(settings)).assignment, *changes, path)
    await zfs("set", replace(new, owned=tuple(wanted), is_exceeded=is_exceeded).assignment, path)
    return is_exceeded


async def _wanted(quota: Quota, origin: str) -> dict[str, int]:
    """Return the `SPACE_PROPERTIES` that a dataset with the given origin needs, in bytes."""
    if not quota.size:
        return {}
    if quota.use_refquota:
        return dict.fromkeys(("refquota", "refreservation") if quota.reserve else ("refquota",), quota.size)
    wanted = dict.fromkeys(("quota", "reservation") if quota.reserve else ("quota",), quota.size)
    if origin == NONE:
        wanted["quota"] += quota.image + quota.received
        if quota.received:
            wanted["refquota"] = quota.size + quota.image
    elif int((await get(origin, "referenced"))[0]) > quota.image:
        wanted["refquota"] = quota.size + quota.image
    return wanted
