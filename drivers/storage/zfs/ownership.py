"""Tell the datasets and ZFS snapshots of this driver from those of administrators and backup tools.

Whatever the driver creates or takes over gets the property `PROPERTY`. Only a value that was set on the object itself
counts, because children and snapshots inherit the property, and `zfs send -p` takes it along to someone else's copy.
Rejected: recognizing our objects by their names, which anyone can choose. The exception is the random name under which
a dataset is created (`datasets.UNFINISHED`), because ZFS cannot create and mark a dataset in one transaction.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from lxdnode.drivers.storage.zfs.cli import NONE, zfs

PROPERTY = "lxd-node:owned"
MARK = f"{PROPERTY}=true"
"""The argument of `zfs set` that marks an object as ours."""
MARKED = ("-o", MARK)
"""The option with which `zfs create`, `clone`, `snapshot` and `receive` mark what they create."""


@dataclass(frozen=True)
class ZfsObject:
    """A dataset, snapshot or bookmark, with its full name and the requested properties that have a value."""

    name: str
    is_own: bool
    values: dict[str, str]

    @property
    def is_held(self) -> bool:
        """Whether this is a snapshot with a hold. It needs the property `userrefs`."""
        return self.values.get("userrefs", "0") != "0"

    @property
    def clones(self) -> list[str]:
        """The full names of a snapshot's clones. It needs the property `clones`."""
        return self.values["clones"].split(",") if "clones" in self.values else []


async def inventory(paths: Sequence[str], types: str, *properties: str, depth: int | None = None) -> list[ZfsObject]:
    """List datasets and everything below them, whoever owns it. Parents come first. Raises `DriverError`.

    Args:
        types: The comma-separated types of objects to list, as for `zfs list -t`.
        depth: How many levels to descend, if not all. A dataset's snapshots are one level below it.
    """
    recursion = ("-r",) if depth is None else ("-d", str(depth))
    rows = await zfs("get", "-Hp", *recursion, "-t", types, ",".join((PROPERTY, *properties)), *paths)
    entries: dict[str, ZfsObject] = {}
    for name, key, value, source in rows:
        if key == PROPERTY:
            entries[name] = ZfsObject(name, source == "local", {})
        elif value not in ("", NONE):
            entries[name].values[key] = value
    return list(entries.values())
