"""Random faults on a real cluster: histories stay linearizable and members recover unaided."""

import os

import pytest

from tests.harness.chaos.runner import chaos

pytestmark = pytest.mark.slow


SWITCHED_OFF = [
    ("sync", "cut_power_of_all"),
    ("halt_on_fsync_failure", "fail_syncs"),
    ("read_index_quorum", "cut_link"),
    ("report_stale_reads", "slow_link"),
]


@pytest.mark.timeout(600)
def test_cluster_is_linearizable_under_random_faults() -> None:
    seed = int(os.environ.get("CHAOS_SEED", "4"))
    print(chaos(seed, seconds=120, members=3, min_faults=10, min_answers=500))


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("off", "only"), SWITCHED_OFF)
def test_chaos_run_detects_disabled_safeguard(off: str, only: str) -> None:
    """Each disabled safeguard must make the run fail.

    Skipping fsync or ignoring its errors loses acknowledged writes or corrupts the database. Unconfirmed reads, and
    stale reads not marked as such, break linearizability. Detection depends on timing, so up to four seeds are tried.
    """
    with pytest.raises(AssertionError, match="not linearizable|all members are well"):
        for seed in range(1, 5):
            chaos(seed=seed, seconds=15, members=3, off=off, only=[only])
