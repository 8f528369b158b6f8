"""Record the usage of this member and its running instances in `usage/`, one file each, outside the Raft log.

Only the previous counters are kept in memory. A file stays here when its instance moves, so readers ask all members.
"""

import errno
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil
import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.linux.blocking_io import run_blocking, run_until_blocked
from lxdnode.drivers.linux.usage import Usage
from lxdnode.node.errors import Invalid
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.states import read_each
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.metrics import usage_file
from lxdnode.node.metrics.usage_file import SLOT_SECONDS, SLOTS, UsageSample
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

MEMBER = "member"
"""The `subject` for the usage of this member as a whole. All other subjects are instance IDs."""
_DIRECTORY = "usage"
_PERIODS = {"hour": (60, 1), "day": (24 * 60, 5), "week": (SLOTS, 30)}
"""The length and the step of each period, in minutes."""
_INSTANCES_PER_MINUTE = 20
_MAX_MINUTES = 10
"""A member with many instances reads them less often, to save idle CPU time, but at least at this interval."""
_PATIENCE = 1.0
"""Seconds after which an instance that blocks its reading no longer holds up the others."""


class UsageHistory(msgspec.Struct):
    """Usage samples between two Unix times, oldest first, every `step` seconds. Steps without data are left out."""

    start: int
    end: int
    step: int
    samples: list[UsageSample]


class Counters(NamedTuple):
    """One reading: CPU seconds and network bytes so far, and the bytes of memory in use."""

    cpu: float
    memory: int
    received: int
    sent: int

    def since(self, old: "Counters", seconds: float) -> tuple[float, ...]:
        """Return the figures of a `UsageSample` for the `seconds` since the reading `old`.

        A counter can be lower than in `old`, because the instance has restarted or has lost an interface.
        """
        cpu, _, received, sent = (max(now - then, 0) / seconds for now, then in zip(self, old, strict=True))
        return cpu, self.memory, received, sent


async def read(node: Node, subject: str, period: str) -> UsageHistory:
    """Return the recorded usage of an instance or of this member in the last `hour`, `day` or `week`.

    `subject` is an instance ID or `MEMBER`. Raises Invalid for any other period.
    """
    if period not in _PERIODS:
        raise Invalid(f'Invalid period "{period}": use "hour", "day" or "week"')
    length, step = _PERIODS[period]
    now = _current_minute()
    samples = await compute(usage_file.read, node.directory / _DIRECTORY / subject, range(now - length, now, step))
    return UsageHistory((now - length) * SLOT_SECONDS, now * SLOT_SECONDS, step * SLOT_SECONDS, samples)


class UsageRecorder:
    """Samples the usage of this member and its running instances, in the background task `task`."""

    def __init__(self, node: Node, runner: Runner) -> None:
        self._node = node
        self._runner = runner
        self._directory = node.directory / _DIRECTORY
        self._previous: dict[str, Counters] = {}
        self._read_at = 0.0
        self._minute = 0
        self.task = Task("usage-history", self._record, after=node.ready, delay=SLOT_SECONDS)

    async def _record(self) -> float:
        calls = {id: handle.usage for id, handle in self._runner.all().items() if handle.running.alive}
        usages = await run_until_blocked(calls, _PATIENCE)
        if missed := calls.keys() - usages.keys():
            usages |= await read_each(missed, lambda id: run_blocking(id, calls[id]))
        try:
            await trio.to_thread.run_sync(self._store, usages, self._node.store.view(), abandon_on_cancel=True)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):  # Those have warnings of their own.
                raise
        return SLOT_SECONDS * min(1 + len(calls) // _INSTANCES_PER_MINUTE, _MAX_MINUTES)

    def _store(self, usages: Mapping[str, Usage], view: View) -> None:
        current = {id: _of_instance(usage) for id, usage in usages.items()} | {MEMBER: _of_host()}
        previous = self._previous
        seconds = time.monotonic() - self._read_at
        now = _current_minute()
        minutes = range(max(self._minute, now - _MAX_MINUTES - 1), now)  # The clock may have jumped.
        self._previous = current
        self._read_at += seconds
        self._minute = now
        self._directory.mkdir(mode=0o700, exist_ok=True)
        oldest = (now - SLOTS) * SLOT_SECONDS
        for path in self._directory.iterdir():
            if path.name not in current and (not view.get(INSTANCES, path.name) or path.stat().st_mtime < oldest):
                path.unlink()
        for subject in current.keys() & previous.keys():
            usage_file.write(self._directory / subject, minutes, current[subject].since(previous[subject], seconds))


def _current_minute() -> int:
    return int(time.time() // SLOT_SECONDS)


def _of_instance(usage: Usage) -> Counters:
    nics = [interface for interface in usage.interfaces if interface.name != "lo"]
    received = sum(nic.bytes_received for nic in nics)
    return Counters(usage.cpu / 1e9, usage.memory, received, sum(nic.bytes_sent for nic in nics))


def _of_host() -> Counters:
    cpu = psutil.cpu_times()
    memory = psutil.virtual_memory()
    # Bridges, bonds and tunnels would count the same traffic again. In a container, the uplink has no device.
    nics = [
        counters
        for name, counters in psutil.net_io_counters(pernic=True, nowrap=False).items()
        if name == "eth0" or Path("/sys/class/net", name, "device").exists()
    ]
    return Counters(
        cpu.user + cpu.nice + cpu.system + cpu.irq + cpu.softirq,
        memory.total - memory.available,
        sum(nic.bytes_recv for nic in nics),
        sum(nic.bytes_sent for nic in nics),
    )
