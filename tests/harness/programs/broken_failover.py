"""Patches that each break one promise of the failover or of copies, to show that the rules of the simulation notice."""

import subprocess
import sys
from collections.abc import Callable

from lxdnode.drivers.fence import process
from lxdnode.drivers.network import dns_aliases
from lxdnode.node.errors import NodeError
from lxdnode.node.failover import full_pools, takeover_db
from lxdnode.node.failover.diverged import DivergedData
from lxdnode.node.failover.replication import ReplicaRequest
from lxdnode.node.failover.standby import Standby
from lxdnode.node.instances import stack_rules
from lxdnode.node.instances.config import identity
from lxdnode.node.records.failover import FAILOVERS, Replica
from tests.harness.chaos.simulation.__main__ import main
from tests.harness.chaos.simulation.fakes.patches import returning, returning_soon


def _never_fence() -> None:
    process.fence_all = returning(None)


def _delete_diverged_data() -> None:
    DivergedData._is_unchanged = returning_soon(True)  # type: ignore[assignment]


def _never_finish_a_takeover() -> None:
    takeover_db.finish = returning(None)


def _refuse_replicas_after_a_failover() -> None:
    receive = Standby._prepare

    async def refuse(standby: Standby, request: ReplicaRequest) -> dict[str, Replica]:
        if standby._node.store.view().get(FAILOVERS, request.transfer.instances[0]):
            raise NodeError("The standby is broken")
        return await receive(standby, request)

    Standby._prepare = refuse  # type: ignore[assignment]


def _start_a_process() -> None:
    def run_a_program(*_arguments: object, **_options: object) -> None:
        subprocess.run(["true"], check=True)

    takeover_db.finish = run_a_program


def _ignore_free_space() -> None:
    full_pools.pool_without_room = returning("")


def _let_copies_keep_aliases() -> None:
    identity._NIC_KEYS.remove(dns_aliases.KEY)


def _let_stacks_split() -> None:
    stack_rules._take_protection = returning(None)
    stack_rules._check_protection = returning(None)


PATCHES: dict[str, Callable[[], None]] = {
    "runs twice": _never_fence,
    "deleted the last copy": _delete_diverged_data,
    "stays in a passing phase": _never_finish_a_takeover,
    "does not settle": _refuse_replicas_after_a_failover,
    "ignores a full pool": _ignore_free_space,
    "a stack is split": _let_stacks_split,
    "a name leads to another instance": _let_copies_keep_aliases,
    "missing fake": _start_a_process,
}
"""Each patch, by the kind of the fault that it must cause."""


def simulate_with(fault: str) -> None:
    """Run `scripts/chaos simulate` with this process's arguments, and with the patch for a kind of fault."""
    PATCHES[fault]()
    sys.exit(main())
