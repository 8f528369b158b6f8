"""Point the proxy devices with `keep_source` at the addresses of a running application container.

The addresses come from the database or from the bridge's DHCP server. They are never read in the container, whose root
user could otherwise direct the port at any machine.
"""

from ipaddress import ip_address, ip_interface
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.config import is_false
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.device import Device
from lxdnode.drivers.devices.proxy.device import kept_versions, parse
from lxdnode.drivers.devices.proxy.publishing import Publisher
from lxdnode.drivers.network import leases
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.drivers.network.published_ports import Publication
from lxdnode.drivers.oci.network import Interface, Interfaces, first
from lxdnode.node.instances.driver.device_setup import as_device_error
from lxdnode.node.instances.lxc.handle import ContainerHandle
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.networks import NETWORKS, find_bridge, ports_of
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

logger = structlog.get_logger(__name__)


class _Destination(msgspec.Struct, frozen=True):
    """The addresses of a NIC that the host can translate to, with the NIC's managed bridge or overlay."""

    addresses: tuple[str, ...] = ()
    bridge: str = ""
    overlay: int = 0


async def update(node: Node, overlays: Overlays, instance: Expanded, live: ContainerHandle) -> None:
    """Install or correct the forwarding rules for a container's proxy devices that have `keep_source`.

    Call this once the container's network is configured.

    Raises:
        DriverError: The rules of a device could not be installed.
    """
    for name, attached in list(live.attached_devices.items()):
        if attached.entry.get("type") != "proxy" or not kept_versions(attached.entry):
            continue
        publisher = Publisher(live.paths.devices, name)
        with as_device_error(name):
            destination = await trio.to_thread.run_sync(_destination, node.directory, node.store.view(), instance, live)
            wanted = await trio.to_thread.run_sync(_publication, instance.project, attached.entry, destination)
            if wanted is None:
                message = "published port hides its clients, because the first NIC is on no overlay or managed bridge"
                logger.warning(message, instance=instance.qualified_name, device=name)
            if wanted == await trio.to_thread.run_sync(publisher.installed):
                continue
            await trio.to_thread.run_sync(publisher.withdraw)
            if wanted is None:
                continue
            try:
                publication = await trio.to_thread.run_sync(publisher.reserve, wanted)
                await overlays.read_publications(publication.overlay)
                await trio.to_thread.run_sync(publisher.install, publication)
            finally:
                if not live.running.alive:  # Its devices may have been cleaned up before these files were written.
                    await trio.to_thread.run_sync(publisher.withdraw)


def _publication(project: str, device: Device, destination: _Destination) -> Publication | None:
    listen = parse(device["listen"])
    connect = parse(device["connect"])
    address = ip_address(listen[0].host or "::")
    versions = kept_versions(device) & ({4, 6} if address.is_unspecified else {address.version})
    targets = tuple(target for target in destination.addresses if ip_address(target).version in versions)
    if not targets:
        return None
    ports = {source.port: connect[index % len(connect)].port for index, source in enumerate(listen)}
    return Publication(
        project=project,
        protocol=listen[0].protocol,
        address="" if address.is_unspecified else str(address),
        ports=tuple(ports),
        targets=targets,
        target_ports=tuple(ports.values()),
        bridge=destination.bridge,
        overlay=destination.overlay,
    )


def _destination(state: Path, view: View, instance: Expanded, live: ContainerHandle) -> _Destination:
    """Return the NIC with the container's default route, through which the replies leave. Blocks."""
    interfaces = msgspec.json.decode(live.paths.interfaces.read_bytes(), type=Interfaces)
    for device, attached in live.attached_devices.items():
        for nic in (part for part in attached.parts if isinstance(part, Nic) and part.name == first(interfaces)):
            port = ports_of(view, instance.id).get(device)
            if port and (overlay := view.get(NETWORKS, port.network)):
                return _Destination(tuple(filter(None, (port.ipv4, port.ipv6))), overlay=overlay.number)
            if nic.type == "veth" and (record := find_bridge(view, nic.link)):
                bridge = Bridge(state, record.name, record.config_for(instance.record.member))
                return _Destination(_on_bridge(bridge, nic, attached.entry, interfaces[nic.name]), bridge=bridge.name)
    return _Destination()


def _on_bridge(bridge: Bridge, nic: Nic, device: Device, interface: Interface) -> tuple[str, ...]:
    """Return the addresses of a bridged NIC for which the host is the router. Blocks."""
    addresses = [str(ip_interface(address).ip) for address in interface.addresses]
    if interface.uses_dhcp:
        own = (lease.address for lease in leases.read(bridge.directory) if lease.hwaddr == nic.hwaddr.lower())
        addresses += [address for address in own if ":" not in address][:1]

    def is_routed(address: str) -> bool:
        family = f"ipv{ip_address(address).version}"
        is_closed = any(is_false(bridge.config.get(f"{family}.{key}")) for key in ("routing", "firewall"))
        return not (is_closed or device.get(f"{family}.gateway") or bridge.config.get(f"{family}.dhcp.gateway"))

    return tuple(filter(is_routed, addresses))
