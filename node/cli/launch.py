"""The `lxd-node launch` command, which starts an application container much as `docker run --detach` does."""

import os
import re
import shlex
import time
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from typing import Any
from urllib.parse import quote, urlencode

import click

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli import application_spec, lxc, protect
from lxdnode.node.cli.application_spec import Devices, Port, Volume
from lxdnode.node.cli.arguments import parse_settings, project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.oci_images import image_source, wait_with_progress
from lxdnode.node.cli.output import echo, escape_unprintable

_PUBLISH = re.compile(
    r"(?:(?:\[(?P<ipv6>[^]]+)\]:|(?P<ipv4>[^:]*):)?(?P<host>[^:]*):)?(?P<port>[^:/]+)(?:/(?P<kind>.+))?"
)
_VOLUME_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_VOLUME_OPTIONS = {"ro", "rw", "nocopy", "z", "Z"}
"""The last two ask for SELinux labels, which no instance needs."""
_WATCH_TIME = 1.5
"""Seconds after its start within which a program counts as having exited at once."""
_POLL_INTERVAL = 0.1
_LAST_LINES = 20
_ADDRESS_HELP = "publish the ports on this fixed address, which must be an unused address of the members' subnet."


def parse_port(text: str) -> Port:
    """Parse `[ADDRESS:]HOST_PORT:PORT[/PROTOCOL]`, or raise ValueError. `application_spec` checks the parts."""
    match = _PUBLISH.fullmatch(text)
    if not match:
        raise ValueError(f'Write "{text}" as [ADDRESS:]HOST_PORT:PORT[/udp], with an IPv6 address in brackets')
    return Port(match["host"] or "", match["port"], match["kind"] or "tcp", match["ipv6"] or match["ipv4"] or "")


def parse_volume(text: str, pool: str) -> Volume:
    """Parse `NAME:PATH[:OPTIONS]`, or raise ValueError."""
    name, *rest = text.split(":")
    if len(rest) not in (1, 2):
        raise ValueError(f'Write the volume "{text}" as NAME:PATH, or NAME:PATH:ro')
    if not _VOLUME_NAME.fullmatch(name):
        raise ValueError(
            f'"{name}" is not a volume name. To mount a directory of the host, launch with --no-start, '
            "and then run: lxd-node config device add NAME data disk source=DIRECTORY path=PATH"
        )
    options = set(rest[1].split(",")) if rest[1:] else set()
    if not options <= _VOLUME_OPTIONS or {"ro", "rw"} <= options:
        raise ValueError(f'Invalid options in the volume "{text}". Use ro or rw, and nocopy')
    return Volume(pool, name, rest[0], read_only="ro" in options, copy="nocopy" not in options)


def parse_variables(texts: Iterable[str], own: Mapping[str, str]) -> dict[str, str]:
    """Parse `NAME=VALUE` arguments. A bare `NAME` takes its value from the environment `own`, or is left out."""
    variables = {}
    for text in texts:
        name, is_given, value = text.partition("=")
        if is_given or name in own:
            variables[name] = value if is_given else own[name]
    return variables


def base_devices(inherited: Devices, pool: str | None, network: str | None) -> tuple[Devices, str]:
    """Return the devices that replace the profiles' root disk and first NIC, and the pool of the root disk.

    Raises:
        ValueError: Neither `pool` nor the profiles name a pool.
    """
    roots = (name for name, device in inherited.items() if device["type"] == "disk" and device.get("path") == "/")
    root = next(roots, "root")
    devices: Devices = {}
    if pool:
        devices[root] = inherited.get(root, {}) | {"type": "disk", "path": "/", "pool": pool}
    if network:
        nic = min((name for name, device in inherited.items() if device["type"] == "nic"), default="eth0")
        devices[nic] = {"type": "nic", "network": network, "name": inherited.get(nic, {}).get("name", "eth0")}
    chosen = pool or inherited.get(root, {}).get("pool")
    if not chosen:
        raise ValueError("No profile has a root disk. Name a storage pool with --storage")
    return devices, chosen


@click.command()
@directory_option
@project_option
@click.option("-c", "--config", multiple=True, metavar="KEY=VALUE", help="A configuration key. Can be repeated.")
@click.option(
    "-p",
    "--profile",
    "profiles",
    multiple=True,
    help="A profile to use instead of the default profile. Can be repeated.",
)
@click.option(
    "--publish",
    multiple=True,
    metavar="[ADDRESS:]HOST_PORT:PORT[/udp]",
    help="Publish a port, or a range, on the member that runs the container. Can be repeated.",
)
@click.option(
    "-v",
    "--volume",
    "volumes",
    multiple=True,
    metavar="NAME:PATH[:ro]",
    help="Attach a custom volume of the container's pool, and create it if it is missing. Can be repeated.",
)
@click.option("-e", "--env", multiple=True, metavar="NAME[=VALUE]", help="An environment variable. Can be repeated.")
@click.option("--protect", "protects", is_flag=True, help='Set up failover and backups, as "lxd-node protect" does.')
@click.option("--address", metavar="ADDRESS", callback=protect.parse_address, help=f"With --protect: {_ADDRESS_HELP}")
@click.option("-s", "--storage", "--pool", "pool", help="The storage pool to use, instead of the profiles' pool.")
@click.option("-n", "--network", help="The managed network to use, instead of the profiles' network.")
@click.option("--target", help="The member to run the instance on, or @GROUP for any member of a group.")
@click.option("--no-start", is_flag=True, help="Only create the container, for example to add devices first.")
@click.argument("reference")
@click.argument("name")
@click.argument("arguments", nargs=-1)
def launch(
    *,
    directory: str | None,
    project: str,
    config: tuple[str, ...],
    profiles: tuple[str, ...],
    publish: tuple[str, ...],
    volumes: tuple[str, ...],
    env: tuple[str, ...],
    protects: bool,
    address: str,
    pool: str | None,
    network: str | None,
    target: str | None,
    no_start: bool,
    reference: str,
    name: str,
    arguments: tuple[str, ...],
) -> None:
    """Create and start the instance NAME from the image REFERENCE.

    \b
    An application container, from a Docker (OCI) registry:
      lxd-node launch nginx web --publish 8080:80
    A system container or a virtual machine, from an image server:
      lxd-node launch distros:debian/12 web --vm

    For an application container, write REFERENCE as for Docker, such as nginx or ghcr.io/owner/app:1. ARGUMENTS replace
    the image's CMD. Put -- before them if an argument begins with a hyphen. If a step fails, or the program fails at
    once, the container and its new volumes are deleted again.

    If REFERENCE begins with a remote from "lxd-node remote list", or is an alias or a fingerprint from "lxd-node image
    list", lxc launches the instance. The options are then those of "lxc launch --help", and --no-start. The options
    --publish, --volume, --env and --protect need an image from a registry.
    """
    if address and not protects:
        raise click.UsageError("--address needs --protect")
    body: dict[str, Any] = {"name": name, "source": image_source(reference), "profiles": profiles or None}
    body["config"] = parse_settings(config) | application_spec.config(parse_variables(env, os.environ))
    if arguments:
        body["config"]["oci.command"] = shlex.join(arguments)
    client = Client(state_directory(directory))
    launcher = _Launcher(client, project, name)
    try:
        devices, pool = base_devices(launcher.profile_devices(profiles), pool, network)
        mounts = [parse_volume(text, pool) for text in volumes]
        ports = list(map(parse_port, publish))
        application_spec.devices(ports)  # This also validates the ports that get no device.
        devices |= application_spec.devices((port for port in ports if not port.is_for(address)), mounts)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if launcher.is_name_taken():  # The server would notice that only after the download.
        raise lxc.name_is_taken(name)
    download = body["source"]["alias"]
    if download != reference and launcher.has_alias(reference):  # A stranger may own that name in the registry.
        options = {"--publish": publish, "--volume": volumes, "--env": env, "--protect": protects}
        later = "".join(
            f"\nInstead of {option}, then run: {lxc.command_instead_of(option, name)}"
            for option, value in options.items()
            if value
        )
        raise click.UsageError(
            f'"{reference}" is an alias from "lxd-node image list", but this command would download {download}. '
            f"If you want the download, write {download}. To use the alias, leave out --publish, --volume, --env, "
            f"--protect, --pool and the arguments, and name a remote with --remote{later}"
        )
    if protects:
        if problems := protect.failover_problems(client, project, [pool]):
            raise ApiError("\n  ".join([f"Cannot protect {name}:", *problems]))
        body["config"]["cluster.failover"] = "true"  # Only then may it attach a volume of a protected instance.
    forwarded = [
        {"protocol": port.protocol, "listen_port": port.host, "target_port": port.container}
        for port in dict.fromkeys(ports)
        if port.is_for(address)
    ]
    with launcher.undo:
        try:
            launcher.create(body, devices, mounts, target)
        except ApiError as error:
            if name != reference and ("/" in name or launcher.has_alias(name)):
                swapped = shell_command("lxd-node launch", name, reference)
                raise ApiError(f"{error}\nThe image comes before the name. Did you mean: {swapped}") from None
            raise
        outcome = f"Created {name}" if no_start else launcher.start()
        operation = protects and protect.begin(client, project, name, {"address": address, "ports": forwarded})
        launcher.undo.pop_all()
    report_change(outcome, project)
    if operation:
        protect.finish(client, project, operation)


class _Launcher:
    """The requests of one launch. `undo` deletes what they have created."""

    def __init__(self, client: Client, project: str, name: str) -> None:
        self._client = client
        self._project = project
        self._name = name
        self._path = f"instances/{quote(name, safe='')}"
        self._new_volumes: dict[str, str] = {}
        """The URLs of the volumes that this launch has created, by name."""
        self.undo = ExitStack()

    def _url(self, path: str, **query: str | None) -> str:
        given = {key: value for key, value in query.items() if value}
        return f"/1.0/{path}?{urlencode({'project': self._project, **given})}"

    def is_name_taken(self) -> bool:
        """Return whether the project has an instance of this name that the caller may see."""
        with suppress(ApiError):
            return bool(self._name) and self._client.exists(self._url(self._path))
        return False

    def has_alias(self, alias: str) -> bool:
        """Return whether the project has an image with this alias that the caller may see."""
        with suppress(ApiError):
            return self._client.exists(self._url(f"images/aliases/{quote(alias, safe='')}"))
        return False

    def profile_devices(self, profiles: tuple[str, ...]) -> Devices:
        """Return the devices of the named profiles, or of the default one."""
        devices: Devices = {}
        for profile in profiles or ("default",):
            devices |= self._client.request("GET", self._url(f"profiles/{quote(profile, safe='')}"))["devices"]
        return devices

    def create(self, body: Mapping[str, object], devices: Devices, mounts: list[Volume], target: str | None) -> None:
        """Create the instance, and then the missing volumes on the member that the cluster has chosen for it."""
        volumes = f"storage-pools/{quote(mounts[0].pool, safe='')}/volumes/custom" if mounts else ""
        present = self._client.request("GET", self._url(volumes, recursion="1")) if mounts else []
        missing = {mount.name for mount in mounts} - {volume["name"] for volume in present}
        later = application_spec.devices(mounts=(mount for mount in mounts if mount.name in missing))
        first = {name: device for name, device in devices.items() if name not in later}
        self._create_instance({**body, "devices": first}, target)
        if not missing:
            return
        location = self._client.request("GET", self._url(self._path))["location"]
        member = None if location == "none" else location
        for name in sorted(missing):
            self._client.request("POST", self._url(volumes, target=member), {"name": name})
            self._new_volumes[name] = self._url(f"{volumes}/{name}", target=member)
        self._client.request("PATCH", self._url(self._path), {"devices": later})

    def _create_instance(self, body: object, target: str | None) -> None:
        operation = self._client.start("POST", self._url("instances", target=target), body)
        try:
            wait_with_progress(self._client, operation)
        except KeyboardInterrupt:
            with suppress(ApiError):  # It may have been too late to cancel.
                self._client.wait(operation)
                self.undo.callback(self._delete)
            raise
        self.undo.callback(self._delete)

    def start(self) -> str:
        """Start the instance and return what to report, or raise ApiError if its program fails at once."""
        self._client.request("PUT", self._url(f"{self._path}/state"), {"action": "start"})
        status = self._early_exit_status()
        if status is None:
            return f"Launched {self._name}"
        text = self._client.fetch(self._url(f"{self._path}/console")).decode(errors="replace")
        lines = click.unstyle(text).replace("\r", "").expandtabs().splitlines()[-_LAST_LINES:]
        output = "".join(f"\n  {escape_unprintable(line)}" for line in lines)
        report = f"{self._name} exited at once with status {status}{', and was not kept' if status else ''}"
        report += output and f". Its last output:{output}"
        if status:
            raise ApiError(report)
        echo(report)  # A job that has succeeded keeps its results.
        return f"Created {self._name}"

    def _early_exit_status(self) -> int | None:
        """Return the exit status of a program that ends within a moment. This client cannot receive events."""
        deadline = time.monotonic() + _WATCH_TIME
        while True:
            state = self._client.request("GET", self._url(f"{self._path}/state"))
            status: int | None = state.get("exit_status", (state.get("failure") or {}).get("exit_status"))
            # The status of a stopped instance is recorded a little later.
            grace = 10 if state["status"] == "Stopped" else 0
            if status is not None or (time.monotonic() > deadline and not grace):
                return status
            if time.monotonic() > deadline + grace:
                raise ApiError(f"{self._name} stopped at once, without an exit status")
            time.sleep(_POLL_INTERVAL)

    def _delete(self) -> None:
        """Delete the instance and its new volumes. A failure is printed, so that it does not hide the first one."""
        with suppress(ApiError):  # It is usually stopped, but may be waiting for a restart.
            self._client.request("PUT", self._url(f"{self._path}/state"), {"action": "stop", "force": True})
        created = {("instance", self._name): self._url(self._path)}
        created |= {("volume", name): url for name, url in self._new_volumes.items()}
        for (kind, name), url in created.items():
            try:
                earlier = self._trash_entries(kind, name)
                self._client.request("DELETE", url)
                for id in self._trash_entries(kind, name) - earlier:  # It would count towards the project's limits.
                    self._client.request("DELETE", self._url(f"trash/{id}"))
            except ApiError as error:
                echo(f"Warning: cannot delete the new {kind} {name}: {error}. Delete the {kind} yourself", err=True)

    def _trash_entries(self, kind: str, name: str) -> set[str]:
        entries = self._client.request("GET", self._url("trash", recursion="1"))
        return {entry["id"] for entry in entries if (entry["type"], entry["name"]) == (kind, name)}
