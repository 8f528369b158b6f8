"""A stalled event loop is logged with its stack."""

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from lxdnode.drivers.cpu_work import Origin, origin
from lxdnode.node.machinery import watchdog


async def test_stall_is_logged_once_with_the_blocking_call(monkeypatch: pytest.MonkeyPatch) -> None:
    records: list[tuple[str, str]] = []
    causes: list[object] = []
    logged = threading.Condition()

    def warning(message: str, stack: str = "", **fields: Any) -> None:
        with logged:
            causes.append((fields.get("client"), fields.get("request")))
            records.append((message, stack))
            logged.notify_all()

    def wait_for(condition: Callable[[], bool]) -> None:
        with logged:
            assert logged.wait_for(condition, timeout=30)

    def blocking_call() -> None:
        wait_for(lambda: bool(records))

    monkeypatch.setattr(watchdog, "logger", SimpleNamespace(warning=warning))
    monkeypatch.setattr(watchdog, "INTERVAL", 0.05)
    with watchdog.watch_event_loop():
        await trio.lowlevel.checkpoint()
        origin.set(Origin("unix:0", "PUT /1.0"))
        blocking_call()
        await trio.to_thread.run_sync(wait_for, lambda: len(records) > 1)
    assert [message for message, _ in records[:2]] == ["event loop is stalled", "event loop has resumed"]
    assert "in blocking_call" in records[0][1]
    assert causes[0] == ("unix:0", "PUT /1.0")
