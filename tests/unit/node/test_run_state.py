"""The transitions of an instance's run state."""

import re
from functools import reduce
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import trio

from lxdnode.drivers.instance_exit import Exit
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.driver.run_state import Event, Phase, RunState
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running.runner import Runner


def after(events: str) -> RunState:
    steps: list[Event | Exit] = [Exit("reboot") if name == "REBOOT" else Event[name] for name in events.split()]
    return reduce(RunState.after, steps, RunState())


@pytest.mark.parametrize(
    ("events", "phase", "flags"),
    [
        pytest.param("", Phase.RUNNING, "", id="start"),
        pytest.param("CLAIM", Phase.CLAIMED, "claimed", id="forced stop"),
        pytest.param("CLAIM RELEASE", Phase.RUNNING, "", id="failed checkpoint"),
        pytest.param("CLAIM REQUEST_STOP", Phase.STOPPING, "claimed", id="clean stop"),
        pytest.param("CLAIM REQUEST_STOP RELEASE", Phase.STOP_REQUESTED, "", id="stop that timed out"),
        pytest.param("REQUEST_STOP CLAIM RELEASE", Phase.STOP_REQUESTED, "", id="request outlasts a claim"),
        pytest.param("PAUSE", Phase.RUNNING, "paused", id="copy"),
        pytest.param("PAUSE CLAIM", Phase.CLAIMED, "claimed paused", id="kill during a copy"),
        pytest.param("PAUSE CLAIM UNPAUSE", Phase.CLAIMED, "claimed", id="end of that copy"),
        pytest.param("HOLD", Phase.HELD, "held paused", id="restored container"),
        pytest.param("HOLD CLAIM", Phase.RECEIVING, "claimed held paused", id="incoming machine"),
        pytest.param("HOLD CLAIM RELEASE ARRIVE", Phase.RUNNING, "", id="committed move"),
        pytest.param("HOLD CLAIM ARRIVE", Phase.CLAIMED, "claimed", id="kill during the arrival"),
        pytest.param("REBOOT", Phase.RUNNING, "rebooting", id="reboot"),
        pytest.param("REQUEST_STOP REBOOT", Phase.STOP_REQUESTED, "rebooting", id="reboot after an ignored stop"),
        pytest.param("REBOOT DISMISS", Phase.DISMISSED, "", id="stop of a reboot loop"),
    ],
)
def test_transitions(events: str, phase: Phase, flags: str) -> None:
    state = after(events)
    true = [name for name in ("claimed", "held", "paused", "rebooting") if getattr(state, f"is_{name}")]
    assert (state.phase, true) == (phase, flags.split())


@pytest.mark.parametrize(("restarting", "phase"), [(False, Phase.STOP_REQUESTED), (True, Phase.RUNNING)])
async def test_restart_that_times_out_is_no_request_to_stay_stopped(
    restarting: bool, phase: Phase, autojump_clock: object
) -> None:
    lifecycle = object.__new__(Lifecycle)
    lifecycle.runner = object.__new__(Runner)
    live = MagicMock(run_state=RunState(), ended=trio.Event(), is_frozen=False)
    live.running = MagicMock(frozen=False, shut_down=trio.sleep_forever)
    with pytest.raises(NodeError, match="deadline exceeded"):
        await lifecycle._stop_running("id", live, 30, force=False, restarting=restarting)
    assert live.run_state.phase is phase
    assert not live.run_state.stops_for_good


def test_only_the_runner_changes_the_run_state() -> None:
    root = Path(__file__).parents[3]
    sources = (path for package in ("api", "node") for path in (root / package).rglob("*.py"))
    writes = [path.name for path in sources for _ in re.findall(r"\.run_state = ", path.read_text())]
    assert sorted(writes) == ["handle.py", "runner.py"]
