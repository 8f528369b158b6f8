"""Cleanup of interrupted backup imports when the daemon starts."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from lxdnode.node.exports.manager import Backups
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.store.tables import View
from lxdnode.raft.fsm.state import State


async def test_startup_cleanup_keeps_uploads_of_current_daemon(tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    directory.mkdir()
    (directory / ".import-before").touch()
    node = SimpleNamespace(
        directory=tmp_path,
        member=1,
        notes=LocalState(tmp_path / "notes"),
        store=SimpleNamespace(view=lambda: View(State())),
    )
    backups = Backups(cast(Any, node), cast(Any, None), cast(Any, None))
    (directory / ".import-early").touch()  # The API accepts requests before container recovery has finished.
    await backups.recover()
    assert [path.name for path in directory.iterdir()] == [".import-early"]
