"""A process in a virtual machine that keeps writing numbered blocks, to detect a restart or a lost write."""

from dataclasses import dataclass
from pathlib import Path

from tests.harness import vms
from tests.harness.daemons import Daemon, within

STATEFUL = {"migration.stateful": "true"}
ROOT_DISK = {"root": {"type": "disk", "path": "/", "pool": "default", "size.state": "256MiB"}}
_LOOP = """n=0
while sleep 0.2; do
    printf "%4095d\\n" $n > /run/block
    for file; do dd if=/run/block of=$file bs=4096 seek=$n conv=notrunc,fsync; done
    n=$((n + 1))
    echo $n >> /run/counts
done"""
_WAIT = """set -e; count=$(wc -l < /run/counts); count=$((count + 1))
until grep -qx $count /run/counts; do sleep 0.2; done"""


@dataclass(frozen=True)
class Writer:
    """Writes each block of some files or disks once, so that the guest's cache cannot repair a lost write."""

    api: Daemon
    name: str
    files: tuple[str, ...] = ("/root/blocks",)

    def start(self) -> None:
        loop = f"setsid sh -c '{_LOOP}' - {' '.join(self.files)} </dev/null >/dev/null 2>&1 &"
        vms.run(self.api, self.name, f": > /run/counts; {loop} {_WAIT}")

    def check(self, count: int = 0) -> int:
        """Assert that the disks have their first `count` blocks, and return that number.

        By default, the process must still be writing, and the disks must have all that it has written.
        """
        script = f"""{f"count={count}" if count else _WAIT}; echo $count
            for file in {" ".join(self.files)}; do
                dd if=$file bs=$((4096 * count)) count=1 iflag=direct | tr -d ' '
            done"""
        written, *blocks = within(20, "the agent responds", lambda: vms.run(self.api, self.name, script)).split()
        assert blocks == [str(number) for number in range(int(written))] * len(self.files)
        return int(written)


def volume_of(member: Daemon, name: str, pool: str = "default") -> Path:
    """Return the directory of an instance's root volume."""
    return member.mounted / "storage-pools" / pool / "containers" / name
