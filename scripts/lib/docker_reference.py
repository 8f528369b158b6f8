"""Record what the services of the comparison observe under Docker, or check the recording."""

import argparse
import difflib
import sys
import tempfile
from pathlib import Path

import yaml

from tests.harness.docker_comparison import CASES, NETWORK, RECORDING, images, observe_all
from tests.harness.docker_engine import running_docker
from tests.harness.namespaces import Switch
from tests.harness.servers import PREFIX


def record() -> str:
    """Run all cases under Docker, and return the text of the recording."""
    switch = Switch(PREFIX + "d", NETWORK)
    try:
        host, client = switch.up(2)
        with tempfile.TemporaryDirectory() as directory, running_docker(Path(directory), host) as docker:
            for name, image in images().items():
                docker.load(name, image)
            observations = observe_all(docker, client, docker.projects, CASES)
            header = f"# Written by scripts/checks/docker-reference --record, with {docker.versions()}.\n"
    finally:
        switch.down()
    if errors := [f"{case}: {seen['error']}" for case, seen in observations.items() if "error" in seen]:
        sys.exit("\n".join(errors))
    return header + yaml.safe_dump(observations, allow_unicode=True, width=200)


def main() -> None:
    """Replace the recording, or exit with its differences from a new one."""
    parser = argparse.ArgumentParser(prog="docker-reference", description=__doc__)
    parser.add_argument("--record", action="store_true", help="replace the recording")
    options = parser.parse_args()
    text = record()
    if options.record:
        RECORDING.write_text(text)
    # The first line has the versions, and an update of Docker that changes no observation is no failure.
    recorded = RECORDING.read_text().splitlines()[1:]
    if changes := list(difflib.unified_diff(recorded, text.splitlines()[1:], "recorded", "Docker", lineterm="")):
        sys.exit("\n".join(changes))
    print(f"The recording of {len(CASES)} cases agrees with Docker.")


if __name__ == "__main__":
    main()
