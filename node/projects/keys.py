"""The configuration keys of projects."""

import re
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, ip_network

from lxdnode.drivers.config import Key, Table, between, boolean, one_of, only_for, size, split_list, uint32
from lxdnode.node.machinery.budgets import LOGS, RECORDS
from lxdnode.node.records.projects import IMAGES_FEATURE, NETWORKS_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE
from lxdnode.node.settings.keys import SERVER_KEYS, TRASH_RETENTION

FEATURES = (IMAGES_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE)
"""The `features.*` keys that are enabled in a new project, unless the request sets them."""

REPLICA_SIZE_RATIO = "limits.replica_size_ratio"
RESTRICTED_NETWORKS = 10
"""The default of `limits.networks` in a restricted project. Each overlay costs every member a process."""

_SERVER_OVERRIDES = {
    "backups.compression_algorithm": "projects_compression",
    "backups.schedule": "",
    "images.auto_update_cached": "projects_images_auto_update",
    "images.auto_update_interval": "projects_images_auto_update",
    "images.compression_algorithm": "projects_compression",
    "images.default_architecture": "images_default_architecture",
    "images.remote_cache_expiry": "projects_images_remote_cache_expiry",
    TRASH_RETENTION: "",
}
"""The server keys that a project can override, and the API extensions that introduced this."""

_BLOCKED_DEVICES = ("gpu", "infiniband", "pci", "proxy", "unix-block", "unix-char", "unix-hotplug", "usb")
SUBNETS = "restricted.networks.subnets"
ADDRESS_LIMIT = "limits.networks.external_addresses"
RESTRICTED_ADDRESS_LIMIT = 32


def parse_granted_subnet(item: str) -> IPv4Network | IPv6Network:
    """Parse an address or a subnet, or raise ValueError. LXD's prefix `UPLINK:` is accepted and ignored."""
    label, _, rest = item.partition(":")
    with suppress(ValueError):
        return ip_network(item)
    with suppress(ValueError):
        if "." in rest or not re.fullmatch("[0-9a-fA-F]{0,4}", label):  # Otherwise it starts a bad IPv6 subnet.
            return ip_network(rest)
    raise ValueError(f'Invalid subnet "{item}": expected an address, or a subnet such as 192.0.2.64/28')


def _granted_subnets(value: str) -> None:
    for item in split_list(value):
        parse_granted_subnet(item)


def parse_id_ranges(value: str) -> list[range]:
    """Parse a list of user or group IDs, such as `1000,2000-2999`.

    Raises:
        ValueError: An item is malformed.
    """
    ranges = []
    for item in split_list(value):
        match = re.fullmatch(r"([0-9]{1,10})(?:-([0-9]{1,10}))?", item)
        if match is None or not int(match[1]) <= int(match[2] or match[1]) < 1 << 32:
            raise ValueError(f'Invalid ID range "{item}": expected an ID such as 1000, or a range such as 1000-1999')
        ranges.append(range(int(match[1]), int(match[2] or match[1]) + 1))
    return ranges


def _id_ranges(value: str) -> None:
    parse_id_ranges(value)


def _absolute_paths(value: str) -> None:
    for path in split_list(value):
        if not path.startswith("/") or ".." in path.split("/"):
            raise ValueError(f'Invalid path "{path}": it must be absolute and must not contain ".."')


def _restriction(name: str, doc: str, *choices: str, extension: str = "projects_restrictions") -> Key:
    """Declare a `restricted.*` key. The first of its choices is the default."""
    choices = choices or ("block", "allow")
    return Key(f"restricted.{name}", one_of(*choices), choices[0], extension=extension, doc=doc)


PROJECT_KEYS = Table(
    'Invalid project configuration key "{key}"',
    [
        Key(IMAGES_FEATURE, boolean, doc="Use separate images and aliases. Enabled in a new project"),
        Key(PROFILES_FEATURE, boolean, doc="Use separate profiles. Enabled in a new project"),
        Key(VOLUMES_FEATURE, boolean, doc="Use separate custom volumes. Enabled in a new project"),
        Key(NETWORKS_FEATURE, boolean, extension="projects_networks", doc="Use separate overlay networks and ACLs"),
        *(
            replace(
                key, default="", extension=_SERVER_OVERRIDES[key.name], doc=f"{key.doc}. Overrides the server's key"
            )
            for key in SERVER_KEYS
            if key.name in _SERVER_OVERRIDES
        ),
        Key("limits.containers", uint32, extension="projects_limits", doc="Maximum number of containers"),
        Key("limits.cpu", uint32, extension="projects_limits", doc="Maximum sum of the instances' `limits.cpu`"),
        Key(
            "limits.disk",
            size,
            extension="projects_limits_disk",
            doc="Maximum sum of the `size` of root disks and custom volumes. New images must fit into the rest",
        ),
        Key(
            "limits.disk.pool.*",
            size,
            extension="projects_limits_disk_pool",
            doc="Maximum sum of the `size` of root disks and custom volumes in the named pool. 0 also hides the pool",
        ),
        Key(
            REPLICA_SIZE_RATIO,
            between("ratio", 1, 1_000_000),
            "3",
            doc="How many times its `size` a volume may take on its standby, where clones and compressed files expand",
        ),
        Key("limits.instances", uint32, extension="projects_limits_instances", doc="Maximum number of instances"),
        Key("limits.memory", size, extension="projects_limits", doc="Maximum sum of the instances' `limits.memory`"),
        *(
            Key(
                budget.key,
                size,
                doc=f"Maximum size of the {budget.subject} on a member. "
                f"{budget.limit >> 20}MiB if unset in a restricted project",
            )
            for budget in (RECORDS, LOGS)
        ),
        Key(
            "limits.networks",
            uint32,
            doc=f"Maximum number of networks. {RESTRICTED_NETWORKS} if unset in a restricted project",
        ),
        Key(
            ADDRESS_LIMIT,
            uint32,
            doc="Maximum number of forwards and load balancers on overlays. "
            f"{RESTRICTED_ADDRESS_LIMIT} if unset in a restricted project",
        ),
        Key(
            "limits.processes",
            uint32,
            extension="projects_limits",
            doc="Maximum sum of the containers' `limits.processes`",
        ),
        Key("limits.virtual-machines", uint32, extension="projects_limits", doc="Maximum number of virtual machines"),
        Key("restricted", boolean, "false", extension="projects_restrictions", doc="Enforce the `restricted.*` keys"),
        _restriction(
            "backups",
            "Exports, and starting or scheduling off-site backups",
            extension="projects_restricted_backups_and_snapshots",
        ),
        Key(
            "restricted.cluster.groups",
            extension="clustering_groups",
            doc="Comma-separated cluster groups on whose members instances and volumes may be placed; if unset, all",
        ),
        _restriction(
            "cluster.target",
            "Choosing the cluster member of an instance or volume. Administrators always can",
            extension="projects_restricted_cluster_target",
        ),
        _restriction(
            "containers.interception",
            "`security.syscalls.intercept.mknod`, `setxattr` and `sysinfo`",
            *("block", "allow", "full"),
            extension="projects_restricted_intercept",
        ),
        _restriction("containers.lowlevel", "Keys such as `raw.lxc`, which can give control of the host"),
        _restriction("containers.nesting", "`security.nesting`"),
        _restriction(
            "containers.privilege",
            "`unprivileged` forbids `security.privileged`, and `isolated` also requires `security.idmap.isolated`",
            *("unprivileged", "isolated", "allow"),
        ),
        _restriction(
            "devices.disk",
            "Disks other than the root disk. `managed` allows only custom volumes",
            *("managed", "block", "allow"),
        ),
        Key(
            "restricted.devices.disk.paths",
            _absolute_paths,
            doc="Comma-separated host directories to which `restricted.devices.disk=allow` is confined",
        ),
        _restriction("devices.nic", "NICs. `managed` allows only managed networks", "managed", "block", "allow"),
        _restriction("devices.nic.spoofing", "NICs without both IPv4 and IPv6 filtering", "allow", "block"),
        *(_restriction(f"devices.{name}", f"Devices of type `{name}`") for name in _BLOCKED_DEVICES),
        Key("restricted.idmap.gid", _id_ranges, doc="Host GIDs that `raw.idmap` may map, such as `1000,2000-2999`"),
        Key("restricted.idmap.uid", _id_ranges, doc="Host UIDs that `raw.idmap` may map, such as `1000,2000-2999`"),
        Key(
            "restricted.networks.access",
            extension="projects_networks_restricted_access",
            doc="Comma-separated networks that the project can see and use; if unset, all",
        ),
        Key(
            SUBNETS,
            _granted_subnets,
            doc="Comma-separated subnets in which forwards and load balancers may listen; if unset, none",
        ),
        _restriction(
            "snapshots",
            "Taking snapshots of instances and volumes",
            extension="projects_restricted_backups_and_snapshots",
        ),
        Key(
            "restricted.storage-pools.access",
            extension="projects_restricted_storage_pool_access",
            doc="Comma-separated storage pools that the project can see and use; if unset, all",
        ),
        _restriction("virtual-machines.lowlevel", "`raw.qemu` and `limits.memory.hugepages`"),
        Key("user.*", doc="Free-form user data"),
    ],
    invalid='Invalid project configuration key "{key}" value: {error}',
    ignored=[
        *only_for("network zones", "features.networks.zones", kind=boolean),
        *only_for("network zones", "restricted.networks.zones"),
        *only_for("storage buckets", "features.storage.buckets", kind=boolean),
        *only_for("OVN networks", "restricted.networks.uplinks"),
        *only_for("OVN networks", "limits.networks.uplink_ips.*", kind=uint32),
    ],
)
