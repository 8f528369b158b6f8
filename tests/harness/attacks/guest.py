"""The attacker's container, and the host directory that it must not reach."""

from pathlib import Path

from tests.harness.daemons import Daemon, within


class Outside:
    """A host directory that no container, image or migration stream may read or modify."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.secret = "for the host alone"
        (path / "secret").write_text(self.secret)

    def is_untouched(self) -> bool:
        return [file.name for file in self.path.rglob("*")] == ["secret"]


class Guest:
    """A container whose root user is the attacker."""

    def __init__(self, holder: Daemon, name: str) -> None:
        self.server = holder
        self.name = name
        self.url = f"/1.0/containers/{name}"
        self.rootfs = holder.directory / "containers" / name / "rootfs"

    def power(self, action: str) -> None:
        self.server.put(f"{self.url}/state", {"action": action, "force": True})

    def add_devices(self, **devices: dict[str, str]) -> None:
        self.server.patch(self.url, {"devices": devices})

    def ignore_dhcp(self) -> None:
        """Keep the DHCP client from flushing the addresses and routes that a test adds. Call this before the start."""
        (self.rootfs / "usr/share/udhcpc/default.script").write_text("#!/bin/sh\n")

    def run(self, script: str) -> tuple[int, str]:
        """Run a shell script in the container and return its exit status and combined output."""
        done = self.server.lxc("exec", "-T", self.name, "--", "sh", "-c", f"exec 2>&1; {script}", check=False)
        return done.returncode, done.stdout.decode()


def inside(guest: Guest) -> list[str]:
    """Return the command prefix that runs a Python script as container root in the container's network."""
    pid = str(guest.server.get(f"{guest.url}/state")["pid"])
    return ["nsenter", "--target", pid, "--user", "--net", "--setuid", "0", "--setgid", "0", "/usr/bin/python3", "-c"]


def start(guest: Guest) -> int:
    guest.power("start")
    within(10, "init is ready for signals", (guest.rootfs / "ready").exists)
    (guest.rootfs / "ready").rmdir()
    return int(guest.server.get(f"{guest.url}/state")["pid"])


def restart_daemon(guest: Guest) -> None:
    guest.server.kill()
    guest.server.start().wait_ready(20)
