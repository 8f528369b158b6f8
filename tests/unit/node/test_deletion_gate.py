"""Only `node/storage/deletions.py` destroys data, and it logs why."""

import ast
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import structlog
import trio

from lxdnode.drivers.restic.repository import Repository
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.replicas import Replicas
from lxdnode.node.machinery import logging
from lxdnode.node.storage import deletions
from lxdnode.node.storage.deletions import Expired, Reason, Replaced, Requested, Retired, Scratch, UnneededBackup

ROOT = Path(__file__).resolve().parents[3]
GATE = "node/storage/deletions.py"

DESTRUCTIVE = {"delete_volume", "delete_volumes", "delete_leftovers", "restore_volume", "prune", "forget"}
"""Methods of the drivers whose name alone gives them away."""
DESTRUCTIVE_WITHOUT_ARGUMENTS = {"delete", "commit"}
"""`Driver.delete` and `Stage.commit`. Many harmless methods have these names too, but nearly all take arguments."""
HARMLESS = {
    "deletions",
    "history",
    "ledger",
    "port_addresses",
    "orphans",
    "maintenance",
    "lease",
    "_bridge",
    "remote",
}
"""The last names of the receivers that have a method with one of those names, but are not drivers."""
DRIVER_NAME = re.compile(r"driver|pool|origin|stage", re.IGNORECASE)
VOLUME = Volume(Kind.CUSTOM, "default_data")


def sources() -> Iterator[tuple[str, ast.Module]]:
    for path in sorted([*ROOT.glob("node/**/*.py"), *ROOT.glob("api/**/*.py")]):
        if "node_modules" not in path.parts:
            yield str(path.relative_to(ROOT)), ast.parse(path.read_text())


def last_name(expression: ast.expr) -> str:
    """Return `c` for each of `c`, `a.b.c` and `a.c(b)`."""
    if isinstance(expression, ast.Call):
        return last_name(expression.func)
    return getattr(expression, "attr", "") or getattr(expression, "id", "")


def bypasses(tree: ast.AST) -> list[str]:
    """Return the calls of the drivers' destructive methods, and the references that pass them as callbacks."""
    without_arguments = {node.func for node in ast.walk(tree) if isinstance(node, ast.Call) and not node.args}
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and (receiver := last_name(node.value)) not in HARMLESS:
            is_suspect = node in without_arguments or DRIVER_NAME.search(receiver)
            if node.attr in DESTRUCTIVE or (node.attr in DESTRUCTIVE_WITHOUT_ARGUMENTS and is_suspect):
                found.append(f"{node.lineno}: {ast.unparse(node)}")
    return found


def test_only_the_gate_destroys_data() -> None:
    checked = ((path, tree) for path, tree in sources() if path != GATE)
    found = [f"{path}:{use}" for path, tree in checked for use in bypasses(tree)]
    assert not found, f"Call {GATE} with a reason instead. If the receiver is not a driver, add it to HARMLESS"


@pytest.mark.parametrize(
    "code",
    [
        "await driver.delete_volume(volume)",
        "undo.add('delete', self._pools.driver(pool).delete_volumes, volumes)",
        "await find(name)(directory, pool, config).delete()",
        "undo.add('delete', driver.delete)",
        "await replicas_in(storage, pool).prune(name)",
        "partial(session.repository.forget, ids)",
        "await stage_for(driver, volume, files).commit()",
    ],
)
def test_bypass_is_found(code: str) -> None:
    assert bypasses(ast.parse(code))


def test_new_destructive_method_of_a_driver_is_noticed() -> None:
    names = {name for cls in (Driver, Replicas, Repository) for name, _ in inspect.getmembers(cls, inspect.isfunction)}
    suspects = {name for name in names if re.match("delete|destroy|discard|forget|prune|purge|remove", name)}
    assert suspects - DESTRUCTIVE - DESTRUCTIVE_WITHOUT_ARGUMENTS == {"remove_locks"}


def test_only_the_proof_creates_its_reason() -> None:
    def creates(tree: ast.AST) -> bool:
        return any(isinstance(node, ast.Call) and last_name(node.func) == "Retired" for node in ast.walk(tree))

    assert [path for path, tree in sources() if creates(tree)] == ["node/storage/retirement.py"]


@pytest.fixture
def log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The log file of a daemon that runs without `--verbose`."""
    before = structlog.get_config()
    logging.configure("warning", str(tmp_path / "log"), lambda logger, method, record: record)
    monkeypatch.setattr(deletions, "logger", structlog.get_logger())  # A logger keeps its first configuration.
    yield tmp_path / "log"
    structlog.configure(**before)


async def destroy_one_of_each(reason: Reason) -> None:
    driver: Any = AsyncMock(pool="fast")
    driver.sets.return_value = {"received"}
    await deletions.delete_volume(driver, VOLUME, reason)
    await deletions.delete_volumes(driver, [VOLUME], reason)
    await deletions.restore_volume(driver, VOLUME, VOLUME, reason)
    await deletions.commit_stage(driver, VOLUME, VOLUME, reason)
    await deletions.prune_replicas(driver, "received", (), reason)
    await deletions.delete_pool(driver, reason)
    await deletions.forget_backups(driver, "vault", [UnneededBackup("b1", ["s1", "s2"], reason)])


@pytest.mark.parametrize(
    ("reason", "text"),
    [
        (Requested("alice"), "requested by alice"),
        (Expired("trash.retention"), "expired by trash.retention"),
        (Retired(("m2",)), "another copy is on m2"),
    ],
)
async def test_deletion_is_logged_with_its_reason_at_the_default_level(log: Path, reason: Reason, text: str) -> None:
    await destroy_one_of_each(reason)
    lines = (await trio.Path(log).read_text()).splitlines()
    assert len(lines) == 7
    assert all("deleting" in line and text in line and "at_any_level" not in line for line in lines)
    assert "fast" in lines[0] and "default_data" in lines[0]


@pytest.mark.parametrize("reason", [Scratch(), Replaced()])
async def test_routine_deletion_is_not_logged(log: Path, reason: Reason) -> None:
    await destroy_one_of_each(reason)
    assert await trio.Path(log).read_text() == ""
