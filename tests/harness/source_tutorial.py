"""The tutorial's three servers as daemons that run from the source tree, in network namespaces."""

import json
import os
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers.fence.control import Fence
from tests.harness import failover
from tests.harness.daemons import LXD_NODE, Cluster, Daemon
from tests.harness.servers import host_of
from tests.harness.tutorial import SERVERS, SMALL_POOLS, Tutorial, backup_server, image_server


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


def _trust(images: dict[str, str], directory: Path) -> dict[str, str]:
    """Return the replacement that trusts the registry before the first launch. skopeo does not get SSL_CERT_FILE."""
    registry = images["launch nginx"].removeprefix("launch ").removesuffix("/nginx")
    login = json.dumps({"certificate": (directory / "web/web.crt").read_text()})
    launch = "lxd-node launch nginx web"
    return {launch: f"lxd-node query -X PUT /1.0/registries/{registry} -d {shlex.quote(login)}\n{launch}"}


@contextmanager
def source_tutorial(cluster: Cluster, directory: Path) -> Iterator[Tutorial]:
    """Start a cluster's daemons uninitialized, and the image and backup servers with their files in `directory`."""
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
            yield Tutorial(servers, workstation, _trust(images, directory) | images | backups | identity | SMALL_POOLS)
        cluster[1].lxc("stop", "--all", "--force", check=False)  # A guest that is still booting ignores a shutdown.
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()
            shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)
