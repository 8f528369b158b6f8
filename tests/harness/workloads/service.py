"""PostgreSQL on an overlay, with its data on a custom volume, and a client outside the cluster that keeps writing."""

import subprocess
import threading
import time
from contextlib import suppress
from itertools import pairwise
from typing import Self

from tests.harness import failover
from tests.harness.daemons import Cluster, within
from tests.harness.debian import debian
from tests.harness.workloads.pgbench import PgbenchDatabase

NAME = "ledger"
NETWORK = "services"
ADDRESS = "10.94.0.100"
"""The forward's listen address, on the members' segment."""
_INNER_ADDRESS = "10.77.0.10"
_SETUP = """
set -e
systemctl stop postgresql@15-main
mv /var/lib/postgresql/15/main /data/main
cd /etc/postgresql/15/main
sed -i "s#^data_directory.*#data_directory = '/data/main'#" postgresql.conf
echo "listen_addresses = '*'" >> postgresql.conf
echo "host all postgres $1/32 trust" >> pg_hba.conf
systemctl start postgresql@15-main
runuser -u postgres -- psql --command 'create table ledger (id uuid primary key default gen_random_uuid())'
"""
_INSERTS = r"insert into ledger default values returning id \watch 0.02"


class Service:
    """Deploys the database on m1 of a `failover_cluster`. In a `with` block, the client inserts rows and reconnects.

    The database admits only the client's own address, so every connection shows that the forward has kept it.

    Attributes:
        acknowledged: The monotonic time at which each row's commit was acknowledged, by row ID.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged: dict[str, float] = {}
        self._host = cluster.switch.up(len(cluster.members) + 1)[-1]
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._insert)
        api = cluster[1]
        api.lxc("image", "import", str(debian()), "--alias", "debian", timeout=300)
        api.lxc("network", "create", NETWORK, "--type=overlay", "ipv4.address=10.77.0.1/24")
        api.lxc("network", "forward", "create", NETWORK, ADDRESS)
        api.lxc("network", "forward", "port", "add", NETWORK, ADDRESS, "tcp", "5432", _INNER_ADDRESS)
        api.lxc("init", "debian", NAME, "--target=m1", f"--network={NETWORK}", timeout=300)
        api.lxc("config", "device", "set", NAME, "eth0", f"ipv4.address={_INNER_ADDRESS}")
        api.lxc("storage", "volume", "create", "default", "data", "--target=m1")
        api.lxc("storage", "volume", "attach", "default", "data", NAME, "/data")
        guest = PgbenchDatabase(api, NAME)
        guest.boot()
        guest.run("sh", "-c", _SETUP, "sh", self._host.address)
        api.lxc("config", "set", NAME, "cluster.failover=true", "boot.host_shutdown_timeout=300")
        failover.wait_protected(api, NAME, 120)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def wait_for_rows(self) -> float:
        """Wait until more rows are committed, and return the time of the last one."""
        count = len(self.acknowledged)
        within(90, "the client commits rows", lambda: len(self.acknowledged) > count + 10)
        return max(self.acknowledged.copy().values())

    def longest_gap(self, since: float) -> float:
        """Return the longest time in seconds without a commit, from a result of `wait_for_rows` on."""
        times = (at for at in self.acknowledged.copy().values() if at >= since)
        return max(later - earlier for earlier, later in pairwise(times))

    def lost_rows(self, until: float) -> set[str]:
        """Return the IDs of the rows that were acknowledged up to a time, and that the database lacks."""
        expected = {id for id, at in self.acknowledged.copy().items() if at <= until}
        return expected.difference(self.query("select id from ledger").split())

    def query(self, sql: str) -> str:
        """Run a statement from the client's host, and return its output."""
        command = [*self._psql(), "--command", sql]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=600).stdout

    def _psql(self, *options: str) -> list[str]:
        target = " ".join((f"host={ADDRESS} user=postgres sslmode=disable", *options))
        return [*self._host.enter, "psql", "--no-psqlrc", "--quiet", "--tuples-only", "--no-align", target]

    def _insert(self) -> None:
        # A dead host sends no reset, so any client needs timeouts.
        command = self._psql("connect_timeout=2 tcp_user_timeout=2000 keepalives_idle=1 keepalives_interval=1")
        while not self._done.wait(0.1):
            pipe = subprocess.PIPE
            with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0) as psql:
                assert psql.stdin and psql.stdout
                with suppress(BrokenPipeError), psql.stdin:
                    psql.stdin.write(_INSERTS.encode())
                for line in psql.stdout:
                    if self._done.is_set():
                        psql.kill()
                    elif id := line.decode().strip():
                        self.acknowledged[id] = time.monotonic()
