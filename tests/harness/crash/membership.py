"""Join and removal scenarios for the crash-point sweep.

After a crash, repeating the command must succeed, and all members must agree on the member list, the trusted
certificates and the Raft configuration.
"""

import json
import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, zip_longest
from pathlib import Path

from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.networks import NETWORKS
from lxdnode.node.records.storage import POOLS
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from tests.harness.crash.points import (
    CrashPoint,
    enable_tracing,
    is_dead,
    record_lines,
    restart_if_crashed,
    scratch_directory,
    set_crash_point,
)
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run

POOL = {"name": "default", "driver": "dir"}
BRIDGE = {"name": "lxdbr0", "config": {"ipv4.address": "none", "ipv6.address": "none"}}
GUEST = "m3"
JOIN, REMOVAL = "join", "removal"
FILES = (
    "node/cluster_admin/join.py",
    "node/cluster_admin/accept_join.py",
    "node/cluster_admin/membership.py",
    "node/cluster_admin/remove_member.py",
    "node/members/db.py",
    "node/cluster_admin/resource_hooks.py",
    "node/cluster_admin/voters.py",
    "node/reconcile/per_member.py",
    "node/reconcile/per_member_db.py",
    "node/machinery/local_state.py",
    "node/cluster_admin/bootstrap.py",
    "node/tls/keypair.py",
    "node/networks/manager.py",
    "node/state.py",
    "node/cluster_admin/raft_supervisor.py",
    "node/storage/pools.py",
    "node/storage/image_volumes.py",
    "node/storage/manager.py",
    "raft/consensus/membership.py",
    "raft/storage/wal.py",
)
"""The source files that joins and removals execute."""


class MembershipFixture:
    """Two members with one voter, and a guest whose join makes three. Every join or removal changes the voters."""

    def __init__(self, directory: Path, prefix: str, network: str) -> None:
        self.cluster = Cluster(directory, 3, prefix, network)
        self.guest = self.cluster[3]
        self.members = self.cluster.members[:2]
        self.directory = directory
        self.joined = False
        for member in self.cluster.members:
            enable_tracing(member, FILES)

    def found(self) -> None:
        """Start the daemons and form the two-member cluster."""
        first = self.cluster.start()[1]
        first.bootstrap(storage_pools=[POOL], networks=[BRIDGE])
        self.cluster.join(self.cluster[2])

    def record(self) -> list[CrashPoint]:
        """Return all crash points, alternating join and removal, the guest's before the contacted member's."""
        result: dict[str, list[CrashPoint]] = {}
        for what in (JOIN, REMOVAL):
            host = self.host()
            with record_lines(self.guest) as own, record_lines(host) as other:
                self.act(what, host)
            lines = [("guest", line) for line in own] + [("host", line) for line in other]
            result[what] = [CrashPoint(what, who, line) for who, line in lines]
        return [death for death in chain(*zip_longest(*result.values())) if death is not None]

    def host(self) -> Daemon:
        """Return the member to send requests to: the leader, unless that is the guest."""
        leader = self.cluster.leader()
        return leader if leader is not self.guest else self.members[0]

    def die(self, death: CrashPoint) -> bool:
        """Exercise a crash point, repeat the command and check agreement. Return whether the daemon crashed."""
        host = self.host()
        if self.joined == (death.what == JOIN):
            self.act(REMOVAL if self.joined else JOIN, host)
        if death.what == JOIN:
            self.guest.put("/1.0", {"config": {}})  # As on a first join, which sets the address.
        victim = self.guest if death.who == "guest" else host
        set_crash_point(victim, death.line)
        command = threading.Thread(target=self._attempt, args=(death.what, host))
        command.start()
        within(150, "the command finishes", lambda: is_dead(victim) or not command.is_alive())
        died = restart_if_crashed(victim)
        command.join()
        self._repeat(death.what, host)
        return died

    def act(self, what: str, host: Daemon) -> None:
        """Join or remove the guest and wait for the invariants to hold."""
        if what == JOIN:
            self.guest.put("/1.0/cluster", self.cluster.join_request(self.guest, host))
        else:
            host.delete(f"/1.0/cluster/members/{GUEST}")
        self._check(what)

    def _attempt(self, what: str, host: Daemon) -> None:
        """Run the operation and ignore the failures that the crash may cause."""
        with suppress(AssertionError, ApiError, OSError, ValueError):
            self.act(what, host)

    def _repeat(self, what: str, host: Daemon) -> None:
        """Repeat the operation through the CLI. Finding it already done is not a failure."""
        if what == JOIN:
            self.cluster.join(self.guest, host)
        else:
            done = host.command("cluster", "remove", GUEST, check=False)
            gone = f'Cluster member not found. Check the name "{GUEST}"' in done.stderr.decode()
            assert done.returncode == 0 or gone, f"{host.name}: {done.stderr.decode()}"
        self._check(what)

    def _check(self, what: str) -> None:
        if what == JOIN:
            self._check_agreement(self.cluster.members)
        else:
            self._check_removed()
        self.joined = what == JOIN

    def _check_removed(self) -> None:
        self._check_agreement(self.members)
        for member in self.members:
            assert _is_untrusted(self.guest, member), f"{member.name} still trusts the guest"
        within(30, "the guest is standalone", lambda: not self.guest.get("/1.0/cluster")["enabled"])
        assert self.guest.get("/1.0/storage-pools") == []
        assert f"/1.0/networks/{BRIDGE['name']}" not in self.guest.get("/1.0/networks")

    def _check_agreement(self, members: Sequence[Daemon]) -> None:
        """Assert that the members know, reach and trust each other, and have identical databases.

        The number of voters must be odd, and no pool or network may have state for a non-member.
        """
        names = {member.name for member in members}
        for member in members:
            within(30, f"{member.name} knows {names}", lambda member=member: _is_settled(member, names))
            for other in members:
                within(
                    30,
                    f"{member.name} can reach {other.name}",
                    lambda a=member, b=other: _can_forward(a, b),
                )
        within(30, "the database digests match", lambda: _digests_match(members))
        view = View(recovery.read(members[0].directory / "raft").state)
        serving = {str(member.number) for _id, member in view.all(MEMBERS) if member.phase == "member"}
        for _id, definition in (*view.all(POOLS), *view.all(NETWORKS)):
            assert set(definition.parts) == serving, f"{definition.name} has per-member state {definition.parts}"


def _is_settled(member: Daemon, names: set[str]) -> bool:
    """Assert that the member list, trust list and Raft configuration equal `names`, with the right voter count."""
    status = member.get("/internal/cluster/status")
    listed = {entry["server_name"] for entry in member.get("/1.0/cluster/members?recursion=1")}
    trusted = {entry["name"] for entry in status["members"] if entry["phase"] == "member"}
    voters, learners = set(status["raft"]["voters"]), set(status["raft"]["learners"])
    result = listed, trusted, voters | learners, len(voters)
    assert result == (names, names, names, (len(names) - 1) | 1), f"listed, trusted, in Raft, voters: {result}"
    return True


def _digests_match(members: Sequence[Daemon]) -> bool:
    info = [member.get("/internal/cluster/digest") for member in members]
    return all(status == info[0] for status in info)


def _can_forward(member: Daemon, other: Daemon) -> bool:
    """Return whether `member` can forward an authenticated request to `other`."""
    info = member.get(f"/1.0?target={other.name}")
    return bool(info["environment"]["server_name"] == other.name)


def _is_untrusted(guest: Daemon, member: Daemon) -> bool:
    """Return whether `member` treats the guest's certificate as untrusted."""
    assert guest.host is not None
    pair = ("--cert", str(guest.directory / "server.crt"), "--key", str(guest.directory / "server.key"))
    info = run(*guest.host.enter, "curl", "--silent", "--insecure", *pair, f"https://{member.address}/1.0")
    return bool(json.loads(info)["metadata"]["auth"] == "untrusted")


@contextmanager
def open_fixture() -> Iterator[MembershipFixture]:
    """Provide a fixture with two members and a guest."""
    with scratch_directory() as directory:
        ground = MembershipFixture(directory, f"le{os.getpid():x}", "10.103.0")
        try:
            ground.found()
            yield ground
        finally:
            ground.cluster.stop()
