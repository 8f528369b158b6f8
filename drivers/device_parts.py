"""Descriptions of what a device adds to an instance: NICs, mounts and device cgroup rules.

Device drivers produce them, and the instance driver applies them. They are saved in the state directory, so class and
field names must stay compatible.
"""

from pathlib import Path
from typing import Literal

import msgspec

PHYSICAL_NIC_KIND = "lent"
"""File name prefix of the state files of physical NICs, which are stored next to `stopped`."""


class OriginalSettings(msgspec.Struct, frozen=True):
    """Original settings of a physical NIC, saved before it is passed to a container."""

    hwaddr: str
    mtu: int
    is_up: bool


class Nic(msgspec.Struct, frozen=True, tag_field="part"):
    """A network interface of a container.

    Attributes:
        name: Interface name in the container.
        host_name: Name of the veth pair's host end.
        link: For veth, the bridge to attach to, or "". For macvlan and ipvlan, the parent. For phys, the host
            interface itself.
        identity: Fingerprint that identifies a physical NIC without a token.
        before: Original settings of a physical NIC.
        on_switch: Whether `link` is an Open vSwitch bridge, which LXC is not told about.
        vlan: Untagged VLAN of the bridge port, or 0 for the bridge's default.
        tagged: Tagged VLANs of the bridge port.
        tagged_only: Whether the bridge port has no untagged VLAN.
        isolated: Whether the bridge port is cut off from other isolated ports.
        filtered: Whether the NIC may only send from its own address.
        names: Original alternative names of a physical NIC, or None for other NICs.
        number: Original interface index of a physical NIC, the index of the host end in `namespace`, or 0.
        token: Tamper-proof identifier of a physical NIC.
        settings: Further original settings, as returned by `netlink.settings`.
        mode: Mode of an ipvlan.
        addresses: Addresses to configure in the container, in CIDR notation.
        gateways: Next hops of the container's default routes. An unspecified address stands for a device route.
        host_addresses: Addresses of a routed NIC's host end.
        proxy_link: The host interface on which the host answers ARP and NDP requests for `addresses`, or "".
        routes_file: State file with the host's routes to the NIC, or "" if it has none.
        namespace: Path of the namespace of the NIC's overlay, or "". The host end moves there, and changes its name.
    """

    name: str
    host_name: str
    link: str
    hwaddr: str
    mtu: str = ""
    type: Literal["veth", "macvlan", "ipvlan", "phys"] = "veth"
    identity: str = ""
    before: OriginalSettings | None = None
    on_switch: bool = False
    vlan: int = 0
    filtered: bool = False
    names: tuple[bytes, ...] | None = None
    number: int = 0
    token: str = ""
    settings: bytes = b""
    tagged: tuple[int, ...] = ()
    tagged_only: bool = False
    isolated: bool = False
    mode: Literal["", "l2", "l3s"] = ""
    addresses: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()
    host_addresses: tuple[str, ...] = ()
    proxy_link: str = ""
    routes_file: str = ""
    namespace: str = ""

    @property
    def has_vlans(self) -> bool:
        """Whether the bridge port's VLANs differ from the bridge's default."""
        return bool(self.vlan or self.tagged or self.tagged_only)

    @property
    def starts_as_pair(self) -> bool:
        """Whether LXC creates a veth pair for this NIC.

        A physical NIC also starts as a placeholder pair, which the daemon replaces. Otherwise LXC would move back
        whichever interface has the NIC's index when the container stops.
        """
        return self.type == "veth" or bool(self.token)


class Mount(msgspec.Struct, frozen=True, tag_field="part"):
    """A mount of a host path into a container.

    Attributes:
        path: Mount point in the container.
        options: Mount options such as `("bind", "ro")`. With `optional`, no mount point is created and failure is
            ignored.
        owns_target: Whether the mount point is deleted on unmount.
        locked: Whether a start mounts it read-only in a way that container root cannot undo, like hotplugged mounts.
    """

    source: Path
    path: str
    options: tuple[str, ...] = ("bind",)
    owns_target: bool = False
    locked: bool = False


class Access(msgspec.Struct, frozen=True, tag_field="part"):
    """A device cgroup rule such as `c 1:5 rwm`.

    Attributes:
        source: The hotplugged host node that the rule is tied to, if any.
        inode: Inode of that node, since another device may reuse its name and numbers.
    """

    rule: str
    source: str = ""
    inode: int = 0


Part = Nic | Mount | Access
"""One element that a device contributes to an instance."""
