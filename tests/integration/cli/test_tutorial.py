"""Run the commands of doc/tutorial.md from the source. scripts/checks/test-package runs them with the package."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from lxdnode.drivers.fence.control import Fence
from lxdnode.node.cli.command_setup import HOST_COMMANDS
from tests.harness import failover
from tests.harness.daemons import LXD_NODE, Cluster, Daemon, short_name
from tests.harness.servers import PREFIX, host_of
from tests.harness.tutorial import NETWORK, SERVERS, SMALL_POOLS, Tutorial, backup_server, image_server
from tests.harness.workstation import as_user, install_client

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]


@dataclass
class SourceServer:
    member: Daemon

    @property
    def enter(self) -> list[str]:
        variables = (f"{name}={value}" for name, value in self.member.environment.items() - os.environ.items())
        return [*host_of(self.member).enter, "env", f"--chdir={self.member.directory.parent}", *variables]

    def power_off(self) -> None:
        failover.power_off(self.member)

    def power_on(self) -> None:
        self.member.start()


@pytest.fixture
def tutorial(directory: Path, tmp_path: Path) -> Iterator[Tutorial]:
    """A reader with three uninitialized servers."""
    directory /= short_name(tmp_path)
    cluster = Cluster(directory, len(SERVERS), PREFIX + "t", NETWORK)
    for member in cluster.members:
        member.extra |= {"SSL_CERT_FILE": str(directory / "web/web.crt")}
        member.extra |= {"PATH": f"{LXD_NODE.parent}:{os.environ['PATH']}", "no_proxy": "*", "NO_PROXY": "*"}
    servers = dict(zip(SERVERS, map(SourceServer, cluster.members), strict=True))
    try:
        workstation = cluster.start().switch.up(len(SERVERS) + 1)[-1]
        with (
            image_server(workstation, directory / "web") as images,
            backup_server(workstation, directory / "sftp") as backups,
        ):
            identity = {"~/.ssh/id_ed25519": str(directory / "sftp/identity")}
            yield Tutorial(servers, workstation, images | backups | identity | SMALL_POOLS)
        cluster[1].lxc("stop", "--all", "--force", check=False)  # A guest that is still booting ignores a shutdown.
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()
            shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)


def test_service_keeps_its_address_in_a_move(tutorial: Tutorial) -> None:
    tutorial.follow("Create the cluster", "Survive the death of a server")
    tutorial.check_service()


def test_service_survives_a_dead_server_and_is_restored(tutorial: Tutorial) -> None:
    tutorial.follow("Create the cluster")
    tutorial.check_result()


def test_daily_work_is_done_on_a_workstation_without_root(tutorial: Tutorial, directory: Path, tmp_path: Path) -> None:
    """Only the blocks with a command about the host itself are run on the servers."""
    user = as_user(directory / "home", install_client(directory / "pipx"))
    tutorial.work_remotely([*user, f"SSL_CERT_FILE={directory / 'images.crt'}"], HOST_COMMANDS)
    shutil.copy(directory / short_name(tmp_path) / "web/web.crt", directory / "images.crt")
    tutorial.follow("Create the cluster")
    tutorial.check_result()
    assert (directory / "home/vault.key").exists()
