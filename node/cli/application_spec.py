"""Translate Docker's ports, mounts and variables into devices and keys, for `lxd-node launch` and `compose`.

A port is published by a proxy device with `keep_source`. That works on every kind of network, needs no static address,
and follows the instance to another member. A restricted project needs `restricted.devices.proxy=allow` for it.
Rejected: `nat=true`, which overlays refuse, and a bridge's forward, which stays on its member.
"""

import hashlib
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from posixpath import normpath

Devices = dict[str, dict[str, str]]

_MAX_DEVICE_NAME = 27
"""Keeps the names readable in a table."""


@dataclass(frozen=True)
class Port:
    """A published port. `host` and `container` are each a port or a range, such as `80` or `8000-8009`.

    Attributes:
        address: The host's IP address, without brackets, or "" for all addresses of both IP versions.
        serves_ipv6: Whether the application is expected to listen on IPv6. If not, IPv6 clients are relayed to IPv4.
    """

    host: str
    container: str
    protocol: str = "tcp"
    address: str = ""
    serves_ipv6: bool = False

    def is_for(self, fixed_address: str) -> bool:
        """Return whether to publish the port on `fixed_address`, which is so unless the port names another address.

        If `fixed_address` is "", the result is False.
        """
        return bool(fixed_address) and self.address in ("", "0.0.0.0", "::", fixed_address)


@dataclass(frozen=True)
class Volume:
    """A mount of the custom volume `name`, or of its `subpath`, at `path`.

    With `copy`, an empty volume is filled with the files that the image has at `path`.
    """

    pool: str
    name: str
    path: str
    read_only: bool = False
    copy: bool = True
    subpath: str = ""


@dataclass(frozen=True)
class Tmpfs:
    """A tmpfs at `path`. `size` is in bytes, or 0 for the default. `mode` is octal, such as `1777`.

    Attributes:
        flags: Any of `noexec` and `nosuid`.
    """

    path: str
    size: int = 0
    mode: str = ""
    read_only: bool = False
    uid: str = ""
    gid: str = ""
    flags: tuple[str, ...] = ()


def devices(ports: Iterable[Port] = (), mounts: Iterable[Volume | Tmpfs] = ()) -> Devices:
    """Return the proxy devices for `ports` and the disk devices for `mounts`, by device name.

    The name of a device depends only on the published port, or on the path of the mount.

    Raises:
        ValueError: A port or path is invalid, or is given twice. The message is for the user.
    """
    result: Devices = {}
    for name, device in (*map(_proxy, ports), *map(_disk, mounts)):
        if result.setdefault(name, device) != device:
            raise ValueError(
                f"{device.get('listen') or device['path']} is used twice. "
                "Use each published port and each mount path only once"
            )
    return result


def config(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the instance configuration keys that set these environment variables."""
    keys = {f"environment.{name}": value for name, value in environment.items() if value}
    empty = sorted(name for name, value in environment.items() if not value)
    if empty:  # The API takes an empty value for the removal of a key.
        keys["oci.empty_variables"] = shlex.join(empty)
    return keys


def _proxy(port: Port) -> tuple[str, dict[str, str]]:
    if port.protocol not in ("tcp", "udp"):
        raise ValueError(f'Cannot publish a port with the protocol "{port.protocol}". Use tcp or udp')
    count = _count_ports(port.container)
    if port.host in ("", "0"):
        raise ValueError(
            f"Cannot publish port {port.container} on a random port. Write {port.container}:{port.container}"
        )
    if _count_ports(port.host) != count:
        raise ValueError(
            f"Cannot publish the ports {port.container} on {port.host}. Both ranges need the same number of ports"
        )
    address = ip_address(port.address or "0.0.0.0")
    if address.is_unspecified:  # Either wildcard covers both IP versions.
        address = ip_address("0.0.0.0")
    host = f"[{address}]" if address.version == 6 else str(address)
    name = f"{port.protocol}-{port.host}" + ("" if address.is_unspecified else f"-{_digest(host)}")
    # The wildcard stands for the application's address. PostgreSQL would ask a client from 127.0.0.1 for no password.
    connect = f"{port.protocol}:0.0.0.0:{port.container}"
    device = {"type": "proxy", "listen": f"{port.protocol}:{host}:{port.host}", "connect": connect}
    if not address.is_loopback and (address.version == 4 or (port.serves_ipv6 and not address.is_link_local)):
        device["keep_source"] = "ipv4,ipv6" if port.serves_ipv6 else "ipv4"
    return name, device


def _count_ports(text: str) -> int:
    match = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", text)
    if not match or not 0 < int(match[1]) <= int(match[2] or match[1]) < 65536:
        raise ValueError(f'Invalid port "{text}". Use a number from 1 to 65535, or a range such as 8000-8009')
    return int(match[2] or match[1]) - int(match[1]) + 1


def _disk(mount: Volume | Tmpfs) -> tuple[str, dict[str, str]]:
    path = normpath(f"/{mount.path.lstrip('/')}")
    if not mount.path.startswith("/") or path == "/":
        raise ValueError(f'Cannot mount at "{mount.path}". Use an absolute path other than /')
    device = {"type": "disk", "path": path, "readonly": "true" if mount.read_only else ""}
    if isinstance(mount, Tmpfs):
        device |= {"source": "tmpfs:", "size": str(mount.size or ""), "initial.mode": mount.mode}
        device |= {"initial.uid": mount.uid, "initial.gid": mount.gid, "raw.mount.options": ",".join(mount.flags)}
    else:
        # The prefix keeps a volume named like a type of volumes, such as `image`, apart from that type.
        source = f"custom/{mount.name}/{mount.subpath}" if mount.subpath else mount.name
        device |= {"pool": mount.pool, "source": source, "initial.copy": "" if mount.copy else "false"}
    label = re.sub(r"[^A-Za-z0-9]+", "-", path).strip("-")[-(_MAX_DEVICE_NAME - 7) :].lstrip("-") or "disk"
    return f"{label}-{_digest(path)}", {key: value for key, value in device.items() if value}


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:6]
