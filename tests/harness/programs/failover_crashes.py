"""Make a daemon die in the steps of its work on diverged data."""

import os

from lxdnode.node.failover import diverged
from lxdnode.node.failover.diverged import DivergedData
from tests.harness.programs.steps import Step, after, flag


def _dies_once(step: Step, name: str) -> Step:
    async def die(*_args: object) -> None:
        if not flag(name).exists():
            flag(name).touch()
            os._exit(9)

    return after(step, die)


def die_once_after_each_step() -> None:
    """Exit after the first call of each step, and create the flag `died-STEP`."""
    steps = [(diverged, "keep_as_replica"), *((DivergedData, name) for name in ("_remove", "create_volumes"))]
    for owner, name in steps:
        setattr(owner, name, _dies_once(getattr(owner, name), f"died-{name}"))
