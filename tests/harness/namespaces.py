"""Isolated network namespaces on a shared bridge, which act as the hosts of cluster members."""

import json
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path


class HostError(Exception):
    """An external command failed. The message has the command line and its stderr."""


def run(*argv: str, check: bool = True) -> str:
    """Run a command and return its stdout. Raise `HostError` if it fails and `check` is set."""
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    if check and done.returncode:
        raise HostError(f"{' '.join(argv)}: {done.stderr.strip() or done.returncode}")
    return done.stdout


@dataclass(frozen=True)
class Host:
    """A network namespace whose `eth0` is connected to the switch."""

    namespace: str
    address: str

    @property
    def enter(self) -> list[str]:
        """The command prefix that enters the network namespace.

        It uses nsenter because `ip netns exec` mounts a fresh /sys, which hides the cgroups.
        """
        return ["nsenter", f"--net=/run/netns/{self.namespace}", "--"]

    @property
    def daemon_prefix(self) -> list[str]:
        """The command prefix for a daemon: like `enter`, with a private mount namespace.

        Its /sys shows the namespace's interfaces, because liblxc looks for bridges there, and the host's cgroups and
        AppArmor.
        """
        return [*self.enter, "unshare", "--mount", "--propagation", "slave", "sh", "-c", _SYS, "sh"]


_SYS = """
set -e
keep=$(mktemp -d)
mount --rbind /sys "$keep"
mount -t sysfs sysfs /sys
for tree in fs/cgroup kernel/security; do mount --rbind "$keep/$tree" "/sys/$tree"; done
umount -l "$keep"
rmdir "$keep"
exec "$@"
"""


class Switch:
    """A bridge in its own namespace, with attached hosts. All namespace names start with `prefix`."""

    def __init__(self, prefix: str, network: str = "10.94.0") -> None:
        self._prefix = prefix
        self._network = network
        self._name = f"{prefix}sw"

    def host(self, number: int) -> Host:
        """Return the host with the given number. `up` creates it."""
        return Host(f"{self._prefix}{number}", f"{self._network}.{number}")

    def up(self, count: int) -> list[Host]:
        """Create the switch and `count` hosts, keeping any that already exist."""
        if not _exists(self._name):
            run("ip", "netns", "add", self._name)
            # A new port could otherwise change the address, which hosts have cached for a server on the switch.
            run("ip", "-n", self._name, "link", "add", "switch", "address", "02:00:00:00:ff:ff", "type", "bridge")
            run("ip", "-n", self._name, "link", "set", "switch", "up")
            run("ip", "-n", self._name, "link", "set", "lo", "up")
        hosts = [self.host(number) for number in range(1, count + 1)]
        for number, host in enumerate(hosts, 1):
            if not _exists(host.namespace):
                self._attach(host, f"port{number}")
        return hosts

    def _attach(self, host: Host, port: str) -> None:
        name = host.namespace
        run("ip", "netns", "add", name)
        run("ip", "-n", self._name, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "-n", self._name, "link", "set", port, "master", "switch", "up")
        run("ip", "-n", name, "link", "set", "lo", "up")
        run("ip", "-n", name, "addr", "add", f"{host.address}/24", "dev", "eth0")
        run("ip", "-n", name, "link", "set", "eth0", "up")

    def replace_host(self, number: int) -> None:
        """Give a host that runs nothing a new namespace, without the links and rules of the old one."""
        host = self.host(number)
        mac_address = run("ip", "netns", "exec", host.namespace, "cat", "/sys/class/net/eth0/address").strip()
        run("ip", "-n", self._name, "link", "del", f"port{number}")
        run("ip", "netns", "del", host.namespace)
        self._attach(host, f"port{number}")
        run("ip", "-n", host.namespace, "link", "set", "eth0", "address", mac_address)  # The others have cached it.

    def attach_process(self, pid: int, number: int) -> str:
        """Connect the network namespace of a process to the switch and return its IP address.

        The MAC address is fixed so that neighbor caches stay valid after a restart. The old port is deleted first,
        because the kernel may still be tearing down the previous namespace.
        """
        address, inside = f"{self._network}.{number}", ["nsenter", "-t", str(pid), "--net", "ip"]
        port, peer = f"port{number}", ("name", "eth0", "address", f"02:00:00:00:00:{number:02x}", "netns", str(pid))
        run("ip", "-n", self._name, "link", "del", port, check=False)
        run("ip", "-n", self._name, "link", "add", port, "type", "veth", "peer", *peer)
        run("ip", "-n", self._name, "link", "set", port, "master", "switch", "up")
        run(*inside, "addr", "add", f"{address}/24", "dev", "eth0")
        run(*inside, "link", "set", "eth0", "up")
        return address

    def cut(self, number: int) -> None:
        """Take a host's link down."""
        run("ip", "-n", self._name, "link", "set", f"port{number}", "down")

    def heal(self, number: int) -> None:
        """Bring a host's link back up."""
        run("ip", "-n", self._name, "link", "set", f"port{number}", "up")

    def separate(self, first: int, other: int) -> Callable[[], None]:
        """Pass no frames between two hosts, which keep their carriers and reach the rest. Return what ends this.

        Only one pair can be separated at a time.
        """

        def isolate(state: str) -> None:
            for number in (first, other):
                run("bridge", "-n", self._name, "link", "set", "dev", f"port{number}", "isolated", state)

        isolate("on")
        return partial(isolate, "off")

    def throttle(self, number: int, rate: int) -> None:
        """Limit a host's link to `rate` kbit/s in each direction, with at most 500 ms of queueing."""
        for end in self._ends(number):
            run(*end, "root", "tbf", "rate", f"{rate}kbit", "burst", "4k", "latency", "500ms")

    def unthrottle(self, number: int) -> None:
        """Remove the rate limit from a host's link."""
        for end in self._ends(number):
            run(*end, "root", "pfifo")

    def bytes_transferred(self, number: int) -> int:
        """Return the total number of bytes that a host has sent and received."""
        info = run("ip", "-n", self.host(number).namespace, "-s", "-j", "link", "show", "eth0")
        [link] = json.loads(info)
        return sum(int(link["stats64"][way]["bytes"]) for way in ("rx", "tx"))

    def _ends(self, number: int) -> list[list[str]]:
        ends = (self.host(number).namespace, "eth0"), (self._name, f"port{number}")
        return [["tc", "-n", namespace, "qdisc", "replace", "dev", device] for namespace, device in ends]

    def down(self) -> None:
        """Remove the switch and all hosts with this prefix."""
        for path in sorted(Path("/run/netns").glob(f"{self._prefix}*")):
            if path.name == self._name or path.name.removeprefix(self._prefix).isdigit():
                run("ip", "netns", "del", path.name, check=False)


def _exists(namespace: str) -> bool:
    return Path("/run/netns", namespace).exists()
