"""Write Compose files, and run `lxd-node compose` on them."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.harness.daemons import Daemon
from tests.harness.namespaces import Host, run


def compose_program(version: int) -> Path:
    """Return the `docker-compose` of version 1 or 2, or skip the test. A test that does not choose gets the host's."""
    path = Path("/usr/bin/docker-compose") if version == 1 else Path(sys.prefix, "compose/docker-compose")
    if version == 1 and not Path("/usr/lib/python3/dist-packages/compose").exists():
        pytest.skip("this distribution has no docker-compose 1")
    if not path.exists():
        pytest.skip("Compose 2 is missing: scripts/test installs it")
    return path


def write_stack(directory: Path, document: Mapping[str, Any], files: Mapping[str, str] | None = None) -> Path:
    """Write a compose.yaml and other files into a directory, which names the stack. Return the path of the former."""
    for name, text in {"compose.yaml": yaml.safe_dump(dict(document)), **(files or {})}.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory / "compose.yaml"


def compose(member: Daemon, path: Path, *argv: str, succeeds: bool = True) -> str:
    """Run a subcommand on a Compose file. Return its output, or its errors if it is expected to fail."""
    done = member.command("compose", f"--file={path}", *argv, check=succeeds)
    assert succeeds or done.returncode == 1, done
    return (done.stdout if succeeds else done.stderr).decode()


def fetch(host: Host, address: str) -> str:
    """Return the page that a host gets from ADDRESS[:PORT]."""
    return run(*host.enter, "curl", "--silent", "--fail", "--noproxy", "*", "--max-time", "5", f"http://{address}/")
