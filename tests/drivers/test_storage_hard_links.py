"""A running container is copied in two passes and may break hard links between the passes."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from lxdnode.drivers.storage import fsutil
from lxdnode.node.moves import live_sync
from tests.harness.fakes.websocket_pair import websocket_pair


class Container:
    """A fake container that turns the hard link `secret` into a separate file after the first pass.

    `shared` keeps all of its links.
    """

    def __init__(self, folder: Path) -> None:
        self.source, self.target = folder / "source", folder / "target"
        self.source.mkdir()
        self.disk = None
        self.target.mkdir()
        for name in ("template", "shared"):
            (self.source / name).write_text(name)
        (self.source / "secret").hardlink_to(self.source / "template")
        for number in range(5):
            (self.source / str(number)).mkdir()
            (self.source / f"{number}/shared").hardlink_to(self.source / "shared")

    @asynccontextmanager
    async def __call__(self) -> AsyncIterator[None]:
        if copied := next(self.target.rglob("shared"), None):
            self.inode = copied.stat().st_ino
            (self.source / "secret").unlink()
            shutil.copy(self.source / "template", self.source / "secret")
            (self.source / "secret").chmod(0o600)
        yield

    async def wait_stopped(self) -> None:
        await trio.sleep_forever()

    def check_copy(self) -> None:
        secret, shared = ((self.target / name).stat() for name in ("secret", "shared"))
        assert (secret.st_nlink, secret.st_mode & 0o777) == (1, 0o600)
        assert (shared.st_nlink, shared.st_ino) == (6, self.inode)  # The file was not copied again.


async def test_copy_reflects_broken_hard_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fsutil, "_INITIAL_FREEZE", 0)
    container = Container(tmp_path)
    await fsutil.copy_into_empty(container.source, container.target, freezer=container)
    container.check_copy()


async def test_move_reflects_broken_hard_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    container, (here, present) = Container(tmp_path), websocket_pair()
    sending, receiving = await here.get("files"), await present.get("files")
    peers: Any = SimpleNamespace(connected=nullcontext)
    monkeypatch.setattr(live_sync, "open_member_websocket", lambda _stream, _path: nullcontext(receiving))
    for is_last in (False, True):
        async with container(), trio.open_nursery() as nursery:
            nursery.start_soon(partial(live_sync.send, container.source, sending, is_last=is_last))
            await live_sync.receive(peers, 1, "id", container.target, is_last=is_last)
    container.check_copy()
