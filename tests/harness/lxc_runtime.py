"""Run real LXC containers through the driver, without a daemon."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import trio

from lxdnode.drivers.linux.cgroup import MOUNTS
from lxdnode.drivers.linux.idmap import IdMap, host_range
from lxdnode.drivers.lxc.attach import Command, attach
from lxdnode.drivers.lxc.config_file import Configuration, cgroup_names
from lxdnode.drivers.lxc.containers import RunningContainer, Runtime
from tests.harness.daemons import processes_of, scaled_timeout


class RuntimeHost:
    """Runs containers in a private directory and kills them at the end of the test."""

    def __init__(self, directory: Path, containers: Runtime, root: Path) -> None:
        self.directory = directory
        self.containers = containers
        self._root = root
        self._started: dict[str, RunningContainer] = {}

    def configure(self, name: str = "c1", *, privileged: bool = False, **fields: Any) -> Configuration:
        """Return a configuration with a new root file system, ID-mapped unless it is privileged."""
        home = self.containers.directory / name
        if not home.exists():
            shutil.copytree(self._root, home / "rootfs", symlinks=True)
            home.chmod(0o755)
        host = host_range()
        assert host is not None, "root has no subordinate IDs"
        entries: IdMap = () if privileged else host.full_map()
        files: Any = {field: self.directory / f"{name}.{field}" for field in ("lxc_log", "console", "stopped", "stage")}
        group = f"{name}.{uuid4().hex[:8]}"
        return Configuration(
            name=name, rootfs=home / "rootfs", group=group, idmap=entries, idmapped=True, **files, **fields
        )

    async def start(self, configuration: Configuration) -> RunningContainer:
        """Start a container, which is killed at the end of the test."""
        running = await self.containers.start(configuration, self.directory / f"{configuration.name}.conf")
        self._started[configuration.name] = running
        return running

    async def run(self, name: str, *command: str, environment: dict[str, str] | None = None) -> tuple[int, str]:
        """Run a command in a container and return its exit status and output."""
        reading, writing = os.pipe()
        nothing = os.open(os.devnull, os.O_RDONLY)
        try:
            with await self.attach(name, *command, streams=(nothing, writing, writing), environment=environment) as ran:
                os.close(writing)
                async with trio.lowlevel.FdStream(reading) as stream:
                    output = b"".join([chunk async for chunk in stream])
                return await ran.wait(), output.decode()
        finally:
            os.close(nothing)

    async def attach(
        self,
        name: str,
        *command: str,
        streams: tuple[int, int, int],
        environment: dict[str, str] | None = None,
    ) -> Command:
        """Start a command in a container."""
        return await attach(
            self.containers.spawner,
            self.containers.directory,
            name,
            command,
            streams,
            init=self._started[name].init,
            groups=self._started[name].groups,
            configuration=self.directory / f"{name}.conf",
            environment=environment or {},
            working_directory="/root",
        )

    async def end(self) -> None:
        """Kill the remaining containers and wait until they have exited."""
        for running in self._started.values():
            await running.kill()
            await running.wait_stopped()
        # liblxc reports a failed start before its monitor has run the stop hook, which writes into the directory.
        await within(30, lambda: not processes_of(self.directory))


async def within(seconds: float, condition: Callable[[], bool]) -> None:
    """Poll until the condition is true."""
    with trio.fail_after(scaled_timeout(seconds)):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


def remaining_cgroups(configuration: Configuration) -> list[Path]:
    """Return the container's cgroups that still exist."""
    return [path for name in cgroup_names(configuration.group) for path in MOUNTS.glob(f"*/{name}")]
