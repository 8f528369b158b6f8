"""Device cgroup rules when liblxc applies a change but its response is lost."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.drivers.device_parts import Access
from lxdnode.drivers.errors import DriverError
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.lxc.device_cgroup import DeviceCgroup

RULE = "c 10:237 rwm"


class Liblxc:
    """A fake liblxc that applies every request and loses its first response."""

    def __init__(self, rules: set[str]) -> None:
        self.rules = rules
        self._is_late = True

    async def set_device_rule(self, name: str, rule: str, allowed: bool) -> None:
        (self.rules.add if allowed else self.rules.discard)(rule)
        if self._is_late:
            self._is_late = False
            raise DriverError("liblxc has not answered")


@pytest.mark.parametrize("had", [False, True])
async def test_change_with_lost_response_is_rolled_back(nursery: trio.Nursery, had: bool) -> None:
    stick = AttachedDevice({"type": "unix-char"}, [Access(RULE)])
    before, after = ({"stick": stick.entry}, {}) if had else ({}, {"stick": stick.entry})
    running: Any = SimpleNamespace(name="c1", alive=True)
    runtime: Any = Liblxc({RULE} if had else set())
    permits = DeviceCgroup(running, plugged := {"stick": stick} if had else {})
    plugged["stick"] = stick
    permits.set_devices(after)
    with pytest.raises(DriverError):
        await permits.sync(runtime)
    permits.set_devices(before)
    nursery.start_soon(permits.run, runtime)
    await trio.testing.wait_all_tasks_blocked()
    assert runtime.rules == ({RULE} if had else set())
