"""Source-side cutover of a live migration to another cluster member or server.

The container runs in only one place at a time: here until the target has taken it over, and there afterwards.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime.criu_images import Pages
from lxdnode.node.containers.lifecycle import Lifecycle
from lxdnode.node.containers.records import Expanded
from lxdnode.node.containers.running.live import Live
from lxdnode.node.errors import NodeError

logger = structlog.get_logger(__name__)


def checkpoint_failure(name: str, cause: DriverError) -> DriverError:
    """Return the error for a container that CRIU could not checkpoint, with the alternative to a live migration."""
    return DriverError(
        f'Cannot live-migrate container "{name}": CRIU cannot checkpoint it. It is still running. Stop it first '
        f'("lxc stop {name}"), or copy it without its processes ("lxc copy --stateless"). CRIU reported:\n{cause}'
    )


def check_running(live: Live) -> None:
    """Raise NodeError if a container is frozen."""
    if live.is_frozen:
        raise NodeError("Container is frozen. Unfreeze or stop it first")


@asynccontextmanager
async def departing(
    containers: Lifecycle, found: Expanded, live: Live, folder: Path | None = None, before: Sequence[Pages] = ()
) -> AsyncIterator[None]:
    """Checkpoint a running container and keep it frozen while the block transfers it.

    If the block succeeds, the processes are killed without updating the database. If the block or the checkpoint fails,
    they resume.

    Args:
        folder: Directory for the checkpoint. Defaults to the container's volume.
        before: Memory pre-dumps taken while the container was running.
    """
    check_running(live)
    runner, is_written, has_left = containers.runner, False, False
    live.busy = True
    try:
        written = runner.checkpoints.written(runner.runtime, found.id, live, stop=True, before=before, folder=folder)
        with ExitStack() as stack:
            stack.enter_context(containers.transfers.writing(found.id))
            async with written, live.running.still():
                stack.close()
                is_written = True
                yield
                has_left = True
    except DriverError as error:
        if not is_written:
            raise checkpoint_failure(found.name, error) from None
        if not has_left:
            raise
        logger.warning("killing the source processes of a migrated container", container=found.name, error=str(error))
        await live.running.kill()
    finally:
        live.busy = has_left
        if folder and not has_left:  # Also on cancellation, which `still` does not handle.
            with trio.CancelScope(shield=True):
                await live.running.freeze(False)
    await live.ended.wait()
    runner.checkpoints.forget_intent(found.id)
