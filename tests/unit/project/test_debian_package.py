"""The Debian package's metadata. scripts/checks/test-package tests the package itself, but is too slow for CI."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
_BUILD = {"python3-dev", "python3-venv", "gcc", "pkg-config", "lxc-dev"}
_INSTALLED_ANYWAY = {"util-linux", "openssl"}
"""One is essential, and ca-certificates depends on the other."""


def test_package_names_every_runtime_dependency() -> None:
    needed = set(re.findall(r"^run\s+(\S+)", (ROOT / "scripts/lib/packages").read_text(), re.MULTILINE))
    control = (ROOT / "debian/control").read_text()
    relations = control[control.index("\nDepends:") : control.index("\nDescription:")]
    assert needed - set(re.split(r"[\s,]+", relations)) == _BUILD | _INSTALLED_ANYWAY
