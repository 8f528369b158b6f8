"""Install and remove the host's rules for a proxy device with `keep_source`. All functions block.

The proxy process runs as well. It holds the port, so that the rules cannot take the port of another program.
"""

import hashlib
import threading
from pathlib import Path

import msgspec

from lxdnode.drivers.devices import nftables
from lxdnode.drivers.devices.device import escape_name
from lxdnode.drivers.devices.proxy import conntrack
from lxdnode.drivers.network import published_ports
from lxdnode.drivers.network.published_ports import Publication

_RESERVING = threading.Lock()


class Publisher:
    """The state files of one device in its instance's device directory. `cleanup.remove` undoes them too."""

    def __init__(self, directory: Path, device: str) -> None:
        name = escape_name(device)
        self._devices = directory.parent
        self._publication = directory / f"{published_ports.KIND}.{name}.ports"
        self._table = directory / f"{nftables.KIND}.{name}.published"
        self._flows = {version: directory / f"{conntrack.KIND}.{name}.ipv{version}" for version in (4, 6)}

    def installed(self) -> Publication | None:
        """Return the publication that is in effect, as it was passed to `reserve`."""
        saved = published_ports.read(self._publication) if self._table.exists() else None
        return saved and msgspec.structs.replace(saved, uplink_ports=())

    def reserve(self, wanted: Publication) -> Publication:
        """Choose a publication's uplink ports, and save it where the overlays find it. Raises DriverError."""
        with _RESERVING:
            publication = published_ports.with_uplink_ports(wanted, published_ports.read_all(self._devices))
            self._publication.write_bytes(msgspec.json.encode(publication))
        return publication

    def install(self, publication: Publication) -> None:
        """Load the host's rules of a reserved publication, or raise DriverError."""
        for version in publication.versions:
            target = publication.host_target(version)
            conntrack.record(self._flows[version], publication.protocol, publication.address, publication.ports, target)
        name = hashlib.sha256(bytes(self._table)).hexdigest()[:16]
        nftables.apply(self._table, f"inet lxd-node-proxy-{name}", published_ports.host_chains(publication))
        if publication.protocol == "udp":  # A client that kept sending during a restart would stay with the process.
            conntrack.delete_local("udp", publication.address, publication.ports)

    def withdraw(self) -> None:
        """Remove the publication with its rules and connections, if there is one, or raise DriverError."""
        self._publication.unlink(missing_ok=True)
        nftables.remove(self._table)
        for state_file in filter(Path.exists, self._flows.values()):
            conntrack.flush(state_file)
