"""Database records of managed networks."""

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from lxdnode.drivers.config import without_empty
from lxdnode.drivers.devices.nic.keys import OVERLAY_NUMBER
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.network import dns_aliases, dnsmasq, forwards
from lxdnode.drivers.network.acl import Rule
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import ANY_TYPE, NETWORK, is_set
from lxdnode.node.errors import Invalid
from lxdnode.node.records.per_member import ClusterResource, ErrorMessages, ResourceType
from lxdnode.node.records.projects import NETWORKS_FEATURE, effective_project
from lxdnode.node.store.tables import DEFAULT_PROJECT, Record, Table, View

OVERLAY = "overlay"
OTHER_PORTS = "default"
"""The key of a forward's default target, which gets the traffic that matches no port."""
MISSING = " (missing)"
"""The suffix of a `target_instance` whose instance is gone.

With the suffix, a client that writes back what it has read keeps the binding. Only a client that writes the plain name
binds the target to a new instance with that name.
"""
_INHERITED_KEYS = ("parent", "mtu", "vlan", "maas.subnet.ipv4", "maas.subnet.ipv6")
_PRIVATE_DOMAINS = (".local", ".test")
"""Top-level domains that are reserved, and so have no public names."""


class Network(ClusterResource, frozen=True):
    """Database record of a managed network, keyed by network ID.

    Attributes:
        type: `bridge`, `overlay`, or `macvlan` or `physical`, which only provide settings for NICs.
        project: Only an overlay can belong to a project other than the default one.
        number: An overlay's number from 1, which names its objects on the hosts. It is unique in the cluster, and
            reused only when all members have removed the overlay.
        vni: The first of an overlay's two consecutive VXLAN identifiers. It is random, and hidden from clients.
    """

    type: str = "bridge"
    project: str = DEFAULT_PROJECT
    number: int = 0
    vni: int = 0

    @property
    def name_scope(self) -> str:
        return self.project

    def nic_settings(self, member: int) -> dict[str, str]:
        """Return the keys that a NIC on a member inherits if its `network` key names this network."""
        if self.type == OVERLAY:
            return {"nictype": OVERLAY, OVERLAY_NUMBER: str(self.number)}
        inherited = {key: value for key, value in self.config_for(member).items() if key in _INHERITED_KEYS}
        return inherited if self.type == "bridge" else {"nictype": self.type, "parent": "", **inherited}


class Acl(Record, frozen=True):
    """Database record of a network ACL, keyed by its ID."""

    name: str = ""
    description: str = ""
    ingress: list[Rule] = []
    egress: list[Rule] = []
    config: dict[str, str] = {}
    project: str = DEFAULT_PROJECT


class Port(Record, frozen=True):
    """Database record of a NIC on an overlay, grouped by network ID and keyed by `port_key`.

    It repeats what members need to know about the instance, so that they can follow this table alone.

    Attributes:
        network: ID of the overlay.
        instance: ID of the instance. `name`, `project` and `member` are copied from that instance.
        hwaddr: The MAC address in lower case. It is unique on the overlay.
        ipv4: The IPv4 address in canonical form, or "" if the NIC has none. `ipv6` is the IPv6 address.
        static: The addresses, out of `ipv4` and `ipv6`, that the NIC's configuration sets.
        acls: The NIC's `security.acls` and `security.acls.*` keys.
        aliases: Those of the NIC's `dns.aliases` that its instance owns, in lower case.
    """

    network: str = ""
    device: str = ""
    instance: str = ""
    name: str = ""
    project: str = DEFAULT_PROJECT
    member: int = 0
    hwaddr: str = ""
    ipv4: str = ""
    ipv6: str = ""
    static: list[str] = []
    acls: dict[str, str] = {}
    aliases: list[str] = []

    @property
    def addresses(self) -> list[str]:
        """The port's IP addresses."""
        return [address for address in (self.ipv4, self.ipv6) if address]


class PortIndex(Record, frozen=True):
    """Database record of the overlays that an instance's NICs are on, keyed by instance ID.

    Attributes:
        networks: The IDs of the overlays, by device name.
        released: The dynamic addresses that the instance gave up last, newest first, each as `NETWORK DEVICE ADDRESS`.
            If that change is rolled back or reverted, the guest can go on using them.
    """

    networks: dict[str, str] = {}
    released: list[str] = []


class AliasOwners(Record, frozen=True):
    """Database record of the IDs of the instances that own a DNS alias, grouped by network ID and keyed by the name.

    Attributes:
        deleted: The UUIDs of the last owners that were deleted while others kept the alias.
    """

    instances: list[str] = []
    deleted: list[str] = []


class PortCursor(Record, frozen=True):
    """Database record of the address that an overlay has assigned last.

    The records are grouped by network ID, and keyed by a configuration key such as `ipv4.address`.
    """

    address: str = ""


class PortBacklog(Record, frozen=True):
    """Database record that exists while a change still has to be applied to the overlay NICs of many instances.

    The work continues at the instance with the ID `next_instance`.
    """

    next_instance: str = ""


class Binding(Record, frozen=True):
    """The instance that a target of a forward follows.

    Attributes:
        instance: The instance's ID, which stays when the instance is deleted.
        uuid: The instance's `volatile.uuid`. With `project`, it identifies the instance when that is restored.
    """

    instance: str = ""
    project: str = DEFAULT_PROJECT
    uuid: str = ""


class Forward(Record, frozen=True):
    """Database record of a forward on the member with the ID `member` (0 on an overlay), grouped by network ID.

    Attributes:
        bindings: The instances of the targets that have a `target_instance`, by the keys of `targets`.
    """

    listen_address: str = ""
    member: int = 0
    description: str = ""
    config: dict[str, str] = {}
    ports: list[forwards.Port] = []
    bindings: dict[str, Binding] = {}

    @property
    def key(self) -> str:
        """The record's key within its group."""
        return f"{self.listen_address} {self.member}"

    @property
    def for_driver(self) -> forwards.Forward:
        """The settings that the firewall needs."""
        return forwards.Forward(self.listen_address, self.config.get(forwards.DEFAULT_TARGET, ""), self.ports)

    @property
    def targets(self) -> dict[str, forwards.Target]:
        """The target of each port entry by its `key`, and the default target, if there is one, under `OTHER_PORTS`."""
        targets = {port.key: forwards.Target(port.target_address, port.target_instance or "") for port in self.ports}
        default = forwards.Target(self.for_driver.default_target, self.config.get(forwards.DEFAULT_INSTANCE, ""))
        return targets | ({OTHER_PORTS: default} if any(default) else {})

    def with_targets(self, targets: Mapping[str, forwards.Target]) -> "Forward":
        """Return the forward with other `targets`."""
        default = targets.get(OTHER_PORTS, forwards.Target())
        config = self.config | {forwards.DEFAULT_TARGET: default.address, forwards.DEFAULT_INSTANCE: default.instance}
        ports = [
            replace(port, target_address=targets[port.key].address, target_instance=targets[port.key].instance or UNSET)
            for port in self.ports
        ]
        return replace(self, config=without_empty(config), ports=ports)


class OverlayEndpoint(Record, frozen=True):
    """Database record of a member's end of the overlays' tunnels, keyed by member ID. Only that member writes it.

    Attributes:
        address: The IP address in the member's cluster address, whose interface has the MTU `mtu`.
        addresses: All IP addresses of the member's host.
        public_key: The member's WireGuard key in base64, or "" for a witness, which has no tunnels.
        secret: The key from which the tags of its frames are derived. It is hidden from clients.
    """

    address: str = ""
    mtu: int = 0
    addresses: list[str] = []
    public_key: str = ""
    secret: str = ""


class FanLease(Record, frozen=True):
    """A DHCP lease on a fan network: the ID of its instance, and the host name in the lease file."""

    container: str
    hostname: str


class FanLeases(Record, frozen=True):
    """Database record of the leases that a member's instances have on the fan network, keyed by member ID."""

    by_address: dict[str, FanLease] = {}


ALIAS_OWNERS = Table("network_alias_owners", AliasOwners)
PORTS = Table("network_ports", Port)
PORT_BACKLOG = Table("network_port_backlog", PortBacklog)
PORT_CURSORS = Table("network_port_cursors", PortCursor)
PORT_INDEX = Table("network_port_index", PortIndex)
ENDPOINTS = Table("overlay_endpoints", OverlayEndpoint)
FAN_LEASES = Table("fan_leases", FanLeases)
ACLS = Table("network_acls", Acl, "network_acl")
FORWARDS = Table("network_forwards", Forward)

KIND = "network"
NETWORKS = Table("networks", Network, KIND)
NOUN = ResourceType(
    NETWORKS,
    KIND,
    ANY_TYPE,
    ErrorMessages(
        already_defined='The network is already defined on member "{member}"',
        not_pending="Network is not in pending state",
        not_defined_on_members="Network not defined on nodes: {members}",
        already_exists="The network already exists",
    ),
)


def network_project(view: View, project: str) -> str:
    """Return the project whose networks and ACLs a project uses."""
    return effective_project(view, project, NETWORKS_FEATURE)


def find_network_id(view: View, name: str, project: str) -> str | None:
    """Return the ID of the managed network that a project knows by a name, or None."""
    return view.find(KIND, name, network_project(view, project)) if name else None


def find_network(view: View, name: str, project: str = DEFAULT_PROJECT) -> Network | None:
    """Return the managed network that a project knows by a name, or None."""
    id = find_network_id(view, name, project)
    return view.get(NETWORKS, id) if id else None


def find_nic_network_id(view: View, nic: Mapping[str, str], project: str) -> str | None:
    """Return the ID of the managed network that a NIC in a project names, with `network` or as its parent bridge."""
    if nic.get("network"):
        return find_network_id(view, nic["network"], project)
    is_on_bridge = nic.get("nictype") == "bridged" and find_bridge(view, nic.get("parent", ""))
    return find_network_id(view, nic["parent"], DEFAULT_PROJECT) if is_on_bridge else None


def find_nic_network(view: View, nic: Mapping[str, str], project: str) -> Network | None:
    """Return the managed network that a NIC in a project names, with `network` or as its parent bridge, or None."""
    id = find_nic_network_id(view, nic, project)
    return view.get(NETWORKS, id) if id else None


def has_own_subnet(bridge: Network) -> bool:
    """Return whether a managed bridge has a subnet on each member, instead of merely extending an outside network."""
    return is_fan(bridge.config) or any(is_set(bridge.config, f"ipv{version}.address") for version in (4, 6))


def alias_error(network: Network | None, project: str, nic: Mapping[str, str]) -> str:
    """Return why a NIC of a project cannot have its aliases on its managed network, or "" if it can.

    All instances on a network get the same DNS answers. On a network that projects share, each project therefore has
    its own domain. Rejected: adding that domain silently, because applications would not find the names that they
    expect.
    """
    reason = _alias_obstacle(network, project, nic) if nic.get(dns_aliases.KEY) else ""
    return reason and f'Cannot use "{dns_aliases.KEY}" {reason}'


def dns_obstacle(network: Network | None, nic: Mapping[str, str]) -> str:
    """Return why the daemon gives a NIC no DNS names on its network, or "". `alias_error` ends with this text."""
    if network is None and nic.get("network"):
        return f'unless the NIC is on a managed bridge or an overlay. Create the network "{nic["network"]}" first'
    if network is None or network.type not in ("bridge", OVERLAY):
        return "unless the NIC is on a managed bridge or an overlay. Change its network, or unset the key"
    if nic.get("vlan", "") not in ("", "0", "1"):
        return "in a VLAN, where the bridge serves no DNS. Unset one of the keys"
    has_server = dnsmasq.is_needed(network.config) or is_fan(network.config)
    if not has_server or NETWORK.value(network.config, "dns.mode") != "managed":
        return f'unless network "{network.name}" has a subnet and dns.mode=managed. Change it, or unset the key'
    return ""


def _alias_obstacle(network: Network | None, project: str, nic: Mapping[str, str]) -> str:
    if (obstacle := dns_obstacle(network, nic)) or network is None:
        return obstacle
    aliases = dns_aliases.of_nic(nic) if network.project == DEFAULT_PROJECT else ()
    for alias in aliases:
        if not _is_own_name(dns_aliases.short_name(alias, dns_aliases.domain_of(network.config)), project):
            suffix = f"End it with .{project}.internal, or use" if _has_domain(project) else "Use"
            return (
                f'with "{alias}" on the shared network "{network.name}", because it could hide a public name or one of '
                f"another project. {suffix} an overlay in a project with features.networks=true"
            )
    return ""


def _has_domain(project: str) -> bool:
    """Return whether a project has the domain PROJECT.internal. With a dot or a capital, it would overlap another."""
    return "." not in project and project == project.lower()


def _is_own_name(name: str, project: str) -> bool:
    """Return whether a project may use a DNS name on the networks of the default project."""
    if project == DEFAULT_PROJECT and ("." not in name or name.endswith(_PRIVATE_DOMAINS)):
        return True
    return _has_domain(project) and name.endswith(f".{project}.internal")


def is_on_overlay(view: View, nic: Mapping[str, str], project: str) -> bool:
    """Return whether a NIC in a project names an overlay."""
    network = find_network(view, nic.get("network", ""), project)
    return network is not None and network.type == OVERLAY


def find_bridge(view: View, name: str) -> Network | None:
    """Return the managed bridge whose host interface has the given name, or None."""
    network = find_network(view, name)
    return network if network and network.type == "bridge" else None


def find_acl(view: View, name: str, project: str) -> Acl | None:
    """Return the ACL that a project knows by a name, or None."""
    id = view.find(ACLS.kind, name, network_project(view, project))
    return view.get(ACLS, id) if id else None


def get_acl(view: View, name: str, project: str) -> Acl:
    """Return the ACL that a project knows by a name, or raise Invalid."""
    if (record := find_acl(view, name, project)) is None:
        raise Invalid(
            with_remedy(f'Network ACL "{name}" does not exist', 'Create it with "lxd-node network acl create"')
        )
    return record


def port_key(instance: str, device: str) -> str:
    """Return the database key of the record for an instance's NIC on an overlay. `instance` is the instance's ID."""
    return f"{instance}/{device}"


def ports_of(view: View, instance: str) -> dict[str, Port]:
    """Return the records of an instance's NICs on overlays, by device name. `instance` is the instance's ID."""
    networks = (view.get(PORT_INDEX, instance) or PortIndex()).networks
    ports = (view.get(PORTS, port_key(instance, device), network) for device, network in networks.items())
    return {port.device: port for port in ports if port}
