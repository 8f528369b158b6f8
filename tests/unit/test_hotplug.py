"""Who is brought up to date when a watched node comes or goes (`node/containers/running/hotplug.py`)."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio

from lxdnode.node.containers.running.hotplug import Hotplug


async def test_a_container_that_stalls_holds_up_no_other_and_misses_nothing(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    device = {"type": "unix-char", "source": str(tmp_path / "stick"), "required": "false"}
    permits = SimpleNamespace(look_again=lambda: None)
    live: Any = {
        id: SimpleNamespace(wanted={"stick": device}, plugged={}, permits=permits) for id in ("stalls", "other")
    }
    goes_on = trio.Event()
    tell, applied = trio.open_memory_channel[str](10)

    async def apply(id: str) -> None:
        tell.send_nowait(id)
        if id == "stalls":
            await goes_on.wait()

    nursery.start_soon(Hotplug(live, apply, tmp_path / "pools").run)
    with trio.fail_after(10):
        assert {await applied.receive(), await applied.receive()} == {"stalls", "other"}
        (tmp_path / "stick").mkdir()
        assert await applied.receive() == "other"
        goes_on.set()
        while await applied.receive() != "stalls":
            pass
