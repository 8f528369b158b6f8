"""Three Raft processes under load are killed in turn and then together, and lose no acknowledged write."""

import random
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Members, encode
from lxdnode.raft.storage import wal
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.log import Identity
from tests.harness.raft.transactions import member_put, transaction

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
MEMBERS = (1, 2, 3)


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.acknowledged: set[str] = set()
        self.answered_at = 0.0

    def found(self) -> None:
        initial = encode(transaction(State(), 1, writes=tuple(member_put(n, voter=True) for n in MEMBERS)))
        for number in MEMBERS:
            disk = Directory(self.folder / f"member-{number}")
            wal.create(disk, Identity("kill", 1, number), Members(MEMBERS), initial)
            disk.close()
            self.start(number)

    def start(self, number: int) -> None:
        command = [sys.executable, "-m", "tests.harness.raft.member_process", str(number), str(self.folder)]
        self.processes[number] = subprocess.Popen(command, cwd=ROOT)

    def kill(self, number: int) -> None:
        process = self.processes.pop(number)
        process.send_signal(signal.SIGKILL)
        process.wait()

    async def ask(self, number: int, line: str) -> str | None:
        """Send a line to a member and return its response, or None if the connection fails."""
        with suppress(OSError, trio.BrokenResourceError):
            stream = await trio.open_unix_socket(str(self.folder / f"client-{number}"))
            async with stream:
                await stream.send_all(line.encode() + b"\n")
                data = b""
                while not data.endswith(b"\n"):
                    received = await stream.receive_some()
                    if not received:
                        return None
                    data += received
                return data.decode().strip()
        return None

    async def state(self, number: int) -> list[str]:
        """Return a member's digest and all names, from a linearizable read."""
        while True:
            response = await self.ask(number, "state")
            if response is not None and response.startswith("state"):
                return response.split()[1:]
            await trio.sleep(0.05)

    async def same_states(self, seconds: float) -> list[list[str]]:
        """Wait up to `seconds` for all members to have the same digest, and return their states."""
        with trio.fail_after(seconds):
            while True:
                states = [await self.state(number) for number in MEMBERS]
                if len({state[0] for state in states}) == 1:
                    return states

    async def write(self, writer: int) -> None:
        """Write new names through random members forever."""
        count = 0
        while True:
            name = f"w{writer}-{count}"
            count += 1
            response = await self.ask(random.choice(MEMBERS), f"{name} x")
            if response is not None and response.startswith("committed"):
                self.acknowledged.add(name)
                self.answered_at = trio.current_time()
            else:
                await trio.sleep(0.02)

    async def acknowledges(self, seconds: float) -> None:
        """Wait up to `seconds` for another write to be acknowledged."""
        asked_at = trio.current_time()
        with trio.fail_after(seconds):
            while self.answered_at <= asked_at:  # noqa: ASYNC110 - writers answer when they can
                await trio.sleep(0.01)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(tmp_path)
    cluster.found()
    yield cluster
    for number in list(cluster.processes):
        cluster.kill(number)


async def test_no_acknowledged_write_is_lost(cluster: Cluster) -> None:
    async with trio.open_nursery() as nursery:
        for writer in range(8):
            nursery.start_soon(cluster.write, writer)
        await cluster.acknowledges(20)
        for number in MEMBERS:
            cluster.kill(number)
            await cluster.acknowledges(8)
            cluster.start(number)
            await trio.sleep(0.4)
        for number in MEMBERS:
            cluster.kill(number)
        for number in MEMBERS:
            cluster.start(number)
        await cluster.acknowledges(20)
        while len(cluster.acknowledged) <= 50:
            await cluster.acknowledges(20)
        nursery.cancel_scope.cancel()
    assert len(cluster.acknowledged) > 50
    for state in await cluster.same_states(20):
        assert not cluster.acknowledged - set(state[1:]), "acknowledged writes were lost"
