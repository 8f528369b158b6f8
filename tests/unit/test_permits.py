"""Rules for device nodes, when liblxc does what it was asked and its answer does not come."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime import configure
from lxdnode.drivers.runtime.configure import Access
from lxdnode.node.containers.running import permits
from lxdnode.node.containers.running.live import Live, Plugged

RULE = "c 10:237 rwm"


class Liblxc:
    """It does all that it is asked, and its first answer is lost."""

    layout = None

    def __init__(self, rules: set[str]) -> None:
        self.rules = rules
        self._is_late = True

    async def set_group(self, name: str, file: str, value: str) -> None:
        (self.rules.add if file == "devices.allow" else self.rules.discard)(value)
        if self._is_late:
            self._is_late = False
            raise DriverError("liblxc has not answered")


@pytest.mark.parametrize("had", [False, True])
async def test_a_change_without_an_answer_is_undone(monkeypatch: pytest.MonkeyPatch, had: bool) -> None:
    monkeypatch.setattr(configure, "has_device_rules", lambda layout: True)
    stick = {"stick": Plugged({}, [Access(RULE)])}
    before, after = (stick, {}) if had else ({}, stick)
    anything: Any = SimpleNamespace(name="c1", alive=True, config={}, devices={})
    runtime: Any = Liblxc({RULE} if had else set())
    live = Live(anything, anything, before, None)
    async with trio.open_nursery() as nursery:
        live.plugged = after
        with pytest.raises(DriverError):
            await permits.settle(runtime, live, nursery)
        live.plugged = before
    assert runtime.rules == ({RULE} if had else set())
