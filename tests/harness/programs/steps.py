"""Wrap the steps of a patched daemon, and control them with flag files next to its state directory."""

import errno
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar, cast

import trio

Step = TypeVar("Step", bound=Callable[..., Awaitable[Any]])
POLL_INTERVAL = 0.02


def flag(name: str) -> Path:
    """Return the path STATE_DIRECTORY.NAME."""
    return Path(f"{os.environ['LXD_DIR']}.{name}")


def disk_full() -> OSError:
    return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


async def wait_while(name: str) -> None:
    """Wait while a flag exists."""
    while flag(name).exists():  # noqa: ASYNC110 - another process deletes it
        await trio.sleep(POLL_INTERVAL)


def before(step: Step, hook: Callable[..., Awaitable[None]]) -> Step:
    """Return a step that first calls `hook` with its positional arguments."""

    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        await hook(*args)
        return await step(*args, **kwargs)

    return cast(Step, wrapper)


def after(step: Step, hook: Callable[..., Awaitable[None]]) -> Step:
    """Return a step that calls `hook` with its positional arguments once it has succeeded."""

    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        result = await step(*args, **kwargs)
        await hook(*args)
        return result

    return cast(Step, wrapper)


def delayed(step: Step, seconds: float) -> Step:
    """Return a step that begins late."""

    async def wait(*_args: object) -> None:
        await trio.sleep(seconds)

    return before(step, wait)


def held(step: Step, name: str) -> Step:
    """Return a step that waits while a flag exists."""
    return before(step, lambda *_args: wait_while(name))


def held_once(step: Step, name: str) -> Step:
    """Return a step whose first call writes "held" to an empty flag, and waits while that exists."""

    async def hold(*_args: object) -> None:
        if flag(name).exists() and not flag(name).read_text():
            flag(name).write_text("held")
            await wait_while(name)

    return before(step, hold)
