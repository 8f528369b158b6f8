"""Restart instances that have `boot.autorestart`, with a backoff.

The backoff is kept in memory: the next daemon process autostarts what was waiting.
"""

from collections.abc import Awaitable, Callable

import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.run_state import Phase
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.records import INSTANCES, STOPPED, expand
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.locks import Action
from lxdnode.node.members.records import settings_of
from lxdnode.node.state import Node
from lxdnode.node.work_queue import JobKind

logger = structlog.get_logger(__name__)
_RESTART = JobKind("restart", INSTANCES.name)
_FIRST_DELAY = 1.0
_MAX_DELAY = 60.0
_STABLE_TIME = 60.0
"""Seconds that an instance must run for its next delay to be the first again."""


class AutoRestarts:
    """The pending restarts of this member's instances. `delete_ephemeral` gets the ID of one that stays stopped."""

    def __init__(
        self,
        node: Node,
        runner: Runner,
        reports: StatusWriter,
        lease: LeaseHolder,
        delete_ephemeral: Callable[[str], Awaitable[None]],
    ) -> None:
        self._node = node
        self._runner = runner
        self._reports = reports
        self._lease = lease
        self._delete_ephemeral = delete_ephemeral
        self._waiting: dict[str, float] = {}
        """When each restart is due."""
        self._last: dict[str, tuple[float, float]] = {}
        """The delay of each recent restart, and when it was due."""

    def schedule(self, id: str) -> None:
        """Restart an instance after twice as long a delay as last time."""
        now = trio.current_time()
        self._last = {other: last for other, last in self._last.items() if now < last[1] + _STABLE_TIME}
        delay = min(2 * self._last[id][0], _MAX_DELAY) if id in self._last else _FIRST_DELAY
        self._last[id] = (delay, now + delay)
        self._waiting[id] = now + delay
        self._node.jobs.start(_RESTART, id, self._restart_at, id, now + delay)

    def cancel(self, id: str) -> None:
        """End an instance's wait and forget its delay, because a client has started or stopped it."""
        self._waiting.pop(id, None)
        self._last.pop(id, None)

    def is_restarting(self, id: str, exited: InstanceHandle | None) -> bool:
        """Return whether an instance is about to be restarted. `exited` is its handle while its exit is handled."""
        if self._waiting.get(id):  # Another operation, such as an update, may have started it in the meantime.
            if self._runner.live(id) is None or self._node.locks.holder(id) is Action.START:
                return True
            self.cancel(id)
        last = self._runner.live(id) or exited
        return last is not None and not last.running.alive and not last.run_state.is_claimed and self.applies(id, last)

    def applies(self, id: str, ended: InstanceHandle) -> bool:
        """Return whether `boot.autorestart` applies to an exit."""
        is_requested = ended.run_state.phase in (Phase.STOP_REQUESTED, Phase.DISMISSED)
        if is_requested or ended.run_state.is_rebooting or not self._node.store.view().get(INSTANCES, id):
            return False
        return self._is_enabled(id)

    async def _restart_at(self, id: str, due: float) -> None:
        """Start an instance at a time on trio's clock, unless it was started, stopped, moved or deleted by then."""
        await trio.sleep_until(due)
        if self._waiting.get(id) != due:
            return
        async with self._node.locks.hold(id, Action.START):
            if self._waiting.get(id) != due:
                return
            try:
                if self._may_restart(id):
                    if self._is_enabled(id):
                        await self._runner.start(id, "instance-restarted", is_reboot=True)
                    else:
                        await self.leave_stopped(id)
            except (NodeError, DriverError, OSError) as error:
                logger.warning("failed to restart instance", instance=self._reports.name(id), error=str(error))
                self.schedule(id)
            finally:
                if self._waiting.get(id) == due:
                    del self._waiting[id]

    def _may_restart(self, id: str) -> bool:
        view = self._node.store.view()
        record = view.get(INSTANCES, id)
        if not record or record.member != self._node.member or record.phase != "created" or self._runner.live(id):
            return False
        is_leaving = self._node.shutdown.is_set() or settings_of(view, record.member).evacuated
        return not is_leaving and not self._lease.is_handing_over(id)

    async def leave_stopped(self, id: str) -> None:
        """Leave a locked instance stopped if it is waiting for `boot.autorestart`."""
        if self._waiting.get(id):
            self.cancel(id)
            await self._reports.report(id, STOPPED)
            await self._delete_ephemeral(id)

    def _is_enabled(self, id: str) -> bool:
        return is_true(expand(self._node.store.view(), id).config.get("boot.autorestart"))
