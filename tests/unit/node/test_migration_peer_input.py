"""Handling of silent or malformed input from the remote server of a migration."""

from pathlib import Path

import pytest
import trio
import trio.testing

from lxdnode.api.instance_json import render_snapshot
from lxdnode.node.auth.grants import ADMIN
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.volumes.migration_sink import _snapshot_record
from lxdnode.node.migration_protocol.messages import Header, Snapshot, decode_subvolumes
from lxdnode.node.migration_protocol.session import VolumeToSend, send
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State


class Silent:
    """Fake websockets of a sink that accepts all messages and never responds."""

    is_broken = False

    async def get(self, _name: str) -> "Silent":
        return self

    async def receive(self) -> bytes:
        await trio.sleep_forever()

    async def send(self, message: str | bytes) -> None: ...
    async def close(self, code: int = 1000, reason: str = "") -> None: ...
    async def wait_disconnected(self) -> None: ...


async def test_source_times_out_on_silent_sink(
    autojump_clock: trio.testing.MockClock,
) -> None:
    with pytest.raises(NodeError, match="did not send its migration header within 30 s"):
        await send(Silent(), Header(), [VolumeToSend("c", Path("/nowhere"))], print)


@pytest.mark.parametrize("sent", [-(1 << 63), -62135596800, 0, 1 << 40, (1 << 63) - 1])
def test_snapshot_with_any_timestamp_can_be_rendered(sent: int) -> None:
    tx = Tx(State())
    tx.put(INSTANCES, "id", Instance(name="c", member=1))
    record = _snapshot_record(tx, "default", Snapshot("s", created_at=sent, last_used_at=sent), with_checkpoints=False)
    assert 1970 <= render_snapshot(tx, "id", record, ADMIN).created_at.year <= 9999


def test_subvolume_path_with_invalid_utf8_is_rejected() -> None:
    with pytest.raises(NodeError, match="invalid list of subvolumes"):
        decode_subvolumes(b'{"subvolumes": [{"path": "\xff"}]}')
