"""The `lxd-node protect` command, which sets up failover, backups and a fixed address for an instance."""

import shlex
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from http import HTTPStatus
from ipaddress import ip_address
from typing import Any
from urllib.parse import parse_qs, quote, unquote, urlencode, urlsplit

import click

from lxdnode.drivers.config import is_true
from lxdnode.node.cli import protection, storage_drivers
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import escape_unprintable, format_time, progress
from lxdnode.node.cli.protection import FAILOVER

Json = Mapping[str, Any]

_SCHEDULE = "backups.schedule"
_RESTRICTION = "restricted.backups"
_SETTLE_TIME = 30.0
"""Seconds after the first replication within which an instance must be listed as protected."""
_POLL_INTERVAL = 0.25


def group_of(name: str, project: str, volumes: Iterable[Json]) -> list[str]:
    """Return `name`, and then the sorted instances of its project that share a volume with it or with each other.

    Args:
        volumes: The custom volumes that are local to a member, each with its `used_by`.
    """
    users = [{_instance_name(url, project) for url in volume["used_by"]} - {""} for volume in volumes]
    group = {name}
    while True:
        added = {other for names in users if names & group for other in names} - group
        if not added:
            return [name, *sorted(group - {name})]
        group |= added


def _instance_name(url: str, project: str) -> str:
    """Return the name of the instance of a project that a URL stands for, or ""."""
    parts = urlsplit(url)
    collection, _, name = parts.path.rpartition("/")
    is_own = parse_qs(parts.query).get("project", ["default"]) == [project]
    return unquote(name) if collection == "/1.0/instances" and is_own else ""


def costs(statuses: Sequence[Json], threshold: str) -> list[str]:
    """Describe the price of protection, given the failover status of each instance and the threshold."""
    lines = [f"A protected instance runs only with a quorum: it is killed after {threshold} seconds without one."]
    replicated = [status for status in statuses if status["standby"]]
    if replicated:
        interval = max(status["replica_interval"] or 0 for status in replicated)
        lines.append(f"The replica takes the same space again, on {replicated[0]['standby']}.")
        lines.append(f"It is updated every {interval} seconds, and a failover loses the writes since then.")
    return lines


def _unscheduled(coverage: Iterable[Json]) -> set[str]:
    """Return the names of the instances that have no backup schedule, or have opted out."""
    return {one["name"] for one in coverage if one["status"] == "Excluded" or not one["schedule"]}


def _move_commands(instance: Json, device: str, pool: str) -> list[str]:
    """Return the commands that bring the data of an instance's disk device into a pool."""
    disk = instance["expanded_devices"][device]
    if not disk.get("source"):
        return [f"lxc move {instance['name']} --storage {pool}"]
    volume = disk["source"].removeprefix("custom/").partition("/")[0]
    verb = "set" if device in instance["devices"] else "override"
    return [
        shlex.join(["lxc", "storage", "volume", "copy", f"{disk['pool']}/{volume}", f"{pool}/{volume}"]),
        shlex.join(["lxc", "config", "device", verb, instance["name"], device, f"pool={pool}"]),
    ]


def _attach_commands(instance: Json, nic: str, overlays: Sequence[str]) -> list[str]:
    """Return the commands that put an instance's NIC on the first overlay, or on a new one."""
    network = overlays[0] if overlays else "overlay0"
    commands = [] if overlays else [f"lxc network create {network} --type=overlay"]
    if nic in instance["devices"]:
        commands.append(shlex.join(["lxc", "config", "device", "remove", instance["name"], nic]))
    return [
        *commands,
        shlex.join(["lxc", "config", "device", "add", instance["name"], nic, "nic", f"network={network}"]),
    ]


def _parse_address(_context: click.Context, _parameter: click.Parameter, value: str | None) -> str:
    try:
        return str(ip_address(value)) if value else ""
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command()
@directory_option
@project_option
@click.option(
    "--address",
    metavar="ADDRESS",
    callback=_parse_address,
    help="An unused address of the members' subnet. All its ports lead to the instance, wherever that runs.",
)
@click.option("--no-backup", is_flag=True, help="Leave the backups as they are.")
@click.argument("name")
def protect(directory: str | None, project: str, address: str, no_backup: bool, name: str) -> None:
    """Set up failover and backups for the instance NAME.

    Instances that share a local volume with it are protected too. Without a schedule, they get daily backups. The
    command waits for the first replica and the first backup, and can be repeated.

    If a prerequisite is missing, nothing is changed, and each is named with its command.
    """
    protector = _Protector(Client(state_directory(directory)), project, name)
    problems = protector.failover_problems()
    problems += [] if no_backup else protector.backup_problems()
    problems += protector.choose_forward(address) if address else []
    protection.require(name, problems)
    others = list(protector.instances)[1:]
    if others:
        click.echo(f"{name} shares volumes with {', '.join(others)}. They fail over together, so all are protected")
    protector.configure(has_backups=not no_backup)
    try:
        statuses = protector.wait_for_failover()
        backups = [] if no_backup else protector.back_up()
    except ApiError as error:
        raise ApiError(f"{error}\nThe settings are kept. Once that is solved, repeat the command") from error
    report_change(f"Protected {', '.join(protector.instances)}", project)
    for line in protector.report(statuses, backups):
        click.echo(escape_unprintable(line))


class _Protector:
    """The requests of one `protect`. `instances` has the group as the API shows it, by name, the named one first."""

    def __init__(self, client: Client, project: str, name: str) -> None:
        self._client = client
        self._project = project
        self._name = name
        self._option = f" --project {shlex.quote(project)}"  # The current project of lxc may be another.
        self._pools = {pool["name"]: pool for pool in self._get("storage-pools", recursion="1")}
        self._drivers = storage_drivers.fetch(client)
        self._shared_pools = {name for name, pool in self._pools.items() if self._drivers[pool["driver"]]["shared"]}
        volumes = self._get("storage-volumes", "custom", recursion="1")
        local = (volume for volume in volumes if volume["pool"] not in self._shared_pools)
        self.instances = {one: self._get("instances", one) for one in group_of(name, project, local)}
        self._forward: dict[str, Any] = {}
        self._network = ""

    def _url(self, *path: str, **query: str) -> str:
        parameters = urlencode({"project": self._project, **query})
        return f"/1.0/{'/'.join(quote(part, safe='') for part in path)}?{parameters}"

    def _get(self, *path: str, **query: str) -> Any:
        return self._client.request("GET", self._url(*path, **query))

    def failover_problems(self) -> list[str]:
        """Return what the cluster and the pools lack for failover."""
        problems = protection.cluster_problems(self._client)
        suitable = (name for name, pool in self._pools.items() if not protection.pool_problems(pool, self._drivers))
        fit = next(suitable, "")
        if not fit:
            problems.append("no storage pool can be replicated. Run: lxc storage create POOL btrfs")
        suggested: list[str] = []  # A shared volume is copied only once.
        for name, instance in self.instances.items():
            for device, disk in instance["expanded_devices"].items():
                if disk.get("pool") in self._pools:
                    commands = [one for one in _move_commands(instance, device, fit or "POOL") if one not in suggested]
                    suggested += commands
                    remedy = self._remedy(" and ".join(self.instances) if disk.get("source") else name, commands)
                    problems += protection.pool_problems(self._pools[disk["pool"]], self._drivers, remedy)
        return problems

    def _remedy(self, names: str, commands: Iterable[str]) -> str:
        """Return the advice to run `lxc` commands that need stopped instances."""
        return f"With {names} stopped, run: {' && '.join(command + self._option for command in commands)}"

    def _coverage(self) -> list[Json]:
        """Return the state of each instance's backups on each target."""
        subjects = self._get("backup-status")["subjects"]
        return [one for one in subjects if one["kind"] == "instance" and one["name"] in self.instances]

    def backup_problems(self) -> list[str]:
        """Return what the cluster and the project lack for backups."""
        coverage = self._coverage()
        problems = []
        if not all(one["target"] for one in coverage):
            problems.append("there is no backup target. Run: lxd-node backup target add NAME LOCATION")
        if _unscheduled(coverage):
            config = self._get("projects", self._project)["config"]
            if is_true(config.get("restricted")) and config.get(_RESTRICTION) != "allow":
                command = f"lxc project set {self._project} {_RESTRICTION}=allow"
                problems.append(f"the project allows no backup schedule. As an administrator, run: {command}")
        return [f"{problem}, or use --no-backup" for problem in problems]

    def choose_forward(self, address: str) -> list[str]:
        """Find the overlay and the instance's address to which an external address leads, or return why not."""
        overlays = [one["name"] for one in self._get("networks", recursion="1") if one["type"] == "overlay"]
        devices = self.instances[self._name]["expanded_devices"]
        nics = {name: device.get("network") for name, device in sorted(devices.items()) if device["type"] == "nic"}
        networks = [network for network in nics.values() if network in overlays]
        if not networks:
            commands = _attach_commands(self.instances[self._name], min(nics, default="eth0"), overlays)
            return [f"a fixed address needs a NIC on an overlay. {self._remedy(self._name, commands)}"]
        self._network = networks[0]  # The first NIC usually has the default route, which the replies need.
        own = protection.overlay_addresses(self._client, self._project, self._network).get(self._name, [])
        target = protection.forward_target(address, own)
        if not target:
            version = ip_address(address).version
            command = f"lxc network set {self._network} ipv{version}.address=auto{self._option}"
            return [f'{self._name} has no IPv{version} address on the overlay "{self._network}". Run: {command}']
        self._forward = {
            "listen_address": address,
            "description": self._name,
            "config": {"target_instance": self._name},
        }
        if not self._client.exists(self._forward_url):
            return []
        if self._client.request("GET", self._forward_url)["config"].get("target_instance") == self._name:
            return []
        command = f"lxc network forward delete {self._network} {address}{self._option}"
        return [f"{address} already leads elsewhere. Choose another address, or run: {command}"]

    @property
    def _forward_url(self) -> str:
        return self._url("networks", self._network, "forwards", self._forward["listen_address"])

    def configure(self, *, has_backups: bool) -> None:
        """Set the instances' keys and create the forward. If the daemon refuses a step, undo the earlier ones."""
        unscheduled = _unscheduled(self._coverage() if has_backups else [])
        with ExitStack() as undo:
            for name, instance in self.instances.items():
                keys = {FAILOVER: "true"} | ({_SCHEDULE: "@daily"} if name in unscheduled else {})
                url = self._url("instances", name)
                self._client.request("PATCH", url, {"config": keys})
                undo.callback(self._revert, url, {key: instance["config"].get(key, "") for key in keys})
            if self._forward and not self._client.exists(self._forward_url):
                self._client.request("POST", self._url("networks", self._network, "forwards"), self._forward)
            undo.pop_all()

    def _revert(self, url: str, keys: Mapping[str, str]) -> None:
        """Restore an instance's keys. A failure is printed, so that it does not hide the first one."""
        try:
            self._client.request("PATCH", url, {"config": keys})
        except ApiError as error:
            click.echo(f"Warning: cannot restore {' and '.join(keys)} of {url}: {error}", err=True)

    def wait_for_failover(self) -> list[Json]:
        """Replicate the instances, and return their failover status once they would fail over."""
        statuses = []
        for name, instance in self.instances.items():
            pools = self._pools.keys() & {device.get("pool") for device in instance["expanded_devices"].values()}
            with progress(f"replicating {name}"):
                if pools - self._shared_pools:
                    self._client.request("POST", self._url("instances", name, "replica"))
                statuses.append(self._settled_status(name))
        return statuses

    def _settled_status(self, name: str) -> Json:
        deadline = time.monotonic() + _SETTLE_TIME
        while True:  # This client cannot receive events.
            status: Json = self._get("instances", name, "state")["failover"]
            if status["status"] == "Protected":
                return status
            if time.monotonic() > deadline:
                raise ApiError(f"{name} is {status['status'].lower()}: {status['message']}")
            time.sleep(_POLL_INTERVAL)

    def back_up(self) -> list[Json]:
        """Back up the instances that lack a good backup, and return the state of all on each target.

        If the client may not start a backup, the state can be `Pending`: the schedule makes the first one.
        """
        accepted = {"OK"}
        for name in self.instances:
            # The backup of one instance can cover others of its group.
            if any(one["name"] == name and one["status"] != "OK" for one in self._coverage()):
                try:
                    with progress(f"backing up {name}"):
                        self._client.request("POST", self._url("offsite-backups"), {"kind": "instance", "name": name})
                except ApiError as error:
                    if error.code != HTTPStatus.FORBIDDEN:
                        raise
                    accepted.add("Pending")
        coverage = self._coverage()
        for one in coverage:
            if one["status"] not in accepted or (one["status"] != "OK" and not one["next_backup_at"]):
                raise ApiError(f"The backups of {one['name']} on {one['target']} are not in order: {one['message']}")
        return coverage

    def report(self, statuses: Sequence[Json], backups: Sequence[Json]) -> list[str]:
        """Describe what has been set up, and what that costs."""
        first = statuses[0]
        lines = [f"  Failover: from {first['location']} to {first['standby'] or 'any other member'}"]
        if self._forward:
            target = self._forward["config"]["target_instance"]
            lines.append(f"  Address:  {self._forward['listen_address']}, with all ports forwarded to {target}")
        lines += dict.fromkeys(f"  Backups:  {one['schedule']} to {one['target']}" for one in backups)
        lines += dict.fromkeys(
            f"  You may not start a backup, so {one['name']} has to wait until {format_time(one['next_backup_at'])}"
            for one in backups
            if one["status"] != "OK"
        )
        lines += dict.fromkeys(f"  Not in any backup: {data}" for one in backups for data in one["uncovered"])
        with suppress(ApiError):  # Only administrators see these addresses.
            for one in self._client.request("GET", "/1.0/cluster/failover"):
                if one["project"] == self._project and one["name"] in self.instances:
                    lines += [f"  Does not follow {one['name']}: {phrase}" for phrase in one["bound_addresses"] or ()]
        threshold = self._client.request("GET", "/1.0")["config"]["cluster.healing_threshold"]
        return [*lines, "What it costs:", *(f"  {line}" for line in costs(statuses, threshold))]
