"""Three simulated hosts behind the interfaces of the workload's `Site` and the harness's `Daemon`."""

import json
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.harness.chaos.random_workload import observer
from tests.harness.chaos.random_workload.model import MEMBERS, POOLS
from tests.harness.chaos.random_workload.site import OFTEN, SCHEDULE_INTERVAL, Site
from tests.harness.chaos.simulation.fakes import (
    containers,
    daemon,
    fence,
    images,
    network,
    overlay,
    raft_disk,
    restic,
    runtime,
    storage,
    storage_calls,
)
from tests.harness.chaos.simulation.fakes.patches import Patches
from tests.harness.chaos.simulation.host import Host, hosts
from tests.harness.chaos.simulation.world import sleep, world
from tests.harness.daemons import PASSWORD, Daemon, within
from tests.harness.programs.fast_schedules import due_every

_MARKER_SIZES = 6
"""Large markers would only cost time, since the fakes move each file in one piece."""


def install_fakes(seed: int) -> None:
    """Turn this process into the simulation, for good."""
    world.seed(seed)
    patches = Patches(pytest.MonkeyPatch())
    runtime.install(patches, seed)
    for module in (containers, daemon, fence, images, network, overlay, raft_disk, restic, storage, storage_calls):
        module.install(patches)
    patches.set(observer, "MARKER_SIZES", _MARKER_SIZES)
    patches.apply()
    due_every(OFTEN, SCHEDULE_INTERVAL)


def start_daemon(host: Host) -> None:
    """Start a daemon, after the time that its interpreter would need."""
    sleep(world.rng.uniform(0.2, 0.8))
    host.start_daemon()


class SimulatedDaemon(Daemon):
    """The daemon of a simulated host. Only actors may call the methods."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.directory, name=host.name)
        self._host = host

    @property
    def mounted(self) -> Path:
        return self.directory

    @property
    def address(self) -> str:
        return self._host.address

    def start(self, *options: str) -> Daemon:
        start_daemon(self._host)
        return self

    def kill(self) -> None:
        self._host.kill_daemon()

    def request(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None, timeout: float = 30
    ) -> tuple[int, dict[str, str], bytes]:
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        fields = {"host": "lxd-node", "connection": "close", "content-length": len(data), **(headers or {})}
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        stream = network.connect_locally(self._host)
        try:
            stream.send_nowait(f"{method} {path} HTTP/1.1\r\n{head}\r\n".encode() + data)
            return _parse_response(stream.read_to_end(timeout))
        finally:
            stream.close()


def _parse_response(response: bytes) -> tuple[int, dict[str, str], bytes]:
    head, is_complete, body = response.partition(b"\r\n\r\n")
    if not is_complete:
        raise ConnectionResetError("the daemon has closed the connection without a response")
    status_line, *lines = head.decode().split("\r\n")
    headers = {name.lower(): value for name, _colon, value in (line.partition(": ") for line in lines)}
    if headers.get("transfer-encoding") == "chunked":
        body = b"".join(body.split(b"\r\n")[1::2])  # Neither JSON nor the guests' output has a CRLF.
    return int(status_line.split()[1]), headers, body


class SimulatedSite(Site):
    """A new cluster in `directory`, formed by the real protocol."""

    threshold = 6

    def __init__(self, directory: Path) -> None:
        own = [Host(name, f"10.0.0.{number}:8443", directory / name) for number, name in enumerate(MEMBERS, 1)]
        super().__init__(map(SimulatedDaemon, own), "registry.test", directory)
        for host in own:
            host.start_daemon()
        first, *others = (member.wait_ready() for member in self.members.values())
        first.patch("/1.0", {"config": {"core.https_address": first.address, "core.trust_password": PASSWORD}})
        first.put("/1.0/cluster", {"enabled": True, "server_name": first.name})
        for member in others:
            self._join(member, first)
        self._wait_for_voters()
        self.set_up(images.IMAGE_FILE)

    def _join(self, member: Daemon, through: Daemon) -> None:
        request = {
            "enabled": True,
            "server_name": member.name,
            "server_address": member.address,
            "cluster_address": through.address,
            "cluster_certificate": through.get("/1.0")["environment"]["certificate"],
            "cluster_password": PASSWORD,
            "member_config": [{"entity": "storage-pool", "name": name, "key": "source", "value": ""} for name in POOLS],
        }
        member.put("/1.0/cluster", request)

    def _wait_for_voters(self) -> None:
        def all_vote() -> bool:
            statuses = (member.get("/internal/cluster/status") for member in self.members.values())
            return all(len(status["raft"]["voters"]) == len(MEMBERS) for status in statuses)

        within(60, "all members vote", all_vote)

    def log_in(self, project: str) -> None:
        pass

    def destroy_host(self, member: Daemon) -> None:
        world.note(member.name, "the host is lost")
        hosts[member.name].switch_off(is_synced=True)
        hosts[member.name].replace_disk()

    def join_new_host(self, member: Daemon, through: Daemon) -> None:
        self._join(member.start().wait_ready(), through)
        self._wait_for_voters()

    def kernel_objects(self) -> set[str]:
        return set()

    def container_residue(self, names: Iterable[str]) -> set[str]:
        return {f"{host.name} runs {name}" for host in hosts.values() for name in host.containers}
