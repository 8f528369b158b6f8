"""The services of a Compose file observe the same under lxd-node as under Docker. See docker_comparison/README.md."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tests.harness import docker_comparison
from tests.harness.application_runs import output
from tests.harness.compose import compose, compose_program
from tests.harness.daemons import Daemon
from tests.harness.docker_comparison import CASES, DIRECTORY, NETWORK, RECORDING, Container, Observations
from tests.harness.namespaces import Switch
from tests.harness.registry import Registry
from tests.harness.results import ROOT
from tests.harness.servers import PREFIX

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

DOCKER: dict[str, Observations] = yaml.safe_load(RECORDING.read_text())
DIFFERENCES: dict[str, dict[str, Observations]] = yaml.safe_load((DIRECTORY / "differences.yaml").read_text())


@dataclass
class LxdNode:
    """A standalone server as an `Engine` of the comparison."""

    server: Daemon
    registry: str

    def up(self, project: Path) -> None:
        done = self.server.command("compose", "up", *self._files(project), check=False)
        # Unlike Docker, `up` reports a service that fails at once. Whether it does so in time depends on the load.
        if done.returncode and b"has exited with status" not in done.stderr:
            raise AssertionError(done.stderr.decode())

    def stop(self, project: Path) -> None:
        compose(self.server, project / "compose.yaml", "stop")

    def containers(self, project: Path) -> dict[str, Container]:
        containers = {}
        for url in self.server.get(f"/1.0/instances?filter=config.stack.name+eq+{project.name}"):
            instance = self.server.get(url)
            config = instance["config"]
            # The exit status outlasts a start, and the power state stays on while a restart is due.
            has_ended = config["volatile.last_state.power"] == "STOPPED"
            status = int(config["volatile.last_state.exit_status"]) if has_ended else None
            containers[config["user.compose.service"]] = Container(output(self.server, instance["name"]), status)
        return containers

    def _files(self, project: Path) -> list[str]:
        paths = (project / "compose.yaml", project / "compose.override.yaml")
        return [f"--file={path}" for path in paths if path.exists()]


@pytest.fixture(scope="module")
def observed(
    request: pytest.FixtureRequest, directory: Path, server: Daemon, registry: Registry
) -> dict[str, Observations]:
    """The observations of the selected cases, which run side by side."""
    server.extra["PATH"] = f"{compose_program(2).parent}:{os.environ['PATH']}"
    for name, image in docker_comparison.images().items():
        registry.push(f"{name}:latest", image)
        server.command("pull", f"{registry.address}/{name}")
    _, client = Switch(PREFIX + "s", NETWORK).up(2)
    selected = {item.name for item in request.session.items}
    cases = [
        case for case in CASES if f"{test_services_observe_what_they_do_under_docker.__name__}[{case}]" in selected
    ]
    return docker_comparison.observe_all(LxdNode(server, registry.address), client, directory / "projects", cases)


@pytest.mark.parametrize("case", CASES)
def test_services_observe_what_they_do_under_docker(observed: dict[str, Observations], case: str) -> None:
    listed = {key: value for cases in DIFFERENCES.values() for key, value in cases.get(case, {}).items()}
    assert "error" not in observed[case], observed[case]["error"]
    assert observed[case] == DOCKER[case] | listed


def test_listed_differences_are_real_and_in_the_manual() -> None:
    section = (ROOT / "doc/compose.md").read_text().partition("\n## Differences from Docker\n")[2].partition("\n## ")[0]
    assert set(DIFFERENCES) <= set(re.findall(r"\*\*(.+?)\*\*", " ".join(section.split())))
    assert sorted(DOCKER) == CASES, "Run scripts/checks/docker-reference --record"
    for cases in DIFFERENCES.values():
        for case, observations in cases.items():
            assert not observations.items() & DOCKER[case].items()
