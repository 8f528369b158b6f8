"""constraints.txt pins the dependencies in setup.cfg and everything that they require."""

import configparser
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]


def _parse(text: str) -> list[Requirement]:
    return [Requirement(line) for line in text.splitlines() if line and not line.startswith("#")]


def _pins(text: str) -> dict[str, str]:
    return {canonicalize_name(requirement.name): str(requirement.specifier) for requirement in _parse(text)}


LOCKED = _pins((ROOT / "constraints.txt").read_text())


def test_lock_file_has_the_versions_of_setup_cfg() -> None:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    declared = _pins("\n".join([setup["options"]["install_requires"], *setup["options.extras_require"].values()]))
    assert {name: LOCKED.get(name) for name in declared} == declared, "run scripts/lock"


def test_lock_file_has_all_indirect_dependencies() -> None:
    required = {
        canonicalize_name(requirement.name)
        for distribution in metadata.distributions()
        if canonicalize_name(distribution.name) in LOCKED
        for requirement in _parse("\n".join(distribution.requires or ()))
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""})
    }
    assert required, "no locked package is installed"
    assert required - LOCKED.keys() == set(), "run scripts/lock"
