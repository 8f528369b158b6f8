"""The client, installed with pipx. test_tutorial.py uses it for daily work, and test_restricted_clients.py a remote."""

import subprocess
from pathlib import Path

import pytest

from lxdnode.node.cli.command_setup import HOST_COMMANDS
from tests.harness.workstation import as_user, install_client

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


def test_client_installs_without_a_compiler_or_nodejs(directory: Path) -> None:
    user = as_user(directory / "home", install_client(directory / "pipx"))

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*user, "lxd-node", *arguments], capture_output=True, text=True)

    assert run("--version").stdout.startswith("lxd-node 0.")
    assert "backup" in run("--help").stdout
    assert "lxd-node remote add" in run("status").stderr
    for command in HOST_COMMANDS:
        done = run(*command.split())
        assert done.returncode == 1 and "install the Debian package lxd-node" in done.stderr
    assert not list((directory / "pipx/home/venvs").glob("*/lib/*/site-packages/trio"))
