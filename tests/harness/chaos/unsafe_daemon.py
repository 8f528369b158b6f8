"""The `lxd-node` command with database safety checks disabled, to prove that the fault tests notice their absence.

Usage: `python -m tests.harness.chaos.unsafe_daemon CHECK[,CHECK...] daemon ...`
"""

import sys

from lxdnode.drivers.fence.control import Fence
from lxdnode.node.cli import main
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage import framing

if __name__ == "__main__":
    RaftNode.disabled_checks = frozenset(sys.argv.pop(1).split(","))
    framing.verify_checksums = "checksums" not in RaftNode.disabled_checks
    if "fencing" in RaftNode.disabled_checks:
        arm = Fence.arm
        Fence.arm = lambda self, id, cgroup: arm(self, id, "no such cgroup")  # type: ignore[method-assign]
    if "withdrawal" in RaftNode.disabled_checks:
        arm_address = Fence.arm_address
        Fence.arm_address = lambda self, address, withdrawal: arm_address(self, address, b"")  # type: ignore[method-assign]
    main()
