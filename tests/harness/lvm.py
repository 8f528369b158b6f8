"""LVM pools for the tests of the driver."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from lxdnode.drivers.storage.lvm.driver import Lvm
from tests.harness.requirements import require_thin_pools


@asynccontextmanager
async def lvm_pool(state: Path, config: Mapping[str, str]) -> AsyncIterator[Lvm]:
    """Yield an LVM pool, and delete it afterwards. Skips the test if the kernel has no thin pools."""
    require_thin_pools()
    pool = Lvm(state, "lxdn-pool", await Lvm(state, "lxdn-pool", config).create())
    try:
        yield pool
    finally:
        await pool.delete()
