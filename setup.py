"""Build the C libraries and the web UI. All other package metadata is in setup.cfg, which cannot declare them."""

import shutil
import subprocess
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py

# Libraries for LD_PRELOAD, not importable modules. Their symbols are bound at load time because their functions run
# inside the root file systems of containers.
PRELOADED = [
    Extension(
        f"lxdnode.drivers.{package}._{name}",
        sources=[f"src/lxdnode/drivers/{package}/{name}.c"],
        extra_link_args=["-Wl,-z,now"],
    )
    for package, name in (("lxc", "interposer"), ("sftp", "confine"))
]


class BuildWithUi(build_py):
    """Builds the web UI for a wheel. An editable installation leaves that to scripts/run, and an sdist contains it."""

    def run(self) -> None:
        if not self.editable_mode and Path("scripts/build-ui").exists():
            subprocess.run(["scripts/build-ui"], check=True)
            shutil.rmtree(Path(self.build_lib, "lxdnode/api/web"), ignore_errors=True)  # Assets of earlier builds.
        super().run()


setup(ext_modules=PRELOADED, cmdclass={"build_py": BuildWithUi})
