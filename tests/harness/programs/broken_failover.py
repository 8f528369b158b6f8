"""Patches that each break one promise of the failover, to show that the rules of the simulation notice."""

import subprocess
import sys
from collections.abc import Callable

from lxdnode.drivers.fence import process
from lxdnode.node.errors import NodeError
from lxdnode.node.failover import db
from lxdnode.node.failover.diverged import DivergedData
from lxdnode.node.failover.replication import ReplicaRequest
from lxdnode.node.failover.standby import Standby
from lxdnode.node.records.failover import FAILOVERS
from tests.harness.chaos.simulation.__main__ import main
from tests.harness.chaos.simulation.fakes.patches import returning, returning_soon


def _never_fence() -> None:
    process.fence_all = returning(None)


def _delete_diverged_data() -> None:
    DivergedData._is_unchanged = returning_soon(True)  # type: ignore[assignment]


def _never_finish_a_takeover() -> None:
    db.finish = returning(None)


def _refuse_replicas_after_a_failover() -> None:
    receive = Standby._prepare

    async def refuse(standby: Standby, id: str, request: ReplicaRequest) -> set[str]:
        if standby._node.store.view().get(FAILOVERS, id):
            raise NodeError("The standby is broken")
        return await receive(standby, id, request)

    Standby._prepare = refuse  # type: ignore[assignment]


def _start_a_process() -> None:
    db.finish = lambda *_arguments, **_options: subprocess.run(["true"], check=True)  # type: ignore[assignment]


PATCHES: dict[str, Callable[[], None]] = {
    "runs twice": _never_fence,
    "deleted the last copy": _delete_diverged_data,
    "stays in a passing phase": _never_finish_a_takeover,
    "does not settle": _refuse_replicas_after_a_failover,
    "missing fake": _start_a_process,
}
"""Each patch, by the kind of the fault that it must cause."""


def simulate_with(fault: str) -> None:
    """Run `scripts/chaos simulate` with this process's arguments, and with the patch for a kind of fault."""
    PATCHES[fault]()
    sys.exit(main())
