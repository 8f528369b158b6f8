"""Failures to connect to other members give clear errors."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing

from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.http.connection import request
from lxdnode.node.members.peers import Peers, dial
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls import keypair
from lxdnode.raft.fsm.state import State
from tests.harness.daemons import scaled_timeout


@pytest.mark.parametrize("address", ["", "192.0.2.1", "192.0.2.1:x"])
async def test_invalid_member_address_error_names_remedy(tmp_path: Path, address: str) -> None:
    with pytest.raises(Unavailable, match="is not host:port: set the member's core.https_address"):
        await dial(tmp_path, address, {"00"})


async def test_refused_connection_fails_immediately(tmp_path: Path) -> None:
    keypair.load_or_generate(tmp_path, "server")
    with (
        trio.fail_after(scaled_timeout(2)),
        pytest.raises(Unavailable, match=r"^Unable to connect to: 127\.0\.0\.1:1: "),
    ):
        await dial(tmp_path, "127.0.0.1:1", {"00"})


async def test_invalid_host_name_raises_unavailable(tmp_path: Path) -> None:
    keypair.load_or_generate(tmp_path, "server")
    with pytest.raises(Unavailable, match=r"^Unable to connect to: a\.\.b:8443: "):
        await dial(tmp_path, "a..b:8443", {"00"})


async def test_disconnect_before_request_raises_node_error() -> None:
    near, far = trio.testing.memory_stream_pair()
    await far.aclose()
    with pytest.raises(NodeError, match="the connection to the server broke"):
        await request(near, "GET", "/1.0")


async def test_missing_local_certificate_raises_unavailable(tmp_path: Path) -> None:
    tx = Tx(State())
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    tx.put(MEMBERS, "2", Member(number=2, name="two", address=address))
    peers = Peers(tmp_path, cast(Store, SimpleNamespace(view=lambda: tx)))
    async with listener:
        with pytest.raises(Unavailable, match=r"server\.crt"):
            await peers.connect(2)


async def test_invalid_local_certificate_raises_unavailable(tmp_path: Path) -> None:
    (tmp_path / "server.crt").write_text("no certificate")
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        with pytest.raises(Unavailable, match=r"^Unable to connect to: 127\.0\.0\.1:"):
            await dial(tmp_path, f"127.0.0.1:{listener.socket.getsockname()[1]}", {"00"})
