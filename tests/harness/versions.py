"""Source trees of the last development version and of a simulated next release, for upgrade tests.

Nothing is installed: a daemon runs a tree through PYTHONPATH with the test environment's libraries. A release with
other dependencies would need its own virtual environment.
"""

import compileall
import shutil
import subprocess
from pathlib import Path

from lxdnode.node.version import VERSION
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION

ROOT = Path(__file__).resolve().parents[2]
DEVELOPMENT_COMMIT = "b83f2a5d7e69bd0683286032ea6886e11603981c"
"""The last commit before release 0.1.0 whose state we read. Its daemons are refused as peers."""
NEXT_LEVEL, NEXT_VERSION = SCHEMA_VERSION + 1, "9.9.0"
_PACKAGES = ("api", "drivers", "node", "raft", "src")


class NotInThisClone(Exception):
    """The clone's history does not include `DEVELOPMENT_COMMIT`."""


def development_version(target: Path) -> Path:
    """Extract and build `DEVELOPMENT_COMMIT` in `target`, which must not exist."""
    packed = subprocess.run(["git", "-C", ROOT, "archive", DEVELOPMENT_COMMIT, *_PACKAGES], capture_output=True)
    if packed.returncode:
        raise NotInThisClone(f"{DEVELOPMENT_COMMIT[:8]} cannot be extracted: {packed.stderr.decode().strip()}")
    target.mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", target], input=packed.stdout, check=True)
    library = ("-shared", "-fPIC", "-Wl,-z,now")
    for arguments in (
        ("lxc/interposer.c", "-o", "lxc/_interposer.so", *library),
        ("sftp/confine.c", "-o", "sftp/_confine.so", *library),
        ("devices/proxy/relay.c", "-o", "devices/proxy/_relay"),
    ):
        subprocess.run(["gcc", "-O2", *arguments], cwd=target / "drivers", check=True)
    for package in (target / "src/lxdnode").iterdir():  # With PYTHONDONTWRITEBYTECODE, each start would compile it all.
        compileall.compile_dir(package, quiet=2)
    return target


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
        f"\nSCHEMA_VERSION = {SCHEMA_VERSION}\n",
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


def _edit(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert text.count(old) == 1, f"{path} does not contain exactly one {old!r}"
    path.write_text(text.replace(old, new))
