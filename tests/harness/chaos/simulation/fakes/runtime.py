"""Clocks, randomness and worker threads."""

import ctypes
import datetime
import gc
import os
import random
import time
from collections.abc import Callable
from typing import Any, TypeVar

import sniffio
import trio

from lxdnode.drivers.linux import timeouts
from tests.harness.chaos.simulation import event_loop
from tests.harness.chaos.simulation.fakes.patches import Patches, returning
from tests.harness.chaos.simulation.host import current_host
from tests.harness.chaos.simulation.world import pause, sleep, world

T = TypeVar("T")
_EPOCH = datetime.datetime(2026, 3, 2, 12, tzinfo=datetime.UTC).timestamp()
"""The wall clock at the start. It is in the past, so that no file, whose time is real, looks expired."""


def _wall_clock() -> float:
    return _EPOCH + world.now


def _monotonic_clock(_clock_id: int = 0) -> float:
    return current_host().clock.current_time() if world.scheduler else world.now


def _replace_datetime_now() -> None:
    """Make `datetime.now` use the virtual clock. Its class is immutable, and a subclass would not be serialized."""
    methods = gc.get_referents(vars(datetime.datetime))[0]
    methods["now"] = classmethod(lambda cls, tz=None: cls.fromtimestamp(_wall_clock(), tz))
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(datetime.datetime))


async def _run_in_thread(function: Callable[..., T], *arguments: object, **_options: object) -> T:
    """Run a blocking function atomically, after a random delay."""
    await trio.lowlevel.checkpoint_if_cancelled()
    with trio.CancelScope(shield=True):
        await pause(0.00005, 0.002)
    return function(*arguments)


def _seed_randomness(patches: Patches, seed: int) -> None:
    entropy = random.Random(f"entropy {seed}")
    seed_generator = random.Random.seed

    def seed_from_entropy(generator: random.Random, a: Any = None, version: int = 2) -> None:
        seed_generator(generator, entropy.getrandbits(64) if a is None else a, version)

    patches.replace(os.urandom, entropy.randbytes)
    patches.set(random.Random, "seed", seed_from_entropy)
    random.seed(seed)
    event_loop.seed_scheduler(seed)


def install(patches: Patches, seed: int) -> None:
    _seed_randomness(patches, seed)
    patches.replace(time.time, _wall_clock)
    patches.replace(time.time_ns, lambda: int(_wall_clock() * 1e9))
    for clock in (time.monotonic, time.perf_counter, time.clock_gettime):
        patches.replace(clock, _monotonic_clock)
    # Computation takes no time. A transaction that was slow on the real CPU would make the next ones run in a thread.
    patches.replace(time.thread_time, returning(0.0))
    patches.replace(time.sleep, sleep)
    _replace_datetime_now()
    patches.replace(os.getpid, returning(77))
    patches.replace(os.getloadavg, returning((0.0, 0.0, 0.0)))
    patches.replace(timeouts.scaled_timeout, lambda seconds: seconds)
    patches.replace(trio.to_thread.run_sync, _run_in_thread)
    patches.replace(trio.from_thread.check_cancelled, returning(None))
    sniffio.thread_local.name = "trio"
