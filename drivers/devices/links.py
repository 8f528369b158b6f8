"""Network interfaces of running containers: put in, taken out, and limited.

Owns what LXC does by itself at a start, for a container that runs already; refuses to know nic types (`nic.py` does).
Functions block for some milliseconds, those of `limit` apart: call them from a worker thread."""

import errno
import os
import secrets
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import msgspec
from pyroute2 import IPRoute, NetlinkError

from lxdnode.drivers.command import run
from lxdnode.drivers.devices import lending, returned
from lxdnode.drivers.devices.device import Plug
from lxdnode.drivers.errors import DriverError, explain
from lxdnode.drivers.network import openvswitch, ports
from lxdnode.drivers.runtime import netlink
from lxdnode.drivers.runtime.configure import LENT, Nic, Own
from lxdnode.drivers.runtime.inside import namespace_of
from lxdnode.drivers.runtime.netlink import WHOLE, Interface, Kernel, network_namespace
from lxdnode.drivers.runtime.process import Process

_POLICER = "49152"
"""Its place among the filters of an interface: behind that of `ports.guard`, and where the kernel put it for former
releases."""


def exists(interface: str) -> bool:
    """Whether this host has an interface. Not by /sys: what is mounted there may show another network namespace."""
    try:
        socket.if_nametoindex(interface)
    except OSError:
        return False
    return True


def attach(nic: Nic, init: Process) -> None:
    """Puts an interface into the container of an `init` and brings it up. DriverError, OSError; nothing is left."""
    with namespace_of(init, "net") as network:
        _attach(nic, init, network)


def _attach(nic: Nic, init: Process, network: int) -> None:
    try:
        with _kernel() as kernel:
            _MAKERS[nic.type](kernel, nic, network)
    except NetlinkError as error:  # Nothing was made: what bears one of its names is another's.
        raise DriverError(f"Interface {nic.name} cannot be added: {error.args[-1]}") from None
    try:
        _bring_up(nic, init, network)
    except (NetlinkError, DriverError, OSError) as error:  # Root inside may have renamed it by now.
        with suppress(DriverError):
            detach(nic, _file(network))
        raise DriverError(f"Interface {nic.name} cannot be added: {error.args[-1]}") from None


def make_waiting(nic: Nic) -> str:
    """Makes a veth pair for a container that does not run yet; returns the name under which the end inside waits on the
    host. Blocks. DriverError; `detach` takes it back."""
    end = f"in{secrets.token_hex(4)}"
    try:
        with _kernel() as kernel:
            _add_pair(kernel, nic, ifname=end)
            _connect(kernel, nic)
    except NetlinkError as error:
        raise DriverError(f"Interface {nic.name} cannot be made: {error.args[-1]}") from None
    return end


def _bring_up(nic: Nic, init: Process, network: int) -> None:
    if nic.type == "veth":
        with _kernel() as kernel:
            _connect(kernel, nic)
        complete(nic, init)
    with _inside(_file(network)) as inside:
        # Not by `if_nametoindex`: for a name that has just gone it has the kernel load the module of that name.
        if not (found := inside.link_lookup(ifname=nic.name)):
            raise DriverError("it was renamed or removed in the container")
        inside.link("set", index=found[0], state="up")


def _make_pair(kernel: Any, nic: Nic, network: int) -> None:
    _add_pair(kernel, nic, ifname=nic.name, net_ns_fd=network)


def _add_pair(kernel: Any, nic: Nic, **end: object) -> None:
    mtu = int(nic.mtu) if nic.mtu else _mtu_of(kernel, nic.link)
    extra = {"mtu": mtu} if mtu else {}
    peer = {"address": nic.hwaddr, **end, **extra}
    kernel.link("add", ifname=nic.host_name, kind="veth", peer=peer, **extra)


def _mtu_of(kernel: Any, bridge: str) -> int | None:
    """That of the bridge, as LXC does it at a start: larger packets would be lost there."""
    if not bridge:
        return None
    (link,) = kernel.get_links(socket.if_nametoindex(bridge))
    return int(link.get_attr("IFLA_MTU"))


def guard(nic: Nic) -> None:
    """Keeps the container from the host at the host's end of a veth pair, whoever has made that. DriverError."""
    try:
        ports.heed_no_router(nic.host_name)
        if nic.link:
            ports.guard(nic.host_name)
    except OSError as error:
        raise DriverError(f"Interface {nic.host_name} cannot be guarded: {explain(error)}") from None


def _connect(kernel: Any, nic: Nic) -> None:
    index = socket.if_nametoindex(nic.host_name)
    guard(nic)
    if nic.link:
        ports.join(kernel, nic.link, nic.host_name, nic.vlan, filtered=nic.filtered)
    kernel.link("set", index=index, state="up")


def complete(nic: Nic, init: Process) -> None:
    """Sets what LXC does not set at a start on an interface of the container of an `init`. DriverError."""
    if nic.on_switch and openvswitch.is_in_process(nic.link):
        try:
            with namespace_of(init, "net") as network, network_namespace(_file(network)):
                openvswitch.send_checksums(nic.name)
        except OSError as error:
            raise DriverError(f"Interface {nic.name} may lose packets: {error.strerror}") from None


def find_alone(nics: Iterable[Nic], interfaces: Mapping[str, Interface]) -> list[Nic]:
    """Those of some veth pairs whose end on the host is in no bridge, though theirs is there. DriverError."""
    ends = [(nic, interfaces[nic.host_name]) for nic in nics if {nic.host_name, nic.link} <= interfaces.keys()]
    alone = [nic for nic, end in ends if not end.master]
    unseen = {bridge for bridge in {nic.link for nic in alone} if openvswitch.is_in_process(bridge)}
    known = {port for bridge in unseen for port in openvswitch.ports(bridge)}
    return [nic for nic in alone if nic.host_name not in known and exists(nic.host_name)]


def rejoin(nic: Nic) -> None:
    """Guards the host's end of a veth pair and puts it into its bridge again: one that was made anew, or one in which
    liblxc has put it without `filtered`. DriverError."""
    try:
        guard(nic)  # Its former bridge may have been one of Open vSwitch.
        with _kernel() as kernel:
            ports.join(kernel, nic.link, nic.host_name, nic.vlan, filtered=nic.filtered)
    except (NetlinkError, OSError) as error:
        raise DriverError(f"Interface {nic.host_name} does not go into {nic.link}: {error.args[-1]}") from None


def set_filtered(nic: Nic) -> None:
    """Apply a change of `filtered` to the bridge port of a veth pair. DriverError."""
    try:
        with _kernel() as kernel:
            ports.set_filtered(kernel, nic.host_name, nic.filtered)
    except (NetlinkError, OSError) as error:
        raise DriverError(f"Cannot change the filters of interface {nic.host_name}: {error.args[-1]}") from None


def _make_macvlan(kernel: Any, nic: Nic, network: int) -> None:
    link = socket.if_nametoindex(nic.link)
    extra = {"mtu": int(nic.mtu)} if nic.mtu else {}
    kernel.link(
        "add",
        ifname=nic.name,
        kind="macvlan",
        macvlan_mode="bridge",
        link=link,
        address=nic.hwaddr,
        net_ns_fd=network,
        **extra,
    )


def _move_in(kernel: Any, nic: Nic, network: int) -> None:
    with network_namespace(_file(network)):
        if exists(nic.name):
            raise NetlinkError(errno.EEXIST, os.strerror(errno.EEXIST))
    index = socket.if_nametoindex(nic.link)
    (before,) = kernel.get_links(index)
    wanted = {"address": nic.hwaddr, "mtu": int(nic.mtu or 0)}
    changed = {key: value for key, value in wanted.items() if value}
    was = {key: before.get_attr(f"IFLA_{key.upper()}") for key in changed}
    try:
        kernel.link("set", index=index, state="down")
        for key, value in changed.items():
            kernel.link("set", index=index, **{key: value})
        # At once: the host may have another interface of the name that this one gets inside.
        kernel.link("set", index=index, ifname=nic.name, net_ns_fd=network)
    except NetlinkError:
        for key, value in was.items():
            kernel.link("set", index=index, **{key: value})
        kernel.link("set", index=index, state=before["state"])
        raise


def exchange(nic: Nic, network: int) -> None:
    """Puts the host's interface in the place of the pair that liblxc has made for it, in a container that starts in a
    `network` namespace. liblxc finds it by the name of that pair's end, and sets it up. DriverError, OSError."""
    peer = netlink.own_interfaces()[nic.host_name].peer
    with network_namespace(_file(network)):
        name = socket.if_indextoname(peer)
    remove(nic.host_name)
    try:
        with _kernel() as kernel:
            _move_in(kernel, msgspec.structs.replace(nic, name=name), network)
    except NetlinkError as error:
        raise DriverError(f"Interface {nic.name} cannot be added: {error.args[-1]}") from None


_MAKERS = {"veth": _make_pair, "macvlan": _make_macvlan, "phys": _move_in}


def _file(network: int) -> str:
    return f"/proc/self/fd/{network}"


def take_out(nic: Nic, init: Process) -> None:
    """As `detach`, from the container of an `init`. A pair goes by its end on the host, whatever init does."""
    try:
        with nullcontext() if nic.type == "veth" else namespace_of(init, "net") as network:
            detach(nic, "" if network is None else _file(network))
    except OSError as error:
        raise DriverError(f"Interface {nic.name} cannot be removed: {error.strerror}") from None


def detach(nic: Nic, namespace: str) -> None:
    """Takes an interface out of a network namespace (`/proc/4711/ns/net`); one of the host's own comes back as it was.
    Nothing when it has gone already. DriverError."""
    try:
        if nic.type == "veth":
            if exists(nic.host_name):
                with _kernel() as kernel:
                    kernel.link("del", index=socket.if_nametoindex(nic.host_name))
            _forget_port(nic)
            return
        if nic.type == "phys":
            nic = nic if nic.token else _guess_inside(nic, namespace)
            lending.take_back(nic, namespace)
        else:
            with _inside(namespace) as inside:
                for index in inside.link_lookup(ifname=nic.name):
                    inside.link("del", index=index)
    except (NetlinkError, OSError) as error:
        raise DriverError(f"Interface {nic.name} cannot be removed: {error.args[-1]}") from None
    restore(nic)


def restore(nic: Nic) -> None:
    """Makes an interface of the host what it was before a container had it, if it is back. DriverError."""
    _forget_port(nic)
    if nic.type == "phys":
        lending.restore(nic if nic.token else _guess_on_host(nic))


def _guess_on_host(nic: Nic) -> Nic:
    """A nic with the token that it lacks, if its interface is back. Removes what liblxc has brought in its place."""
    try:
        with _kernel() as kernel:
            for link in list(kernel.get_links(ext_mask=WHOLE)):
                if returned.is_own(link, nic):
                    nic = msgspec.structs.replace(nic, token=lending.token(socket.if_indextoname(link["index"])))
                elif nic.identity and returned.is_false(link, nic):
                    kernel.link("del", index=link["index"])
    except NetlinkError as error:
        raise DriverError(f"A false interface {nic.link} cannot be removed: {error.args[-1]}") from None
    return nic


def _guess_inside(nic: Nic, namespace: str) -> Nic:
    """The same if it is in a container's network. DriverError when another one there is like it."""
    with open("/proc/thread-self/ns/net") as home, _inside(namespace) as inside:
        host = inside.get_netnsid(fd=home.fileno())["nsid"]
        joined = (link for link in inside.get_links(ext_mask=WHOLE) if _is_joined(link, host))
        found = [link["index"] for link in joined if returned.identity(link) == nic.identity]
        if len(found) > 1:
            raise DriverError(f"Interface {nic.link} stays in the container: another one there cannot be told from it")
        return msgspec.structs.replace(nic, token=lending.token(socket.if_indextoname(found[0]))) if found else nic


def _forget_port(nic: Nic) -> None:
    """Open vSwitch remembers a port whose interface has gone."""
    if nic.type == "veth" and nic.link and openvswitch.is_switch(nic.link):
        openvswitch.remove_port(nic.link, nic.host_name)


def describe(plug: Plug, nic: Nic, *, is_card: bool) -> Nic:
    """A nic that is the host's `link` itself, with how that is now. `is_card`: `cards.py` has noted address and MTU."""
    with _kernel() as kernel:
        (link,) = kernel.get_links(socket.if_nametoindex(nic.link))
    before = None if is_card else Own(link.get_attr("IFLA_ADDRESS"), link.get_attr("IFLA_MTU"), link["state"] == "up")
    nic = msgspec.structs.replace(nic, identity=returned.identity(link), before=before)
    return lending.prepare(nic, plug.keep(LENT, nic.link))


def _is_joined(link: Any, network: int | None) -> bool:
    """Whether what an interface stands upon, or its peer, is in a certain network (None: in its own). Hardware has
    neither."""
    return link.get_attr("IFLA_LINK") is None or link.get_attr("IFLA_LINK_NETNSID") == network


def find_vlan(parent: str, number: int) -> str | None:
    """The host's interface for a VLAN of `parent`, if there is one."""
    with _kernel() as kernel:
        above = socket.if_nametoindex(parent)
        for link in kernel.get_links(kind="vlan"):
            info = link.get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_DATA")
            is_on_parent = link.get_attr("IFLA_LINK") == above and _is_joined(link, None)
            if is_on_parent and info.get_attr("IFLA_VLAN_ID") == number:
                return str(link.get_attr("IFLA_IFNAME"))
    return None


def make_vlan(parent: str, number: int) -> str:
    """Makes the interface `PARENT.NUMBER`, and returns its name. DriverError."""
    name = f"{parent}.{number}"
    try:
        with _kernel() as kernel:
            kernel.link("add", ifname=name, kind="vlan", link=socket.if_nametoindex(parent), vlan_id=number)
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1")
            kernel.link("set", index=socket.if_nametoindex(name), state="up")
    except NetlinkError as error:
        raise DriverError(f"VLAN {number} of {parent} cannot be made: {error.args[-1]}") from None
    return name


def has_address(interface: str) -> bool:
    """Whether an interface of this host has an IP address, other than those that the kernel gives each one."""
    with _kernel() as kernel:
        return any(any(kernel.get_addr(index=index, scope=0)) for index in kernel.link_lookup(ifname=interface))


def remove(interface: str) -> None:
    """Removes an interface of the host; nothing when it has gone. DriverError."""
    try:
        with _kernel() as kernel:
            for index in kernel.link_lookup(ifname=interface):
                kernel.link("del", index=index)
    except NetlinkError as error:
        raise DriverError(f"Interface {interface} cannot be removed: {error.args[-1]}") from None


async def limit(interface: str, ingress: int, egress: int) -> None:
    """Limits what goes through the host's end of a veth pair, in bits per second of the container's view; 0 is no
    limit. DriverError.

    By `tc`, whose words are those of the rule (spec/config-keys.md 6): a class of htb towards the container, a policer
    for what comes from it."""
    policer = ("dev", interface, "parent", "ffff:0", "protocol", "all", "pref", _POLICER)
    for words in (("qdisc", "del", "dev", interface, "root"), ("filter", "del", *policer)):
        with suppress(DriverError):  # There is none as a rule.
            await _tc(*words)
    try:
        if ingress:
            await _tc("qdisc", "add", "dev", interface, "root", "handle", "1:0", "htb", "default", "10")
            rate = ("htb", "rate", f"{ingress}bit")
            await _tc("class", "add", "dev", interface, "parent", "1:0", "classid", "1:10", *rate)
        if egress:
            await _tc("qdisc", "replace", "dev", interface, "handle", "ffff:0", "ingress")
            match = ("u32", "match", "u32", "0", "0")
            police = ("police", "rate", f"{egress}bit", "burst", "1024k", "mtu", "64kb", "drop")
            await _tc("filter", "add", *policer, *match, *police)
    except DriverError as error:
        raise DriverError(f"Limits of {interface} cannot be set: {error}") from None


async def _tc(*words: str) -> None:
    await run("tc", *words)


@contextmanager
def _kernel() -> Iterator[Any]:
    with IPRoute() as kernel:
        yield kernel


@contextmanager
def _inside(namespace: str) -> Iterator[Any]:
    """As `_kernel`, in the network of a container. By a socket of ours: pyroute2 does not ask who has answered."""
    with network_namespace(namespace), Kernel() as own, IPRoute(use_socket=own) as kernel:
        yield kernel
