"""Run the Compose files of the comparison with Docker, and collect what their services observe.

The same code drives Docker and lxd-node, each behind `Engine`. See the README.md beside the cases.
"""

import re
import shutil
import subprocess
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import yaml

from tests.harness.daemons import within
from tests.harness.namespaces import Host
from tests.harness.oci_images import OciImage, entry, shell

DIRECTORY = Path(__file__).parents[1] / "integration/applications/docker_comparison"
RECORDING = DIRECTORY / "docker.yaml"
CASES = sorted(path.name for path in (DIRECTORY / "cases").iterdir())
NETWORK = "10.96.0"
"""The engine's host has address 1 of this network, and the outside client has address 2."""
REGISTRY = "registry.test"
"""The registry that the cases name."""

Observations = dict[str, str]
"""Values by `SERVICE/LABEL`."""

_ARGUMENTS = """#!/bin/sh
echo "arguments: $(printf '<%s>' "$@")"
exec probe true
"""


@dataclass(frozen=True)
class Container:
    """The state of a service. `exit_status` is None while the service runs or waits for its restart."""

    output: str
    exit_status: int | None


class Engine(Protocol):
    """Runs Compose projects. A project is named after its directory."""

    registry: str
    """The registry from which the engine gets `images()`."""

    def up(self, project: Path) -> None:
        """Start the project in the background."""

    def stop(self, project: Path) -> None:
        """Stop the project's services."""

    def containers(self, project: Path) -> dict[str, Container]:
        """Return the project's containers, by service."""


def images() -> dict[str, OciImage]:
    """Return the images that the cases use, by name."""
    probe_script = (DIRECTORY / "probe.sh").read_text()
    files = {
        "bin/probe": probe_script,
        "usr/bin/init": probe_script,
        "bin/arguments": _ARGUMENTS,
        "etc/passwd": "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n",
        "etc/group": "root:x:0:\nwww-data:x:33:\nmedia:x:44:app\napp:x:1000:\n",
        "data/seed": "from the image",
        "srv/file": "from the image",
    }
    directories = (entry("data", uid=1000, gid=1000, mode=0o750), *map(entry, ("srv", "usr", "usr/bin", "www", "etc")))
    probe = shell().with_files(files, *directories)
    probe = probe.with_config(Entrypoint=["/bin/probe"], Cmd=[], Env=["PATH=/usr/bin:/bin", "FROM_IMAGE=image"])
    return {
        "probe": probe,
        "unprivileged": probe.with_config(User="app", StopSignal="SIGQUIT"),
        "volumes": probe.with_config(Volumes={"/data": {}, "/missing": {}}),
        "arguments": probe.with_config(Entrypoint=["/bin/arguments", "entry"], Cmd=["default"]),
    }


def observe_all(engine: Engine, client: Host, directory: Path, cases: Iterable[str]) -> dict[str, Observations]:
    """Run several cases at a time below `directory`, and return the observations of each. The services keep running."""
    names = list(cases)
    with ThreadPoolExecutor(4) as pool:
        return dict(zip(names, pool.map(partial(_observe_or_explain, engine, client, directory), names), strict=True))


def _observe_or_explain(engine: Engine, client: Host, directory: Path, case: str) -> Observations:
    try:
        return _observe(engine, client, _copy(case, directory / case, engine.registry))
    except AssertionError as error:  # The other cases are still worth comparing.
        return {"error": str(error)}


def _copy(case: str, project: Path, registry: str) -> Path:
    """Copy a case, with modes that do not depend on the umask of the clone."""
    shutil.copytree(DIRECTORY / "cases" / case, project)
    for path in (project, *project.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
        if path.suffix == ".yaml":
            path.write_text(path.read_text().replace(REGISTRY, registry))
    return project


def _observe(engine: Engine, client: Host, project: Path) -> Observations:
    document = yaml.safe_load((project / "compose.yaml").read_text())
    engine.up(project)
    containers = _wait(engine, project, until_exit=False)
    observations = {f"client/{url}": _fetch(client, url) for url in document.get("x-fetch", ())}
    if document.get("x-stop"):
        engine.stop(project)
        containers = _wait(engine, project, until_exit=True)
    for service, container in sorted(containers.items()):
        state = "running" if container.exit_status is None else f"exited with {container.exit_status}"
        observations[f"{service}/state"] = state
        for label, value in re.findall(r"^(.+?): (.*)$", container.output, re.MULTILINE):
            key = f"{service}/{label}"
            observations[key] = f"{observations[key]}, {value}" if key in observations else value
    return observations


def _wait(engine: Engine, project: Path, *, until_exit: bool) -> dict[str, Container]:
    """Return the containers once each has exited or, without `until_exit`, has printed all of its observations."""

    def finished() -> dict[str, Container]:
        containers = engine.containers(project)
        running = [container for container in containers.values() if container.exit_status is None]
        is_busy = any(until_exit or "end" not in container.output.splitlines() for container in running)
        return {} if is_busy else containers

    containers: dict[str, Container] = within(120, f"the services of {project.name} finish", finished)
    return containers


def _fetch(client: Host, url: str) -> str:
    command = [*client.enter, "curl", "--silent", "--fail", "--noproxy", "*", "--max-time", "10", f"{NETWORK}.1:{url}"]
    done = subprocess.run(command, capture_output=True, text=True)
    return "fails" if done.returncode else done.stdout.strip()
