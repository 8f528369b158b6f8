"""A container that runs and leaves with its processes, to another member or another server.

Owns that it runs in one place: here until the other end has it, and there from then on; refuses to know who that is."""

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
    """NodeError for a container that is frozen."""
    if live.is_frozen:
        raise NodeError("Container is frozen. Let it go on first, or stop it")


@asynccontextmanager
async def departing(
    containers: Lifecycle, found: Expanded, live: Live, folder: Path | None = None, before: Sequence[Pages] = ()
) -> AsyncIterator[None]:
    """While a container that runs moves away: its processes stand still, and their state is beside its files, or in
    `folder`. They end after the block, unreported, and go on when it fails or when their state cannot be written.
    `before`: what was written of their memory while they ran."""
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
        logger.warning("processes that have moved are ended by force", container=found.name, error=str(error))
        await live.running.kill()
    finally:
        live.busy = has_left
        if folder and not has_left:  # Also when the transfer was cancelled, which `still` leaves to others.
            with trio.CancelScope(shield=True):
                await live.running.freeze(False)
    await live.ended.wait()
    runner.checkpoints.forget_intent(found.id)
