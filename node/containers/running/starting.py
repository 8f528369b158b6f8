"""What a container is started with: its documents turned into the plain values of an LXC configuration.

Owns the meaning of keys at a start (spec/config-keys.md 3); refuses to start anything."""

import resource
from collections.abc import Iterable, Mapping
from pathlib import Path

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.host import idmap, nvidia
from lxdnode.drivers.host.apparmor import AppArmor, Confinement
from lxdnode.drivers.host.cgroup import Setting
from lxdnode.drivers.images import metadata
from lxdnode.drivers.runtime import seccomp
from lxdnode.drivers.runtime.configure import Configuration, Part
from lxdnode.drivers.runtime.files import Root
from lxdnode.node.containers.records import Expanded
from lxdnode.node.containers.running.live import Paths
from lxdnode.node.profiles.keys import CONTAINER_KEYS, SYSCTL


def configure(
    found: Expanded,
    paths: Paths,
    rootfs: Path,
    *,
    member: int,
    idmapped: bool,
    limits: Iterable[Setting],
    parts: Iterable[Part],
    apparmor: AppArmor,
) -> Configuration:
    """The configuration of a start; writes the seccomp policy that it names. `idmapped`: the kernel maps the root file
    system's owners. `parts`: what its devices are. `member`: the number of this cluster member. DriverError."""
    return Configuration(
        name=found.name,
        rootfs=rootfs,
        group=group(found.name, found.id, member),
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
        kernel_limits=keys_below(found.config, "limits.kernel."),
        sysctls=keys_below(CONTAINER_KEYS.known(found.config), SYSCTL),  # Not those of the host, if any were kept.
        limits=tuple(limits),
        parts=tuple(parts),
    )


def apply_templates(found: Expanded, rootfs: Path, disk_map: str) -> None:
    """Writes the templates that are due. `disk_map`: the id map of the files, as JSON. DriverError."""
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
    """Lets this process, and so containers, open as many files as the administrator allows: two pidfds a container
    would use up the usual 1024 soon."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def environment(config: Mapping[str, str]) -> dict[str, str]:
    """The variables of init, and of each command that starts from now on."""
    return (nvidia.ENVIRONMENT if _wants_nvidia(config) else {}) | keys_below(config, "environment.")


def _wants_nvidia(config: Mapping[str, str]) -> bool:
    return is_true(config.get("nvidia.runtime"))


CONFINING = ("raw.apparmor", "security.nesting")
"""The keys whose change alters the profile of a container that runs."""


def confinement(name: str, config: Mapping[str, str]) -> Confinement:
    """What AppArmor is to know of a container with an expanded configuration."""
    return Confinement(
        name,
        privileged=is_true(config.get("security.privileged")),
        nesting=is_true(config.get("security.nesting")),
        raw=config.get("raw.apparmor", ""),
    )


def group(name: str, id: str, member: int) -> str:
    """Return the name of a container's cgroups.

    The name is unique on a host that runs several daemons, even during a live migration between two of them.
    """
    return f"{name}.{id[:8]}.{member}"


def keys_below(config: Mapping[str, str], prefix: str) -> dict[str, str]:
    """The keys that begin with `prefix`, without it."""
    return {key.removeprefix(prefix): value for key, value in config.items() if key.startswith(prefix)}


def write_seccomp(found: Expanded, file: Path) -> Path | None:
    """Write a container's seccomp policy and return the file, or None if it has no filter."""
    policy = seccomp.policy(found.config, found.container.architecture)
    if not policy:
        return None
    file.write_text(policy)
    return file
