"""Pre-copy a running container's memory in rounds (`criu pre-dump`), so that the final dump is small."""

from pathlib import Path
from typing import NamedTuple

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime import checkpoint
from lxdnode.drivers.runtime.criu_images import Pages, pages
from lxdnode.drivers.runtime.options import PARENT, Subject, options
from lxdnode.drivers.runtime.spawning import Spawner

_NEXT = "next"
_MOST = 99
"""Hard limit on rounds, because their directories are nested."""


class Rounds(NamedTuple):
    """When to stop pre-copying: after `most` rounds, or once more than `goal` percent of the memory is unchanged."""

    goal: int
    most: int


async def write(spawner: Spawner, subject: Subject, state: Path, rounds: Rounds) -> list[Pages]:
    """Pre-dump a running container into the checkpoint directory `state`, and return each round's page counts.

    Raises:
        DriverError: CRIU failed. The container keeps running.
    """
    done: list[Pages] = []
    current, kept = state / _NEXT, state / PARENT
    while len(done) < min(rounds.most, _MOST) and (not done or done[-1].unchanged <= rounds.goal):
        current.mkdir(parents=True)
        if done:
            await trio.Path(kept).rename(current / PARENT)  # A rename can block; see `Dir.rename_volume`.
        arguments = await trio.to_thread.run_sync(options, "pre-dump", subject, current)
        try:
            await spawner.ask("predump", arguments=arguments)
        except DriverError as error:
            words = await trio.to_thread.run_sync(checkpoint.words, current / "pre-dump.log")
            raise DriverError(words or str(error)) from None
        current.rename(kept)
        done.append(pages(kept))
    return done
