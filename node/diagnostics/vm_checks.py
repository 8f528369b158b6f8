"""Diagnostic checks of what virtual machines need from this host. They block."""

import shutil
from collections.abc import Iterator
from pathlib import Path

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.qemu import firmware, host
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.instances.placement.placement import lacks_hypervisor
from lxdnode.node.instances.records import INSTANCES
from lxdnode.node.settings.keys import VM_VSOCK_BACKEND
from lxdnode.node.settings.settings import value_of

_UNAVAILABLE = "Instance type not operational"
"""LXD's name of the warning."""


def check_virtual_machines(context: Context) -> Iterator[Finding]:
    """Check that a member which has virtual machines can start them, at full speed."""
    instances = (instance for _id, instance in context.view.all(INSTANCES))
    if not any(one.type == VIRTUAL_MACHINE and one.member == context.member for one in instances):
        return
    hypervisor = host.hypervisor()
    if reason := lacks_hypervisor(context.view, context.member, hypervisor):
        message = f"Virtual machines cannot start: this member {reason}"
        yield Finding(_UNAVAILABLE, "high", message, "Fix that, or move them to another member", "qemu")
    elif hypervisor != "kvm":
        message = "This member has no usable /dev/kvm, so its virtual machines run many times slower"
        yield Finding("Virtual machines are emulated", "low", message, "Enable virtualization in the host's firmware")
    if shutil.which("qemu-img") is None:
        message = "qemu-img is not installed, so no virtual machine can be created from an image"
        yield Finding(_UNAVAILABLE, "moderate", message, "Run: apt install qemu-utils", "qemu-img")
    if host.find_agent() is None:
        message = "No guest agent is installed, so exec and file transfers do not work for virtual machines"
        yield Finding(_UNAVAILABLE, "moderate", message, "Install incus-agent or lxd-agent", "agent")
    if not Path("/dev/vhost-vsock").exists() and not value_of(context.view, context.member, VM_VSOCK_BACKEND):
        message = "This member has no /dev/vhost-vsock, so it cannot reach the agents of its virtual machines"
        yield Finding(_UNAVAILABLE, "moderate", message, f"Load vhost_vsock, or set {VM_VSOCK_BACKEND}", "vsock")
    try:
        firmware.code("secureboot")
    except DriverError:
        message = "The UEFI firmware is not installed, so virtual machines start only with security.csm"
        yield Finding(_UNAVAILABLE, "high", message, "Run: apt install ovmf", "ovmf")
