"""Short forms of `scripts/chaos failover`."""

from pathlib import Path

import pytest

from tests.harness.chaos.failover import TwoCopies, TwoHolders, failover_chaos
from tests.harness.daemons import within

pytestmark = pytest.mark.slow


def test_fence_kills_the_container_of_a_hung_daemon_even_after_its_own_death(directory: Path, image: bytes) -> None:
    (own := directory / "on").mkdir(mode=0o711)
    with failover_chaos(own, image) as chaos:
        assert "failed over" in chaos.run(1, "stop_daemon_and_kill_fence")


@pytest.mark.release
def test_check_notices_two_copies_without_fencing(directory: Path, image: bytes) -> None:
    (own := directory / "off").mkdir(mode=0o711)
    with failover_chaos(own, image, off="fencing") as chaos, pytest.raises(TwoCopies):
        chaos.run(1, "stop_daemon")


@pytest.mark.release
def test_check_notices_two_holders_without_withdrawal(directory: Path, image: bytes) -> None:
    (own := directory / "held").mkdir(mode=0o711)
    with failover_chaos(own, image, off="withdrawal") as chaos, pytest.raises(TwoHolders):
        chaos.run(1, "stop_daemon")


@pytest.mark.release
def test_outages_of_healthy_hosts_and_a_second_failure_are_noticed(directory: Path, image: bytes) -> None:
    (own := directory / "service").mkdir(mode=0o711)
    with failover_chaos(own, image) as chaos:
        for seed, fault in enumerate(("lose_lan", "lose_backend", "power_off_twice", "crash_loop")):
            print(chaos.run(seed, among=[fault]))
        chaos.stop_web_server()
        with chaos.observe_service() as observer:
            within(30, "the check notices a hidden outage", lambda: observer.unnoticed > 1)
