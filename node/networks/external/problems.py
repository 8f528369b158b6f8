"""Report only the lasting problems of fixed addresses, not brief ones from a restart, move or new probe result."""

import trio

from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks.external.status import Candidates, Problem
from lxdnode.node.records.external_addresses import services
from lxdnode.node.state import Node

_OUTAGE_AFTER = 5.0
"""Seconds. The members notice the same event up to two rounds of probes apart, and disagree meanwhile."""
_RISK_AFTER = 15.0
"""Seconds. While a daemon restarts, its member cannot take an address."""


class LastingProblems:
    """Tracks the states of fixed addresses, and runs the diagnostic checks when a problem persists or ends.

    Attributes:
        current: The problem of each address that has had the same problem for long enough.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._since: dict[tuple[str, Problem], float] = {}
        self.current: dict[str, Problem] = {}

    async def update(self) -> None:
        """Check the state of all fixed addresses, and note which problems have lasted long enough to be reported.

        Call this every few seconds while there are fixed addresses, and once more after the last one is deleted.
        """
        view = self._node.store.view()
        candidates = Candidates(view, self._node.members)
        now = trio.current_time()
        since = {}
        async for service in Sliced(services(view)):
            problem = candidates.state(service).problem
            if problem:
                since[service.address, problem] = self._since.get((service.address, problem), now)
        self._since = since
        lasting = {
            address: problem
            for (address, problem), start in since.items()
            if now - start >= (_OUTAGE_AFTER if problem is Problem.DOWN else _RISK_AFTER)
        }
        if lasting != self.current:
            self.current = lasting
            self._node.diagnostics_due.set()
