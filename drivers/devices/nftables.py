"""Per-device nftables tables.

Each table is saved in a state file, so that it can be removed with the device and restored after a ruleset flush. In a
shared table, each rule would have to be found again to delete it.
"""

import subprocess
import threading
from collections.abc import Collection
from pathlib import Path

from lxdnode.drivers.errors import DriverError

KIND = "table"
"""File name prefix of a table's state file."""
_LOCKS = [threading.Lock() for _ in range(32)]
"""Keep a restore from loading a table that is being removed or replaced. A single lock would serialize all starts."""


def apply(state_file: Path, table: str, chains: str) -> None:
    """Save an nftables table to its state file and load it, replacing any existing version. Blocks.

    Args:
        table: Family and name of the table.

    Raises:
        DriverError: nftables rejected the rules.
    """
    with _lock_for(state_file):
        state_file.write_text(f"{table}\n{chains}")
        _load(table, chains)


def find_removed(devices: Path, names: Collection[str]) -> list[Path]:
    """Return the state files of device nftables tables that are no longer loaded, for all containers.

    Args:
        names: Names of the tables that currently exist.
    """
    return [
        state_file
        for state_file in devices.glob(f"*/{KIND}.*")
        if (table := _read(state_file)[0]) and table.split()[1] not in names
    ]


def restore(state_file: Path) -> bool:
    """Load the nftables table saved in a state file. Blocks.

    Returns:
        False if that was not needed, because the device has been removed or set up since `find_removed`.

    Raises:
        DriverError: nftables rejected the rules.
    """
    with _lock_for(state_file):
        table, chains = _read(state_file)
        if not table or _is_loaded(table):
            return False
        _load(table, chains)
    return True


def remove(state_file: Path) -> None:
    """Delete the nftables table saved in a state file, and then the file. Blocks.

    Raises:
        DriverError: nft failed.
    """
    with _lock_for(state_file):
        if table := _read(state_file)[0]:
            _run(_delete_script(table))
        state_file.unlink(missing_ok=True)


def _lock_for(state_file: Path) -> threading.Lock:
    return _LOCKS[hash(state_file) % len(_LOCKS)]


def _is_loaded(table: str) -> bool:
    try:
        _run(f"list table {table}\n")
    except DriverError:
        return False
    return True


def _load(table: str, chains: str) -> None:
    _run(f"{_delete_script(table)}table {table} {{\n{chains}}}\n")


def _read(state_file: Path) -> tuple[str, str]:
    """Return the table and chains from a state file. Both are "" if it is missing, or a power loss left it empty."""
    try:
        table, _, chains = state_file.read_text().partition("\n")
    except FileNotFoundError:
        return "", ""
    return table, chains


def _delete_script(table: str) -> str:
    # Declare the table first, because deleting a missing table is an error.
    return f"table {table}\ndelete table {table}\n"


def _run(script: str) -> None:
    done = subprocess.run(["nft", "-f", "-"], input=script, capture_output=True, text=True)
    if done.returncode:
        raise DriverError(f"Failed to apply the nftables rules of a device: {done.stderr.strip()}")
