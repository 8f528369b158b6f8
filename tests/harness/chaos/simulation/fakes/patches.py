"""Replace functions of the product from outside, in all modules that have imported them."""

import dataclasses
import sys
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import pytest

from tests.harness.chaos.simulation.world import pause

T = TypeVar("T")


class Patches:
    """Collects replacements, which take effect in `apply`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._fakes: dict[int, object] = {}

    def replace(self, original: object, fake: object) -> None:
        """Replace a function or a class under all of its names."""
        self._fakes[id(original)] = fake

    def set(self, owner: object, name: str, value: object) -> None:
        """Replace an attribute of a class or a module at once. It must exist."""
        self._monkeypatch.setattr(owner, name, value)

    def apply(self) -> None:
        """Carry out all calls of `replace`, in one pass over the modules."""
        for module_name, module in list(sys.modules.items()):
            if module_name.startswith(__name__.rpartition(".")[0]):
                continue  # A fake may call its original.
            for name, value in list(getattr(module, "__dict__", {}).items()):
                if id(value) in self._fakes:
                    self._monkeypatch.setattr(module, name, self._fakes[id(value)])
                elif module_name.startswith("lxdnode.") and dataclasses.is_dataclass(value):
                    self._replace_default_factories(value)

    def _replace_default_factories(self, cls: Any) -> None:
        for cell in getattr(cls.__init__, "__closure__", None) or ():
            if id(cell.cell_contents) in self._fakes:
                self._monkeypatch.setattr(cell, "cell_contents", self._fakes[id(cell.cell_contents)])


def returning(value: T) -> Callable[..., T]:
    """Return a function that ignores its arguments and returns a value."""
    return lambda *_arguments, **_options: value


def returning_soon(value: T) -> Callable[..., Awaitable[T]]:
    """Like `returning`, but for an async function."""

    async def fake(*_arguments: object, **_options: object) -> T:
        await pause(0.0001, 0.002)
        return value

    return fake
