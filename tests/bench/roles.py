"""Compare how long a list of instances takes for identities with roles and for an administrator, all over TLS."""

import argparse
import json
import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lxdnode.node.tls.keypair import generate
from tests.harness.daemons import Cluster, Daemon
from tests.harness.projects import create
from tests.harness.restricted import Client
from tests.harness.servers import POOL, ROOT_ALONE

_ADMIN = "administrator"


def _add_group(member: Daemon, name: str, entity_type: str, entitlement: str, urls: list[str]) -> None:
    permissions = [{"entity_type": entity_type, "url": url, "entitlement": entitlement} for url in urls]
    member.post("/1.0/auth/groups", {"name": name, "permissions": permissions})


def _add_identity(member: Daemon, name: str, certificate: str, groups: list[str]) -> None:
    member.post("/1.0/auth/identities/tls", {"name": name, "certificate": certificate, "groups": groups})


def _populate(member: Daemon, directory: Path, options: argparse.Namespace) -> dict[str, Client]:
    """Create the objects, and return by name the clients to measure. Each of them sees all instances."""
    names = [f"c{number}" for number in range(options.instances)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: create(member, "default", name, config={"environment.A": "b"}), names))
    teams = [f"team{number}" for number in range(options.groups)]
    for number, team in enumerate(teams):
        _add_group(member, team, "instance", "user", [f"/1.0/instances/{name}" for name in names[number :: len(teams)]])
    for number in range(options.identities):
        _add_identity(member, f"user{number}", generate().certificate, [teams[number % len(teams)]])
    for role in ("viewer", "operator"):
        _add_group(member, role, "project", role, ["/1.0/projects/default"])
    clients = {_ADMIN: Client.generate(directory / _ADMIN).trust([member], None)}
    roles = {"project viewer": ["viewer"], "project operator": ["operator"], "user of each, in all groups": teams}
    for name, groups in roles.items():
        clients[name] = Client.generate(directory / name)
        _add_identity(member, name, clients[name].pem, groups)
    return clients


def _measure(member: Daemon, clients: dict[str, Client], path: str, options: argparse.Namespace) -> dict[str, float]:
    """Return the median milliseconds by client. They take turns, so that a change of load affects all."""
    samples: dict[str, list[float]] = {name: [] for name in clients}
    for _ in range(options.rounds):
        for name, client in clients.items():
            start = time.perf_counter()
            _status, text = client.request(member, "GET", path, reuse=True)
            samples[name].append(1000 * (time.perf_counter() - start))
            assert len(json.loads(text)["metadata"]) == options.instances
    return {name: statistics.median(values) for name, values in samples.items()}


def main() -> None:
    """Run the benchmark and print a Markdown table."""
    parser = argparse.ArgumentParser(prog="scripts/bench roles", description=__doc__)
    for option, default in {"instances": 1000, "identities": 1000, "groups": 100, "rounds": 51}.items():
        parser.add_argument(f"--{option}", type=int, default=default)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="lxdn-bench-", dir="/tmp") as directory:
        Path(directory).chmod(0o711)
        cluster = Cluster(Path(directory), 1, f"lb{os.getpid():x}")
        try:
            member = cluster.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])[1]
            clients = _populate(member, Path(directory), options)
            print(f"{options.instances} instances, {options.identities} identities, {options.groups} groups\n")
            print("| recursion | client | median ms | ratio |\n|---|---|---|---|")
            for recursion in range(3):
                medians = _measure(member, clients, f"/1.0/instances?recursion={recursion}", options)
                for name, median in medians.items():
                    print(f"| {recursion} | {name} | {median:.1f} | {median / medians[_ADMIN]:.2f} |")
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
