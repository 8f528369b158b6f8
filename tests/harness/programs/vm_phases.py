"""Hold a daemon at a phase of saving, restoring, copying or live-migrating a virtual machine."""

import subprocess
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

from lxdnode.drivers.qemu import features, migration
from lxdnode.drivers.qemu.machine import Machine
from lxdnode.drivers.qemu.qmp import Monitor
from lxdnode.drivers.restic import disk_segments
from lxdnode.drivers.storage import block_volume_files
from lxdnode.node.instances.qemu.checkpoints import Checkpoints
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.moves.source import MoveSource
from lxdnode.node.moves.target import MoveTarget
from tests.harness.daemons import Daemon, within
from tests.harness.programs.steps import before, flag, held_once

_STEPS = {
    "save": (migration, "_wait_for"),
    "kill": (Machine, "kill"),
    "report": (StatusWriter, "report"),
    "load": (migration, "load"),
    "discard": (Checkpoints, "discard"),
    "files": (MoveTarget, "_start_machine"),
    "disks": (migration, "_wait_for_mirrors"),
    "memory": (migration, "accept_memory"),
    "sent": (MoveSource, "_final_pass"),
    "commit": (MoveTarget, "_commit_move"),
    "copy": (block_volume_files, "copy_extents"),
    "upload": (disk_segments, "back_up"),
    "resume": (Runner, "resume_after_move"),
}
"""The step before which each phase is held. The name of a QMP command is a phase too."""


def hold_phases() -> None:
    """Patch a daemon for `held_at`.

    While the flag `shared` exists, it moves VMs as it does on a shared pool. With `old-cpu`, its host lacks AVX2.
    """

    async def nothing() -> None:
        pass

    for phase, (owner, name) in _STEPS.items():
        setattr(owner, name, held_once(getattr(owner, name), phase))
    execute = before(Monitor.execute, lambda _monitor, command, *_arguments: held_once(nothing, command)())
    Monitor.execute = execute
    patch("lxdnode.drivers.qemu.features.probe", partial(_without_flags, features.probe)).start()
    for module in ("lxdnode.node.evacuation.policy", "lxdnode.api.routes.instances"):
        patch(f"{module}.moves_saved_state", lambda *_arguments: flag("shared").exists()).start()


async def _without_flags(probe: Callable[[str], Awaitable[frozenset[str]]], hypervisor: str) -> frozenset[str]:
    return await probe(hypervisor) - ({"+avx2"} if flag("old-cpu").exists() else set())


@contextmanager
def held_at(
    member: Daemon, phase: str, api: Daemon, *argv: str
) -> Iterator[Future[subprocess.CompletedProcess[bytes]]]:
    """Run `lxc` against `api`, and hold `member` at a phase during the block. Then wait for the command."""
    file = Path(f"{member.directory}.{phase}")
    file.write_text("")
    with ThreadPoolExecutor() as threads:
        command = threads.submit(api.lxc, *argv, check=False, timeout=180)
        try:
            within(120, f"{member.name} reaches the phase {phase}", lambda: file.read_text() or command.done())
            assert not command.done(), command.result()
            yield command
        finally:
            file.unlink()
