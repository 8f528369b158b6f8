"""Images and helpers for tests with virtual machines."""

import hashlib
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from lxdnode.drivers.qemu.host import KVM, is_usable
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.debian import CACHE, cached, debian_with_cloud_init
from tests.harness.guest_files import compiled

IMAGE = "vm"
"""The alias under which `enable_vms` imports the BusyBox image."""
UEFI_CONFIG = {"security.secureboot": "false", "limits.memory": "256MiB", "limits.cpu.allowance": "300%"}
"""Boots the image through the firmware and its unsigned boot loader.

The CPU weight is for a busy host, on which the agent would give up waiting for the connections of a command.
"""
_ROOT = Path(__file__).parents[2]
_IMAGE_FILES = _ROOT / "scripts/lib/vm-image"


@cache
def vm_image() -> Path:
    """Return the BusyBox image as a unified tarball. Its kernel `linux` and `initrd` are in the same directory."""
    return cached(CACHE / "vm", _recipe("build-image", "--vm image.tar .."))


def debian_vm_image() -> Path:
    """Return a Debian image with systemd, cloud-init and the agent's loader."""
    return cached(CACHE / "debian-vm", _recipe("lib/build-vm-image", '"$2" image.tar'), str(debian_with_cloud_init()))


def _recipe(script: str, arguments: str) -> str:
    """Return the command that runs a script, with a comment that changes whenever its result would."""
    names = ("scripts/lib/build-vm-image", "scripts/lib/busybox.py", "node/instances/qemu/guest/install.sh")
    sources = [*(_ROOT / name for name in names), *sorted(_IMAGE_FILES.rglob("*"))]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sources if path.is_file())).hexdigest()
    return f'mount -t proc proc /proc && "$3"/{script} {arguments}  # {digest}'


def fast_config() -> dict[str, str]:
    """Return the configuration that boots the image's kernel directly, which takes a third of the CPU time."""
    directory = vm_image().parent
    options = (_IMAGE_FILES / "linux.conf").read_text().partition("options ")[2].strip()
    arguments = ["-kernel", f"{directory}/linux", "-initrd", f"{directory}/initrd", "-append", options]
    return UEFI_CONFIG | {"security.csm": "true", "raw.qemu": shlex.join(arguments)}


def configure_host(member: Daemon) -> None:
    """Let a member run virtual machines, with emulation and a vsock backend if its kernel makes them necessary."""
    config = {} if _has_kvm() else {"instances.vm.emulation": "true"}
    if not _can_open("/dev/vhost-vsock"):
        backend = member.directory.with_name(f"{member.directory.name}.vsock-backend")
        command = shlex.join([sys.executable, "-I", str(Path(__file__).with_name("vsock_backend.py"))])
        backend.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        backend.chmod(0o755)
        config["instances.vm.vsock_backend"] = str(backend)
    member.patch("/1.0", {"config": config})


def _can_open(device: str) -> bool:
    try:
        with open(device, "r+b", buffering=0):
            return True
    except OSError:
        return False


@cache
def _has_kvm() -> bool:
    probe = "qemu-system-x86_64 -accel kvm -cpu host -nodefaults -display none -monitor stdio".split()
    return is_usable(KVM) and not subprocess.run(probe, input=b"quit\n", capture_output=True).returncode


def enable_vms(target: Daemon | Cluster, project: str = "default") -> str:
    """Configure a server or all members for virtual machines, import `IMAGE`, and return its fingerprint."""
    members = target.members if isinstance(target, Cluster) else [target]
    for member in members:
        configure_host(member)
    members[0].lxc("image", "import", str(vm_image()), "--alias", IMAGE, "--project", project)
    return str(members[0].get(f"/1.0/images/aliases/{IMAGE}?project={project}")["target"])


def create(
    member: Daemon,
    name: str,
    config: Mapping[str, str] | None = None,
    devices: Mapping[str, Mapping[str, str]] | None = None,
    target: str = "",
    project: str = "default",
    fast: bool = True,
    **fields: Any,
) -> None:
    """Create a virtual machine from `IMAGE`. `fast` selects `fast_config`, and `fields` are added to the request."""
    body = {
        "name": name,
        "type": "virtual-machine",
        "source": {"type": "image", "alias": IMAGE},
        "config": {**(fast_config() if fast else UEFI_CONFIG), **(config or {})},
        "devices": devices or {},
    }
    query = f"project={project}&target={target}" if target else f"project={project}"
    member.call("POST", f"/1.0/instances?{query}", body | fields, timeout=180)


def launch(member: Daemon, name: str, *arguments: Any, project: str = "default", **options: Any) -> None:
    """Create and start a virtual machine, and wait for its agent. The arguments are those of `create`."""
    create(member, name, *arguments, **options | {"project": project})
    member.lxc("start", name, "--project", project)
    wait_for_agent(member, name, project)


def wait_for_agent(member: Daemon, name: str, project: str = "default", seconds: float = 120) -> None:
    """Wait until a virtual machine runs commands."""

    def responds() -> bool:
        time.sleep(0.3)  # Frequent requests would take CPU time from the guest.
        return bool(member.post(f"/1.0/instances/{name}/exec?project={project}", {"command": ["true"]}))

    within(seconds, f"the agent of {name} responds", responds)


def run(member: Daemon, name: str, script: str, project: str = "default") -> str:
    """Run a shell script in an instance, and return its output without surrounding white space. It must succeed."""
    return member.lxc("exec", "-T", name, "--project", project, "--", "sh", "-c", script).stdout.decode().strip()


def load_modules(member: Daemon, name: str, *modules: str) -> None:
    """Load kernel modules that the image lacks into a guest."""
    parts = Path(os.environ.get("RELEASES_DIR") or CACHE.with_name("lxdnode-releases")) / "vm-boot"
    (kernel,) = (parts / "lib/modules").iterdir()
    argv = ["modprobe", "-C", "/dev/null", "-d", str(parts), "-S", kernel.name, "--show-depends", "-a", *modules]
    lines = subprocess.run(argv, capture_output=True, text=True, check=True).stdout.splitlines()
    for file in dict.fromkeys(Path(line.split()[1]) for line in lines if line.startswith("insmod")):
        member.call("POST", f"/1.0/instances/{name}/files?path=/run/module.ko", file.read_bytes())
        run(member, name, f"[ -e /sys/module/{file.stem.replace('-', '_')} ] || insmod /run/module.ko")


def install_request(member: Daemon, name: str) -> None:
    """Give a guest the command `request SOCKET`, which connects its standard streams to a Unix socket."""
    url = f"/1.0/instances/{name}/files?path=/bin/request"
    member.call("POST", url, compiled("unix_request"), {"X-LXD-mode": "0755"})
