"""Diagnostic checks of what virtual machines need from this host and its storage."""

import errno
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.qemu import firmware, host
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.instances.driver.handle import FailedWrite
from lxdnode.node.instances.placement.placement import lacks_hypervisor
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.projects import explicit_project
from lxdnode.node.settings.keys import VM_VSOCK_BACKEND
from lxdnode.node.settings.settings import value_of

"""LXD's name of the warning."""


def check_virtual_machines(context: Context) -> Iterator[Finding]:
    """Check that a member which has virtual machines can start them, at full speed. Blocks."""
    instances = (instance for _id, instance in context.view.all(INSTANCES))
    if not any(instance.type == VIRTUAL_MACHINE and instance.member == context.member for instance in instances):
        return
    hypervisor = host.hypervisor()
    if reason := lacks_hypervisor(context.view, context.member, hypervisor):
        message = f"Virtual machines cannot start: this member {reason}"
        yield Finding(
            FindingType.VMS_UNAVAILABLE,
            "high",
            message,
            "Fix that problem, or move the virtual machines to another member",
            "qemu",
        )
    elif hypervisor != "kvm":
        message = "This member has no usable /dev/kvm, so its virtual machines run many times slower"
        remedy = "Enable virtualization in the host's firmware, and let the group of /dev/kvm read and write it"
        yield Finding(FindingType.VMS_EMULATED, "low", message, remedy)
    if shutil.which("qemu-img") is None:
        message = "qemu-img is not installed, so no virtual machine can be created from an image"
        yield Finding(FindingType.VMS_UNAVAILABLE, "moderate", message, "Run: apt install qemu-utils", "qemu-img")
    if host.find_agent() is None:
        message = "No guest agent is installed, so exec and file transfers do not work for virtual machines"
        yield Finding(FindingType.VMS_UNAVAILABLE, "moderate", message, "Install incus-agent or lxd-agent", "agent")
    if not Path("/dev/vhost-vsock").exists() and not value_of(context.view, context.member, VM_VSOCK_BACKEND):
        message = "This member has no /dev/vhost-vsock, so it cannot reach the agents of its virtual machines"
        yield Finding(
            FindingType.VMS_UNAVAILABLE, "moderate", message, f"Load vhost_vsock, or set {VM_VSOCK_BACKEND}", "vsock"
        )
    try:
        firmware.code("secureboot")
    except DriverError:
        message = "The UEFI firmware is not installed, so virtual machines start only with security.csm"
        yield Finding(FindingType.VMS_UNAVAILABLE, "high", message, "Run: apt install ovmf", "ovmf")


async def check_disk_writes(context: Context) -> list[Finding]:
    """Check that no virtual machine is paused because it cannot write to a disk."""
    findings = []
    for id, live in context.require_daemon().runner.all().items():
        if (failure := live.failed_write) and (instance := context.view.get(INSTANCES, id)):
            findings.append(describe_failed_write(instance, live.desired_devices.get(failure.device, {}), failure))
    return findings


def describe_failed_write(instance: Instance, disk: Mapping[str, str], failure: FailedWrite) -> Finding:
    """Return the finding for an instance that is paused for a write to the device `disk`."""
    pool = instance.pool if is_root(disk) else disk.get("pool")
    if not pool:
        storage = f"the file system that contains {disk.get('source', 'it')}"
        volume = storage
    else:
        storage = f'storage pool "{pool}"'
        volume = f"its root volume in {storage}" if is_root(disk) else f'volume "{disk.get("source")}" in {storage}'
    if failure.error == os.strerror(errno.ENOSPC):
        cause = f"there is no space left for {volume}"
        remedy = f"Free up space in {storage}, for example by deleting snapshots, or enlarge it"
    elif failure.error == os.strerror(errno.EDQUOT):
        cause = f"a quota of {volume} is full"
        remedy = "Raise the size of its root disk" if is_root(disk) else "Raise the quota"
        remedy += ", or delete snapshots or other data that count towards the quota"
    else:
        cause = f"a write to {volume} has failed: {failure.error or 'the cause is not known yet'}"
        remedy = f"Check {storage}, its disks and the kernel's log"
    restart = shell_command("lxd-node restart --force", instance.name, project=explicit_project(instance.project))
    return Finding(
        FindingType.VM_CANNOT_WRITE,
        "high",
        f'Instance "{instance.qualified_name}" is paused by its disk "{failure.device}": {cause}',
        f'{remedy}. The virtual machine then resumes by itself. If it does not, run "{restart}"',
        instance.qualified_name,
        url("instances", instance.name, project=instance.project),
        is_outage=True,
    )
