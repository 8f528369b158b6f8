"""The `lxd-node init` command, which sets up a new server interactively, with defaults, or from a preseed."""

import shutil
import sys
from dataclasses import dataclass, replace
from typing import Any

import click
import yaml

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli import init_questions, installed_lxd, pool_source, preseed, storage_drivers
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.init_questions import DEFAULT_PORT, OVERLAY, PREALLOCATED, TRASH_DAYS
from lxdnode.node.cli.output import echo, progress
from lxdnode.node.cli.storage_drivers import Drivers
from lxdnode.node.settings.keys import (
    HEALING_THRESHOLD,
    RECOMMENDED_HEALING_THRESHOLD,
    TRASH_RETENTION,
    is_wildcard,
    with_port,
)

_POOL = "default"


@dataclass(frozen=True)
class _AutoOptions:
    """The options of `init --auto` and `init --recommended`. None means that an option was not given."""

    network_address: str | None = None
    network_port: int | None = None
    trust_password: str | None = None
    storage_backend: str | None = None
    storage_create_device: str | None = None
    storage_create_loop: int | None = None
    storage_pool: str | None = None

    @property
    def creates_storage(self) -> bool:
        return bool(self.storage_create_device or self.storage_create_loop)

    def check(self, *, is_recommended: bool) -> None:
        """Raise click.UsageError, with LXD's text, if the options contradict each other."""
        backend = self.storage_backend or (None if is_recommended else "dir")
        if backend == "dir" and (self.creates_storage or self.storage_pool):
            raise click.UsageError(
                "None of --storage-pool, --storage-create-device or --storage-create-loop may be used with the 'dir' "
                "backend"
            )
        if self.storage_create_device and self.storage_create_loop:
            raise click.UsageError("Only one of --storage-create-device or --storage-create-loop can be specified")
        for option, value in (("--network-port", self.network_port), ("--trust-password", self.trust_password)):
            if value and not self.network_address:
                raise click.UsageError(f"{option} can't be used without --network-address")
        if self.network_port and not self.address.endswith(f":{self.network_port}"):
            raise click.UsageError("--network-address has a port that differs from --network-port")

    @property
    def address(self) -> str:
        """The value of core.https_address, or "" for none."""
        return with_port(self.network_address or "", self.network_port or DEFAULT_PORT)

    @property
    def config(self) -> dict[str, str]:
        """The server keys that the options set."""
        config = {"core.https_address": self.address, "core.trust_password": self.trust_password}
        return {key: value for key, value in config.items() if value}

    @property
    def pool(self) -> dict[str, Any]:
        """The storage pool as a preseed entry.

        With a new device or loop file, --storage-pool is the pool's name. Otherwise it is the pool's source.
        """
        size = f"{self.storage_create_loop}GB" if self.storage_create_loop else None
        source = self.storage_create_device if self.creates_storage else self.storage_pool
        return {
            "name": self.storage_pool if self.storage_pool and self.creates_storage else _POOL,
            "driver": self.storage_backend or "dir",
            "config": {key: value for key, value in (("size", size), ("source", source)) if value},
        }


@click.command()
@directory_option
@click.option(
    "--recommended",
    is_flag=True,
    help="Do not prompt: set up btrfs or ZFS, an overlay and the trash. The options of --auto apply too.",
)
@click.option("--cluster", "member", metavar="NAME", help="With --recommended: create a cluster, as its member NAME.")
@click.option("--auto", is_flag=True, help="Do not prompt: as LXD does, set up a dir pool and a bridge.")
@click.option("--minimal", is_flag=True, help="Like --auto, without further options.")
@click.option("--dump", is_flag=True, help="Print the current configuration as a preseed and change nothing.")
@click.option("--preseed", "from_yaml", is_flag=True, help="Read YAML in LXD's preseed format from standard input.")
@click.option(
    "--network-address", "--address", metavar="HOST", help="With --auto: address on which to serve the HTTPS API."
)
@click.option(
    "--network-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help=f"With --auto: port of the HTTPS API (default: {DEFAULT_PORT}).",
)
@click.option(
    "--trust-password", metavar="TEXT", help="With --auto: password that lets clients add their certificates."
)
@click.option(
    "--storage-backend", metavar="DRIVER", help="With --auto: the storage driver, such as btrfs or zfs (default: dir)."
)
@click.option("--storage-create-device", metavar="DEVICE", help="With --auto: create the pool on this block device.")
@click.option(
    "--storage-create-loop",
    type=click.IntRange(min=1),
    metavar="SIZE",
    help="With --auto: create the pool in a loop file of SIZE GB.",
)
@click.option(
    "--storage-pool",
    metavar="POOL",
    help="With --auto: existing storage to use, or the name of the pool on a new device or loop file.",
)
def init(
    *,
    directory: str | None,
    recommended: bool,
    member: str | None,
    auto: bool,
    minimal: bool,
    dump: bool,
    from_yaml: bool,
    **given: Any,
) -> None:
    """Set up a new server.

    Without options, the command asks about clustering, storage, networking and remote access. If you accept the default
    answers or use --recommended, the server can later become a cluster with failover. The defaults of --auto do not
    prepare the server for failover.

    A disk is formatted only if you name it and it is blank. If a step of the setup fails, the earlier steps are rolled
    back.
    """
    options = _AutoOptions(**given)
    flags = {"--dump": dump, "--minimal": minimal, "--auto": auto, "--preseed": from_yaml, "--recommended": recommended}
    modes = [flag for flag, is_given in flags.items() if is_given]
    if len(modes) > 1:
        raise click.UsageError(f"Can't use {modes[0]} and {modes[1]} together")
    if not (auto or recommended) and options != _AutoOptions():
        raise click.UsageError("Configuration flags require --auto or --recommended")
    if member is not None and not recommended:
        raise click.UsageError("--cluster requires --recommended")
    if member is not None:
        options = _with_cluster_address(options)
    options.check(is_recommended=recommended)
    client = Client(state_directory(directory))
    if dump:
        echo(yaml.safe_dump(preseed.dump(client), sort_keys=False), nl=False)
        return
    with progress("waiting for the daemon"):
        client.wait_ready(30)
    drivers = storage_drivers.fetch(client)
    if options.storage_backend and options.storage_backend not in drivers:
        raise click.UsageError(
            f"The requested backend '{options.storage_backend}' isn't supported by lxd-node init: "
            f"use one of {', '.join(sorted(drivers))}"
        )
    if from_yaml:
        document = _read()
    elif recommended:
        document = _recommended(client, _with_recommended_driver(options, drivers), member)
    else:
        document = _defaults(client, options) if auto or minimal else init_questions.ask(client)
    free = shutil.disk_usage(client.socket.parent).free
    with progress("setting up"):
        preseed.apply(client, document)
    if recommended:
        echo(_summary(document, free))
    # For a script, --auto is as silent as LXD's.
    if not from_yaml and (not (auto or minimal) or sys.stderr.isatty()):
        for note in limitations(document, drivers):
            echo(f"Note: {note}", err=True)
    if hint := installed_lxd.client_hint(client.socket):
        echo(hint, err=True)


def _defaults(client: Client, options: _AutoOptions) -> preseed.Preseed:
    """Return a preseed with a pool and a NAT bridge in the default profile, each only if the server has none yet."""
    devices: dict[str, dict[str, str]] = {}
    document: preseed.Preseed = {
        "config": options.config,
        "profiles": [{"name": "default", "devices": devices}],
    }
    if not client.request("GET", "/1.0/storage-pools"):
        document["storage_pools"] = [options.pool]
        devices["root"] = {"type": "disk", "path": "/", "pool": options.pool["name"]}
    elif options.storage_backend:  # The other storage options require this one.
        raise ApiError("Storage has already been configured. Add further pools with: lxd-node storage create")
    if bridge := _new_bridge(client):
        document["networks"] = [{"name": bridge, "type": "bridge", "config": {}}]
        devices["eth0"] = {"type": "nic", "network": bridge, "name": "eth0"}
    return document


def _with_cluster_address(options: _AutoOptions) -> _AutoOptions:
    """Fill in the address of a cluster's first member, or raise click.UsageError if the host offers none."""
    address = options.network_address or init_questions.outgoing_address()
    if not address or is_wildcard(with_port(address)):
        raise click.UsageError("Give the address at which the other members reach this server, with --address")
    return replace(options, network_address=address)


def _with_recommended_driver(options: _AutoOptions, drivers: Drivers) -> _AutoOptions:
    """Fill in a storage driver that supports replication, or raise click.UsageError if no such driver is available."""
    driver = options.storage_backend or storage_drivers.recommended(drivers)
    if driver is None:
        raise click.UsageError("--recommended needs the tools of btrfs or ZFS. Run: apt install btrfs-progs")
    if not drivers[driver]["replicated"]:
        raise click.UsageError(
            f'--recommended sets up btrfs or zfs. For {driver}, use --auto, or run "lxd-node init" without options'
        )
    return replace(options, storage_backend=driver)


def _recommended(client: Client, options: _AutoOptions, member: str | None) -> preseed.Preseed:
    """Return the preseed of the default answers to the questions. With a `member` name, it creates a cluster."""
    if client.request("GET", "/1.0/storage-pools") or client.request("GET", "/1.0/cluster")["enabled"]:
        raise ApiError(
            'This server is already set up. To add to its configuration, run "lxd-node init" without options'
        )
    pool = options.pool
    pool["config"] = (pool["config"] or {"size": pool_source.suggested_size(client.socket.parent)}) | PREALLOCATED
    config = options.config | {TRASH_RETENTION: f"{TRASH_DAYS}d"}
    devices = {
        "root": {"type": "disk", "path": "/", "pool": pool["name"]},
        "eth0": {"type": "nic", "network": OVERLAY, "name": "eth0"},
    }
    document: preseed.Preseed = {
        "config": config,
        "storage_pools": [pool],
        "networks": [{"name": OVERLAY, "type": "overlay"}],
        "profiles": [{"name": "default", "devices": devices}],
    }
    if member is not None:
        config[HEALING_THRESHOLD] = RECOMMENDED_HEALING_THRESHOLD
        document["cluster"] = {"enabled": True, "server_name": member}
    return document


def _summary(document: preseed.Preseed, free: int) -> str:
    """Describe what the preseed of --recommended has set up, since the user has seen no questions.

    Args:
        free: The bytes that were free in the state directory before the setup.
    """
    [pool] = document["storage_pools"]
    place = pool["config"].get("source") or f"a preallocated file of {pool['config']['size']}"
    lines = [f'Storage: the {pool["driver"]} pool "{pool["name"]}", in {place}']
    if "size" in pool["config"]:
        target = document["cluster"]["server_name"] if "cluster" in document else ""
        command = shell_command("lxd-node storage set", pool["name"], "size=SIZE", target=target)
        lines.append(f"         The disk had {free >> 30}GiB free. To grow the pool, run: {command}")
    lines += [
        f'Network: the overlay "{OVERLAY}". Reach its instances through a published port or a fixed address',
        f"Trash:   deleted instances and volumes are kept for {TRASH_DAYS} days",
    ]
    if "cluster" in document:
        address = document["config"]["core.https_address"]
        lines.append(
            f'Cluster: at {address}. Failover needs two more members: run "lxd-node cluster add NAME" for each'
        )
    return "\n".join(lines)


def limitations(document: preseed.Preseed, drivers: Drivers) -> list[str]:
    """Return notes on the parts of a new server's setup that are not ready for failover, such as a `dir` pool."""
    notes = []
    for pool in document.get("storage_pools", ()):
        driver = drivers[pool["driver"]]
        if not (driver["replicated"] or driver["shared"]):
            notes.append(
                f'the pool "{pool["name"]}" cannot be replicated. Instances on it cannot fail over, which needs btrfs, '
                "ZFS or Ceph"
            )
    for network in document.get("networks", ()):
        if network["type"] == "bridge":
            notes.append(
                f'an address on the bridge "{network["name"]}" does not follow its instance to another member. '
                "To avoid that, use an overlay: lxd-node network create NAME --type=overlay"
            )
    is_founder = "cluster" in document and "server_address" not in document["cluster"]
    if is_founder and HEALING_THRESHOLD not in document["config"]:
        command = f"lxd-node config set {HEALING_THRESHOLD}={RECOMMENDED_HEALING_THRESHOLD}"
        notes.append(f"failover is off. To switch it on, run: {command}")
    return notes


def _new_bridge(client: Client) -> str | None:
    """Return a name for a new bridge, or None if there is a managed network or the default profile has a NIC."""
    managed = {network["name"]: network["managed"] for network in client.request("GET", "/1.0/networks?recursion=1")}
    devices = client.request("GET", "/1.0/profiles/default")["devices"].values()
    if any(managed.values()) or any(device.get("type") == "nic" for device in devices):
        return None
    return installed_lxd.free_bridge_name(managed)


def _read() -> preseed.Preseed:
    try:
        document = yaml.safe_load(sys.stdin)
    except yaml.YAMLError as error:
        raise ApiError(f"the preseed is not valid YAML: {error}") from error
    if not isinstance(document, dict):
        raise ApiError("the preseed must be a map with config, networks, storage_pools, profiles or cluster")
    return document
