"""The memory of a container, written in rounds while it runs, so that little is left for its last dump.

Owns where the rounds lie, and when they end; refuses to know what a container moves for."""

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
"""Rounds at most, whatever is wanted: they lie in each other."""


class Rounds(NamedTuple):
    """When the rounds end: after `most`, or when more than `goal` percent of the memory had not changed."""

    goal: int
    most: int


async def write(spawner: Spawner, subject: Subject, state: Path, rounds: Rounds) -> list[Pages]:
    """Writes the memory of a container below `state`, where its dump will lie, and returns what each round wrote.
    DriverError with CRIU's words; the container runs on."""
    done: list[Pages] = []
    current, kept = state / _NEXT, state / PARENT
    while len(done) < min(rounds.most, _MOST) and (not done or done[-1].unchanged <= rounds.goal):
        current.mkdir(parents=True)
        if done:
            await trio.Path(kept).rename(current / PARENT)  # It may wait: see `Dir.rename_volume`.
        arguments = await trio.to_thread.run_sync(options, "pre-dump", subject, current)
        try:
            await spawner.ask("predump", arguments=arguments)
        except DriverError as error:
            words = await trio.to_thread.run_sync(checkpoint.words, current / "pre-dump.log")
            raise DriverError(words or str(error)) from None
        current.rename(kept)
        done.append(pages(kept))
    return done
