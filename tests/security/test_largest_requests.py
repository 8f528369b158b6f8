"""No request of a restricted client blocks the event loop, which also runs Raft and renews the lease."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, short_name
from tests.harness.largest_requests import ROUTES, Tenant
from tests.harness.programs import patched_daemon
from tests.harness.programs.loop_passes import report_long_passes
from tests.harness.servers import BRIDGE, POOL, PREFIX

MAX_CPU_SECONDS = 1.0
"""For one pass of the event loop. The longest takes about a fifth of that."""


@pytest.fixture
def timed(directory: Path, tmp_path: Path) -> Iterator[Daemon]:
    """A standalone server that reports its long passes in the file `passes`."""
    created = Cluster(directory / short_name(tmp_path), 1, PREFIX + "l", "10.96.0")
    member = created[1]
    member.program = patched_daemon(report_long_passes, str(tmp_path / "passes"))
    try:
        created.start()
        member.patch("/1.0", {"config": {"core.https_address": member.address}})
        member.post("/1.0/storage-pools", POOL)
        member.post("/1.0/networks", BRIDGE)
        yield member
    finally:
        created.stop()


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("stride", [4, 1], ids=["sample", "all"])
def test_largest_input_of_each_route_leaves_event_loop_responsive(
    timed: Daemon, tmp_path: Path, image: bytes, stride: int
) -> None:
    """The sample has every fourth input of each route, and the valid ones, whose objects later routes read."""
    tenant = Tenant(timed, tmp_path / "tenant", image)
    longest: dict[str, float] = {}
    with (tmp_path / "passes").open() as passes:
        assert passes.read(), "the daemon's start is a long pass, and must have been reported"
        for route in ROUTES:
            for number, sent in enumerate(tenant.inputs(route)):
                if number % stride and not sent.is_valid:
                    continue
                tenant.send(route, sent)
                timed.get("/")  # The pass that sent the response has now been reported.
                seconds = max(map(float, passes.read().split()), default=0)
                longest[f"{route.method} {route.path} ({sent.label})"] = seconds
    assert {request: seconds for request, seconds in longest.items() if seconds > MAX_CPU_SECONDS} == {}
