"""A pgbench workload in a Debian container, consistent if its balances add up to its history."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.harness.daemons import Daemon, within

_POSTGRES = ("runuser", "-u", "postgres", "--")
_SUMS = """
select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
       (select sum(bbalance) from pgbench_branches), (select sum(delta) from pgbench_history)
"""
_CLIENTS = r"""
echo 'checkpoint \watch 0.1' | psql --quiet bank &
exec pgbench --client=4 --time=600 --no-vacuum bank  # A vacuum would empty the history.
"""


class PgbenchDatabase:
    """The pgbench database in the container `name`, accessed through `member`."""

    def __init__(self, member: Daemon, name: str) -> None:
        self._member = member
        self.name = name

    def run(self, *command: str) -> str:
        """Run a command in the container and return its stdout. The command must succeed."""
        return self._member.lxc("exec", "-T", self.name, "--", *command).stdout.decode()

    def boot(self) -> None:
        """Start the container and assert that all systemd units start."""
        self._member.lxc("start", self.name)
        arguments = ("exec", "-T", self.name, "--", "systemctl", "is-system-running", "--wait")

        def state_after_boot() -> bytes:
            """Return nothing while systemd has not yet created its directory in /run, or does not answer."""
            state = self._member.lxc(*arguments, check=False).stdout
            return b"" if state in (b"offline\n", b"unknown\n") else state

        state = within(60, f"{self.name} has booted", state_after_boot)
        assert state == b"running\n", (state, self.run("systemctl", "--failed"))

    def initialize(self) -> None:
        """Create and populate the database."""
        self.run(*_POSTGRES, "createdb", "bank")
        self.run(*_POSTGRES, "pgbench", "--quiet", "--initialize", "bank")

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Run transactions and continuous checkpoints during the block.

        The load ends after 20 s at most, because compressing a copy afterwards needs the CPU.
        """
        before = self.transaction_count()
        options = ("--quiet", "--unit=clients", "--uid=postgres", "--property=RuntimeMaxSec=20")
        self.run("systemd-run", *options, "sh", "-c", _CLIENTS)
        within(30, "pgbench commits transactions", lambda: self.transaction_count() > before)
        yield
        self.run("systemctl", "stop", "clients")

    def transaction_count(self) -> int:
        """Return the number of committed transactions."""
        return int(self._query("select count(*) from pgbench_history"))

    def check(self, moved: int) -> None:
        """Assert that tables and indexes are intact, balances agree and at least `moved` transactions exist."""
        options = ("--install-missing", "--heapallindexed", "--parent-check", "--rootdescend")
        assert self.run(*_POSTGRES, "/usr/lib/postgresql/15/bin/pg_amcheck", *options, "bank") == ""
        sums = self._query(_SUMS).split("|")
        assert len(set(sums)) == 1 and self.transaction_count() >= moved > 0, (sums, moved)

    def _query(self, query: str) -> str:
        return self.run(
            *_POSTGRES, "psql", "--quiet", "--tuples-only", "--no-align", "bank", "--command", query
        ).strip()
