"""Write Compose files, and run `lxd-node compose` on them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from tests.harness.daemons import Daemon
from tests.harness.namespaces import Host, run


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
