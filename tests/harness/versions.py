"""Source trees of simulated later releases, for upgrade tests.

Nothing is installed: a daemon runs a tree through PYTHONPATH with the test environment's libraries. A release with
other dependencies would need its own virtual environment.
"""

import shutil
from pathlib import Path

from lxdnode.node.version import VERSION
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION

ROOT = Path(__file__).resolve().parents[2]
NEXT_LEVEL, NEXT_VERSION = SCHEMA_VERSION + 1, "9.9.0"
_PACKAGES = ("api", "drivers", "node", "raft", "src")


def patch_release(target: Path) -> Path:
    """Copy the current source into `target` with a higher version number and the same schema version."""
    for package in _PACKAGES:
        shutil.copytree(
            ROOT / package,
            target / package,
            symlinks=True,
            ignore=shutil.ignore_patterns("__pycache__", "node_modules"),
        )
    _edit(target / "node/version.py", f'\nVERSION = "{VERSION}"\n', f'\nVERSION = "{NEXT_VERSION}"\n')
    return target


def next_release(target: Path) -> Path:
    """Copy the current source into `target` with a higher schema version, a new profile field and a new table."""
    patch_release(target)
    _edit(
        target / "raft/fsm/transaction.py",
        "\nSCHEMA_VERSION = OLDEST_SCHEMA_VERSION\n",
        f"\nSCHEMA_VERSION = {NEXT_LEVEL}\n",
    )
    _edit(
        target / "node/records/profiles.py",
        "    devices: dict[str, dict[str, str]] = {}\n",
        '    devices: dict[str, dict[str, str]] = {}\n    future: str = "field"\n',
    )
    _edit(
        target / "node/profiles/db.py",
        "    tx.put(PROFILES, id, profile)\n    return id\n",
        "    tx.put(PROFILES, id, profile)\n    tx.put(FUTURES, id, profile)\n    return id\n\n\n"
        'FUTURES = type(PROFILES)("futures", Profile)\n',
    )
    return target


def incompatible_release(target: Path) -> Path:
    """Copy the current source into `target` with a higher oldest schema version, so that it refuses our databases."""
    patch_release(target)
    _edit(
        target / "raft/fsm/transaction.py",
        f"\nOLDEST_SCHEMA_VERSION = {SCHEMA_VERSION}\n",
        f"\nOLDEST_SCHEMA_VERSION = {NEXT_LEVEL}\n",
    )
    return target


def _edit(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert text.count(old) == 1, f"{path} does not contain exactly one {old!r}"
    path.write_text(text.replace(old, new))
