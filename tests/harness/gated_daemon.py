"""Run a daemon whose long operations wait at a gate that the test controls.

A held command is a real child process that waits for a file lock, so the daemon treats it like a slow tar or cp.
"""

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from lxdnode.api.routes import operations
from lxdnode.drivers import command
from lxdnode.drivers.storage.btrfs import nesting
from lxdnode.node.instances.lifecycle import lifecycle

BTRFS_SNAPSHOT = "btrfs-snapshot"
"""The one step that is an ioctl in a thread instead of a command."""
_WAIT = ': > "$0.reached"; flock -s "$0" true; exec "$@"'
_running, _snapshot = command.running, nesting.snapshot


@contextmanager
def closed_gate(directory: Path, steps: Sequence[str]) -> Iterator[Path]:
    """Hold the first of some steps that the daemon of a state directory reaches, until the block ends.

    Args:
        steps: Words of a command line, such as `tar`, or `BTRFS_SNAPSHOT`.

    Yields:
        A file that exists once the step is held.
    """
    gate, reached = Path(f"{directory}.gate"), Path(f"{directory}.gate.reached")
    reached.unlink(missing_ok=True)
    with gate.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        print(*steps, file=file, flush=True)
        try:
            yield reached
        finally:
            file.truncate(0)


def _gate_for(arguments: Sequence[object]) -> Path | None:
    gate = Path(f"{os.environ['LXD_DIR']}.gate")
    with suppress(FileNotFoundError):
        if set(gate.read_text().split()) & set(arguments):
            gate.write_text("")
            return gate
    return None


def _gated_running(*argv: str | Path, **options: Any) -> AbstractAsyncContextManager[trio.Process]:
    gate = _gate_for(argv)
    return _running(*(("sh", "-c", _WAIT, gate) if gate else ()), *argv, **options)


def _gated_snapshot(source: Path, target: Path) -> bool:
    if gate := _gate_for([BTRFS_SNAPSHOT]):
        Path(f"{gate}.reached").touch()
        with gate.open() as file:
            fcntl.flock(file, fcntl.LOCK_SH)
    return _snapshot(source, target)


def install_gate() -> None:
    """Patch a daemon for `closed_gate`."""
    command.running = _gated_running  # type: ignore[assignment]  # The wrapper forwards all options.
    nesting.snapshot = _gated_snapshot
    # These waits always time out while the gate is closed.
    lifecycle._LOCK_TIMEOUT = operations._ROLLBACK_WAIT = 0.05
