"""Build the C code and the web UI. All other package metadata is in setup.cfg, which cannot declare them."""

import shutil
import subprocess
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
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
RELAY = Extension("lxdnode.drivers.devices.proxy._relay", sources=["src/lxdnode/drivers/devices/proxy/relay.c"])
INIT = Extension(
    "lxdnode.drivers.oci._init", sources=["src/lxdnode/drivers/oci/init.c"], extra_link_args=["-static-pie"]
)


class BuildWithPrograms(build_ext):
    """Links the relay of proxy devices and the init of applications as programs. setuptools builds only libraries."""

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
        if not self.editable_mode and Path("scripts/build-ui").exists():
            subprocess.run(["scripts/build-ui"], check=True)
            shutil.rmtree(Path(self.build_lib, "lxdnode/api/web"), ignore_errors=True)  # Assets of earlier builds.
        super().run()


setup(ext_modules=[*PRELOADED, RELAY, INIT], cmdclass={"build_ext": BuildWithPrograms, "build_py": BuildWithUi})
