"""Resume the virtual machines that QEMU has paused because a write failed, as it does in a full pool or quota.

QEMU keeps the write, and repeats it when the guest resumes. That is also the only reliable test for free space, which
has no event and depends on quotas, snapshots and the layers below the pool. Rejected: QEMU's default of pausing only
for ENOSPC, which passes EDQUOT on to the guest.
"""

from contextlib import nullcontext, suppress
from functools import partial

import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.qemu import hardware
from lxdnode.node.instances.driver.handle import FailedWrite
from lxdnode.node.instances.qemu.handle import VmHandle
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.records.instances import FROZEN, INSTANCES, expand
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)
_RESUME = JobKind("resume the writes of", INSTANCES.name)
_INTERVAL = 2.0
"""Seconds between attempts. One has succeeded if the guest still runs at the next."""
_AWAITS_GUEST = (Action.STOP, Action.RESTART)
"""These hold the lock until the guest has shut down, which it cannot do while it is paused."""


async def watch(node: Node, live: VmHandle) -> None:
    """Keep `live.failed_write` up to date, and retry the guest's failed write, until QEMU exits."""
    attempt = partial(_attempt, node, live)
    try:
        with suppress(DriverError), live.machine.monitor.events("BLOCK_IO_ERROR", "STOP") as events:
            node.jobs.request(_RESUME, live.id, attempt)  # It may have been paused while the daemon was down.
            while event := await events.next():
                if event.data.get("action") == "stop":
                    live.write_error = str(event.data.get("reason", ""))
                node.jobs.request(_RESUME, live.id, attempt, _INTERVAL)
    finally:
        _record(node, live, None)


async def _attempt(node: Node, live: VmHandle, id: str) -> float | None:
    try:
        return await _resume(node, live)
    except DriverError:
        if live.machine.alive:
            raise
        return None


async def _resume(node: Node, live: VmHandle) -> float | None:
    machine = live.machine
    if not await machine.is_stalled():
        if live.failed_write is None:
            return None
    elif devices := await hardware.failed_disks(machine):
        _record(node, live, FailedWrite(devices[0], live.write_error))
    # A snapshot or backup relies on a paused guest staying paused. In a move, the other member may already run it.
    holder = node.locks.holder(live.id)
    instance = node.store.view().get(INSTANCES, live.id)
    if holder not in (None, *_AWAITS_GUEST) or live.run_state.is_paused or not instance or instance.phase == "moving":
        return _INTERVAL
    async with nullcontext() if holder else node.locks.hold(live.id, Action.UNFREEZE):
        is_recorded_as_frozen = expand(node.store.view(), live.id).status.state == FROZEN
        if not holder and machine.alive and is_recorded_as_frozen != live.is_frozen:
            await live.report_state()
        if await machine.is_stalled():
            await machine.freeze(False)
            return _INTERVAL
    _record(node, live, None)
    return None


def _record(node: Node, live: VmHandle, failure: FailedWrite | None) -> None:
    if failure == live.failed_write:
        return
    if failure:
        log = logger.bind(instance=live.machine.name, device=failure.device, error=failure.error)
        log.warning("virtual machine is paused, because a write has failed")
    live.failed_write = failure
    node.diagnostics_due.set()
