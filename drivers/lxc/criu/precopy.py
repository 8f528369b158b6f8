"""Pre-copy a running container's memory in rounds (`criu pre-dump`), so that the final dump is small."""

from pathlib import Path
from typing import NamedTuple

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.lxc import checkpoint
from lxdnode.drivers.lxc.criu.dump_args import PARENT_DIRECTORY, DumpTarget, dump_arguments
from lxdnode.drivers.lxc.criu.images import Pages, pages
from lxdnode.drivers.lxc.forkserver.client import ForkServer

_NEXT = "next"
_MAX_ROUNDS = 99
"""Hard limit on rounds, because their directories are nested."""


class PrecopyLimits(NamedTuple):
    """Conditions that end the memory pre-copy of a live migration, whichever is met first.

    Attributes:
        goal: Stop once more than this percentage of the memory is unchanged since the previous round.
        max_rounds: Maximum number of rounds.
    """

    goal: int
    max_rounds: int


async def pre_dump(spawner: ForkServer, subject: DumpTarget, state: Path, rounds: PrecopyLimits) -> list[Pages]:
    """Pre-dump a running container into the checkpoint directory `state`, and return each round's page counts.

    Raises:
        DriverError: CRIU failed. The container keeps running.
    """
    done: list[Pages] = []
    current, kept = state / _NEXT, state / PARENT_DIRECTORY
    while len(done) < min(rounds.max_rounds, _MAX_ROUNDS) and (not done or done[-1].unchanged <= rounds.goal):
        current.mkdir(parents=True)
        if done:
            await trio.Path(kept).rename(current / PARENT_DIRECTORY)  # A rename can block; see `Dir.rename_volume`.
        arguments = await trio.to_thread.run_sync(dump_arguments, "pre-dump", subject, current)
        try:
            await spawner.request("predump", arguments=arguments)
        except DriverError as error:
            reason = await trio.to_thread.run_sync(checkpoint.log_errors, current / "pre-dump.log")
            raise DriverError(reason or str(error)) from None
        current.rename(kept)
        done.append(pages(kept))
    return done
