"""Load the kernel modules that a container requires (`linux.kernel_modules`)."""

from pathlib import Path

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError, InvalidSetting


async def load(names: str) -> None:
    """Load the kernel modules in a comma-separated list, skipping those that are already loaded.

    Raises:
        DriverError: modprobe failed.
    """
    for name in filter(None, (part.strip() for part in names.split(","))):
        if _is_loaded(name):
            continue
        try:
            await run("modprobe", "--", name)
        except DriverError as error:
            raise InvalidSetting(f"Failed to load kernel module '{name}': {error}") from None


def _is_loaded(name: str) -> bool:
    return Path("/sys/module", name.replace("-", "_")).exists()
