"""A streamed backup does not wait forever for its client."""

import os

import pytest
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.storage.direct_backup import STALL_TIMEOUT, DirectBackup


async def test_client_that_reads_nothing_fails_the_backup(autojump_clock: trio.abc.Clock) -> None:
    async def pack(pipe: int) -> None:
        async with trio.lowlevel.FdStream(os.dup(pipe)) as output:
            await output.send_all(bytes(8 << 20))

    backup = DirectBackup(pack)
    with pytest.raises(NodeError, match="has read nothing"):
        await backup.run()
    assert trio.current_time() == STALL_TIMEOUT
    with pytest.raises(NodeError, match="has read nothing"):
        await backup.read()
