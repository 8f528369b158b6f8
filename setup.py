"""Build the liblxc interposer. All other package metadata is in setup.cfg, which cannot declare C code."""

from setuptools import Extension, setup

# A library for LD_PRELOAD, not an importable module. Its symbols are bound at load time because its functions run
# inside the root file systems of containers.
INTERPOSER = Extension(
    "lxdnode.drivers.lxc._interposer",
    sources=["src/lxdnode/drivers/lxc/interposer.c"],
    extra_link_args=["-Wl,-z,now"],
)

setup(ext_modules=[INTERPOSER])
