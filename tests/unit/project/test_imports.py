"""The product's imports have no cycles, and match the dependencies that setup.cfg declares."""

import configparser
import re
import sys
from graphlib import TopologicalSorter
from importlib.metadata import packages_distributions
from pathlib import Path

import grimp
import pytest


@pytest.fixture(scope="module")
def graph() -> grimp.ImportGraph:
    """All imports of the product, including those inside functions and those only for type checking."""
    return grimp.build_graph("lxdnode", include_external_packages=True, cache_dir=None)


def normalize(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[ =\[]", requirement)[0]).lower()


def test_modules_have_no_import_cycles(graph: grimp.ImportGraph) -> None:
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert "lxdnode.node.state" in imports["lxdnode.node.daemon"]
    TopologicalSorter(imports).prepare()  # Raises CycleError, which names the modules.


def test_imported_packages_are_exactly_the_declared_ones(graph: grimp.ImportGraph) -> None:
    setup = configparser.ConfigParser()
    setup.read(Path(__file__).parents[3] / "setup.cfg")
    declared = {normalize(line) for line in setup["options"]["install_requires"].splitlines() if line}
    external = {module.partition(".")[0] for module in graph.modules} - sys.stdlib_module_names - {"lxdnode"}
    providers = packages_distributions()
    assert {normalize(providers.get(name, [name])[0]) for name in external} == declared
