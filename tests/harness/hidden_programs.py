"""Make a daemon believe that a program is not installed."""

import os
import re
import tempfile
from pathlib import Path


def without_programs(pattern: str, directory: Path) -> dict[str, str]:
    """Return a PATH variable that lacks only the programs whose names match a regular expression.

    Each entry with such a program is replaced by links to its other programs, which are created below `directory`.
    """

    def filtered(entry: str) -> str:
        names = [path.name for path in Path(entry).glob("*")]
        kept = [name for name in names if not re.fullmatch(pattern, name)]
        if kept == names:
            return entry
        links = Path(tempfile.mkdtemp(prefix="bin-", dir=directory))
        links.chmod(0o755)
        for name in kept:
            (links / name).symlink_to(Path(entry, name))
        return str(links)

    return {"PATH": ":".join(map(filtered, dict.fromkeys(map(os.path.realpath, os.get_exec_path()))))}
