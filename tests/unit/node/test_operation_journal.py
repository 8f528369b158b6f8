"""The journal of operations: what it stores, its bounds, and damage."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from lxdnode.node.diagnostics.task_checks import check_tasks
from lxdnode.node.operations import journal as module
from lxdnode.node.operations.journal import FILE_NAME, Journal
from tests.harness.raft.cluster import within


def add(journal: Journal, id: str, project: str = "blue", is_listed: bool = True, **fields: Any) -> None:
    journal.add({"id": id, "metadata": None, **fields}, project, "unix:0", is_listed=is_listed)
    journal.flush()


async def listed(directory: Path) -> set[str]:
    return {entry.id for entry in await Journal(directory, str).listed()}


async def test_secrets_are_not_stored(tmp_path: Path) -> None:
    metadata = dict.fromkeys(("secret", "fds", "control", "command", "output"), "hunter2") | {"return": 3}
    add(Journal(tmp_path, str), "a", metadata=metadata, err="GET https://me:hunter2@host/?token=hunter2 failed")
    entry = await Journal(tmp_path, str).find("a")
    assert entry and entry.operation["metadata"] == {"return": 3}
    assert entry.operation["err"] == "GET https://(hidden)@host/?(hidden) failed"
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o077 == 0


async def test_flood_displaces_only_its_own_kind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEPT_SIZE", 20_000)
    journal = Journal(tmp_path, str)
    add(journal, "backup")
    for number in range(30):
        add(journal, f"short{number}", is_listed=False, err="x" * 1000)
        add(journal, f"long{number}", "noisy", err="x" * 100_000)
        assert (tmp_path / FILE_NAME).stat().st_size <= 30_000
    assert await listed(tmp_path) & {"backup", "long0", "long29", "short29"} == {"backup", "long29"}
    assert await journal.find("short29")


@pytest.mark.parametrize(("days", "expected"), [(6.9, {"a"}), (7.1, set())])
async def test_entries_last_a_week(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: float, expected: set[str]
) -> None:
    add(Journal(tmp_path, str), "a")
    monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: time.time() + days * 86400))
    assert await listed(tmp_path) == expected


async def test_failed_and_torn_writes_lose_no_other_entry(tmp_path: Path) -> None:
    directory = tmp_path / "missing"
    journal = Journal(directory, str)
    add(journal, "a")
    assert await journal.find("a")
    directory.mkdir()
    (directory / FILE_NAME).write_bytes(b'{"id":"torn","is_listed":true,"project":"\xff\0')
    add(journal, "b")
    assert await listed(directory) == {"a", "b"}


async def test_new_project_with_the_same_name_inherits_nothing(tmp_path: Path) -> None:
    ids = {"blue": "first"}
    journal = Journal(tmp_path, ids.get)
    add(journal, "a")
    ids["blue"] = "second"
    add(journal, "b")
    assert [entry.project for entry in await journal.listed()] == ["", "blue"]


async def test_doctor_reports_failed_writes_until_they_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    monkeypatch.setattr(module, "_MAX_UNWRITTEN", 1)
    journal = Journal(tmp_path / "missing", str)
    node = SimpleNamespace(tasks=SimpleNamespace(statuses={}), operations=SimpleNamespace(journal=journal))
    context: Any = SimpleNamespace(require_daemon=lambda: SimpleNamespace(node=node))
    nursery.start_soon(journal.run)
    journal.add({"id": "a", "metadata": None}, "blue", "unix:0", is_listed=True)
    await within(30, lambda: bool(journal.error))
    [finding] = await check_tasks(context)
    assert f"missing/{FILE_NAME}" in finding.message
    (tmp_path / "missing").mkdir()
    journal.add({"id": "dropped", "metadata": None}, "blue", "unix:0", is_listed=True)
    await within(30, lambda: not journal.error)
    assert await check_tasks(context) == []
