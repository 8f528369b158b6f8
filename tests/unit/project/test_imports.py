"""What the daemon and the `lxd-node` command leave unimported. Each test needs an interpreter of its own."""

import configparser
import subprocess
import sys
from importlib.metadata import packages_distributions
from pathlib import Path

from packaging.utils import canonicalize_name


def _modules_after(program: str) -> set[str]:
    command = [sys.executable, "-c", f"import sys; {program}; print(*sys.modules)"]
    return set(subprocess.check_output(command, text=True).split())


def test_daemon_starts_without_the_heavy_libraries() -> None:
    assert not {"macaroonbakery", "pyroute2"} & _modules_after("import lxdnode.node.daemon")


def test_commands_do_not_import_the_daemon() -> None:
    modules = _modules_after("from lxdnode.node.cli import lxd_node; dict(lxd_node.commands)")
    assert "lxdnode.node.cli.daemon" in modules
    assert not {"lxdnode.node.daemon", "lxdnode.node.state", "quart"} & modules


def test_client_imports_none_of_the_daemons_dependencies() -> None:
    """pipx installs it without them. A module that is None in sys.modules cannot be imported."""
    setup = configparser.ConfigParser()
    setup.read(Path(__file__).parents[3] / "setup.cfg")
    extra = {canonicalize_name(line.split()[0]) for line in setup["options.extras_require"]["daemon"].split("\n")[1:]}
    missing = [name for name, owners in packages_distributions().items() if extra & set(map(canonicalize_name, owners))]
    assert {"trio", "msgspec", "pysyncobj"} <= set(missing)
    modules = _modules_after(
        f"sys.modules.update(dict.fromkeys({missing})); import lxdnode.node.tls.keypair, httpcore; "
        "from lxdnode.node.cli import lxd_node; "
        "assert dict(lxd_node.commands)['init'].help.startswith('Not installed')"
    )
    assert "lxdnode.node.cli.compose" in modules


def test_demo_and_package_test_need_no_pytest() -> None:
    """`scripts/run` and `scripts/checks/test-package` do not install it."""
    root = str(Path(__file__).parents[3])
    program = f"sys.path.append({root!r}); import scripts.lib.demo, tests.harness.packaged_tutorial"
    assert "pytest" not in _modules_after(program)
