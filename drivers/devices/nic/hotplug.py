"""Attach, detach and rate-limit the network interfaces of running containers.

This does for a running container what LXC does at start. All functions except `limit` block for a few milliseconds and
must be called from a worker thread.
"""

import errno
import os
import secrets
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import Any

import msgspec

from lxdnode.drivers.device_parts import PHYSICAL_NIC_KIND, Nic, OriginalSettings
from lxdnode.drivers.devices.device import DeviceContext
from lxdnode.drivers.devices.nic import host_routes, physical
from lxdnode.drivers.errors import DriverError, format_os_error
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.linux.netlink import FULL_DUMP_MASK, Interface, KernelSocket, network_namespace
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.procfs import namespace_of
from lxdnode.drivers.network import iproute, openvswitch, ports
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay import links as overlay_links
from lxdnode.drivers.network.overlay.namespace import HOST, Namespace

_POLICER_PRIORITY = "49152"
"""Priority of the tc policer: after the filter of `ports.drop_link_local`."""
_IPVLAN_MODES = {"l2": 0, "l3s": 2}
_IFA_F_NODAD, _RTNH_F_ONLINK, _SCOPE_LINK = 0x02, 0x04, 253


def exists(interface: str) -> bool:
    """Return whether the host has an interface. Does not use /sys, which may show another network namespace."""
    try:
        socket.if_nametoindex(interface)
    except OSError:
        return False
    return True


def attach(nic: Nic, init: Process) -> None:
    """Add an interface to a running container and bring it up.

    Raises:
        DriverError: The interface could not be added. Changes are rolled back.
        OSError: A system call failed, for example because init has exited.
    """
    with namespace_of(init, "net") as network:
        _attach(nic, init, network)


def _attach(nic: Nic, init: Process, network: int) -> None:
    try:
        with _netlink() as ipr:
            _CREATORS[nic.type](ipr, nic, network)
    except iproute.error_type() as error:  # Nothing to roll back: an interface with either name is not ours.
        raise DriverError(f"Failed to add interface {nic.name}: {error.args[-1]}") from None
    try:
        _bring_up(nic, init, network)
    except (iproute.error_type(), DriverError, OSError) as error:  # Container root may already have renamed it.
        with suppress(DriverError):
            detach(nic, _fd_path(network))
        raise DriverError(f"Failed to add interface {nic.name}: {error.args[-1]}") from None


def create_pending_veth(nic: Nic) -> str:
    """Create a veth pair for a container that is not running yet. Blocks. `detach` removes the pair.

    Returns:
        The temporary name of the container's end, which stays on the host for now.

    Raises:
        DriverError: The pair could not be created.
    """
    end = f"in{secrets.token_hex(4)}"
    try:
        with _netlink() as ipr:
            _add_pair(ipr, nic, ifname=end)
            _connect(ipr, nic)
    except iproute.error_type() as error:
        raise DriverError(f"Failed to create interface {nic.name}: {error.args[-1]}") from None
    return end


def _bring_up(nic: Nic, init: Process, network: int) -> None:
    if nic.type == "veth":
        with _netlink() as ipr:
            _connect(ipr, nic)
        fix_checksum_offload(nic, init)
    with _netlink_in(_fd_path(network)) as inside:
        # Avoid `if_nametoindex`: for a missing interface, it makes the kernel load the module of that name.
        if not (indexes := inside.link_lookup(ifname=nic.name)):
            raise DriverError("the interface was renamed or removed in the container")
        inside.link("set", index=indexes[0], state="up")
        for address in nic.addresses:
            _add_address(inside, indexes[0], address)
        for gateway in map(ip_address, nic.gateways):
            family = socket.AF_INET if gateway.version == 4 else socket.AF_INET6
            next_hop = (
                {"scope": _SCOPE_LINK} if gateway.is_unspecified else {"gateway": str(gateway), "flags": _RTNH_F_ONLINK}
            )
            try:
                inside.route("add", family=family, dst_len=0, oif=indexes[0], **next_hop)
            except iproute.error_type() as error:
                if error.code != errno.EEXIST:
                    raise
                raise DriverError(
                    f"the container already has a default route. Set ipv{gateway.version}.gateway to none"
                ) from None


def _add_address(ipr: Any, index: int, address: str) -> None:
    """Add an address to an interface. It is usable at once, without duplicate address detection."""
    parsed = ip_interface(address)
    flags = _IFA_F_NODAD if parsed.version == 6 else 0
    ipr.addr("add", index=index, address=str(parsed.ip), prefixlen=parsed.network.prefixlen, flags=flags)


def _make_pair(ipr: Any, nic: Nic, network: int) -> None:
    _add_pair(ipr, nic, ifname=nic.name, net_ns_fd=network)


def _add_pair(ipr: Any, nic: Nic, **end: object) -> None:
    mtu = int(nic.mtu) if nic.mtu else _mtu_of(ipr, nic.link)
    extra = {"mtu": mtu} if mtu else {}
    peer = {"address": nic.hwaddr, **end, **extra}
    ipr.link("add", ifname=nic.host_name, kind="veth", peer=peer, **extra)


def _mtu_of(ipr: Any, bridge: str) -> int | None:
    """Return a bridge's MTU, which veth pairs inherit as in LXC. The bridge would drop larger packets."""
    if not bridge:
        return None
    (link,) = ipr.get_links(socket.if_nametoindex(bridge))
    return int(link.get_attr("IFLA_MTU"))


def _secure_host_end(nic: Nic) -> None:
    """Protect the host from the container on the host end of a veth pair.

    Ignores router advertisements and ICMP redirects, and adds the ingress filter if the NIC is bridged.

    Raises:
        DriverError: A setting could not be applied.
    """
    try:
        ports.disable_ra_and_redirects(nic.host_name)
        if nic.link:
            ports.drop_link_local(nic.host_name)
    except OSError as error:
        raise DriverError(f"Failed to secure interface {nic.host_name}: {format_os_error(error)}") from None


def _connect(ipr: Any, nic: Nic) -> None:
    """Secure and configure the host end of a veth pair, and bring it up."""
    if nic.namespace:
        _join_overlay(nic)
        return
    index = socket.if_nametoindex(nic.host_name)
    _secure_host_end(nic)
    if nic.link:
        ports.join_nic(ipr, nic)
    for address in nic.host_addresses:
        _add_address(ipr, index, address)
        Path(f"/proc/sys/net/ipv{ip_address(address).version}/conf/{nic.host_name}/forwarding").write_text("1")
    ipr.link("set", index=index, state="up")
    install_routes(nic)


def _join_overlay(nic: Nic) -> None:
    try:
        overlay_links.attach(nic)
    except (iproute.error_type(), OSError) as error:
        raise DriverError(f"Failed to attach interface {nic.name} to its overlay: {error.args[-1]}") from None


def finish_host_end(nic: Nic) -> None:
    """Secure and configure the host end of a veth pair that liblxc has created, and attached to a native bridge.

    Raises:
        DriverError: A setting could not be applied.
    """
    if nic.namespace:
        _join_overlay(nic)
        return
    if not (nic.filtered or nic.isolated or nic.has_vlans or nic.on_switch or nic.host_addresses or nic.routes_file):
        _secure_host_end(nic)  # Spares most starts the cost of pyroute2.
        return
    try:
        with _netlink() as ipr:
            _connect(ipr, nic)
    except iproute.error_type() as error:
        raise DriverError(f"Failed to configure interface {nic.host_name}: {error.args[-1]}") from None


def install_routes(nic: Nic) -> None:
    """Install the host's routes to a NIC, if it has any.

    Raises:
        DriverError: A route could not be added.
    """
    if nic.routes_file:
        host_routes.install(Path(nic.routes_file))


def fix_checksum_offload(nic: Nic, init: Process) -> None:
    """Disable checksum offload on a container's interface if it is on a userspace Open vSwitch bridge.

    Raises:
        DriverError: The setting could not be changed.
    """
    if nic.on_switch and openvswitch.is_userspace(nic.link):
        try:
            with namespace_of(init, "net") as network, network_namespace(_fd_path(network)):
                openvswitch.disable_checksum_offload(nic.name)
        except OSError as error:
            raise DriverError(
                f"Failed to disable checksum offload on interface {nic.name}, which may lose packets: {error.strerror}"
            ) from None


def find_unbridged(nics: Iterable[Nic], interfaces: Mapping[str, Interface]) -> list[Nic]:
    """Return the NICs whose host end is not attached to any bridge although their parent bridge exists.

    Raises:
        DriverError: Open vSwitch could not be queried.
    """
    ends = [(nic, interfaces[nic.host_name]) for nic in nics if {nic.host_name, nic.link} <= interfaces.keys()]
    unbridged = [nic for nic, end in ends if not end.master]
    unseen = {bridge for bridge in {nic.link for nic in unbridged} if openvswitch.is_userspace(bridge)}
    known = {port for bridge in unseen for port in openvswitch.ports(bridge)}
    return [nic for nic in unbridged if nic.host_name not in known and exists(nic.host_name)]


def rejoin(nic: Nic) -> None:
    """Secure the host end of a veth pair and attach it to its bridge again.

    Needed after the bridge was recreated.

    Raises:
        DriverError: The interface could not be attached.
    """
    try:
        _secure_host_end(nic)  # The previous bridge may have been an Open vSwitch bridge.
        with _netlink() as ipr:
            ports.join_nic(ipr, nic)
    except (iproute.error_type(), OSError) as error:
        raise DriverError(
            f"Failed to attach interface {nic.host_name} to bridge {nic.link}: {error.args[-1]}"
        ) from None


def update_port(nic: Nic) -> None:
    """Update a NIC's bridge port settings after its filtering or isolation was turned on or off.

    Raises:
        DriverError: The port could not be changed.
    """
    try:
        with _netlink() as ipr:
            ports.set_flags(ipr, nic)
    except (iproute.error_type(), OSError) as error:
        raise DriverError(f"Cannot change the bridge port of interface {nic.host_name}: {error.args[-1]}") from None


def _make_macvlan(ipr: Any, nic: Nic, network: int) -> None:
    link = socket.if_nametoindex(nic.link)
    extra = {"mtu": int(nic.mtu)} if nic.mtu else {}
    ipr.link(
        "add",
        ifname=nic.name,
        kind="macvlan",
        macvlan_mode="bridge",
        link=link,
        address=nic.hwaddr,
        net_ns_fd=network,
        **extra,
    )


def _make_ipvlan(ipr: Any, nic: Nic, network: int) -> None:
    link, mode = socket.if_nametoindex(nic.link), _IPVLAN_MODES[nic.mode]
    extra = {"mtu": int(nic.mtu)} if nic.mtu else {}
    ipr.link("add", ifname=nic.name, kind="ipvlan", ipvlan_mode=mode, link=link, net_ns_fd=network, **extra)


def _move_in(ipr: Any, nic: Nic, network: int) -> None:
    with network_namespace(_fd_path(network)):
        if exists(nic.name):
            raise iproute.error_type()(errno.EEXIST, os.strerror(errno.EEXIST))
    index = socket.if_nametoindex(nic.link)
    (before,) = ipr.get_links(index)
    wanted = {"address": nic.hwaddr, "mtu": int(nic.mtu or 0)}
    changed = {key: value for key, value in wanted.items() if value}
    previous = {key: before.get_attr(f"IFLA_{key.upper()}") for key in changed}
    try:
        ipr.link("set", index=index, state="down")
        for key, value in changed.items():
            ipr.link("set", index=index, **{key: value})
        # Rename and move in one request: the new name may already exist on the host.
        ipr.link("set", index=index, ifname=nic.name, net_ns_fd=network)
    except iproute.error_type():
        for key, value in previous.items():
            ipr.link("set", index=index, **{key: value})
        ipr.link("set", index=index, state=before["state"])
        raise


def replace_placeholder(nic: Nic, network: int) -> None:
    """Replace liblxc's placeholder veth pair with the physical NIC while a container starts.

    The NIC takes the name of the pair's container end, so liblxc finds and configures it.

    Args:
        network: Descriptor of the container's network namespace.

    Raises:
        DriverError: The NIC could not be moved.
        OSError: The namespace or the placeholder is not accessible.
    """
    peer = netlink.host_interfaces()[nic.host_name].peer
    with network_namespace(_fd_path(network)):
        name = socket.if_indextoname(peer)
    remove(nic.host_name)
    try:
        with _netlink() as ipr:
            _move_in(ipr, msgspec.structs.replace(nic, name=name), network)
    except iproute.error_type() as error:
        raise DriverError(f"Failed to add interface {nic.name}: {error.args[-1]}") from None


_CREATORS = {"veth": _make_pair, "macvlan": _make_macvlan, "ipvlan": _make_ipvlan, "phys": _move_in}


def _fd_path(network: int) -> str:
    return f"/proc/self/fd/{network}"


def detach_from_container(nic: Nic, init: Process) -> None:
    """Remove an interface from a running container.

    A veth pair is deleted from the host side, independently of init.
    """
    try:
        with nullcontext() if nic.type == "veth" else namespace_of(init, "net") as network:
            detach(nic, "" if network is None else _fd_path(network))
    except OSError as error:
        raise DriverError(f"Failed to remove interface {nic.name}: {error.strerror}") from None


def detach(nic: Nic, namespace: str) -> None:
    """Remove an interface from a network namespace, if it is still there. A physical NIC is restored on the host.

    Args:
        namespace: Path of the namespace, such as `/proc/4711/ns/net`.

    Raises:
        DriverError: The interface could not be removed or restored.
    """
    try:
        if nic.type == "veth":
            if exists(nic.host_name):
                with _netlink() as ipr:
                    ipr.link("del", index=socket.if_nametoindex(nic.host_name))
            _remove_port(nic)
            return
        if nic.type == "phys":
            nic = nic if nic.token else _guess_inside(nic, namespace)
            physical.move_to_host(nic, namespace)
        else:
            with _netlink_in(namespace) as inside:
                for index in inside.link_lookup(ifname=nic.name):
                    inside.link("del", index=index)
    except (iproute.error_type(), OSError) as error:
        raise DriverError(f"Failed to remove interface {nic.name}: {error.args[-1]}") from None
    restore(nic)


def restore(nic: Nic) -> None:
    """Clean up after a NIC has left its container: restore a physical NIC or remove its port.

    Raises:
        DriverError: The cleanup failed.
    """
    _remove_port(nic)
    if nic.type == "phys":
        physical.restore(nic if nic.token else _guess_on_host(nic))


def _guess_on_host(nic: Nic) -> Nic:
    """Search the host for a physical NIC that has no recorded unique identifier (`token`).

    Also deletes any interface that the container substituted for the NIC and liblxc moved to the host.

    Returns:
        The NIC, with `token` set if it was found.
    """
    try:
        with _netlink() as ipr:
            for link in list(ipr.get_links(ext_mask=FULL_DUMP_MASK)):
                if physical.is_original(link, nic):
                    nic = msgspec.structs.replace(nic, token=physical.token(socket.if_indextoname(link["index"])))
                elif nic.identity and physical.is_impostor(link, nic):
                    ipr.link("del", index=link["index"])
    except iproute.error_type() as error:
        raise DriverError(
            f"Failed to remove the interface that the container substituted for {nic.link}: {error.args[-1]}"
        ) from None
    return nic


def _guess_inside(nic: Nic, namespace: str) -> Nic:
    """Search a container's network namespace for a physical NIC that has no unique identifier (`token`).

    Returns:
        The NIC, with `token` set if it was found.

    Raises:
        DriverError: More than one interface matches.
    """
    with open("/proc/thread-self/ns/net") as home, _netlink_in(namespace) as inside:
        host = inside.get_netnsid(fd=home.fileno())["nsid"]
        joined = (link for link in inside.get_links(ext_mask=FULL_DUMP_MASK) if _is_linked_to_netns(link, host))
        indexes = [link["index"] for link in joined if physical.identity(link) == nic.identity]
        if len(indexes) > 1:
            raise DriverError(
                f"Cannot move interface {nic.link} back to the host: the container has an indistinguishable interface"
            )
        return msgspec.structs.replace(nic, token=physical.token(socket.if_indextoname(indexes[0]))) if indexes else nic


def _remove_port(nic: Nic) -> None:
    """Remove a NIC's Open vSwitch port, which would otherwise outlive the interface, or its port on an overlay."""
    if nic.namespace:
        overlay_links.detach(nic)
    if nic.type == "veth" and nic.link and openvswitch.is_switch(nic.link):
        openvswitch.remove_port(nic.link, nic.host_name)


def save_physical(context: DeviceContext, nic: Nic, *, is_card: bool) -> Nic:
    """Save a physical NIC's host settings before it is passed to a container.

    Args:
        is_card: Whether the SR-IOV code has already saved the address and MTU.

    Returns:
        The NIC, with the saved settings added.
    """
    with _netlink() as ipr:
        (link,) = ipr.get_links(socket.if_nametoindex(nic.link))
    before = (
        None
        if is_card
        else OriginalSettings(link.get_attr("IFLA_ADDRESS"), link.get_attr("IFLA_MTU"), link["state"] == "up")
    )
    nic = msgspec.structs.replace(nic, identity=physical.identity(link), before=before)
    return physical.prepare(nic, context.state_path(PHYSICAL_NIC_KIND, nic.link))


def _is_linked_to_netns(link: Any, network: int | None) -> bool:
    """Return whether an interface's parent or peer is in the namespace with ID `network` (None for its own).

    Always true for hardware interfaces, which have neither.
    """
    return link.get_attr("IFLA_LINK") is None or link.get_attr("IFLA_LINK_NETNSID") == network


def find_vlan(parent: str, number: int) -> str | None:
    """Return the name of the host's VLAN interface on `parent` with the given ID, or None."""
    with _netlink() as ipr:
        above = socket.if_nametoindex(parent)
        for link in ipr.get_links(kind="vlan"):
            info = link.get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_DATA")
            is_on_parent = link.get_attr("IFLA_LINK") == above and _is_linked_to_netns(link, None)
            if is_on_parent and info.get_attr("IFLA_VLAN_ID") == number:
                return str(link.get_attr("IFLA_IFNAME"))
    return None


def create_vlan(parent: str, number: int) -> str:
    """Create the VLAN interface `PARENT.NUMBER` and return its name.

    Raises:
        DriverError: The interface could not be created.
    """
    name = f"{parent}.{number}"
    try:
        with _netlink() as ipr:
            ipr.link("set", index=socket.if_nametoindex(parent), state="up")
            ipr.link("add", ifname=name, kind="vlan", link=socket.if_nametoindex(parent), vlan_id=number)
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1")
            ipr.link("set", index=socket.if_nametoindex(name), state="up")
    except iproute.error_type() as error:
        raise DriverError(f"Failed to create VLAN {number} on {parent}: {error.args[-1]}") from None
    return name


def has_address(interface: str) -> bool:
    """Return whether a host interface has an IP address of global scope."""
    with _netlink() as ipr:
        return any(any(ipr.get_addr(index=index, scope=0)) for index in ipr.link_lookup(ifname=interface))


def remove(interface: str) -> None:
    """Delete a host interface if it exists.

    Raises:
        DriverError: The interface could not be deleted.
    """
    try:
        with _netlink() as ipr:
            for index in ipr.link_lookup(ifname=interface):
                ipr.link("del", index=index)
    except iproute.error_type() as error:
        raise DriverError(f"Failed to remove interface {interface}: {error.args[-1]}") from None


async def limit(nic: Nic, ingress: int, egress: int) -> None:
    """Set bandwidth limits on the host end of a veth pair, using a tc HTB class and a policer.

    Args:
        ingress: Bits per second to the container, or 0 for no limit.
        egress: Bits per second from the container, or 0 for no limit.

    Raises:
        DriverError: tc failed.
    """
    interface = layout.port_name(nic.hwaddr) if nic.namespace else nic.host_name
    tc = partial((Namespace(Path(nic.namespace)) if nic.namespace else HOST).run, "tc")
    policer = ("dev", interface, "parent", "ffff:0", "protocol", "all", "pref", _POLICER_PRIORITY)
    for args in (("qdisc", "del", "dev", interface, "root"), ("filter", "del", *policer)):
        with suppress(DriverError):  # Usually no limit is set.
            await tc(*args)
    try:
        if ingress:
            await tc("qdisc", "add", "dev", interface, "root", "handle", "1:0", "htb", "default", "10")
            rate = ("htb", "rate", f"{ingress}bit")
            await tc("class", "add", "dev", interface, "parent", "1:0", "classid", "1:10", *rate)
        if egress:
            await tc("qdisc", "replace", "dev", interface, "handle", "ffff:0", "ingress")
            match = ("u32", "match", "u32", "0", "0")
            police = ("police", "rate", f"{egress}bit", "burst", "1024k", "mtu", "64kb", "drop")
            await tc("filter", "add", *policer, *match, *police)
    except DriverError as error:
        raise DriverError(f"Failed to set bandwidth limits on {interface}: {error}") from None


@contextmanager
def _netlink() -> Iterator[Any]:
    with iproute.connect() as ipr:
        yield ipr


@contextmanager
def _netlink_in(namespace: str) -> Iterator[Any]:
    """Open a netlink connection in a container's network namespace.

    Uses our own socket class, because pyroute2 does not verify that replies come from the kernel.
    """
    with network_namespace(namespace), KernelSocket() as own, iproute.connect(own) as ipr:
        yield ipr
