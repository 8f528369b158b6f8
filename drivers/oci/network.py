"""Decide how the NICs of an application container get their addresses, and build the calls of `network.sh`."""

import shlex
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_interface

import msgspec

from lxdnode.drivers.config import is_false, split_list
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.device import Device
from lxdnode.drivers.devices.nic.keys import ADDRESSED_TYPES
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux.idmap import IdMap
from lxdnode.drivers.network.allocation import NONE, DhcpServer
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import NETWORK, is_set
from lxdnode.drivers.oci import hardening, invocation

DHCP_TIMEOUT = 20
"""Seconds for which a NIC asks for its first lease."""
PREPARATION_CAPABILITIES = hardening.mask_of(["DAC_READ_SEARCH", "SYS_ADMIN"])
"""What the command of `preparation` needs, even if the application has no capabilities."""
CHANGE_CAPABILITIES = hardening.mask_of(["NET_ADMIN", "NET_BIND_SERVICE", "NET_RAW"])
"""Likewise for the commands of `changes`. The DHCP client keeps these."""
_FIRST_METRIC = 100
_MAX_PING_GID = 2**31 - 1


class Interface(msgspec.Struct):
    """The settings of one interface in the container.

    Attributes:
        host_name: Tells a NIC from an earlier one with the same name.
        addresses: In CIDR notation.
        facts: Lines for `write_files` in `network.sh`.
        ipv6_mode: `auto` to accept addresses from routers, `static` or `none`.
        metric: Of its default routes.
    """

    host_name: str
    metric: int
    addresses: list[str] = []
    gateways: list[str] = []
    facts: list[str] = []
    uses_dhcp: bool = False
    ipv6_mode: str = "auto"


Interfaces = dict[str, Interface]
"""By name in the container."""


def sysctls(idmap: IdMap) -> dict[str, str]:
    """Return the sysctls that let any user of a container with this ID map listen on low ports and send pings."""
    # Both ends must be mapped, and in order both in the container and on the host. The kernel compares host GIDs.
    ranges = [entry for entry in idmap if entry.Isgid and entry.Nsid <= _MAX_PING_GID]
    low = 0
    high = _MAX_PING_GID
    if ranges:
        low = min(ranges, key=lambda entry: entry.Hostid).Nsid
        last = max((entry for entry in ranges if entry.Nsid >= low), key=lambda entry: entry.Hostid)
        high = min(last.Nsid + last.Maprange - 1, _MAX_PING_GID)
    return {"net.ipv4.ip_unprivileged_port_start": "0", "net.ipv4.ping_group_range": f"{low} {high}"}


def metrics(names: Iterable[str], present: Interfaces) -> dict[str, int]:
    """Return the route metric of each interface. The first name is preferred, and new interfaces come last."""
    first = max((interface.metric + 1 for interface in present.values()), default=_FIRST_METRIC)
    return {name: present[name].metric if name in present else new for new, name in enumerate(sorted(names), first)}


def first(interfaces: Interfaces) -> str:
    """Return the name of the interface whose default route is preferred, or "" if there are no interfaces."""
    return min(interfaces, key=lambda name: interfaces[name].metric, default="")


def plan(part: Nic, nic: Device, network: Mapping[str, str] | None, metric: int) -> Interface:
    """Return the settings of a NIC.

    Args:
        nic: Its configuration with `nictype`, and with the addresses that were allocated to it.
        network: The configuration of its managed bridge or overlay, if it has one.

    Raises:
        InvalidSetting: The network has subnets, but the NIC would get no address.
    """
    interface = Interface(part.host_name, metric)
    if nic["nictype"] not in ADDRESSED_TYPES:  # liblxc configures those.
        for family in ("ipv4", "ipv6"):
            _plan_family(interface, family, part, nic, network)
    subnets = [key for key in ("ipv4.address", "ipv6.address") if is_set(network or {}, key) and nic.get(key) != NONE]
    if subnets and not interface.addresses and not interface.uses_dhcp:
        raise InvalidSetting(
            f"{part.name} would have no address, because its network offers neither DHCPv4 nor SLAAC. "
            f"Set its {subnets[0]} to ADDRESS/PREFIX, or to none"
        )
    if network and subnets and not interface.uses_dhcp:
        servers = split_list(network.get("dns.nameservers", "")) or [network[key].partition("/")[0] for key in subnets]
        domains = split_list(network.get("dns.search") or NETWORK.value(network, "dns.domain"))
        interface.facts += [" ".join(["nameserver", *servers]), " ".join(["search", *domains])]
    interface.facts += [f"address {ip_interface(address).ip}" for address in (*part.addresses, *interface.addresses)]
    return interface


def _plan_family(interface: Interface, family: str, part: Nic, nic: Device, network: Mapping[str, str] | None) -> None:
    key = f"{family}.address"
    address = nic.get(key, "")
    subnet = ip_interface(network[key]) if network and is_set(network, key) else None
    if family == "ipv6" and (address == NONE or "/" in address):
        interface.ipv6_mode = NONE if address == NONE else "static"
    if address == NONE:
        return
    if "/" not in address:
        if family == "ipv4" and _has_dhcp(nic, network):
            interface.uses_dhcp = True
            return
        address = address or DhcpServer("", network or {}, ()).derived_address(key, part.hwaddr)
        if subnet is None or address in ("", NONE):
            return
        address = f"{address}/{subnet.network.prefixlen}"
    interface.addresses.append(address)
    default = (network or {}).get(f"{family}.dhcp.gateway") or (str(subnet.ip) if subnet else NONE)
    if (gateway := nic.get(f"{family}.gateway") or default) != NONE:
        interface.gateways.append(gateway)


def _has_dhcp(nic: Device, network: Mapping[str, str] | None) -> bool:
    """Return whether to use DHCPv4. A bridge publishes only the names of its leases, whereas an overlay needs none."""
    if nic["nictype"] in ("overlay", "p2p"):
        return False
    if network is None:
        return True
    return (is_set(network, "ipv4.address") or is_fan(network)) and not is_false(network.get("ipv4.dhcp"))


def preparation(config: Mapping[str, str], instance: str, files: Iterable[str]) -> str:
    """Return the shell command that generates the named files of /etc, starting with an instance's `oci.dns.*`."""
    domain = config.get("oci.dns.domain", "")
    lines = (
        ["nameserver", *split_list(config.get("oci.dns.nameservers", ""))],
        ["domain", domain],
        ["search", *split_list(config.get("oci.dns.search", "")), domain],  # This line overrides `domain`.
    )
    names = " ".join(invocation.own_names(config, instance))
    access = "ro" if hardening.is_read_only(config) else "rw"
    return shlex.join(["prepare", instance, names, "\n".join(map(" ".join, lines)), access, *files])


def changes(old: Interfaces, new: Interfaces) -> Iterator[str]:
    """Yield the shell commands that reconfigure the interfaces whose settings differ."""
    yield from (shlex.join(["unconfigure", name]) for name in old if old[name] != new.get(name))
    for name, interface in new.items():
        if interface == old.get(name):
            continue
        lists = (" ".join(interface.addresses), " ".join(interface.gateways), "\n".join(interface.facts))
        yield shlex.join(["configure", name, str(interface.metric), *lists, interface.ipv6_mode])
        if interface.uses_dhcp:
            yield shlex.join(["lease", name, str(interface.metric), str(DHCP_TIMEOUT)])
    yield "write_files"
