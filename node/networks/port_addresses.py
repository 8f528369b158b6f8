"""Choose and reserve the IP addresses of NICs on an overlay. The cost does not depend on the number of NICs.

The record of such a NIC is called a port. Dynamic addresses are handed out in rotation. Rejected: the lowest free
address, which needs a search and gives a new instance the address of one that was just deleted, while neighbours and
forwards still remember it.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import IPv6Network, ip_address, ip_interface
from itertools import chain

import msgspec

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.devices.nic.keys import static_address_error
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS
from lxdnode.drivers.network.addresses import Interface, ranges
from lxdnode.drivers.network.allocation import NONE, eui64
from lxdnode.drivers.network.keys import is_set
from lxdnode.drivers.network.overlay.layout import GATEWAY_HWADDR
from lxdnode.node.errors import AlreadyExists, Invalid
from lxdnode.node.records.networks import NETWORKS, PORT_CURSORS, PORTS, Network, Port, PortCursor, port_key
from lxdnode.node.store.tables import CLAIMS, Tx, View

_STATEFUL = "ipv6.dhcp.stateful"


def settings(network: Network) -> list[str]:
    """Return the values of those configuration keys of an overlay whose change can affect the addresses of its NICs."""
    keys = ("ipv4.address", "ipv6.address", "ipv6.dhcp", _STATEFUL, "dns.domain", "dns.mode", "stack.name")
    return [network.config.get(key, "") for key in keys]


def holder(view: View, network: str, address: str) -> Port | None:
    """Return the record of the NIC that has an IP or MAC address on an overlay, or None.

    `network` is the ID of the overlay, and `address` must be in canonical form.
    """
    claim = view.get(CLAIMS, address, _claims(network))
    return view.get(PORTS, claim.owner, network) if claim else None


def is_free(view: View, port: Port, address: str) -> bool:
    """Return whether `address` is free for the NIC `port`, because no other NIC on the same overlay has it."""
    claim = view.get(CLAIMS, address, _claims(port.network))
    return claim is None or claim.owner == port_key(port.instance, port.device)


def check_free(view: View, port: Port, kind: str, address: str) -> None:
    """Raise AlreadyExists if another NIC on the same overlay has `address`. `kind` is `IP` or `MAC`."""
    if not is_free(view, port, address) and (other := holder(view, port.network, address)):
        name = other.name if other.project == port.project else "an instance in another project"
        raise AlreadyExists(
            f'{kind} address "{address}" already defined on another NIC, of {name}. Choose another address'
        )


def dynamic_addresses(ports: Iterable[Port]) -> set[str]:
    """Return the automatically assigned IP addresses of some overlay NICs, each as `NETWORK DEVICE ADDRESS`."""
    return {_prefix(port) + address for port in ports for address in port.addresses if address not in port.static}


def as_released(port: Port, addresses: list[str]) -> Iterator[str]:
    """Yield the former IP addresses of an overlay NIC as `NETWORK DEVICE ADDRESS`, so that it can get them back.

    Invalid addresses are skipped.
    """
    for text in addresses[: len(IP_FILTERS)]:
        with suppress(ValueError):
            yield _prefix(port) + str(ip_address(text.partition("%")[0]))


def assign(tx: Tx, port: Port, nic: Mapping[str, str], previous: Port | None, released: list[str]) -> Port:
    """Return a port with its IP addresses assigned.

    The port keeps the addresses of `previous`, or gets back addresses from `released`, if they fit the overlay.

    Raises:
        Invalid: A static address does not fit the overlay, or a subnet is full.
        AlreadyExists: The MAC address or a static address is in use.
    """
    network = tx.get(NETWORKS, port.network)
    assert network is not None
    if int(port.hwaddr[:2], 16) & 1 or not port.hwaddr.strip("0:") or port.hwaddr == GATEWAY_HWADDR:
        raise Invalid(f'MAC address "{port.hwaddr}" is reserved. Choose another address')
    check_free(tx, port, "MAC", port.hwaddr)
    previous = previous or Port()
    preferred = [
        *(address for address in previous.addresses if address not in previous.static),
        *(entry.rpartition(" ")[2] for entry in released if entry.startswith(_prefix(port))),
        *previous.static,
    ]
    chosen = {key: _address(tx, network, port, nic, key, preferred) for key in IP_FILTERS}
    static = [address for key, address in chosen.items() if is_set(nic, key)]
    return msgspec.structs.replace(port, ipv4=chosen["ipv4.address"], ipv6=chosen["ipv6.address"], static=static)


def store(tx: Tx, old: Port | None, new: Port | None) -> None:
    """Add, replace or delete the record of an overlay NIC, and reserve or free its IP and MAC addresses accordingly."""
    if (port := new or old) is None or old == new:
        return
    key = port_key(port.instance, port.device)
    for address in sorted(_claimed(old) - _claimed(new)):
        tx.release(_claims(port.network), address)
    for address in sorted(_claimed(new) - _claimed(old)):
        tx.claim(_claims(port.network), address, key)
    if new is None:
        tx.delete(PORTS, key, port.network)
    else:
        tx.put(PORTS, key, new, port.network)


def forget(tx: Tx, network: str) -> None:
    """Delete the allocation state of an overlay that is being deleted."""
    for key in tx.raw_records(PORT_CURSORS.name, network):
        tx.delete(PORT_CURSORS, key, network)


def _claims(network: str) -> str:
    return f"port:{network}"


def _claimed(port: Port | None) -> set[str]:
    return {port.hwaddr, *port.addresses} if port else set()


def _prefix(port: Port) -> str:
    return f"{port.network} {port.device} "


def _address(tx: Tx, network: Network, port: Port, nic: Mapping[str, str], key: str, preferred: list[str]) -> str:
    if is_set(nic, key):
        address = _static(network, nic, key)
    elif nic.get(key) == NONE or not is_set(network.config, key):
        return ""
    elif _uses_slaac(network, key):
        address = str(eui64(IPv6Network(network.config[key], strict=False), port.hwaddr))
    else:
        return _dynamic(tx, network, port, key, preferred)
    check_free(tx, port, "IP", address)
    return address


def _uses_slaac(network: Network, key: str) -> bool:
    is_stateful = is_true(network.config.get(_STATEFUL)) and not is_false(network.config.get("ipv6.dhcp"))
    return network.config[key].endswith("/64") and not is_stateful


def _static(network: Network, nic: Mapping[str, str], key: str) -> str:
    if not is_set(network.config, key):
        raise Invalid(f'Cannot specify "{key}" when network "{network.name}" has no such subnet')
    if message := static_address_error({**nic, "parent": network.name}, key, network.config):
        raise Invalid(message)
    if "%" in nic[key] or not _is_usable(ip_interface(network.config[key]), nic[key]):
        raise Invalid(f'IP address "{nic[key]}" is not a host address of network "{network.name}"')
    return str(ip_address(nic[key]))


def _hosts(gateway: Interface) -> range:
    return range(int(gateway.network[0]) + 1, int(gateway.network[-1]) + (gateway.version == 6))


def _is_usable(gateway: Interface, text: str) -> bool:
    address = ip_address(text)
    return address.version == gateway.version and int(address) in _hosts(gateway) and address != gateway.ip


def _dynamic(tx: Tx, network: Network, port: Port, key: str, preferred: list[str]) -> str:
    gateway = ip_interface(network.config[key])
    for address in preferred:
        if _is_usable(gateway, address) and is_free(tx, port, address):
            return address
    cursor = tx.get(PORT_CURSORS, key, port.network)
    last = int(ip_address(cursor.address)) if cursor else 0
    view = tx.preview()  # Only the claim on the chosen address needs to cause a conflict.
    for number in _rotation(gateway, network.config.get(key.replace("address", "dhcp.ranges"), ""), last):
        candidate = type(gateway.ip)(number)
        if candidate != gateway.ip and is_free(view, port, str(candidate)):
            tx.put(PORT_CURSORS, key, PortCursor(address=str(candidate)), port.network)
            return str(candidate)
    raise Invalid(
        f'Network "{network.name}" has no free IPv{gateway.version} address. Enlarge its subnet or its DHCP ranges, or '
        "remove a NIC: stopped instances keep their addresses too"
    )


def _rotation(gateway: Interface, configured: str, last: int) -> Iterator[int]:
    """Yield each host address in the DHCP ranges once, as a number, beginning after `last`."""
    hosts = _hosts(gateway)
    pairs = ranges(configured, gateway) if configured else [(str(gateway.network[0]), str(gateway.network[-1]))]
    spans: list[range] = []
    start = hosts.start
    for low, high in sorted((int(ip_address(low)), int(ip_address(high))) for low, high in pairs):
        spans.append(range(max(low, start), min(high + 1, hosts.stop)))
        start = max(start, high + 1)
    yield from chain.from_iterable(range(max(span.start, last + 1), span.stop) for span in spans)
    yield from chain.from_iterable(range(span.start, min(span.stop, last + 1)) for span in spans)
