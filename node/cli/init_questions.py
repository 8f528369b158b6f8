"""The questions of an interactive `lxd-node init`, in the order of `lxd init`. The answers form a preseed.

Without a terminal, the answers come from a script that was written for `lxd init`. Only the questions of `lxd init` are
asked then.
"""

import ipaddress
import socket
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import click
import yaml

from lxdnode.node.cli import installed_lxd, pool_source, storage_drivers
from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.cli.join import choose_disk, confirm_certificate, decode_token, fetch_certificate
from lxdnode.node.cli.output import echo
from lxdnode.node.cli.preseed import Preseed
from lxdnode.node.cli.storage_drivers import Driver
from lxdnode.node.settings.keys import HEALING_THRESHOLD, RECOMMENDED_HEALING_THRESHOLD, TRASH_RETENTION, with_port

DEFAULT_PORT = 8443
PREALLOCATED = {"source.preallocate": "true"}
OVERLAY = "overlay0"
TRASH_DAYS = 7

_Config = dict[str, str]


def ask(client: Client) -> Preseed:
    """Ask how to set up the server, and return the answers as a preseed.

    Raises:
        click.Abort: The user declined to join a cluster, or the input ended.
    """
    config: _Config = {}
    preseed: Preseed = {"config": config}
    is_terminal = sys.stdin.isatty()
    is_member = client.request("GET", "/1.0/cluster")["enabled"]
    if not is_member and click.confirm("Would you like to use clustering?", default=False):
        preseed["cluster"] = _ask_cluster(client, config)
    if "server_address" not in preseed.get("cluster", {}):  # A joining server gets everything else from its cluster.
        devices = _ask_storage(client, preseed)
        config |= _ask_maas()
        overlay_nic = _ask_overlay(client, preseed) if is_terminal or "cluster" in preseed else {}
        devices |= overlay_nic or _ask_network(client, preseed)
        preseed["profiles"] = [{"name": "default", "devices": devices}]
        if not is_member and "cluster" not in preseed:
            config |= _ask_https()
        if not click.confirm("Would you like stale cached images to be updated automatically?", default=True):
            config["images.auto_update_interval"] = "0"
        if is_terminal:
            config |= _ask_trash()
        if is_terminal and "cluster" in preseed:
            config |= _ask_failover()
    if click.confirm("Would you like a YAML preseed to be printed?", default=False):
        echo(yaml.safe_dump(preseed, sort_keys=False))
    return preseed


def _ask_cluster(client: Client, config: _Config) -> dict[str, Any]:
    """Return the preseed's cluster section. The settings of a cluster's first member are added to `config`."""
    address = click.prompt(
        "What IP address or DNS name should be used to reach this server?",
        default=outgoing_address(),
        value_proc=_member_address,
    )
    if click.confirm("Are you joining an existing cluster?", default=False):
        return {"enabled": True, "server_address": address} | _ask_join(client)
    name = _ask_member_name()
    config["core.https_address"] = address
    if click.confirm("Set up password authentication? New members can join with a token instead", default=False):
        config["core.trust_password"] = click.prompt("Trust password", hide_input=True, confirmation_prompt=True)
    return {"enabled": True, "server_name": name}


def _ask_member_name() -> str:
    return str(click.prompt("What name should identify this server in the cluster?", default=socket.gethostname()))


def _ask_join(client: Client) -> dict[str, Any]:
    section: dict[str, Any]
    if click.confirm('Do you have a join token from "lxd-node cluster add"?', default=True):
        section = {"cluster_token": click.prompt("Join token", value_proc=_join_token)}
    else:
        section = {"server_name": _ask_member_name()} | _ask_password()
    click.confirm("All existing data is lost when joining a cluster, continue?", default=False, abort=True)
    source = ""
    chosen = []
    if sys.stdin.isatty() and "cluster_token" in section:
        chosen = choose_disk(client, section["cluster_token"], [])
    if not chosen:
        source = _ask_optional("Source of the storage pools on this member (empty for a new directory or loop file)")
    member_config = [{"entity": "storage-pool", "name": "", "key": "source", "value": source}, *chosen]
    return section | {"member_config": member_config}


def _join_token(text: str) -> str:
    try:
        decode_token(text.strip())
    except ApiError as error:
        raise click.BadParameter(str(error)) from None
    return text.strip()


def _ask_password() -> _Config:
    target = with_port(click.prompt("IP address or DNS name of an existing cluster member (may include a port)"))
    certificate = fetch_certificate(target)
    confirm_certificate(certificate, None)
    password = click.prompt("Cluster trust password", hide_input=True)
    return {"cluster_address": target, "cluster_certificate": certificate, "cluster_password": password}


def outgoing_address() -> str | None:
    """Return the host's IPv4 address on its default route, or None if it has no such route."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        # Connecting a UDP socket selects a route and sends nothing.
        return None if probe.connect_ex(("198.51.100.1", 9)) else str(probe.getsockname()[0])


def _member_address(value: str) -> str:
    address = with_port(value)
    if address.rpartition(":")[0] in ("", "0.0.0.0", "[::]"):
        raise click.BadParameter("Other members cannot connect to a wildcard address")
    return address


def _ask_storage(client: Client, preseed: Preseed) -> dict[str, _Config]:
    """Add a storage pool to the preseed if the user wants one, and return the devices for the default profile."""
    existing = [pool["name"] for pool in client.request("GET", "/1.0/storage-pools?recursion=1")]
    if not click.confirm("Do you want to configure a new storage pool?", default=not existing):
        return {}
    name = click.prompt("Name of the new storage pool", default="default", value_proc=_unused_name(existing))
    drivers = storage_drivers.fetch(client)
    installed = click.Choice(sorted(driver["name"] for driver in drivers.values() if driver["installed"]))
    default = storage_drivers.recommended(drivers) or "dir"
    driver = click.prompt("Name of the storage backend to use", type=installed, default=default)
    config: _Config = {}
    if drivers[driver]["takes_disk"]:
        config = _ask_pool_source(name, drivers[driver], client)
    elif driver == "ceph":
        config = _ask_ceph()
    preseed["storage_pools"] = [{"name": name, "driver": driver, "config": config}]
    return {"root": {"type": "disk", "path": "/", "pool": name}}


def _ask_pool_source(name: str, driver: Driver, client: Client) -> _Config:
    if not click.confirm(f"Create a new {driver['name']} pool?", default=True):
        return {"source": click.prompt(f"Name of the existing {driver['existing_storage']}")}
    if sys.stdin.isatty():
        is_preallocated = driver["preallocates"]
        config = pool_source.ask(client, name, is_preallocated=is_preallocated)
        return config | (PREALLOCATED if is_preallocated else {})  # Beside a disk, it is for members that join.
    if click.confirm("Would you like to use an existing empty block device (a disk or partition)?", default=False):
        return {"source": click.prompt("Path to the existing block device", value_proc=pool_source.block_device)}
    return {"size": pool_source.ask_size(client.socket.parent)}


def _ask_ceph() -> _Config:
    is_new = click.confirm("Create a new OSD pool?", default=True)
    config = {"ceph.cluster_name": click.prompt("Name of the existing Ceph cluster", default="ceph")}
    if not is_new:
        return config | {"source": click.prompt("Name of the existing OSD pool")}
    config["ceph.osd.pool_name"] = click.prompt("Name of the OSD pool", default="lxd-node")
    config["ceph.osd.pg_num"] = str(click.prompt("Number of placement groups", type=click.IntRange(min=1), default=32))
    return config


def _ask_maas() -> _Config:
    if not click.confirm("Would you like to connect to a MAAS server?", default=False):
        return {}
    return {
        "maas.machine": click.prompt("What is the name of this host in MAAS?", default=socket.gethostname()),
        "maas.api.url": click.prompt("URL of your MAAS server (such as http://192.0.2.1:5240/MAAS)"),
        "maas.api.key": click.prompt("API key for your MAAS server"),
    }


def _ask_overlay(client: Client, preseed: Preseed) -> dict[str, _Config]:
    """Add an overlay to the preseed if the user wants one, and return the default profile's devices."""
    question = "Would you like to create an overlay network, on which instances keep their addresses on every member?"
    networks = {network["name"]: network["managed"] for network in client.request("GET", "/1.0/networks?recursion=1")}
    if not click.confirm(question, default="cluster" in preseed or not any(networks.values())):
        return {}
    name = click.prompt("What should the overlay be called?", default=OVERLAY, value_proc=_unused_name(networks))
    preseed["networks"] = [{"name": name, "type": "overlay", "config": _ask_subnet(4, "auto")}]
    return {"eth0": {"type": "nic", "network": name, "name": "eth0"}}


def _ask_network(client: Client, preseed: Preseed) -> dict[str, _Config]:
    """Add a bridge to the preseed if the user wants one, and return the devices for the default profile."""
    networks = {network["name"]: network for network in client.request("GET", "/1.0/networks?recursion=1")}
    has_bridge = any(network["managed"] for network in networks.values())
    if click.confirm("Would you like to create a new local network bridge?", default=not has_bridge):
        parent = click.prompt(
            "What should the new bridge be called?",
            default=installed_lxd.free_bridge_name(networks),
            value_proc=_unused_name(networks, installed_lxd.has_network),
        )
        has_ipv6 = Path("/proc/sys/net/ipv6").exists()
        config = _ask_subnet(4, "auto") | _ask_subnet(6, "auto" if has_ipv6 else "none")
        preseed["networks"] = [{"name": parent, "type": "bridge", "config": config}]
        nic = {"network": parent}
    elif click.confirm("Would you like to use an existing bridge or host interface?", default=False):
        choices = click.Choice([name for name, network in networks.items() if network["type"] != "loopback"])
        parent = click.prompt("Name of the existing bridge or host interface", type=choices)
        nictype = "bridged" if networks[parent]["type"] == "bridge" else "macvlan"
        nic = {"network": parent} if networks[parent]["managed"] else {"nictype": nictype, "parent": parent}
    else:
        return {}
    return {"eth0": {"type": "nic", **nic, "name": "eth0"}}


def _ask_subnet(version: int, default: str) -> _Config:
    def validate(value: str) -> str:
        try:
            if value in ("auto", "none") or ("/" in value and ipaddress.ip_interface(value).version == version):
                return value
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        raise click.BadParameter(f"Enter the gateway's IPv{version} address with its prefix length")

    question = f'What IPv{version} address should be used? (CIDR notation, "auto" or "none")'
    address = click.prompt(question, default=default, value_proc=validate)
    config = {f"ipv{version}.address": address}
    if address not in ("auto", "none"):  # An automatic subnet has NAT.
        has_nat = click.confirm(f"Would you like to NAT IPv{version} traffic on this network?", default=True)
        config[f"ipv{version}.nat"] = str(has_nat).lower()
    return config


def _ask_https() -> _Config:
    if not click.confirm("Would you like the server to be available over the network?", default=False):
        return {}
    host = click.prompt("Address to bind to (not including port)", default="all")
    port = click.prompt("Port to bind to", type=click.IntRange(1, 65535), default=DEFAULT_PORT)
    config = {"core.https_address": with_port("::" if host == "all" else host, port)}
    if password := _ask_optional("Trust password for new clients (empty for none)", is_secret=True):
        config["core.trust_password"] = password
    return config


def _ask_trash() -> _Config:
    if not click.confirm("Would you like to keep deleted instances and volumes in a trash?", default=True):
        return {}
    days = click.prompt("For how many days?", type=click.IntRange(1, 36500), default=TRASH_DAYS)
    return {TRASH_RETENTION: f"{days}d"}


def _ask_failover() -> _Config:
    question = "Would you like the instances that you protect to fail over, once the cluster has three members?"
    return {HEALING_THRESHOLD: RECOMMENDED_HEALING_THRESHOLD} if click.confirm(question, default=True) else {}


def _ask_optional(question: str, is_secret: bool = False) -> str:
    return str(
        click.prompt(question, default="", show_default=False, hide_input=is_secret, confirmation_prompt=is_secret)
    )


def _unused_name(used: Collection[str], is_reserved: Callable[[str], bool] = lambda _: False) -> Callable[[str], str]:
    def validate(name: str) -> str:
        if name in used or is_reserved(name):
            raise click.BadParameter(f'The name "{name}" is already in use on this host')
        return name

    return validate
