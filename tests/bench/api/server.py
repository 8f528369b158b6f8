"""The measured daemon, which is LXD, Incus or lxd-node, and the API requests that the benchmarks share.

scripts/bench runs each benchmark in its own PID, mount and network namespaces, so no process or mount outlives it.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import subprocess
import time
from pathlib import Path
from typing import Any

import psutil

from tests.bench.api.client import REQUEST_ERRORS, Client, Endpoint

CONTAINERS = "/1.0/instances"
PROFILES = "/1.0/profiles"
PORT = 8443
ROOT_DISK = {"type": "disk", "path": "/", "pool": "default"}
STORAGE_PRESEED = {
    "storage_pools": [{"name": "default", "driver": "dir"}],
    "profiles": [{"name": "default", "devices": {"root": ROOT_DISK}}],
}
INCUS = str(Path(__file__).parents[1] / "incus")
"""The program that runs Incus with the command line of `lxd`."""


def daemon_command(program: str) -> list[str]:
    """Return the command that runs the daemon of "lxd", of `INCUS`, or of the path of an lxd-node executable."""
    return [program, "--group=root" if program in ("lxd", INCUS) else "daemon"]


class Server:
    """A daemon process.

    Args:
        program: "lxd", `INCUS`, or the path of an lxd-node executable.
        directory: State directory. Its name is also the member name.
        netns: Named network namespace to run in.
    """

    def __init__(self, program: str, directory: Path, netns: str = "") -> None:
        self.program, self.directory, self.name = program, directory, directory.name
        self.endpoint = Endpoint(directory / "unix.socket")
        # `ip netns exec` would mount a new /sys, which hides the cgroups.
        self._prefix = ["nsenter", f"--net=/run/netns/{netns}", "--"] if netns else []
        home = f"{directory}.conf"
        self._environment = {"PATH": os.environ["PATH"], "LXD_DIR": str(directory), "LXD_CONF": home, "HOME": home}
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """Process ID of the daemon, or None if it is not running."""
        return self._process.pid if self._process and self._process.poll() is None else None

    def start(self) -> None:
        """Start the daemon without waiting for it."""
        self.directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        command = [*self._prefix, *daemon_command(self.program), "--logfile", f"{self.directory}.log"]
        with open(f"{self.directory}.out", "ab") as output:
            self._process = subprocess.Popen(
                command, env=self._environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    async def start_and_wait(self) -> float:
        """Start the daemon and return the seconds until GET /1.0 succeeds."""
        started = time.perf_counter()
        self.start()
        async with asyncio.timeout(120):
            while self.pid:
                with contextlib.suppress(*REQUEST_ERRORS), Client(self.endpoint) as client:
                    await client.request("GET", "/1.0", timeout=10)
                    return seconds_since(started)
                await asyncio.sleep(0.005)
        output = await asyncio.to_thread(Path(f"{self.directory}.out").read_text)
        raise RuntimeError(f"Daemon {self.name} exited during start-up: {output[-600:]}")

    def stop(self, *, kill: bool = False) -> float:
        """Stop the daemon with SIGTERM or SIGKILL and return the seconds until it exited."""
        assert self._process
        started = time.perf_counter()
        if not kill:
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(60)
        self._process.kill()
        self._process.wait()
        return seconds_since(started)

    def run(self, *command: str, stdin: str = "") -> str:
        """Run a command in the daemon's network namespace and environment, and return its output."""
        done = subprocess.run(
            [*self._prefix, *command], env=self._environment, input=stdin, capture_output=True, text=True, timeout=600
        )
        if done.returncode:
            raise RuntimeError(f"{' '.join(command)} failed: {done.stderr[-500:]}")
        return done.stdout.strip()

    def preseed(self, settings: dict[str, Any]) -> None:
        """Configure the daemon with `init --preseed`."""
        self.run(self.program, "init", "--preseed", stdin=json.dumps(settings))

    def cpu_seconds(self) -> float:
        """Return the CPU time of the daemon and of the children that it has reaped."""
        return sum(psutil.Process(self.pid).cpu_times()[:4]) if self.pid else 0

    def rss_mib(self) -> float | None:
        """Return the resident memory of the daemon."""
        return round(psutil.Process(self.pid).memory_info().rss / 2**20, 1) if self.pid else None


def seconds_since(started: float) -> float:
    """Return the seconds since a `time.perf_counter()` value, rounded to milliseconds."""
    return round(time.perf_counter() - started, 3)


async def create_profile(client: Client, name: str, timeout: float = 60) -> None:
    """Create a small profile."""
    config = {"user.x": "0", "limits.memory": "64MB"}
    body = {"name": name, "description": "bench", "config": config, "devices": {"eth9": {"type": "none"}}}
    await client.call("POST", PROFILES, body, timeout=timeout)


async def update_profile(client: Client, name: str) -> None:
    """Read a profile, modify it and write it back with its ETag."""
    response = await client.request("GET", f"{PROFILES}/{name}")
    profile = response.json()["metadata"]
    profile["config"]["user.x"] = str(time.time())
    body = {key: profile[key] for key in ("config", "description", "devices")}
    await client.call("PUT", f"{PROFILES}/{name}", body, {"If-Match": response.headers["etag"]})


async def import_image(client: Client, image: bytes) -> None:
    """Upload a unified image."""
    await client.call("POST", "/1.0/images", image, {"Content-Type": "application/octet-stream"})


def image_fingerprint(image: bytes) -> str:
    """Return the fingerprint of a unified image."""
    return hashlib.sha256(image).hexdigest()


async def create_container(client: Client, name: str, fingerprint: str, query: str = "") -> None:
    """Create a container from an image, with the default profile."""
    body = {"name": name, "profiles": ["default"], "source": {"type": "image", "fingerprint": fingerprint}}
    await client.call("POST", CONTAINERS + query, body)


async def change_state(client: Client, name: str, action: str, *, force: bool = False) -> None:
    """Start or stop a container."""
    await client.call("PUT", f"{CONTAINERS}/{name}/state", {"action": action, "timeout": 30, "force": force})
