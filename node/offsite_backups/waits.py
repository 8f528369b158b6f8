"""Keep track of how long each object has been waiting for its first complete backup.

The time is in the database, because a wait that began again with each move or reboot might never end.
"""

import math
from functools import partial

from lxdnode.node.machinery.tasks import Task, Wakeup
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.offsite_backups import catalog
from lxdnode.node.records.offsite_backups import TARGETS, WAITS, Backup, Series, Wait, wait_key
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View, in_batches

_CLEANUP_INTERVAL = 600.0


class Waits:
    """Tracks since when each scheduled object has lacked a complete backup, so that it can be reported as overdue.

    The member that backs up an object writes that time to the database.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._noticed: dict[str, Wait] = {}
        """By the key of a series. It applies until the wait is recorded, which needs the object's member."""
        self._unrecorded: dict[str, tuple[Series, Wait | None]] = {}
        self._wakeup = Wakeup()

    def since(self, view: View, series: Series, last: Backup | None, now: float, *, is_own: bool) -> float:
        """Return the Unix time since which an object has lacked a complete backup on a target.

        Args:
            last: The object's newest backup, which is not sufficient. Another insufficient backup restarts the time.
            is_own: This member backs up the object.
        """
        last_id = last.id if last else ""
        recorded = view.get(WAITS, wait_key(series), series.subject)
        known = [wait for wait in (recorded, self._noticed.get(series.key)) if wait and wait.last == last_id]
        since = min(known[0].since, now) if known else now
        self._noticed[series.key] = Wait(series, last_id, since)
        if is_own and (recorded is None or (recorded.last, recorded.since) != (last_id, since)):
            self._request(series, self._noticed[series.key])
        return since

    def end(self, view: View, series: Series, *, is_own: bool) -> None:
        """Note that an object no longer lacks a backup on a target: it has a complete backup, or no schedule."""
        self._noticed.pop(series.key, None)
        if is_own and (view.get(WAITS, wait_key(series), series.subject) or series.key in self._unrecorded):
            self._request(series, None)

    def _request(self, series: Series, wait: Wait | None) -> None:
        self._unrecorded[series.key] = (series, wait)
        self._wakeup.set()

    def task(self) -> Task:
        """Return the background task that records since when objects have lacked a backup.

        The task also deletes those records for deleted objects and removed targets.
        """
        return Task(
            "offsite-waits",
            self._step,
            after=self._node.ready,
            tables=[WAITS.name],
            pause=lambda: 1,
            wakeup=self._wakeup,
        )

    async def _step(self) -> float:
        node = self._node
        view = node.store.view()
        async for key, wait in Sliced(list(self._noticed.items())):
            if _is_gone(view, wait.series):
                self._noticed.pop(key, None)
        changes = dict(self._unrecorded)
        subjects = sorted(view.state.groups(WAITS.name))
        async for subject in Sliced(subjects if node.log.status().leader == node.member else ()):
            gone = (wait.series for _key, wait in view.all(WAITS, subject) if _is_gone(view, wait.series))
            changes.update((series.key, (series, None)) for series in gone)
        for batch in in_batches(changes):
            write = partial(_write, changes=[changes[key] for key in batch])
            await node.store.transact(write, requestor=f"member:{node.member}", request="note the awaited backups")
        self._unrecorded = {key: change for key, change in self._unrecorded.items() if change != changes.get(key)}
        return _CLEANUP_INTERVAL if subjects or self._noticed else math.inf


def _is_gone(view: View, series: Series) -> bool:
    return view.get(TARGETS, series.target) is None or not catalog.subject_exists(view, series)


def _write(tx: Tx, changes: list[tuple[Series, Wait | None]]) -> None:
    for series, wait in changes:
        if wait:
            tx.put(WAITS, wait_key(series), wait, series.subject)
        elif tx.get(WAITS, wait_key(series), series.subject):
            tx.delete(WAITS, wait_key(series), series.subject)
