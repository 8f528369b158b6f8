"""Translate a container's expanded configuration into the LXC settings for a start."""

import resource
from collections.abc import Iterable, Mapping
from pathlib import Path

from lxdnode.drivers.config import is_true
from lxdnode.drivers.device_parts import Part
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.images import metadata
from lxdnode.drivers.linux import idmap, nvidia
from lxdnode.drivers.linux.apparmor import AppArmor, Confinement
from lxdnode.drivers.linux.cgroup import Setting
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.lxc import seccomp
from lxdnode.drivers.lxc.config_file import Configuration
from lxdnode.node.instances.records import Expanded
from lxdnode.node.instances.running.handle import ContainerPaths
from lxdnode.node.profiles.instance_keys import CONTAINER_KEYS, SYSCTL


def build_lxc_config(
    found: Expanded,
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
    return Configuration(
        name=found.name,
        rootfs=rootfs,
        group=cgroup_name(found.name, found.id, member),
        lxc_log=paths.lxc_log,
        console=paths.console,
        stopped=paths.stopped,
        stage=paths.stage,
        idmap=found.idmap,
        idmapped=idmapped,
        readonly=is_true(root_disk(found.devices)[1].get("readonly")),
        nesting=is_true(found.config.get("security.nesting")),
        architecture=found.container.architecture,
        seccomp=write_seccomp(found, paths.devices / "seccomp"),
        apparmor=apparmor.label(found.name),
        own_policy=apparmor.has_stacking,
        raw=found.config.get("raw.lxc", ""),
        mount_hook=nvidia.find_hook() if _wants_nvidia(found.config) else None,
        environment=environment(found.config),
        kernel_limits=keys_with_prefix(found.config, "limits.kernel."),
        # Skip host-wide sysctls that were preserved as unsupported keys.
        sysctls=keys_with_prefix(CONTAINER_KEYS.known(found.config), SYSCTL),
        limits=tuple(limits),
        parts=tuple(parts),
    )


def apply_templates(found: Expanded, rootfs: Path, disk_map: str) -> None:
    """Render the image templates for the pending trigger and for `start`.

    Args:
        disk_map: On-disk ID map of the rootfs, as JSON.

    Raises:
        DriverError: A template could not be rendered.
    """
    pending = found.status.volatile.get("volatile.apply_template")
    container = {
        "name": found.name,
        "type": "container",
        "architecture": found.container.architecture,
        "privileged": str(is_true(found.config.get("security.privileged"))).lower(),
        "ephemeral": str(found.container.ephemeral).lower(),
    }
    with Root(rootfs, idmap.decode(disk_map)) as root:
        triggers = [*([pending] if pending else []), "start"]
        metadata.render_templates(
            rootfs.parent, root, triggers, metadata.Context(container, found.config, found.devices)
        )


def raise_file_limit() -> None:
    """Raise the soft open file limit to the hard limit, for this process and its containers.

    Each container needs two pidfds, which would soon exhaust the usual limit of 1024.
    """
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def environment(config: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables for a container's init and for commands executed in it."""
    return (nvidia.ENVIRONMENT if _wants_nvidia(config) else {}) | keys_with_prefix(config, "environment.")


def _wants_nvidia(config: Mapping[str, str]) -> bool:
    return is_true(config.get("nvidia.runtime"))


APPARMOR_KEYS = ("raw.apparmor", "security.nesting")
"""Keys whose change requires reloading a running container's AppArmor profile."""


def confinement(name: str, config: Mapping[str, str]) -> Confinement:
    """Return the inputs of a container's AppArmor profile, given its expanded configuration."""
    return Confinement(
        name,
        privileged=is_true(config.get("security.privileged")),
        nesting=is_true(config.get("security.nesting")),
        raw=config.get("raw.apparmor", ""),
    )


def cgroup_name(name: str, id: str, member: int) -> str:
    """Return the name of a container's cgroups.

    The name is unique on a host that runs several daemons, even during a live migration between two of them.
    """
    return f"{name}.{id[:8]}.{member}"


def keys_with_prefix(config: Mapping[str, str], prefix: str) -> dict[str, str]:
    """Return the keys that start with `prefix`, with the prefix removed."""
    return {key.removeprefix(prefix): value for key, value in config.items() if key.startswith(prefix)}


def write_seccomp(found: Expanded, file: Path) -> Path | None:
    """Write a container's seccomp policy and return the file, or None if it has no filter."""
    policy = seccomp.policy(found.config, found.container.architecture)
    if not policy:
        return None
    file.write_text(policy)
    return file
