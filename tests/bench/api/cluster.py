"""Benchmark of a three-member cluster. tests/bench/README.md describes the suites.

Each member has its own network namespace, connected to the others by a bridge. Requests use the members' Unix sockets.
"""

import argparse
import asyncio
import contextlib
import subprocess
import time
from pathlib import Path
from typing import Any

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.client import REQUEST_ERRORS, ApiError, Client
from tests.bench.api.measure import Results, summarize
from tests.bench.api.server import (
    CONTAINERS,
    INCUS,
    PORT,
    PROFILES,
    STORAGE_PRESEED,
    Server,
    create_container,
    create_profile,
    image_fingerprint,
    import_image,
    seconds_since,
    update_profile,
)

SUITES = ("idle", "profiles", "follower", "failover", "graceful", "coldstart", "scale")
"""Methods of `Benchmark`. `scale` is last because LXD 5.0.2 can do little else with 1,000 profiles."""
_ADDRESSES = {"m1": "10.91.0.1", "m2": "10.91.0.2", "m3": "10.91.0.3"}


def _create_network() -> None:
    commands = ["link add switch up type bridge"]
    for name, address in _ADDRESSES.items():
        commands += [
            f"netns add {name}",
            f"link add {name} up master switch type veth peer name eth0 netns {name}",
            f"-n {name} link set lo up",
            f"-n {name} address add {address}/24 dev eth0",
            f"-n {name} link set eth0 up",
        ]
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


class Benchmark:
    """The cluster and the suites that measure it."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.members = [Server(options.program, options.dir / name, netns=name) for name in _ADDRESSES]
        self.results = Results(lambda: sum(member.cpu_seconds() for member in self.members))
        self.measure = self.results.measure
        self._attempted: set[str] = set()
        self._acknowledged: set[str] = set()

    async def prepare(self) -> None:
        """Form the cluster and wait until all members are voters."""
        first, *others = self.members
        for member in self.members:
            self.results.add(f"cold_start_empty_s.{member.name}", await member.start_and_wait())
        address = f"{_ADDRESSES[first.name]}:{PORT}"
        config = {"core.https_address": address}
        started = time.perf_counter()
        first.preseed({"config": config, "cluster": {"server_name": first.name, "enabled": True}, **STORAGE_PRESEED})
        self.results.add("bootstrap_s", seconds_since(started))
        token_key = "cluster_token" if first.program == INCUS else "cluster_password"
        for member in others:
            join = {
                "enabled": True,
                "server_name": member.name,
                "server_address": f"{_ADDRESSES[member.name]}:{PORT}",
                "cluster_address": address,
                token_key: first.run("lxc", "cluster", "add", member.name).split()[-1],
                "cluster_certificate": (first.directory / "cluster.crt").read_text(),
                "member_config": [{"entity": "storage-pool", "name": "default", "key": "source", "value": ""}],
            }
            started = time.perf_counter()
            member.preseed({"cluster": join})
            self.results.add(f"join_s.{member.name}", seconds_since(started))
        await self._wait_for_voters(first)

    def _record_rss(self, moment: str) -> None:
        self.results.add(f"rss_MiB.{moment}", {member.name: member.rss_mib() for member in self.members})

    async def _list_members(self, via: Server) -> Any:
        with Client(via.endpoint) as client:
            return await client.call("GET", "/1.0/cluster/members?recursion=1", timeout=5)

    async def _wait_for_voters(self, via: Server) -> None:
        async with asyncio.timeout(120):
            while True:
                with contextlib.suppress(*REQUEST_ERRORS):
                    if all(
                        "database" in row["roles"] and row["status"] == "Online"
                        for row in await self._list_members(via)
                    ):
                        return
                await asyncio.sleep(0.1)

    async def _leader_name(self, via: Server) -> str:
        if via.program not in ("lxd", INCUS):
            return await asyncio.to_thread(via.run, via.program, "cluster", "leader")
        return "".join(row["server_name"] for row in await self._list_members(via) if "database-leader" in row["roles"])

    async def _leader(self) -> Server:
        """Wait for a running leader. Survivors may report a dead one for a while."""
        running = {member.name: member for member in self.members if member.pid}
        async with asyncio.timeout(60):
            while True:
                for via in running.values():
                    with contextlib.suppress(RuntimeError, *REQUEST_ERRORS):
                        return running[await self._leader_name(via)]
                await asyncio.sleep(0.05)

    def _other_than(self, member: Server) -> Server:
        return next(other for other in self.members if other is not member)

    async def _write(self, via: Server, name: str, timeout: float = 10) -> None:
        self._attempted.add(name)
        with Client(via.endpoint) as client:
            await create_profile(client, name, timeout)
        self._acknowledged.add(name)

    async def _first_write(self, via: Server, prefix: str) -> float:
        """Retry writes until one is acknowledged, and return its `time.perf_counter()` value.

        An attempt starts every 200 ms. Three in four time out after 2 s, because an old attempt may be sleeping in
        the daemon's back-off. The fourth waits 15 s, for daemons that hold a write until there is a leader.
        """
        acknowledged: asyncio.Future[float] = asyncio.get_running_loop().create_future()

        async def attempt(number: int) -> None:
            with contextlib.suppress(*REQUEST_ERRORS):
                await self._write(via, f"{prefix}-{number}", 2 if number % 4 else 15)
                if not acknowledged.done():
                    acknowledged.set_result(time.perf_counter())

        async with asyncio.timeout(110), asyncio.TaskGroup() as attempts:
            number = 0
            while not acknowledged.done():
                attempts.create_task(attempt(number))
                number += 1
                await asyncio.wait([acknowledged], timeout=0.2)
        return acknowledged.result()

    async def _delete_writes(self, via: Server) -> list[str]:
        """Delete the profiles created by `_write`, and return the errors for those that were acknowledged."""
        lost = []
        with Client(via.endpoint) as client:
            for name in sorted(self._attempted):
                try:
                    await client.call("DELETE", f"{PROFILES}/{name}", timeout=20)
                except ApiError as error:
                    if name in self._acknowledged:
                        lost.append(str(error))
        self._attempted.clear()
        self._acknowledged.clear()
        return lost

    async def idle(self) -> None:
        """Measure the memory and CPU use of idle members."""
        await asyncio.sleep(5)
        self._record_rss("idle")
        before = {member: member.cpu_seconds() for member in self.members}
        await asyncio.sleep(20)
        percent = {member.name: round((member.cpu_seconds() - used) / 20 * 100, 2) for member, used in before.items()}
        self.results.add("idle_cpu_percent", percent)

    async def profiles(self) -> None:
        """Measure reads and writes through the leader, through a follower, and spread over all members."""
        leader, count = await self._leader(), self.options.requests
        await self._profiles_through(Client(leader.endpoint), "leader")
        await self._profiles_through(Client(self._other_than(leader).endpoint), "nonleader")
        clients = [Client(member.endpoint) for member in self.members]

        async def write_read_delete(i: int) -> None:
            await create_profile(clients[0], f"p{i}")
            await clients[1].call("GET", f"{PROFILES}/p{i}")  # A stale read is counted as an error.
            await clients[2].call("DELETE", f"{PROFILES}/p{i}")

        await self.measure(
            "profile_post.spread.conc32", lambda i: create_profile(clients[i % 3], f"p{i}"), count * 4, 32
        )
        await self.measure(
            "profile_delete.spread.conc32", lambda i: clients[i % 3].call("DELETE", f"{PROFILES}/p{i}"), count * 4, 32
        )
        await self.measure("get_1.0.spread.conc32", lambda i: clients[i % 3].call("GET", "/1.0"), count * 8, 32)
        await self.measure("write_m1_read_m2_delete_m3.seq", write_read_delete, count // 2)

    async def _profiles_through(self, client: Client, role: str) -> None:
        count = self.options.requests

        async def delete(i: int) -> None:
            await client.call("DELETE", f"{PROFILES}/p{i}")

        for _ in range(10):
            await client.call("GET", "/1.0")
        await self.measure(f"get_1.0.{role}.seq", lambda _: client.call("GET", "/1.0"), count)
        await self.measure(f"profile_post.{role}.seq", lambda i: create_profile(client, f"p{i}"), count)
        await self.measure(f"profile_get.{role}.seq", lambda i: client.call("GET", f"{PROFILES}/p{i}"), count)
        await self.measure(f"profile_get_put_etag.{role}.seq", lambda i: update_profile(client, f"p{i}"), count)
        await self.measure(f"profile_delete.{role}.seq", delete, count)
        await self.measure(f"profile_post.{role}.conc32", lambda i: create_profile(client, f"p{i}"), count * 4, 32)
        await self.measure(f"profile_delete.{role}.conc32", delete, count * 4, 32)

    async def _outage(self, victim: Server, via: Server, *, kill: bool) -> tuple[dict[str, float], list[str]]:
        """Stop and restart a member. Return the seconds that each step took, and the lost writes."""
        for number in range(5):
            await self._write(via, f"before{number}")
        started = time.perf_counter()
        if kill:
            victim.stop(kill=True)
        stopped = asyncio.create_task(asyncio.to_thread(victim.stop))
        times = {"write": await self._first_write(via, "during") - started}
        await stopped
        await self._leader()
        started = time.perf_counter()
        for number in range(30):
            await self._write(via, f"degraded{number}")
        times["degraded_write"] = (time.perf_counter() - started) / 30
        started = time.perf_counter()
        times["restart_get_1.0"] = await victim.start_and_wait()
        times["restart_first_write"] = await self._first_write(victim, "after") - started
        await self._wait_for_voters(via)
        times["restart_voter_and_online"] = time.perf_counter() - started
        return times, await self._delete_writes(via)

    async def _outages(self, name: str, rounds: int, *, of_leader: bool, kill: bool) -> None:
        rows, lost = [], []
        for _ in range(rounds):
            leader = await self._leader()
            follower = self._other_than(leader)
            victim, via = (leader, follower) if of_leader else (follower, leader)
            times, missing = await self._outage(victim, via, kill=kill)
            rows.append(times)
            lost += missing
            await asyncio.sleep(3)
        for step in rows[0]:
            durations = [row[step] for row in rows]
            self.results.add(f"{name}.{step}", summarize(durations, sum(durations)))
        self.results.add(f"{name}.lost_acknowledged_writes", lost)

    async def follower(self) -> None:
        """Kill a follower."""
        await self._outages("kill9_follower", 2, of_leader=False, kill=True)

    async def failover(self) -> None:
        """Kill the leader."""
        await self._outages("failover_kill9_leader", self.options.failovers, of_leader=True, kill=True)

    async def graceful(self) -> None:
        """Stop the leader with SIGTERM."""
        await self._outages("stop_leader_gracefully", 2, of_leader=True, kill=False)

    async def coldstart(self) -> None:
        """Stop all members, start them, and measure the time until the first write."""
        durations = []
        for _ in range(2):
            await asyncio.gather(*(asyncio.to_thread(member.stop) for member in self.members))
            started = time.perf_counter()
            await asyncio.gather(*(member.start_and_wait() for member in self.members))
            durations.append(await self._first_write(self.members[0], "cold") - started)
            await self._delete_writes(self.members[0])
            await asyncio.sleep(5)
        self.results.add("whole_cluster_cold_start.first_write", summarize(durations, sum(durations)))
        self._record_rss("after_cold_start")

    async def scale(self) -> None:
        """Measure a cluster with many containers and profiles."""
        containers, profiles = self.options.containers, self.options.profiles
        clients = [Client(member.endpoint) for member in self.members]
        image = unified(assemble(find_busybox()))
        fingerprint = image_fingerprint(image)
        await import_image(clients[0], image)

        async def create(i: int) -> None:
            await create_container(clients[i % 3], f"s{i}", fingerprint, f"?target=m{i % 3 + 1}")

        await self.measure(f"fill_containers_{containers}", create, containers, 6, 300)
        self._record_rss("with_containers")
        await self.measure(
            f"fill_profiles_{profiles}", lambda i: create_profile(clients[i % 3], f"s{i}"), profiles, 8, 240
        )
        await asyncio.sleep(5)
        self._record_rss("full")
        leader = await self._leader()
        follower, client = self._other_than(leader), Client(leader.endpoint)
        await self._lists_through(client, "leader")
        await self._lists_through(Client(follower.endpoint), "nonleader")
        self._record_rss("full_after_reads")
        await self.measure("profile_post_when_full.leader.seq", lambda i: create_profile(client, f"t{i}"), 20, 1, 30)
        follower.stop()
        started = time.perf_counter()
        self.results.add("restart_full_follower_s.get_1.0", await follower.start_and_wait())
        self.results.add("restart_full_follower_s.first_write", await self._first_write(follower, "full") - started)

    async def _lists_through(self, client: Client, role: str) -> None:
        async def fetch(path: str) -> None:
            await client.call("GET", path, timeout=45)

        await self.measure(f"profiles_recursion1.{role}.seq", lambda _: fetch(f"{PROFILES}?recursion=1"), 5, 1, 45)
        await self.measure(f"containers_recursion1.{role}.seq", lambda _: fetch(f"{CONTAINERS}?recursion=1"), 5, 1, 45)
        count = min(30, self.options.containers)
        await self.measure(f"container_get_anywhere.{role}.seq", lambda i: fetch(f"{CONTAINERS}/s{i}"), count)


async def run(options: argparse.Namespace) -> None:
    """Run the selected suites. A suite that fails is recorded, and the others still run."""
    benchmark = Benchmark(options)
    await benchmark.prepare()
    for suite in (suite for suite in SUITES if suite in options.suites):
        try:
            await getattr(benchmark, suite)()
        except (RuntimeError, *REQUEST_ERRORS) as error:
            benchmark.results.add(f"{suite}.failed", repr(error))
    benchmark.results.save(options.out, options.dir)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help='"lxd", or the path of tests/bench/incus or of an lxd-node executable')
    parser.add_argument("dir", type=Path, help="empty working directory")
    parser.add_argument("out", type=Path, help="JSON file for the results")
    parser.add_argument("--suites", nargs="+", choices=SUITES, default=SUITES)
    parser.add_argument("--requests", type=int, default=100, help="requests per sequential measurement")
    parser.add_argument("--failovers", type=int, default=5, help="number of times to kill the leader")
    parser.add_argument("--containers", type=int, default=200, help="containers in the scale suite")
    parser.add_argument("--profiles", type=int, default=1000, help="profiles in the scale suite")
    options = parser.parse_args()
    _create_network()
    asyncio.run(run(options))


if __name__ == "__main__":
    main()
