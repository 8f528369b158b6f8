"""An operation of the workload, and the states of the model that the answers to a group of them allow."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from typing import Any

from tests.harness.chaos.random_workload.model import Effect, Impossible, Model, need, nothing
from tests.harness.daemons import ApiError, Daemon

Choice = bool | int | str
"""A decision of the generator: the result of a chance, a unique number, or the label of what was picked."""


class Disturbance(IntEnum):
    """The worst that a fault may have done in a step. Each value includes the ones before it."""

    NONE = 0
    INTERRUPTION = 1
    """A request may have failed although it took effect, or have left what `Operation.torn` allows."""
    FAILOVER = 2
    """Protected instances may have moved, with all of their data."""
    LOSS = 3
    """They may have been started from a replica that lacks the latest writes."""


@dataclass
class Operation:
    """A request, with the outcomes that the manual allows, and later its answer.

    Attributes:
        run: Sends the request through a member, and returns the metadata or raises ApiError.
        done: One of these is the effect of a success.
        failed: What a reported failure may have changed.
        torn: What else a killed daemon may leave, beside nothing and `done`.
        abandoned: What a reported failure may leave if a simultaneous operation `accepts_loss`.
        halfway: Leads to a state that a simultaneous operation may see, and back from it.
        members: Those that do the work, and so are worth killing.
        is_alone: No other operation may run beside it, because the model could not tell the result.
        can_be_killed: False if no daemon may be killed during it.
        disturbance: It causes a fault itself.
        accepts_loss: With any disturbance, it may start an older copy.
        needs_quorum: False if a member that is cut off can acknowledge it, so that a failover undoes it.
        must_succeed: A refusal is a fault, unless another operation or a kill explains it.
        borrows: The number of objects that it may have for a moment, at the expense of the trash.
        after: Runs once all daemons are back, and is repeated until it returns True.
        check: Describes a fault that the comparison cannot see, or returns "". It gets the models before and after the
            step, if it has succeeded with no other operation beside it.
        about: The names of the objects that it concerns.
        choices: What the generator has decided for it, from which it can be built again.
        began: Like `ended`, a time of the monotonic clock.
    """

    text: str
    run: Callable[[Daemon], Any]
    done: Sequence[Effect] = (nothing,)
    failed: Sequence[Effect] = ()
    torn: Sequence[Effect] = ()
    abandoned: Sequence[Effect] = ()
    halfway: tuple[Effect, Effect] | None = None
    members: Sequence[str] = ()
    is_alone: bool = False
    can_be_killed: bool = True
    disturbance: Disturbance = Disturbance.NONE
    accepts_loss: bool = False
    needs_quorum: bool = True
    must_succeed: bool = False
    borrows: int = 0
    after: Callable[[], bool] = lambda: True
    check: Callable[[Model, Model], str] = lambda _before, _after: ""
    kind: str = ""
    about: Sequence[str] = ()
    choices: Sequence[Choice] = ()
    number: int = 0
    result: dict[str, Any] = field(default_factory=dict)
    error: ApiError | None = None
    began: float = 0
    ended: float = 0

    def results(self, model: Model, *, is_unsure: bool, is_forced: bool = False) -> list[Model]:
        """Return the different models that its answer allows after a given one. After a kill, an error `is_unsure`."""
        effects = [*self.done] if self.error is None or is_unsure else []
        if self.error:
            effects += [*self.failed, *(self.torn if is_unsure else ()), *(self.abandoned if is_forced else ())]
        results = [model] if self.error or (model.is_lossy and not self.needs_quorum) else []
        for changed in filter(None, (applied(model, effect) for effect in effects)):
            for borrowed in range(-1, self.borrows + 1):
                result = changed.copy()
                if borrowed >= 0:  # The trash may give way, but only to an operation that has taken effect.
                    result.make_room(borrowed)
                if result not in results:
                    results.append(result)
        return results


def applied(model: Model, effect: Effect) -> Model | None:
    """Return a copy of a model with an effect, or None if that is impossible or exceeds a limit."""
    result = model.copy()
    try:
        effect(result)
    except Impossible:
        return None
    return result if result.is_within_limits() else None


def outcomes(model: Model, group: Sequence[Operation], *, is_unsure: bool) -> Iterator[Model]:
    """Yield the models that the answers allow, for each order in which one or two operations may have happened."""
    is_forced = any(operation.accepts_loss for operation in group)
    for order in itertools.permutations(group):
        if order[-1].ended < order[0].began and order[-1].error is None:
            continue
        models = [model]
        for operation in order:
            results = partial(operation.results, is_unsure=is_unsure, is_forced=is_forced)
            models = [after for before in models for after in results(before)]
        yield from models
        if len(order) > 1 and order[1].halfway:
            yield from _interleaved(model, order[0], order[1], is_unsure=is_unsure)


def _interleaved(model: Model, inner: Operation, outer: Operation, *, is_unsure: bool) -> Iterator[Model]:
    """Yield the models that the answers allow if `inner` has happened between two steps of `outer`."""
    there, back = need(outer.halfway)
    halfway = applied(model, there)
    for between in inner.results(halfway, is_unsure=is_unsure) if halfway else ():
        if before := applied(between, back):
            yield from outer.results(before, is_unsure=is_unsure)
