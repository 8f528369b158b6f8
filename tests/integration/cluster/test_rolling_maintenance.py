"""All members are evacuated, upgraded and restored in turn, while a client writes to a PostgreSQL guest.

The guest is moved eight times, which takes minutes, so the test runs only in scripts/release-check.
"""

import itertools
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, scaled_timeout, within
from tests.harness.debian import debian
from tests.harness.versions import NEXT_VERSION, patch_release
from tests.harness.workloads.pgbench import PgbenchDatabase

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.release,
]
PSQL = ("runuser", "-u", "postgres", "--", "psql", "--tuples-only", "--no-align", "bank")
BATCH = 20


@contextmanager
def inserting(members: list[Daemon]) -> Iterator[dict[int, float]]:
    """Insert rows during the block, one per transaction. Yields the time at which each was acknowledged, by row ID."""
    acknowledged: dict[int, float] = {}
    done = threading.Event()

    def insert() -> None:
        for first, member in zip(itertools.count(0, BATCH), itertools.cycle(members)):
            if done.is_set():
                return
            # psql prints a statement's result after its commit, and gives up at the first error.
            script = "".join(f"insert into ledger values ({first + n}) returning 'row ' || id;\n" for n in range(BATCH))
            command = ("exec", "-T", "bank", "--", *PSQL, "--set=ON_ERROR_STOP=1")
            output = member.lxc(*command, stdin=script.encode(), check=False, timeout=300).stdout.decode()
            rows = [int(line[4:]) for line in output.split("\n")[:-1] if line.startswith("row ")]
            acknowledged.update(dict.fromkeys(rows, time.monotonic()))
            done.wait(0.1)

    client = threading.Thread(target=insert)
    client.start()
    try:
        yield acknowledged
    finally:
        done.set()
        client.join()


def test_no_committed_row_is_lost(cluster: Cluster, tmp_path: Path) -> None:
    cluster[1].lxc("image", "import", str(debian()), "--alias", "debian", timeout=300)
    cluster[1].lxc("init", "debian", "bank", "--target=m1", "--config=boot.host_shutdown_timeout=300", timeout=300)
    bank = PgbenchDatabase(cluster[1], "bank")
    bank.boot()
    bank.initialize()
    bank.run(*PSQL, "--command", "create table ledger (id int primary key)")
    upgrade = patch_release(tmp_path / "upgrade")

    with inserting(cluster.members) as acknowledged:

        def wait_for_rows() -> None:
            count = len(acknowledged)
            within(120, "rows are committed", lambda: len(acknowledged) > count + BATCH)

        for member, other in zip(cluster.members, [*cluster.members[1:], cluster[1]], strict=True):
            wait_for_rows()
            if other.get("/1.0/instances/bank")["location"] != member.name:  # Give every member something to evacuate.
                other.lxc("stop", "bank", timeout=300)
                other.lxc("move", "bank", "--target", member.name, timeout=300)
                other.lxc("start", "bank")
                wait_for_rows()
            other.lxc("cluster", "evacuate", member.name, "--force", timeout=600)
            assert other.get("/1.0/instances/bank")["location"] != member.name
            wait_for_rows()
            member.command("shutdown")
            assert member.process is not None
            member.process.wait(scaled_timeout(60))
            wait_for_rows()
            member.extra["PYTHONPATH"] = str(upgrade / "src")
            member.start().wait_ready(60)
            assert member.get(f"/1.0/cluster/members/{member.name}")["version"] == NEXT_VERSION
            other.lxc("cluster", "restore", member.name, "--force", timeout=600)
            assert other.get("/1.0/instances/bank")["location"] == member.name
        wait_for_rows()

    stored = {int(row) for row in bank.run(*PSQL, "--command", "select id from ledger").split()}
    assert not acknowledged.keys() - stored
    assert (
        bank.run(*PSQL[:4], "/usr/lib/postgresql/15/bin/pg_amcheck", "--install-missing", "--heapallindexed", "bank")
        == ""
    )
    gaps = sorted(later - earlier for earlier, later in itertools.pairwise(acknowledged.values()))
    print(f"{len(acknowledged)} rows acknowledged; longest outages in seconds: {[round(gap) for gap in gaps[-8:]]}")
