"""Translate a container's expanded configuration into the LXC configuration for a start."""

from collections.abc import Iterable
from pathlib import Path

from lxdnode.drivers.config import InvalidKey, is_true
from lxdnode.drivers.device_parts import Part
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux import nvidia
from lxdnode.drivers.linux.apparmor import AppArmor
from lxdnode.drivers.linux.cgroup import Setting, detect
from lxdnode.drivers.linux.seccomp_keys import interceptions
from lxdnode.drivers.lxc import seccomp
from lxdnode.drivers.lxc.config_file import Configuration, has_device_rules
from lxdnode.drivers.lxc.interception import supervisor as interception
from lxdnode.node.instances.lxc.handle import ContainerPaths
from lxdnode.node.instances.lxc.start_settings import cgroup_name, environment, keys_with_prefix, wants_nvidia
from lxdnode.node.records.instance_keys import INSTANCE_KEYS, SYSCTL, check_environment
from lxdnode.node.records.instances import Expanded


def build_lxc_config(
    instance: Expanded,
    paths: ContainerPaths,
    rootfs: Path,
    *,
    member: int,
    idmapped: bool,
    limits: Iterable[Setting],
    parts: Iterable[Part],
    apparmor: AppArmor,
) -> Configuration:
    """Build the LXC configuration for a container start, and write the seccomp policy that it refers to.

    Args:
        member: ID of this cluster member.
        idmapped: Use an ID-mapped mount for the rootfs.
        parts: The mounts, NICs and cgroup rules of the container's devices.

    Raises:
        DriverError: The configuration cannot be used on this host.
    """
    try:
        check_environment(instance.config)  # An import can bring any key, and liblxc's error would quote the value.
    except InvalidKey as error:
        raise InvalidSetting(f"{error}. Unset the key") from None
    intercepted = interceptions(instance.config)
    return Configuration(
        name=instance.qualified_name,
        hostname=instance.name,
        rootfs=rootfs,
        group=cgroup_name(instance.qualified_name, instance.id, member),
        lxc_log=paths.lxc_log,
        console=paths.console,
        stopped=paths.stopped,
        stage=paths.stage,
        idmap=instance.idmap,
        idmapped=idmapped,
        readonly=is_true(root_disk(instance.devices)[1].get("readonly")),
        nesting=is_true(instance.config.get("security.nesting")),
        architecture=instance.record.architecture,
        seccomp=write_seccomp(instance, paths.devices / "seccomp"),
        seccomp_proxy=interception.socket_path(paths.devices) if intercepted else None,
        rootfs_devices="mknod" in intercepted and has_device_rules(detect()),
        apparmor=apparmor.label(instance.qualified_name),
        own_policy=apparmor.has_stacking,
        raw=instance.config.get("raw.lxc", ""),
        mount_hook=nvidia.find_hook() if wants_nvidia(instance.config) else None,
        environment=environment(instance.config),
        kernel_limits=keys_with_prefix(instance.config, "limits.kernel."),
        # Skip host-wide sysctls that were preserved as unsupported keys.
        sysctls=keys_with_prefix(INSTANCE_KEYS.known(instance.config), SYSCTL),
        limits=tuple(limits),
        parts=tuple(parts),
    )


def write_seccomp(instance: Expanded, file: Path) -> Path | None:
    """Write a container's seccomp policy and return the file, or None if it has no filter."""
    policy = seccomp.policy(instance.config, instance.record.architecture)
    if not policy:
        return None
    file.write_text(policy)
    return file
