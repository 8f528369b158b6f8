"""Build the `environment` object of GET /1.0."""

import ipaddress
import os
import platform
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import psutil

from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.drivers.linux import kernel_features
from lxdnode.drivers.storage import registry
from lxdnode.node.members.db import is_clustered, name_of
from lxdnode.node.store.tables import View
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.node.version import LXD_VERSION, VERSION

_RUNTIMES = {CONTAINER: "lxc", VIRTUAL_MACHINE: "qemu"}


def _os_release() -> dict[str, str]:
    try:
        return platform.freedesktop_os_release()
    except OSError:
        return {}


def _supported_storage() -> list[dict[str, Any]]:
    return [
        {"Name": driver.name, "Version": driver.version, "Remote": driver.is_shared} for driver in registry.installed()
    ]


@dataclass
class HostInfo:
    """Host and process information that is collected once at daemon startup."""

    kernel: str = field(default_factory=platform.system)
    kernel_version: str = field(default_factory=platform.release)
    kernel_architecture: str = field(default_factory=platform.machine)
    architectures: list[str] = field(default_factory=host_architectures)
    kernel_features: dict[str, bool] = field(default_factory=kernel_features.detect)
    os_release: dict[str, str] = field(default_factory=_os_release)
    supported_storage: list[dict[str, Any]] = field(default_factory=_supported_storage)
    pid: int = field(default_factory=os.getpid)


def environment(
    view: View,
    member: int,
    facts: HostInfo,
    keypair: KeyPair,
    address: str,
    storage: Iterable[tuple[str, str]],
    runtimes: Mapping[str, str],
    lxc_features: Mapping[str, bool],
    excluded: str,
) -> dict[str, Any]:
    """Return the `environment` object of GET /1.0.

    Args:
        keypair: Key pair that the TLS listener presents.
        address: Value of core.https_address.
        storage: (driver, version) of each storage driver in use.
        runtimes: The version of liblxc or QEMU, for each instance type that this member can run.
        lxc_features: Whether liblxc has each optional feature.
        excluded: Why this server was excluded from its cluster, or "".
    """
    drivers = sorted(set(storage))
    clustered = is_clustered(view)
    return {
        "addresses": addresses_of(address),
        "architectures": facts.architectures,
        "certificate": keypair.certificate,
        "certificate_fingerprint": keypair.fingerprint,
        "driver": " | ".join(_RUNTIMES[instance_type] for instance_type in runtimes),
        "driver_version": " | ".join(runtimes.values()),
        "instance_types": list(runtimes),
        "firewall": "nftables",
        "kernel": facts.kernel,
        "kernel_architecture": facts.kernel_architecture,
        "kernel_features": _as_strings(facts.kernel_features),
        "kernel_version": facts.kernel_version,
        "lxc_features": _as_strings(lxc_features),
        "os_name": facts.os_release.get("NAME", ""),
        "os_version": facts.os_release.get("VERSION_ID", ""),
        "project": "default",
        "server": "lxd",
        "server_event_mode": "full-mesh",
        "server_pid": facts.pid,
        "server_version": LXD_VERSION,
        "lxd_node_version": VERSION,
        "lxd_node_excluded": excluded,
        "storage": " | ".join(name for name, _version in drivers),
        "storage_supported_drivers": facts.supported_storage,
        "storage_version": " | ".join(version for _name, version in drivers),
        "server_clustered": clustered,
        "server_name": name_of(view, member) if clustered else socket.gethostname(),
    }


def _as_strings(features: Mapping[str, bool]) -> dict[str, str]:
    return {name: "true" if is_present else "false" for name, is_present in features.items()}


def addresses_of(address: str) -> list[str]:
    """Expand a listen address into host:port strings for clients. A wildcard expands to all global addresses."""
    if not address:
        return []
    host, _colon, port = address.rpartition(":")
    host = host.strip("[]")
    if host not in ("", "0.0.0.0", "::"):
        return [address]
    families = (4,) if host == "0.0.0.0" else (4, 6)
    return [_joined(address, port) for address in global_addresses() if address.version in families]


def _joined(address: ipaddress.IPv4Address | ipaddress.IPv6Address, port: str) -> str:
    return f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"


def global_addresses() -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return this host's unicast IP addresses, excluding loopback and link-local ones."""
    addresses = []
    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                address = ipaddress.ip_address(entry.address.partition("%")[0])
                if not (address.is_loopback or address.is_link_local or address.is_multicast):
                    addresses.append(address)
    return addresses
