"""The keys `initial.uid`, `initial.gid` and `initial.mode` of custom volumes and of disk devices."""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from lxdnode.drivers.config import Key, between
from lxdnode.drivers.linux.idmap import IdMap, to_host

INITIAL_KEYS = ("initial.uid", "initial.gid", "initial.mode")
_ID = between("ID", 0, 2**32 - 2)


def _mode(value: str) -> None:
    if value and not re.fullmatch(r"0?[0-7]{1,4}", value):
        raise ValueError(f'Invalid mode "{value}": it must be an octal number such as 0750')


def keys(subject: str, extension: str) -> Iterator[Key]:
    """Yield the declarations of the keys. `subject` ends their descriptions."""
    for name, check, what in zip(INITIAL_KEYS, (_ID, _ID, _mode), ("Owner", "Group", "Octal mode"), strict=True):
        yield Key(name, check, extension=extension, doc=f"{what} of {subject}")


def apply(directory: Path, config: Mapping[str, str], idmap: IdMap = (), default_mode: str = "0711") -> None:
    """Set the owner and mode of a new directory whose owners are shifted by `idmap`. Raises OSError or DriverError."""
    os.chown(directory, *to_host(idmap, int(config.get("initial.uid") or 0), int(config.get("initial.gid") or 0)))
    directory.chmod(int(config.get("initial.mode") or default_mode, 8))
