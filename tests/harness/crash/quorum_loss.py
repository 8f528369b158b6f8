"""Make a cluster lose quorum at a chosen step of an operation. Its daemons need `faults.hold_transactions`."""

import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.images import CONTAINERS

UNKNOWN = 5.5
"""Seconds after which a commit has timed out."""


class Scene:
    """Injects quorum faults into operations on `member`, the initial leader."""

    def __init__(self, cluster: Cluster, fingerprint: str) -> None:
        self.member, self._others = leading(cluster)
        self._source = {"type": "image", "fingerprint": fingerprint}

    def create(self, name: str, **more: Any) -> str:
        self.member.post(f"{CONTAINERS}?target={self.member.name}", {"name": name, "source": self._source, **more})
        return f"{CONTAINERS}/{name}"

    def late(self, work: Callable[[], object]) -> None:
        """Make the first transaction of `work` commit only after its client got "outcome unknown"."""
        flags = [Path(f"{member.directory}.slow") for member in self._others]
        for flag in flags:
            flag.touch()
        try:
            with pytest.raises(ApiError, match="outcome unknown"):
                work()
        finally:
            for flag in flags:
                flag.unlink()
        self._commit_all()

    @contextmanager
    def held(self, work: Callable[[], object], *requests: str) -> Iterator[None]:
        """Start `work` and pause it before the last of the named transactions during the block."""
        flag = Path(f"{self.member.directory}.hold")
        flag.write_text("\n".join(requests))
        with ThreadPoolExecutor() as threads:
            threads.submit(work)
            try:
                within(20, "the daemon reaches the pause point", lambda: flag.read_text() == "held")
                yield
            finally:
                flag.unlink(missing_ok=True)

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Suspend the other members during the block, which starts once the member knows it has no quorum."""
        for member in self._others:
            member.signal(signal.SIGSTOP)
        try:
            within(20, "the member has lost quorum", lambda: self.member.get("/internal/cluster/status")["missing"])
            yield
        finally:
            for member in self._others:
                member.signal(signal.SIGCONT)
        self._commit_all()

    def cut_off(self, work: Callable[[], object], *requests: str, meanwhile: Callable[[], object] = bool) -> None:
        """Run `work` so that it has no quorum at the last of the named transactions."""
        with self.held(work, *requests), self.alone():
            Path(f"{self.member.directory}.hold").unlink()
            time.sleep(1.5)
            meanwhile()

    def _commit_all(self) -> None:
        post = self.member.post
        within(20, "changes are committed", lambda: post("/1.0/profiles", {"name": str(time.time_ns())}) or True)


def leading(cluster: Cluster) -> tuple[Daemon, list[Daemon]]:
    """Wait for three voters and return the leader and the followers."""
    members = "/1.0/cluster/members?recursion=1"
    within(
        10, "all three members are voters", lambda: all(member["role"] != "spare" for member in cluster[1].get(members))
    )
    leader = cluster.leader()
    return leader, [member for member in cluster.members if member is not leader]
