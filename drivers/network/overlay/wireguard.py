"""The WireGuard interface that carries the tunnels of all overlays if they are encrypted.

It is the only interface in a namespace that also has the tunnels' socket, while its own socket stays on the host. The
tunnels can therefore neither send nor receive plain text, whatever happens to the host's routes and firewall.
"""

import os
import shutil
from base64 import b64encode
from contextlib import suppress
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.namespace import HOST, OVERLAYS, Namespace
from lxdnode.drivers.network.overlay.spec import Mesh

_KEY_BYTES = 32


def require_tools() -> None:
    """Raise `InvalidSetting` unless the `wg` command is installed."""
    if shutil.which("wg") is None:
        raise InvalidSetting("Encrypted overlays require WireGuard. Install the package wireguard-tools on all members")


class WireGuard:
    """This host's WireGuard interface and key pair, in the state directory `state`."""

    def __init__(self, state: Path) -> None:
        self._directory = state / OVERLAYS / "wireguard"
        self.namespace = Namespace(self._directory / "netns")
        self._applied: Mesh | None = None

    def public_key(self) -> str:
        """Return the public key in base64, after generating the pair if there is none. Blocks."""
        key = X25519PrivateKey.from_private_bytes(self._private_key()).public_key()
        return b64encode(key.public_bytes(Encoding.Raw, PublicFormat.Raw)).decode()

    def _private_key(self) -> bytes:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        path = self._directory / "private.key"
        if not path.exists() or path.stat().st_size != _KEY_BYTES:
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb", 0) as file:
                file.write(os.urandom(_KEY_BYTES))
                os.fsync(file.fileno())
        return path.read_bytes()

    async def ensure(self, mesh: Mesh) -> None:
        """Create or update the interface without interrupting its sessions. Raises `DriverError` or `OSError`."""
        if mesh == self._applied:
            return
        self._applied = None
        require_tools()
        configuration = await HOST.call(self._configuration, mesh)
        if not self.namespace.exists:
            await HOST.call(self.namespace.create)
        interface = await self._find()
        name = interface.name if interface else await self._create()
        await self.namespace.run("wg", "syncconf", name, "/dev/stdin", stdin=configuration.encode())
        address = f"address replace {layout.member_interface(mesh.member, 4)} dev {name}"
        await self.namespace.batch("ip", [address, f"link set {name} mtu {mesh.vxlan_mtu} up"])
        self._applied = mesh

    async def check(self) -> bool:
        """Return whether the interface is intact or unused. If not, the next `ensure` repairs it."""
        if self._applied is None or ((link := await self._find()) and link.state == "up" and link.addresses):
            return True
        self._applied = None
        return False

    async def stop(self) -> None:
        """Delete the interface and its namespace if they exist, and keep the key pair."""
        self._applied = None
        if interface := await self._find():
            await self.namespace.run("ip", "link", "del", interface.name)
        if self.namespace.exists:
            await HOST.call(self.namespace.delete)

    async def _find(self) -> netlink.Interface | None:
        present = await self.namespace.call(netlink.host_interfaces) if self.namespace.exists else {}
        return next((link for name, link in present.items() if name.startswith(layout.HOST_PREFIX)), None)

    async def _create(self) -> str:
        """Create the interface and return its name. Like wg-quick, this falls back to wireguard-go."""
        name = f"{layout.HOST_PREFIX}w{os.urandom(4).hex()}"  # It also names the control socket of wireguard-go.
        with suppress(DriverError):
            await HOST.run("ip", "link", "add", name, "netns", str(self.namespace.path), "type", "wireguard")
            return name
        if shutil.which("wireguard-go") is None:
            raise InvalidSetting("This kernel has no WireGuard. Run modprobe wireguard, or install wireguard-go")
        await run("wireguard-go", name, is_service=True)
        await HOST.run("wg", "show", name)  # Waits until the process no longer needs to find its interface.
        await HOST.run("ip", "link", "set", name, "netns", str(self.namespace.path))
        return name

    def _configuration(self, mesh: Mesh) -> str:
        key = b64encode(self._private_key()).decode()
        lines = ["[Interface]", f"PrivateKey = {key}", f"ListenPort = {layout.WIREGUARD_PORT}"]
        for member in mesh.peers:
            peer = mesh.endpoints[member]
            host = f"[{peer.address}]" if peer.version == 6 else peer.address
            lines += ["[Peer]", f"PublicKey = {peer.public_key}", f"Endpoint = {host}:{layout.WIREGUARD_PORT}"]
            lines.append(f"AllowedIPs = {mesh.vxlan_address(member)}/32")
        return "\n".join([*lines, ""])
