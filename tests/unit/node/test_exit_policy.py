"""How an exit is interpreted, what follows it, and when that is shown as a restart."""

from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.lxc.config_file import oom_marker
from lxdnode.drivers.lxc.containers import last_exit
from lxdnode.node.instances import failures
from lxdnode.node.instances.driver.run_state import Phase
from lxdnode.node.instances.running.exit_policy import ExitFacts, Next, after_exit, restart_delay
from lxdnode.node.records.instances import (
    FAILURES,
    INSTANCES,
    RUNNING,
    STATUS,
    STOPPED,
    Failure,
    Instance,
    Status,
    expand,
)
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State

CLEAN = Exit("shutdown", 0)
KILLED = Exit("crash", 137)
REBOOT = Exit("reboot")
PROTECTED = {"is_protected": True}


@pytest.mark.parametrize(
    ("saved", "has_oom_kills", "description"),
    [
        ("stop 0", False, "it has shut down by itself"),
        ("stop 2", True, "it has shut down by itself"),
        ("reboot 1", False, "it has rebooted"),
        ("stop 768", False, "it has exited with status 3"),
        ("stop 768", True, "it has exited with status 3"),
        ("stop 65280", False, "it has exited with status 255"),
        ("stop 139", False, "it was killed by SIGSEGV (exit status 139)"),
        ("stop 9", False, "it was killed by SIGKILL (exit status 137)"),
        ("stop 9", True, "it was killed for lack of memory (exit status 137)"),
        ("stop 35072", True, "it was killed for lack of memory (exit status 137)"),
        ("", False, "it was killed or has crashed"),
        (None, False, "it was killed or has crashed"),
    ],
)
def test_exit_of_a_container(tmp_path: Path, saved: str | None, has_oom_kills: bool, description: str) -> None:
    stopped = tmp_path / "stopped"
    if saved is not None:
        stopped.write_text(saved)
    if has_oom_kills:
        oom_marker(stopped).touch()
    assert last_exit(stopped).describe() == description


@pytest.mark.parametrize(
    ("exit", "facts", "step", "reason"),
    [
        (CLEAN, {}, Next.STAY_STOPPED, "shut down by itself"),
        (KILLED, {}, Next.STAY_DOWN, "killed by SIGKILL"),
        (CLEAN, PROTECTED, Next.STAY_STOPPED, "shut down by itself"),
        (KILLED, PROTECTED, Next.RESTART, "killed by SIGKILL"),
        (Exit("crash"), PROTECTED, Next.RESTART, "killed or has crashed"),
        (Exit("crash", is_out_of_memory=True), PROTECTED, Next.RESTART, "lack of memory"),
        (CLEAN, {"autorestart": "true"}, Next.RESTART, "shut down by itself"),
        (KILLED, {"autorestart": "true"}, Next.RESTART, "killed by SIGKILL"),
        (CLEAN, PROTECTED | {"autorestart": "true"}, Next.RESTART, "shut down by itself"),
        (KILLED, PROTECTED | {"autorestart": "false"}, Next.STAY_DOWN, "killed by SIGKILL"),
        (KILLED, {"autorestart": "on-failure"}, Next.RESTART, "killed by SIGKILL"),
        (KILLED, {"autorestart": "on-failure:2", "restarts": 1}, Next.RESTART, "killed by SIGKILL"),
        (KILLED, {"autorestart": "on-failure:2", "restarts": 2}, Next.STAY_DOWN, "killed by SIGKILL"),
        (CLEAN, {"autorestart": "on-failure"}, Next.STAY_STOPPED, "shut down by itself"),
        (REBOOT, {"autorestart": "false"}, Next.REBOOT, "rebooted"),
        (REBOOT, {"is_leaving": True}, Next.REBOOT, "rebooted"),
        (REBOOT, {"phase": Phase.STOP_REQUESTED}, Next.REBOOT, "rebooted"),
        (REBOOT, {"phase": Phase.DISMISSED, "autorestart": "true"}, Next.STAY_STOPPED, "a client has stopped it"),
        (KILLED, PROTECTED | {"phase": Phase.STOP_REQUESTED}, Next.STAY_STOPPED, "asked to shut down"),
        (KILLED, PROTECTED | {"is_fenced": True}, Next.AWAIT_FAILOVER, "cannot run twice"),
        (KILLED, PROTECTED | {"is_fenced": True, "autorestart": "false"}, Next.AWAIT_FAILOVER, "cannot run twice"),
        (REBOOT, PROTECTED | {"is_fenced": True}, Next.AWAIT_FAILOVER, "cannot run twice"),
        (KILLED, PROTECTED | {"is_fenced": True, "phase": Phase.DISMISSED}, Next.STAY_STOPPED, "a client"),
        (CLEAN, PROTECTED | {"pool_failure": "it is read-only"}, Next.AWAIT_FAILOVER, "read-only"),
        (KILLED, PROTECTED | {"is_leaving": True}, Next.AWAIT_MOVE, "evacuation or a failover"),
        (CLEAN, {"is_leaving": True, "phase": Phase.STOP_REQUESTED}, Next.AWAIT_MOVE, "evacuation or a failover"),
    ],
)
def test_what_follows_an_exit(exit: Exit, facts: dict[str, Any], step: Next, reason: str) -> None:
    decided, why = after_exit(ExitFacts(exit=exit, **facts))
    assert decided is step and reason in why


def test_delay_doubles_up_to_a_minute() -> None:
    assert [restart_delay(restarts) for restarts in (1, 2, 3, 6, 7, 100_000)] == [1, 2, 4, 32, 60, 60]


@pytest.mark.parametrize(
    ("state", "restarts", "restarted_by", "shown"),
    [
        pytest.param(STOPPED, 1, 1, "restarting", id="first wait"),
        pytest.param(RUNNING, 2, 1, "", id="running after two crashes"),
        pytest.param(STOPPED, 3, 1, "restarting looping", id="loop between runs"),
        pytest.param(RUNNING, 3, 1, "restarting looping", id="loop during a run"),
        pytest.param(STOPPED, 0, 0, "down", id="no restart"),
        pytest.param(STOPPED, 5, 2, "down", id="moved while it waited"),
    ],
)
def test_how_a_failure_is_shown(state: str, restarts: int, restarted_by: int, shown: str) -> None:
    tx = Tx(State())
    tx.put(INSTANCES, "id", Instance(name="c", member=1))
    tx.put(STATUS, "id", Status(state=state))
    tx.put(FAILURES, "id", Failure(restarts=restarts, restarted_by=restarted_by))
    instance = expand(tx, "id")
    failure = failures.failure_of(tx, instance)
    assert failure
    flags = {
        "restarting": failure.is_restarting,
        "looping": failures.is_looping(failure),
        "down": failures.stays_down(failure, instance),
    }
    assert [name for name, is_set in flags.items() if is_set] == shown.split()
