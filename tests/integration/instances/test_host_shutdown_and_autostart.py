"""Order, timeouts and delays of containers at host shutdown and autostart."""

import os
import signal
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import pytest

from tests.harness.daemons import Daemon, scaled_timeout, within

pytestmark = pytest.mark.slow

_KEYS = {"priority": "autostart.priority", "delay": "autostart.delay", "stop_priority": "stop.priority"}


@pytest.fixture
def containers(server: Daemon, image: bytes) -> Iterator[Any]:
    """A factory of running containers. They and their image are deleted afterwards."""
    fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    created: list[str] = []

    def make(name: str, **boot: str) -> None:
        source = {"type": "image", "fingerprint": fingerprint}
        config = {f"boot.{_KEYS.get(key, key)}": value for key, value in boot.items()}
        server.post("/1.0/containers", {"name": name, "source": source, "config": config})
        server.put(f"/1.0/containers/{name}/state", {"action": "start"})
        created.append(name)

    yield make
    if server.process is None or server.process.poll() is not None:
        server.start().wait_ready()
    for name in created:
        server.lxc("delete", "--force", name, check=False)
    server.delete(f"/1.0/images/{fingerprint}")


def hang(server: Daemon, name: str) -> None:
    """Suspend the container's init so that it ignores a shutdown request."""
    os.kill(server.get(f"/1.0/containers/{name}/state")["pid"], signal.SIGSTOP)


def stopped_at(server: Daemon, name: str) -> float:
    """Return the time at which the container's stop hook ran."""
    return (server.directory / "devices" / name / "stopped").stat().st_mtime


def shut_down(server: Daemon, how: str) -> float:
    """Shut down the daemon with its containers and return the duration."""
    started = time.monotonic()
    if how == "PWR":
        server.signal(signal.SIGPWR)
    else:
        server.command("shutdown")
    assert server.process is not None
    server.process.wait(scaled_timeout(20))
    return time.monotonic() - started


@pytest.mark.extension("container_host_shutdown_timeout")
@pytest.mark.parametrize(("how", "patience"), [("PWR", 1), ("command", 0)])
@pytest.mark.ci_cases("PWR-1")
def test_hung_container_is_killed_after_shutdown_timeout(
    server: Daemon, containers: Any, how: str, patience: int
) -> None:
    containers("hangs", host_shutdown_timeout=str(patience))
    hang(server, "hangs")
    assert patience <= shut_down(server, how) < patience + scaled_timeout(7)
    server.start().wait_ready()
    within(10, "the container is restarted", lambda: server.get("/1.0/containers/hangs/state")["status"] == "Running")


@pytest.mark.extension("container_stop_priority")
def test_containers_stop_by_priority_and_equal_ones_in_parallel(server: Daemon, containers: Any) -> None:
    containers("first-a", stop_priority="5", host_shutdown_timeout="3")
    containers("first-b", stop_priority="5", host_shutdown_timeout="3")
    containers("last")
    for name in ("first-a", "first-b"):
        hang(server, name)
    shut_down(server, "PWR")
    times = {name: stopped_at(server, name) for name in ("first-a", "first-b", "last")}
    assert abs(times["first-a"] - times["first-b"]) < 2.9  # Together, not one after the other.
    assert max(times["first-a"], times["first-b"]) <= times["last"]


def test_autostart_follows_priority_and_delay(server: Daemon, containers: Any) -> None:
    containers("b-late", autostart="true")
    containers("a-late", autostart="true")
    containers("early", autostart="true", priority="10", delay="1")
    containers("never", autostart="false")
    containers("as-before", delay="-1")
    containers("stopped")
    containers("frozen")
    server.put("/1.0/containers/stopped/state", {"action": "stop", "force": True})
    server.put("/1.0/containers/frozen/state", {"action": "freeze"})
    shut_down(server, "PWR")
    assert server.process is not None
    server.start().wait_ready()
    names = ("early", "a-late", "as-before", "b-late")
    within(15, "all containers are running", lambda: all(status(server, name) == "Running" for name in names))
    used = [server.get(f"/1.0/containers/{name}")["last_used_at"] for name in names]
    assert used == sorted(used)
    assert seconds(used[1]) - seconds(used[0]) >= 1
    assert status(server, "never") == status(server, "stopped") == status(server, "frozen") == "Stopped"


@pytest.mark.release
def test_shutdown_cancels_pending_autostarts(server: Daemon, containers: Any) -> None:
    containers("first", autostart="true", priority="1", delay="3", host_shutdown_timeout="5")
    containers("second", autostart="true")
    shut_down(server, "PWR")
    server.start().wait_ready_without_quorum()  # Full readiness would wait for all autostarts.
    within(10, "the first container is running", lambda: status(server, "first") == "Running")
    hang(server, "first")
    shut_down(server, "PWR")
    ended = time.time()
    server.start().wait_ready()
    assert datetime.fromisoformat(server.get("/1.0/containers/second")["last_used_at"]).timestamp() > ended


@pytest.mark.release
def test_shutdown_stops_starting_container(server: Daemon, containers: Any) -> None:
    containers("slow", host_shutdown_timeout="1")
    server.put("/1.0/containers/slow/state", {"action": "stop", "force": True})
    server.patch("/1.0/containers/slow", {"config": {"raw.lxc": "lxc.hook.pre-start = /bin/sh -c 'sleep 1'"}})
    server.request("PUT", "/1.0/containers/slow/state", {"action": "start"})
    stopped = server.directory / "devices/slow/stopped"
    within(10, "the container is starting", lambda: not stopped.exists())
    shut_down(server, "PWR")
    assert stopped.exists()
    assert status(server.start().wait_ready(), "slow") == "Running"


def test_failed_autostart_is_reported_and_does_not_block_others(server: Daemon, containers: Any) -> None:
    containers("broken", autostart="true", priority="1")
    containers("whole", autostart="true")
    shut_down(server, "PWR")
    rootfs = server.directory / "containers" / "broken" / "rootfs"
    rootfs.rename(rootfs.with_name("away"))
    server.start().wait_ready()
    within(10, "the other container is running", lambda: status(server, "whole") == "Running")
    assert status(server, "broken") == "Stopped"

    def outages() -> list[str]:
        warnings = server.get("/1.0/warnings?recursion=1")
        return [one["last_message"] for one in warnings if (one["type"], one["status"]) == ("Instance is down", "new")]

    within(30, "the warning", outages)
    assert '"broken": it did not start with its daemon' in outages()[0]
    server.lxc("stop", "broken")
    within(30, "the warning ends", lambda: not outages())


def status(server: Daemon, name: str) -> str:
    """Return a container's status."""
    result: str = server.get(f"/1.0/containers/{name}")["status"]
    return result


def seconds(text: str) -> float:
    """Return the seconds since the epoch of a timestamp such as 2026-01-02T03:04:05.678Z."""
    return datetime.fromisoformat(text).timestamp()
