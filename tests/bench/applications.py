"""Measure the time from the launch of a cached nginx image to its first HTTP answer, against Debian's Podman."""

import argparse
import os
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from lxdnode.drivers.linux.netlink import network_namespace
from tests.bench.api.measure import Results
from tests.harness.daemons import Cluster, Daemon
from tests.harness.namespaces import run
from tests.harness.oci_images import nginx
from tests.harness.registry import PASSWORD, USERNAME, running_registry
from tests.harness.servers import BRIDGE, PROFILE, host_of

_POLL_INTERVAL = 0.005
_TIMEOUT = 60
_PODMAN_MOUNTS = """
truncate --size=2G "$0.img"
mkfs.btrfs -q "$0.img" >&2
mount --mkdir -o loop "$0.img" "$0"
mount --mkdir -t tmpfs tmpfs "$0/run"
! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified  # crun refuses hybrid cgroups.
echo ready
exec cat
"""
_ULIMITS = ("--ulimit=nofile=1024", "--ulimit=nproc=1024")
"""Podman's defaults need CAP_SYS_RESOURCE."""


def _namespace(member: Daemon) -> str:
    return f"/run/netns/{host_of(member).namespace}"


def _answers(address: str) -> bool:
    with socket.socket() as sock, suppress(OSError):
        sock.settimeout(_POLL_INTERVAL)
        sock.connect((address, 80))
        sock.settimeout(_TIMEOUT)
        sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return b" 200 " in sock.recv(100)
    return False


def _time_to_answer(member: Daemon, command: Sequence[str], address: str) -> float:
    """Return the milliseconds from the start of a command until an address answers."""
    with network_namespace(_namespace(member)):
        started = time.monotonic()
        # An earlier attempt to connect would wait a second for the repetition of its ARP request.
        subprocess.run(command, env=member.environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)
        while not _answers(address):
            assert time.monotonic() - started < _TIMEOUT, f"no answer after {command}"
            time.sleep(_POLL_INTERVAL)
        return round(1000 * (time.monotonic() - started), 1)


@contextmanager
def _podman(member: Daemon, directory: Path) -> Iterator[list[str]]:
    """Yield the command for a Podman in the member's network namespace, with its own btrfs file system."""
    setup = ["unshare", "--mount", "sh", "-ec", _PODMAN_MOUNTS, str(directory)]
    with subprocess.Popen(setup, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline(), "cannot prepare Podman's file system"
        command = [
            *("nsenter", f"--net={_namespace(member)}", f"--mount=/proc/{holder.pid}/ns/mnt"),
            *("podman", "--storage-driver=overlay", "--cgroup-manager=cgroupfs", f"--root={directory}/root"),
            *(f"--runroot={directory}/run/root", f"--tmpdir={directory}/run/tmp"),
        ]
        try:
            yield command
        finally:
            run(*command, "rm", "--all", "--force", check=False)


def _measure(member: Daemon, directory: Path, rounds: int) -> dict[str, list[float]]:
    times: dict[str, list[float]] = {"lxd_node": [], "podman": []}
    with running_registry(directory / "registry", member) as registry, _podman(member, directory / "podman") as podman:
        registry.push("nginx:1", nginx())
        reference = f"{registry.address}/nginx:1"
        image = member.post("/1.0/images", {"source": registry.source("nginx:1")})["metadata"]["fingerprint"]
        run(*podman, "pull", "--tls-verify=false", f"--creds={USERNAME}:{PASSWORD}", reference)
        for host in range(10, 11 + rounds):
            nic = PROFILE["devices"]["eth0"] | {"ipv4.address": f"10.95.0.{host}"}
            member.patch("/1.0/profiles/default", {"devices": {"eth0": nic}})
            command = ["nsenter", f"--net={_namespace(member)}", "lxc", "launch", image, "web"]
            times["lxd_node"].append(_time_to_answer(member, command, nic["ipv4.address"]))
            member.lxc("delete", "--force", "web")
            time.sleep(1)  # Both clean up in the background.
            command = [*podman, "run", "--detach", *_ULIMITS, "--name=web", f"--ip=10.88.0.{host}", reference]
            times["podman"].append(_time_to_answer(member, command, f"10.88.0.{host}"))
            run(*podman, "rm", "--force", "web")
            time.sleep(1)
    return {name: values[1:] for name, values in times.items()}


def main() -> None:
    """Run the benchmark, and print the figure of each round and the medians."""
    parser = argparse.ArgumentParser(prog="scripts/bench applications", description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--out", type=Path, help="directory for applications.json")
    options = parser.parse_args()
    results = Results(lambda: 0.0)
    with tempfile.TemporaryDirectory(prefix="lxdn-bench-", dir="/tmp", ignore_cleanup_errors=True) as directory:
        Path(directory).chmod(0o711)
        cluster = Cluster(Path(directory), 1, f"lb{os.getpid():x}s")
        try:
            pool = {"name": "default", "driver": "btrfs"}
            cluster.start().form(storage_pools=[pool], networks=[BRIDGE], profiles=[PROFILE])
            for name, values in _measure(cluster[1], Path(directory), options.rounds).items():
                results.add(f"{name}_ms", values)
                results.add(f"{name}_median_ms", statistics.median(values))
        finally:
            cluster.stop()
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        results.save(options.out / "applications.json", options.out)


if __name__ == "__main__":
    main()
