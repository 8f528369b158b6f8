"""The wanted state of a stack, the existing objects of a project, and the names and keys that connect the two.

Most constants are the names of configuration keys, in which `compose` stores its state on instances and volumes.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from lxdnode.drivers.config import is_true
from lxdnode.drivers.suggestions import quote_word
from lxdnode.node.cli.application_spec import Devices
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose.edits import Comparison
from lxdnode.node.cli.compose.local_files import Content

Json = dict[str, Any]

STACK = "stack.name"
"""The key that makes an instance or a network part of a stack. The daemon itself interprets this key."""
SERVICE = "user.compose.service"
"""The key that names the service of an instance, or of a volume that only one service can have."""
IMAGE = "user.compose.image"
"""The key with the image reference that an instance was created from, or last updated to."""
PULLED = "user.compose.pulled"
"""The key with the fingerprint of a different image that a pull has found for the service."""
DEPENDS_ON = "user.compose.depends_on"
"""The key with a service's `Dependency` entries as JSON, so that `start` and `restart` need no Compose file."""
UNFINISHED = "security.protection.start"
"""The key with which the daemon keeps a new instance from starting until its volumes are attached."""
KEYS = "user.compose.keys"
DEVICES = "user.compose.devices"
"""KEYS and DEVICES list, as JSON, the keys and devices that come from the Compose file.

An instance's other keys and devices were added by the user, and are kept.
"""
PENDING = "user.compose.pending"
"""The configuration key that marks a service which has not yet run with its latest changes.

On a job, the key means that the job has not completed since it was changed, so its exit status may be out of date.
Any other service has the key if it has not been restarted since files that it mounts were edited.
"""
GRACE = "user.compose.stop_grace_period"
"""The key with the seconds that a service gets to stop before it is killed."""
ADDRESS = "user.compose.address"
"""The key with the fixed address of an instance's ports. Unlike the network forward, the key is backed up."""
RESUME = "user.compose.resume"
"""The volume key in which `down` saves the stack's protection and fixed address, for the next `up`.

The value is a `Resumption` as JSON. It is stored on volumes, because only volumes outlast `down`.
"""
MOUNTS = "user.compose.mounts"
"""The key on the volumes that `down` keeps, with a JSON list of the (service, path) at which they were mounted."""
COPY = "user.compose.copy"
"""The key that marks a volume as a read-only copy of local files, which holds no data of its own."""
SOURCE = "user.compose.source"
"""The key with the path that a writable bind mount's volume was copied from, relative to the Compose file."""
ORIGINAL = "user.compose.original"
"""The key with the absolute path that a writable bind mount's volume was copied from.

The files at that path count as out of date from then on, even if the Compose file moves to another directory.
"""
BOUND = "user.compose.bound"
"""The key with a path from `up --bind`, relative to the directory of the Compose file.

The key is set on an empty volume, because only volumes outlast `down`.
"""
OUTSIDE = "user.compose.outside"
"""The instance key that lists, as JSON, the paths outside of the project's directory that a service uses.

`up` asks the user for confirmation only about paths that are not in this list yet.
"""

_REFERENCE = "oci.reference"
INACTIVE = "x-inactive-services"
"""The key under which a loaded document has the names of the services of inactive profiles."""


class Refused(ApiError):
    """The stack cannot be brought up. The error lists all reasons at once."""

    def __init__(self, problems: list[str]) -> None:
        self.problems = list(dict.fromkeys(problems))
        super().__init__("Cannot bring up the stack:" + "".join(f"\n  {problem}" for problem in self.problems))


class Resumption(NamedTuple):
    """Whether a stack was protected before `compose down`, and its fixed address or "". The next `up` restores both."""

    is_protected: bool = False
    address: str = ""

    @property
    def options(self) -> str:
        """The options of `up` that give a stack this protection and this address."""
        address = f"--address {quote_word(self.address)}"
        return " ".join(["--protect"] * self.is_protected + [address] * bool(self.address))


@dataclass(frozen=True)
class Owner:
    """The identity of a stack: its name and its project. It decides which objects belong to the stack."""

    stack: str
    project: str = "default"

    @property
    def domain(self) -> str:
        """The DNS domain for the stack's services, if they are on a network that belongs to another project.

        On such a network, a service may have DNS aliases only within this domain.
        """
        return f"{self.stack}.{self.project}.internal"

    def keys(self, name: str) -> dict[str, str]:
        """Return the keys that mark the object `name` as belonging to the stack.

        A copy of the object has another name, and therefore does not belong to the stack.
        """
        return {"user.compose.stack": self.stack, "user.compose.project": self.project, "user.compose.name": name}

    def owns(self, found: Json) -> bool:
        """Return whether an instance, volume, network or forward of the API belongs to the stack."""
        config: dict[str, str] = found["config"]
        return self.keys(found.get("listen_address") or found["name"]).items() <= config.items()

    def instance_name(self, service: str) -> str:
        """Return the name of a service's instance."""
        return re.sub("[_.]", "-", f"{self.stack}-{service}")

    def network_name(self, network: str) -> str:
        """Return the API's name for a network of the Compose file. That name can have only 15 characters."""
        return f"{self.stack[:8]}-{digest(self.stack, network)}"


def digest(*parts: str) -> str:
    """Return a hash of `parts` with six characters, which makes a name unique."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:6]


@dataclass(frozen=True, kw_only=True)
class ProjectObjects:
    """The existing objects of a project, whether or not they belong to the stack. Objects have the API's form.

    Attributes:
        project: The project's configuration.
        profile: The devices of the project's default profile.
        pool: The pool of that profile's root disk.
        failover_problems: What the cluster and the pool lack to protect the stack, each with its remedy. It is empty if
            the stack is protected already.
        member: The cluster member that the client runs on, or "" on a standalone server.
        api_ports: The TCP ports on which the server's own API listens.
        instances: The instances by name. The stack's instances include their `state`.
        forwards: The forwards of the stack's networks, each with the name of its `network`.
        addresses: The addresses on overlays, by (network, instance).
        images: The images that were pulled from a registry, newest first.
    """

    project: Mapping[str, str] = field(default_factory=dict)
    profile: Devices = field(default_factory=dict)
    pool: Json = field(default_factory=dict)
    failover_problems: tuple[str, ...] = ()
    member: str = ""
    api_ports: frozenset[str] = frozenset()
    instances: Mapping[str, Json] = field(default_factory=dict)
    volumes: Mapping[str, Json] = field(default_factory=dict)
    networks: Mapping[str, Json] = field(default_factory=dict)
    forwards: tuple[Json, ...] = ()
    addresses: Mapping[tuple[str, str], list[str]] = field(default_factory=dict)
    images: tuple[Json, ...] = ()

    def blocks(self, restriction: str) -> bool:
        """Return whether the project is restricted, and does not allow something such as `devices.disk`."""
        return is_true(self.project.get("restricted")) and self.project.get(f"restricted.{restriction}") != "allow"

    def image_for(self, instance: str, reference: str) -> Json | None:
        """Return the local image that the named instance should get for an image reference, or None."""
        config = self.instances.get(instance, {}).get("config", {})
        preferred = config.get(PULLED) or config.get("volatile.base_image")
        images = [image for image in self.images if image["properties"].get(_REFERENCE) == reference]
        # The newest may be wrong: a tag can return to an older image, and a cached one is updated without being asked.
        return min(images, key=lambda image: image["fingerprint"] != preferred, default=None)

    def is_outdated(self, instance: str, reference: str) -> bool:
        """Return whether an instance exists, and has another image than its service now names or has pulled."""
        if instance not in self.instances:
            return False
        config = self.instances[instance]["config"]
        if config.get(IMAGE) != reference:
            return True
        image = self.image_for(instance, reference)
        is_pulled = image is not None and image["fingerprint"] == config.get(PULLED)
        return is_pulled and config[PULLED] != config["volatile.base_image"]


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of `up`.

    Attributes:
        directory: The directory of the Compose file.
        address: The stack's fixed address, or "".
        is_remote: The command does not run on the member, and so sees other files than the member does.
        inputs: The real paths of the files outside of `directory` that were read with the Compose file.
        bind: The real paths that are to be mounted directly from now on, instead of being copied.
        no_bind: The real paths that are to be copied again.
        keep: The real paths whose copies take precedence over the local files.
    """

    owner: Owner
    directory: str
    protect: bool = False
    address: str = ""
    volume_size: str = ""
    is_remote: bool = False
    inputs: tuple[str, ...] = ()
    bind: tuple[str, ...] = ()
    no_bind: tuple[str, ...] = ()
    keep: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Volume:
    """A custom volume, which is created empty or with `content`.

    An existing writable copy has a `comparison` if the local files have changed since they were last copied.
    `overwritten` has the directories that --overwrite-copy replaces: their names for messages, by path in the copy.
    """

    name: str
    pool: str
    config: dict[str, str]
    content: Content | None = None
    comparison: Comparison | None = None
    overwritten: dict[str, str] = field(default_factory=dict)


class Dependency(NamedTuple):
    """An entry of a service's `depends_on`. With `restart`, the service is restarted when its dependency is."""

    condition: str = "service_started"
    restart: bool = False


def is_awaited_job(service: str, dependencies: Iterable[Mapping[str, Dependency]]) -> bool:
    """Return whether any service waits for the completion of `service`, given the dependencies of each."""
    return any(after.get(service, Dependency()).condition == "service_completed_successfully" for after in dependencies)


@dataclass(frozen=True, kw_only=True)
class Service:
    """A service and its instance.

    Attributes:
        after: The services that this service depends on, by name.
        is_job: Another service waits for this service to complete.
        volumes: The names of the volumes that the service mounts, including external volumes.
        uses_host: The service mounts a path of the client's host, which ties the whole stack to that member.
        is_one_off: The instance is the temporary container of `compose run`.
        stays_stopped: The instance is created, but not started, and its ports are not published.
    """

    name: str
    instance: str
    image: str = ""
    config: dict[str, str] = field(default_factory=dict)
    devices: Devices = field(default_factory=dict)
    after: dict[str, Dependency] = field(default_factory=dict)
    is_job: bool = False
    always_pulls: bool = False
    volumes: tuple[str, ...] = ()
    uses_host: bool = False
    is_one_off: bool = False
    stays_stopped: bool = False


@dataclass(frozen=True, kw_only=True)
class Stack:
    """The wanted state of a stack, as translated from its Compose file.

    Attributes:
        services: The services, each after its dependencies.
        networks: The configuration of each overlay, by name.
        forward: The network forward of the fixed address as in the API, with the name of its `network`.
        notes: Messages on where the result differs from what Docker would do.
        inactive: The instance names of the services that are left as they are, because their profile is inactive or
            because the command has named other services.
        wants_protection: The stack is to become or to stay protected.
        bound: For each real path that is mounted because of `--bind`, the volume that remembers this choice.
        unbound: For each real path that is to be copied again, the name of the volume that remembered `--bind`.
    """

    owner: Owner
    services: tuple[Service, ...]
    volumes: dict[str, Volume]
    networks: dict[str, dict[str, str]]
    forward: Json | None
    notes: tuple[str, ...]
    inactive: frozenset[str] = frozenset()
    wants_protection: bool = False
    bound: dict[str, Volume] = field(default_factory=dict)
    unbound: dict[str, str] = field(default_factory=dict)
