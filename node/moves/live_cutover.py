"""Source-side cutover of a live migration to another cluster member or server.

The container runs in only one place at a time: here until the target has taken it over, and there afterwards.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.run_state import Event
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.records.instances import Expanded

logger = structlog.get_logger(__name__)


class CheckpointFailed(DriverError):
    """CRIU cannot checkpoint a container for a live migration. The message suggests a stateless copy or a stop."""

    def __init__(self, name: str, cause: DriverError) -> None:
        stop = shell_command("lxd-node stop", name)
        super().__init__(
            f'Cannot live-migrate container "{name}": CRIU cannot checkpoint it. It is still running. Stop it first '
            f'("{stop}"), or copy it without its processes ("lxd-node copy --stateless"). CRIU reported:\n{cause}'
        )


def check_not_frozen(live: InstanceHandle) -> None:
    """Raise NodeError if an instance is frozen."""
    if live.is_frozen:
        raise NodeError("Instance is frozen. Unfreeze or stop it first")


@asynccontextmanager
async def live_cutover(
    instances: Lifecycle,
    instance: Expanded,
    live: InstanceHandle,
    directory: Path | None = None,
    predumps: Sequence[int] = (),
) -> AsyncIterator[None]:
    """Checkpoint a running container and keep it frozen while the block transfers it.

    If the block succeeds, the processes are killed without updating the database. If the block or the checkpoint fails,
    they resume.

    Args:
        directory: Directory for the checkpoint. Defaults to the container's volume.
        predumps: Page counts of the memory pre-dumps taken while the container was running.
    """
    check_not_frozen(live)
    checkpoints = instances.runner.checkpoints(live.type)
    is_written = False
    has_left = False
    instances.runner.transition(live, Event.CLAIM)
    try:
        written = checkpoints.checkpointed(instance.id, live, stop=True, predumps=predumps, directory=directory)
        with ExitStack() as stack:
            stack.enter_context(instances.transfers.checkpointing(instance.id))
            async with written, _frozen(live.running):
                stack.close()
                is_written = True
                yield
                has_left = True
    except DriverError as error:
        if not is_written:
            raise CheckpointFailed(instance.qualified_name, error) from None
        if not has_left:
            raise
        logger.warning(
            "killing the source processes of a migrated container", instance=instance.qualified_name, error=str(error)
        )
        await live.running.kill()
    finally:
        if not has_left:
            instances.runner.transition(live, Event.RELEASE)
        if directory and not has_left:  # Also on cancellation, which `still` does not handle.
            with trio.CancelScope(shield=True):
                await live.running.freeze(False)
    await live.ended.wait()
    await instances.runner.checkpoint_store.clear_intent(instance.id)


@asynccontextmanager
async def _frozen(running: RunningInstance) -> AsyncIterator[None]:
    """Freeze a container during the block. If the daemon exits meanwhile, the next one decides whether to thaw it."""
    await running.freeze(True)
    try:
        yield
    except Exception:
        await running.freeze(False)
        raise
    await running.freeze(False)
