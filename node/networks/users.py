"""Which containers are on which network, found by their expanded nics.

Owns what counts as a use (spec/networks.md 1). A scan, and not references: a nic may come from a profile, name a
network before that exists, and keep the name when the network changes its own."""

from collections.abc import Iterator
from dataclasses import dataclass

import trio

from lxdnode.drivers.devices.nic import wired
from lxdnode.drivers.network.dnsmasq import Host
from lxdnode.node.containers.records import CONTAINERS, STATUS, Expanded, expand
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.store.documents import View
from lxdnode.raft.log import Log

_SLICE = 64
"""After so many of a scan others may run."""
_TYPES = ("bridged", "macvlan", "physical", "sriov")


@dataclass(frozen=True)
class Nic:
    """A nic of a container: the host's interface that it hangs on, and what its leases are made of."""

    container: str
    type: str
    parent: str
    hwaddr: str
    ipv4: str
    ipv6: str


def nics(view: View) -> Iterator[Nic]:
    """Every nic of every container, on all members, by container id."""
    for id, _container in view.all(CONTAINERS):
        yield from nics_of(expand(view, id))


def nics_of(found: Expanded) -> Iterator[Nic]:
    """The nics of one container."""
    for name, device in ((name, wired(entry)) for name, entry in found.devices.items()):
        if device.get("type") != "nic" or device.get("nictype") not in _TYPES:
            continue
        vlan, parent = device.get("vlan", ""), device.get("parent", "")
        yield Nic(
            container=found.name,
            type=device["nictype"],
            parent=f"{parent}.{vlan}" if vlan and device["nictype"] != "sriov" else parent,
            hwaddr=device.get("hwaddr") or found.local.get(f"volatile.{name}.hwaddr", ""),
            ipv4=device.get("ipv4.address", ""),
            ipv6=device.get("ipv6.address", ""),
        )


def containers(view: View, network: str) -> list[str]:
    """The names of the containers on a network, sorted."""
    return sorted({nic.container for nic in nics(view) if nic.parent == network})


async def by_network(view: View) -> dict[str, list[str]]:
    """Network or interface -> names of the containers on it, sorted: for lists, in one scan."""
    found: dict[str, set[str]] = {}
    for count, nic in enumerate(nics(view), 1):
        found.setdefault(nic.parent, set()).add(nic.container)
        if count % _SLICE == 0:
            await trio.lowlevel.checkpoint()
    return {parent: sorted(names) for parent, names in found.items()}


class Hosts:
    """What each dnsmasq must know of the containers on its network. It is asked after each change of a container, on
    every member, so it reads only those that have changed since."""

    def __init__(self) -> None:
        self._log: Log | None = None
        self._index = 0
        self._of: dict[str, list[tuple[str, Host]]] = {}
        """Container id -> (network, host) of its nics, as they were at `_index` of `_log`."""

    async def by_network(self, log: Log) -> dict[str, list[Host]]:
        """Network -> its hosts in the newest state of a log, by container id."""
        view, changed = View(log.state), self._changed(log)
        known = {} if changed is None else dict(self._of)
        for count, id in enumerate(view.documents(CONTAINERS.name, "") if changed is None else changed, 1):
            known.pop(id, None)
            if view.get(CONTAINERS, id):
                known[id] = [(nic.parent, host) for nic in nics_of(expand(view, id)) if (host := host_of(nic))]
            if count % _SLICE == 0:
                await trio.lowlevel.checkpoint()
        self._log, self._index, self._of = log, view.state.index, known
        found: dict[str, list[Host]] = {}
        for id in sorted(known):
            for network, host in known[id]:
                found.setdefault(network, []).append(host)
        return found

    def _changed(self, log: Log) -> set[str] | None:
        """The ids of the containers that may have other nics by now; None when any may."""
        changes = log.changes_since(self._index) if log is self._log else None
        keys = [key for change in changes or () for key in change.keys]
        if changes is None or any(table == PROFILES.name for table, _group, _id in keys):
            return None
        return {id for table, _group, id in keys if table in (CONTAINERS.name, STATUS.name)}


def host_of(nic: Nic) -> Host | None:
    """What a dnsmasq must know of a nic; None for one that it has nothing to do with."""
    if nic.type != "bridged" or not nic.hwaddr:
        return None
    return Host(nic.container, nic.hwaddr, nic.ipv4, nic.ipv6)
