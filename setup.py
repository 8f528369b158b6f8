"""Build the C code and the web UI. All other package metadata is in setup.cfg, which cannot declare them.

Only the daemon needs them, and a build is not told which extras are wanted. So they are built for an editable
installation and with LXD_NODE_BUILD_DAEMON=1. Otherwise the build needs neither a compiler nor Node.js. Rejected:
building whatever the host's tools allow, which would turn a failure into a package whose daemon is incomplete.
"""

import os
import shutil
import subprocess
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

BUILDS_DAEMON = os.environ.get("LXD_NODE_BUILD_DAEMON") == "1"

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
RELAY = Extension("lxdnode.drivers.devices.proxy._relay", sources=["src/lxdnode/drivers/devices/proxy/relay.c"])
INIT = Extension(
    "lxdnode.drivers.oci._init", sources=["src/lxdnode/drivers/oci/init.c"], extra_link_args=["-static-pie"]
)


class BuildWithPrograms(build_ext):
    """Links the relay of proxy devices and the init of applications as programs. setuptools builds only libraries."""

    def run(self) -> None:
        if BUILDS_DAEMON or self.editable_mode:
            super().run()

    def get_ext_filename(self, fullname: str) -> str:
        is_program = fullname.rpartition(".")[2] in ("_relay", "_init")  # Some callers omit the package.
        return fullname.replace(".", "/") if is_program else super().get_ext_filename(fullname)

    def build_extension(self, ext: Extension) -> None:
        if ext.name not in (RELAY.name, INIT.name):
            super().build_extension(ext)
            return
        objects = self.compiler.compile(ext.sources, output_dir=self.build_temp)
        options = ["-Wl,-z,relro,-z,now", *ext.extra_link_args]
        self.compiler.link_executable(objects, self.get_ext_fullpath(ext.name), extra_postargs=options)


class BuildWithUi(build_py):
    """Builds the web UI for a wheel. An editable installation leaves that to scripts/run, and an sdist contains it."""

    def run(self) -> None:
        if BUILDS_DAEMON and not self.editable_mode and Path("scripts/build-ui").exists():
            subprocess.run(["scripts/build-ui"], check=True)
            shutil.rmtree(Path(self.build_lib, "lxdnode/api/web"), ignore_errors=True)  # Assets of earlier builds.
        super().run()


setup(ext_modules=[*PRELOADED, RELAY, INIT], cmdclass={"build_ext": BuildWithPrograms, "build_py": BuildWithUi})
