"""What the daemon and the `lxd-node` command leave unimported. Each test needs an interpreter of its own."""

import subprocess
import sys


def _modules_after(program: str) -> set[str]:
    command = [sys.executable, "-c", f"import sys; {program}; print(*sys.modules)"]
    return set(subprocess.check_output(command, text=True).split())


def test_daemon_starts_without_the_heavy_libraries() -> None:
    assert not {"macaroonbakery", "pyroute2"} & _modules_after("import lxdnode.node.daemon")


def test_commands_do_not_import_the_daemon() -> None:
    modules = _modules_after("from lxdnode.node.cli import lxd_node; dict(lxd_node.commands)")
    assert "lxdnode.node.cli.daemon" in modules
    assert not {"lxdnode.node.daemon", "lxdnode.node.state", "quart"} & modules
