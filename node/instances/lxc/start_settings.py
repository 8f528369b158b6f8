"""Derive a container's templates, environment, AppArmor inputs and cgroup name from its configuration."""

from collections.abc import Mapping
from pathlib import Path

from lxdnode.drivers.config import is_true
from lxdnode.drivers.images import metadata
from lxdnode.drivers.linux import idmap, nvidia
from lxdnode.drivers.linux.apparmor import Confinement
from lxdnode.drivers.linux.files import Root
from lxdnode.node.instances.config import templates
from lxdnode.node.records.instances import Expanded


def apply_templates(instance: Expanded, rootfs: Path, disk_map: str) -> None:
    """Render a container's image templates for `start` and for any trigger in `volatile.apply_template`.

    Args:
        disk_map: On-disk ID map of the rootfs, as JSON.

    Raises:
        DriverError: A template could not be rendered.
    """
    with Root(rootfs, idmap.decode(disk_map)) as root:
        metadata.render_templates(rootfs.parent, root, templates.triggers(instance), templates.context(instance))


def environment(config: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables for a container's init and for commands executed in it."""
    return (nvidia.environment(config) if wants_nvidia(config) else {}) | keys_with_prefix(config, "environment.")


def wants_nvidia(config: Mapping[str, str]) -> bool:
    """Return whether the NVIDIA runtime libraries are passed to a container."""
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
