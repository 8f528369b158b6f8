"""Debian 13's Docker and Compose, in namespaces of their own, as the reference for `lxd-node compose`."""

import io
import json
import subprocess
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.harness.daemons import within
from tests.harness.debian import CACHE, cached
from tests.harness.docker_comparison import REGISTRY, Container
from tests.harness.namespaces import Host, run
from tests.harness.oci_images import OciImage

_RECIPE = r"""
set -e
settings=$(bash -c 'source "$0/lib/environment" && apt_mirror_settings' "$3")
mmdebstrap --variant=essential --include=docker.io,docker-cli,docker-compose --aptopt="$settings" \
    --keyring=/usr/share/keyrings/debian-archive-keyring.gpg trixie image.tar ${1:+"$1"}
"""
# runc needs Debian 13's C library, and does not work in a chroot. The shell remains process 1, to reap orphans.
_START = r"""
set -e
mount --bind "$1/root" "$1/root"
cd "$1/root"
mount -t proc proc proc
mount --rbind /sys sys
mount --rbind /dev dev
mkdir -p ".$1/projects"
mount --bind "$1/projects" ".$1/projects"
: >etc/resolv.conf
pivot_root . mnt
export PATH=/usr/sbin:/usr/bin
dockerd --cgroup-parent="/$2"
exit
"""


@dataclass
class Docker:
    """A running Docker engine, which is an `Engine` of the comparison. It sees the host's files only in `projects`."""

    root: Path
    projects: Path
    registry: str = REGISTRY

    def call(self, program: str, *argv: str, directory: Path | None = None, stdin: bytes = b"") -> str:
        """Run `docker` or `docker-compose`, and return all of its output."""
        done = subprocess.run(
            [self.root / "usr/bin" / program, *argv],
            env={"DOCKER_HOST": f"unix://{self.root}/run/docker.sock", "HOME": f"{self.root}/root"},
            cwd=directory,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        assert not done.returncode, f"{program} {' '.join(argv)}: {done.stdout.decode()}"
        return done.stdout.decode()

    def versions(self) -> str:
        """Return the versions of the engine and of Compose."""
        engine = self.call("docker", "version", "--format={{.Server.Version}}").strip()
        return f"Docker {engine} and Compose {self.call('docker-compose', 'version', '--short').strip()}"

    def load(self, name: str, image: OciImage) -> None:
        """Give the engine an image, as if it had pulled it from the registry."""
        layers = {f"{number}.tar.gz": layer.blob for number, layer in enumerate(image.layers)}
        manifest = [{"Config": "config.json", "RepoTags": [f"{self.registry}/{name}:latest"], "Layers": list(layers)}]
        files = layers | {"config.json": image.config_blob, "manifest.json": json.dumps(manifest).encode()}
        self.call("docker", "load", stdin=_archive(files))

    def up(self, project: Path) -> None:
        self.call("docker-compose", "up", "--detach", directory=project)

    def stop(self, project: Path) -> None:
        self.call("docker-compose", "stop", directory=project)

    def containers(self, project: Path) -> dict[str, Container]:
        ids = self.call("docker", "ps", "-aq", f"--filter=label=com.docker.compose.project={project.name}").split()
        containers = {}
        for details in json.loads(self.call("docker", "inspect", *ids)):
            status = details["State"]["ExitCode"] if details["State"]["Status"] == "exited" else None
            service = details["Config"]["Labels"]["com.docker.compose.service"]
            containers[service] = Container(self.call("docker", "logs", details["Id"]), status)
        return containers


def _archive(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return buffer.getvalue()


@contextmanager
def running_docker(directory: Path, host: Host) -> Iterator[Docker]:
    """Run Docker on a host of the tests. Its processes, mounts and cgroups end with the block."""
    docker = Docker(directory / "root", directory / "projects")
    docker.root.mkdir()
    docker.projects.mkdir()
    run("tar", "-C", str(docker.root), "-xf", str(cached(CACHE / "docker-13", _RECIPE)))
    # Without this default pool, Docker has addresses for only 31 networks.
    settings = {"default-address-pools": [{"base": "172.20.0.0/16", "size": 24}]}
    (docker.root / "etc/docker/daemon.json").write_text(json.dumps(settings))
    alone = ("unshare", "--mount", "--pid", "--fork", "--kill-child")
    log = directory / "docker.log"
    with log.open("w") as output:
        command = [*host.daemon_prefix, *alone, "sh", "-c", _START, "sh", str(directory), host.namespace]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        within(120, "Docker starts", lambda: process.poll() is not None or "API listen on" in log.read_text())
        assert process.returncode is None, log.read_text()
        yield docker
    finally:
        process.kill()
        process.wait()
        within(30, "Docker's cgroups are removed", lambda: _remove_cgroups(host.namespace))


def _remove_cgroups(name: str) -> bool:
    top = Path("/sys/fs/cgroup")
    for path in (*top.glob(name), *top.glob(f"*/{name}")):
        run("find", str(path), "-depth", "-type", "d", "-delete", check=False)
    return not any((*top.glob(name), *top.glob(f"*/{name}")))
