"""Look up the names of vendors, products and USB classes in the distribution's pci.ids and usb.ids files."""

import re
from functools import cached_property
from pathlib import Path

from lxdnode.drivers.hardware.sysfs import text

_DIRECTORIES = (Path("/usr/share/misc"), Path("/usr/share/hwdata"))


class NameDatabase:
    """One ID file, such as `pci.ids`. It is read on first use, and all names are empty if it is not installed."""

    def __init__(self, file: str) -> None:
        self._file = file

    @cached_property
    def _content(self) -> str:
        return "\n" + next(filter(None, (text(directory / self._file) for directory in _DIRECTORIES)), "")

    def lookup(self, group: str, item: str) -> tuple[str, str]:
        """Return the names of a top-level entry, such as a vendor ID or `C 08`, and of an entry indented below it."""
        start = self._content.find(f"\n{group}  ") if group else -1
        section = re.compile(r"\n.*?  (.*)((?:\n[\t#].*)*)").match(self._content, start) if start >= 0 else None
        if section is None:
            return "", ""
        entry = re.search(rf"\n\t{re.escape(item)}  (.*)", section[2])
        return section[1], entry[1] if entry else ""
