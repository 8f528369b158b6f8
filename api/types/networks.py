"""Request and response types of /1.0/networks."""

import msgspec

from lxdnode.drivers.network.acl import Rule
from lxdnode.drivers.network.forwards import Port
from lxdnode.drivers.network.interfaces import Bond, Bridge, Vlan


class NetworksPost(msgspec.Struct):
    """Request to create a network. `managed` is sent by clients but ignored."""

    name: str = ""
    type: str = ""
    description: str = ""
    config: dict[str, str] = {}
    managed: bool = True


class NetworkPut(msgspec.Struct):
    """Request to update a network. PATCH merges config by key and keeps omitted fields."""

    description: str | None = None
    config: dict[str, str] | None = None


class NetworkPost(msgspec.Struct):
    """Request to rename a network."""

    name: str = ""


class Network(msgspec.Struct):
    """A managed network, or an unmanaged interface of the responding host, which has no config."""

    config: dict[str, str]
    description: str
    name: str
    type: str
    used_by: list[str]
    managed: bool
    status: str
    locations: list[str] | None
    project: str


class Address(msgspec.Struct):
    """An IP address of a network interface. `netmask` is the prefix length as a string."""

    family: str
    address: str
    netmask: str
    scope: str


class Counters(msgspec.Struct):
    """Traffic counters of a network interface."""

    bytes_received: int
    bytes_sent: int
    packets_received: int
    packets_sent: int


class NetworkState(msgspec.Struct):
    """Runtime state of a network interface on the responding host."""

    addresses: list[Address]
    counters: Counters
    hwaddr: str
    mtu: int
    state: str
    type: str
    bond: Bond | None
    bridge: Bridge | None
    vlan: Vlan | None
    ovn: None = None


class Lease(msgspec.Struct):
    """A DHCP lease. `type` is static, dynamic or gateway. `location` is its member, or "" for a gateway."""

    hostname: str
    hwaddr: str
    address: str
    type: str
    location: str


class NetworkAclPut(msgspec.Struct):
    """The editable fields of a network ACL. `ingress` filters traffic to instances, and `egress` traffic from them."""

    description: str = ""
    egress: list[Rule] = []
    ingress: list[Rule] = []
    config: dict[str, str] = {}


class NetworkAclsPost(NetworkAclPut):
    """Request to create a network ACL."""

    name: str = ""


class NetworkAcl(NetworkAclsPost):
    """A network ACL. `used_by` has the URLs of the networks, instances and profiles that use it."""

    used_by: list[str] = []
    project: str = ""


class NetworkForwardPut(msgspec.Struct):
    """The editable fields of a network forward. `config` may have the default `target_address` or `target_instance`."""

    description: str = ""
    config: dict[str, str] = {}
    ports: list[Port] | None = None


class NetworkForwardsPost(NetworkForwardPut):
    """Request to create a network forward."""

    listen_address: str = ""


class NetworkForward(NetworkForwardsPost):
    """A network forward. `location` is the member that has it."""

    location: str = ""
