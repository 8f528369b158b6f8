"""Run a daemon in which an operation hangs after a number of steps chosen by the test.

A step is an external command that changes the host. One crash can thus interrupt many operations, each at a different
step.
"""

import os
import re
import subprocess
from pathlib import Path
from typing import Any

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.storage.zfs import datasets, quotas
from lxdnode.node.cli import main

_READS = re.compile(r"(lvs|vgs|pvs|blkid|zfs list|zfs get|zfs allow) |.* --format json")
_run_process, _run_in_jail = trio.run_process, sandbox.run


async def _run(arguments: list[str], **options: Any) -> subprocess.CompletedProcess[bytes]:
    done = await _run_process(arguments, **options)
    await _step(" ".join(map(str, arguments)))
    return done


async def _run_jailed(*arguments: str, **options: Any) -> None:
    await _run_in_jail(*arguments, **options)
    await _step(" ".join(arguments))


async def _step(tool: str) -> None:
    if not _READS.match(tool) and _is_last():
        os.write(2, f"held after {tool}\n".encode())
        datasets._delete_locks.clear()  # The paused task may hold its pool's lock, which the next operation needs.
        quotas._locks.clear()
        with trio.CancelScope(shield=True):
            await trio.Event().wait()


def _is_last() -> bool:
    """Decrement the counter in DIRECTORY.steps. At zero, delete the file and return True."""
    file = Path(f"{os.environ['LXD_DIR']}.steps")
    if not file.exists():
        return False
    if left := int(file.read_text()) - 1:
        file.write_text(str(left))
    else:
        file.unlink()
    return not left


if __name__ == "__main__":
    trio.run_process = _run  # type: ignore[assignment]  # The original is overloaded.
    sandbox.run = _run_jailed
    main()
