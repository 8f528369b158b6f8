"""The `requirements.*` properties of images, which an instance has as `image.requirements.*` keys.

A new or rebuilt virtual machine gets the settings that its image needs as its own, where the user can see and change
them. Nothing is granted to a container, because `security.nesting` weakens the host's protection. A start is refused
if a requirement is not met, with LXD's or Incus's message.
"""

from collections.abc import Mapping
from itertools import chain, count

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.linux.cgroup import Layout
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.records.instances import Config, Devices

PREFIX = "image.requirements."
_WITHOUT_9P = ("almalinux", "centos", "openeuler", "oracle", "rocky", "springdale")
"""Their images from LXD's server state no requirement, and count on virtiofs, which a host need not offer."""


def missing_settings(instance_type: str, config: Mapping[str, str], devices: Devices) -> tuple[Config, Devices]:
    """Return the keys and devices that an image requires, and that the expanded `config` and `devices` do not set."""
    if instance_type == CONTAINER:
        return {}, {}
    keys = {}
    if is_false(config.get(f"{PREFIX}secureboot")) and not config.get("security.secureboot"):
        keys["security.secureboot"] = "false"
    lacks_9p = config.get("image.os", "").lower().startswith(_WITHOUT_9P)
    needs = {
        "agent": is_true(config.get(f"{PREFIX}cdrom_agent", str(lacks_9p).lower())),
        "cloud-init": is_true(config.get(f"{PREFIX}cdrom_cloud_init")),
    }
    drives = {
        _free_name(kind, devices): {"type": "disk", "source": f"{kind}:config"}
        for kind, is_needed in needs.items()
        if is_needed and not _has_drive(kind, devices)
    }
    return keys, drives


def check_container(config: Mapping[str, str], cgroups: Layout) -> None:
    """Raise NodeError if a container's expanded configuration, or its host, does not suit its image."""
    if is_true(config.get(f"{PREFIX}nesting")) and not is_true(config.get("security.nesting")):
        raise NodeError("The image used by this instance requires nesting. Set security.nesting=true on the instance")
    if is_false(config.get(f"{PREFIX}privileged")) and is_true(config.get("security.privileged")):
        raise NodeError(
            "The image used by this instance is incompatible with privileged containers. "
            "Set security.privileged=false on the instance"
        )
    version = config.get(f"{PREFIX}cgroup")
    # A hybrid layout has both versions.
    if (version == "v1" and not cgroups.hierarchies) or (version == "v2" and not cgroups.unified):
        raise NodeError(
            f"The image used by this instance requires a CGroup{version.upper()} host system. Use another image, or "
            f"boot the host with systemd.unified_cgroup_hierarchy={int(version == 'v2')}"
        )


def check_drives(name: str, config: Mapping[str, str], devices: Devices) -> None:
    """Raise Invalid if the virtual machine `name` lacks a drive that its image needs at this boot."""
    is_first_boot = bool(config.get("volatile.apply_template"))
    for kind, article, is_needed in (
        ("agent", "an", is_true(config.get(f"{PREFIX}cdrom_agent"))),
        ("cloud-init", "a", is_true(config.get(f"{PREFIX}cdrom_cloud_init")) and is_first_boot),
    ):
        if is_needed and not _has_drive(kind, devices):
            command = shell_command(
                "lxd-node config device add", name, _free_name(kind, devices), "disk", f"source={kind}:config"
            )
            raise Invalid(f"This virtual machine image requires {article} {kind}:config disk be added. Run: {command}")


def _has_drive(kind: str, devices: Devices) -> bool:
    return any(device.get("source") == f"{kind}:config" for device in devices.values())


def _free_name(kind: str, devices: Devices) -> str:
    names = chain([kind], (f"{kind}{number}" for number in count(1)))
    return next(name for name in names if name not in devices)
