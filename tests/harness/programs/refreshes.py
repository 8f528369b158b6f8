"""Patches that show how a daemon receives a refresh, and hold it halfway."""

import trio

from lxdnode.drivers.storage.btrfs import streams
from lxdnode.drivers.storage.zfs import backups
from lxdnode.node.copies.refresh import Refreshes
from tests.harness.programs.steps import after, before, flag, held_once


def watch_refreshes() -> None:
    """Write the flag `rsync` when a refresh uses no streams. The flag `stream` holds a transfer after a stream."""

    async def note_rsync(*_args: object) -> None:
        flag("rsync").touch()

    async def hold(*_args: object) -> None:
        await held_once(trio.lowlevel.checkpoint, "stream")()

    Refreshes._receive = before(Refreshes._receive, note_rsync)
    streams.receive_one = after(streams.receive_one, hold)
    backups._receive = after(backups._receive, hold)
