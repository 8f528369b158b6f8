"""Describe all configuration keys, for GET /1.0/metadata/configuration and for the manual."""

from dataclasses import dataclass
from functools import cache
from typing import Any

from lxdnode.drivers.config import Key, Table
from lxdnode.drivers.devices.nic.keys import NIC_TYPES, is_key_of
from lxdnode.drivers.devices.registry import DEVICE_TYPES
from lxdnode.drivers.network.external import balancing
from lxdnode.drivers.network.keys import MACVLAN, NETWORK, OVERLAY, PHYSICAL
from lxdnode.drivers.storage.keys import POOL, VOLUME, is_pool_key_of, is_volume_key_of
from lxdnode.drivers.storage.registry import DRIVER_NAMES
from lxdnode.node.auth.entitlements import ENTITLEMENTS, INSTANCE
from lxdnode.node.instances.placement.placement_groups import PLACEMENT_GROUP_KEYS
from lxdnode.node.members.keys import MEMBER_KEYS
from lxdnode.node.notifications import channels
from lxdnode.node.offsite_backups.targets import TARGET_KEYS
from lxdnode.node.projects.keys import PROJECT_KEYS
from lxdnode.node.records.instance_keys import INSTANCE_KEYS
from lxdnode.node.settings.keys import SERVER_KEYS


@dataclass(frozen=True)
class Entity:
    """A type of object that has configuration keys.

    Attributes:
        group: LXD's name for the group of its keys, or "" to group them by their first component.
    """

    name: str
    title: str
    keys: Table
    group: str = ""


ENTITIES = (
    Entity("server", "Server", SERVER_KEYS),
    Entity("cluster", "Cluster members", MEMBER_KEYS, "cluster"),
    Entity("placement-group", "Placement groups", PLACEMENT_GROUP_KEYS, "placement-group"),
    Entity("project", "Projects", PROJECT_KEYS),
    Entity("instance", "Instances and profiles", INSTANCE_KEYS),
    *(Entity(f"device-{name}", f"Device: {name}", kind.table, "device-conf") for name, kind in DEVICE_TYPES.items()),
    Entity("network-bridge", "Networks", NETWORK, "network-conf"),
    Entity("network-macvlan", "Macvlan networks", MACVLAN, "network-conf"),
    Entity("network-overlay", "Overlay networks", OVERLAY, "network-conf"),
    Entity("network-physical", "Physical networks", PHYSICAL, "network-conf"),
    Entity("network-load-balancer", "Load balancers", balancing.KEYS, "common"),
    Entity("storage-pool", "Storage pools", POOL, "pool-conf"),
    Entity("storage-volume", "Storage volumes", VOLUME, "volume-conf"),
    Entity("backup-target", "Backup targets", TARGET_KEYS, "common"),
    Entity("notification-webhook", "Notification channels: webhook", channels.KEYS["webhook"], "common"),
    Entity("notification-email", "Notification channels: email", channels.KEYS["email"], "common"),
)


def describe_key(entity: Entity, key: Key) -> dict[str, str]:
    """Return the description of a key in LXD's format, without empty fields."""
    choices = ", ".join(f"`{choice}`" for choice in key.choices)
    fields = {
        "type": key.value_type,
        "defaultdesc": key.default and f"`{key.default}`",
        "shortdesc": key.doc.removesuffix("."),
        "longdesc": choices and f"Possible values are {choices}.",
        "scope": "local"
        if key.member
        else "global"
        if entity.keys in (SERVER_KEYS, NETWORK, MACVLAN, OVERLAY, PHYSICAL, POOL)
        else "",
        # Other objects do not restart, and a device is removed and added again if it cannot be updated in place.
        "liveupdate": ("yes" if key.live else "no") if entity.keys is INSTANCE_KEYS else "",
    }
    return {name: value for name, value in fields.items() if value}


def _device_variants(configs: dict[str, Any]) -> dict[str, Any]:
    """Return the device entities that LXD does not name after a `type`, from those in `configs` that are.

    LXD-UI shows a field for each key, so those that select the variant or are patterns are omitted, as in LXD.
    Our web UI tells a variant from a device type by the absence of `type`.
    """

    def keys(kind: str) -> list[dict[str, Any]]:
        entries = configs[f"device-{kind}"]["device-conf"]["keys"]
        return [entry for entry in entries if entry.keys().isdisjoint(("type", "nictype", "gputype", "user.*"))]

    variants = {
        **{f"nic-{kind}": [entry for entry in keys("nic") if is_key_of(kind, *entry)] for kind in NIC_TYPES},
        "gpu-physical": keys("gpu"),
        "unix-usb": keys("usb"),
    }
    return {f"device-{name}": {"device-conf": {"keys": entries}} for name, entries in variants.items()}


@cache
def describe_all() -> dict[str, Any]:
    """Return all keys in LXD's format: `configs.ENTITY.GROUP.keys` is a list of objects with one key each."""
    configs: dict[str, Any] = {}
    for entity in ENTITIES:
        groups = configs.setdefault(entity.name, {})
        for key in sorted([*entity.keys, *entity.keys.ignored], key=lambda key: key.name):
            group = groups.setdefault(entity.group or key.name.partition(".")[0], {"keys": []})
            group["keys"].append({key.name: describe_key(entity, key)})
    # LXD has an entity for each storage driver, and Terraform refuses the keys that are not listed there.
    pool_keys = configs["storage-pool"]["pool-conf"]["keys"]
    volume_keys = configs["storage-volume"]["volume-conf"]["keys"]
    for driver in DRIVER_NAMES:
        configs[f"storage-{driver}"] = {
            "pool-conf": {"keys": [entry for entry in pool_keys if is_pool_key_of(driver, *entry)]},
            "volume-conf": {"keys": [entry for entry in volume_keys if is_volume_key_of(driver, *entry)]},
        }
    entities = {
        kind: {
            "project_specific": kind == INSTANCE,
            "entitlements": [
                {"name": name, "description": definition.description} for name, definition in definitions.items()
            ],
        }
        for kind, definitions in ENTITLEMENTS.items()
    }
    return {"configs": configs | _device_variants(configs), "entities": entities}
