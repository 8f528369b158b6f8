"""What a stack should consist of, what a project has, and the names and keys that connect the two."""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from lxdnode.drivers.config import is_true
from lxdnode.node.cli.application_spec import Devices
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose.edits import Comparison
from lxdnode.node.cli.compose.local_files import Content

Json = dict[str, Any]

STACK = "stack.name"
"""The daemon's own key, which makes an instance or a network a part of a stack."""
SERVICE = "user.compose.service"
"""The service of an instance, or of a volume that only one service can have."""
IMAGE = "user.compose.image"
"""The reference that an instance was created from, or last updated to."""
PULLED = "user.compose.pulled"
"""The fingerprint of another image that a pull has found for the service."""
DEPENDS_ON = "user.compose.depends_on"
"""The `Dependency` on each other service, as JSON. With this key, `start` and `restart` need no Compose file."""
UNFINISHED = "security.protection.start"
"""The daemon's own key, which keeps a new instance from starting until its volumes are attached."""
KEYS = "user.compose.keys"
DEVICES = "user.compose.devices"
"""The keys and the devices that come from the file, as JSON lists. Any others are the user's, and are kept."""
PENDING = "user.compose.pending"
"""Set on a job that has not completed since it was changed, so that its exit status may be that of an older version.

Also set on another service that has not been restarted since files that it mounts were edited.
"""
GRACE = "user.compose.stop_grace_period"
"""The seconds that a service gets to stop before it is killed."""
ADDRESS = "user.compose.address"
"""The external address of an instance's ports. Unlike the forward, this key is in the instance's backups."""
RESUME = "user.compose.resume"
"""Set on the volumes that `down` keeps: the protection and address for the next `up`, as a JSON `Resumption`."""
MOUNTS = "user.compose.mounts"
"""Set on the volumes that `down` keeps: where the deleted instances had them, as a JSON list of (service, path)."""
COPY = "user.compose.copy"
"""Set on a volume that is a read-only copy of local files, and so holds no data of its own."""
SOURCE = "user.compose.source"
"""The path that the volume of a writable bind mount was copied from, relative to the directory of the Compose file."""
ORIGINAL = "user.compose.original"
"""The same as an absolute path, which is stale from then on even if the Compose file moves away."""
BOUND = "user.compose.bound"
"""A path from `up --bind`, relative like SOURCE. The key is on an empty volume, because only volumes outlast `down`."""
OUTSIDE = "user.compose.outside"
"""What a service uses outside of the project's directory, as a JSON list. `up` does not ask for these again."""

_REFERENCE = "oci.reference"
INACTIVE = "x-inactive-services"
"""The key under which a loaded document has the names of the services of inactive profiles."""


class Refused(ApiError):
    """The stack cannot be brought up, for all of these reasons."""

    def __init__(self, problems: list[str]) -> None:
        self.problems = list(dict.fromkeys(problems))
        super().__init__("Cannot bring up the stack:" + "".join(f"\n  {problem}" for problem in self.problems))


class Resumption(NamedTuple):
    """What a stack had when it was brought down. `address` is its external address, or ""."""

    is_protected: bool = False
    address: str = ""

    @property
    def options(self) -> str:
        """The options of `up` that give a stack the same."""
        return " ".join(["--protect"] * self.is_protected + [f"--address {self.address}"] * bool(self.address))


@dataclass(frozen=True)
class Owner:
    """A stack in a project."""

    stack: str
    project: str = "default"

    @property
    def domain(self) -> str:
        """The domain of the services on a network of another project, which permits no other aliases."""
        return f"{self.stack}.{self.project}.internal"

    def keys(self, name: str) -> dict[str, str]:
        """Return the keys that mark the object `name` as the stack's. A copy has another name, and so is not."""
        return {"user.compose.stack": self.stack, "user.compose.project": self.project, "user.compose.name": name}

    def owns(self, found: Json) -> bool:
        """Return whether an instance, volume, network or forward of the API belongs to the stack."""
        config: dict[str, str] = found["config"]
        return self.keys(found.get("listen_address") or found["name"]).items() <= config.items()

    def instance_name(self, service: str) -> str:
        """Return the name of a service's instance."""
        return re.sub("[_.]", "-", f"{self.stack}-{service}")

    def network_name(self, network: str) -> str:
        """Return the name of one of the file's networks. It can have only 15 characters."""
        return f"{self.stack[:8]}-{digest(self.stack, network)}"


def digest(*parts: str) -> str:
    """Return six characters that tell names apart."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:6]


@dataclass(frozen=True, kw_only=True)
class ProjectObjects:
    """What a project has, whether or not it belongs to the stack. Objects are as in the API.

    Attributes:
        project: The project's configuration.
        profile: The devices of its default profile.
        pool: The pool of that profile's root disk.
        failover_problems: What the cluster and the pool lack to protect the stack, each with its remedy. It is empty if
            the stack is protected already.
        member: The cluster member that the client runs on, or "" on a standalone server.
        api_ports: The TCP ports on which the server's own API listens.
        instances: By name. Those of the stack have their `state`.
        forwards: Those of the stack's networks, each with the name of its `network`.
        addresses: The addresses on overlays, by (network, instance).
        images: Those that were pulled from a registry, newest first.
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
        """Return the local image of a reference that the instance of this name is to get, or None if there is none."""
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
    """The options of `up`. `directory` is that of the Compose file, and `address` an external address or "".

    With `is_remote`, the command does not run on the member, and so sees other files than that has.

    Attributes:
        inputs: The real paths of the files outside of `directory` that were read with the Compose file.
        bind: The real paths that are to be mounted themselves from now on.
        no_bind: Those that are to be copies again.
        keep: Those whose copies win over the local files.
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

    An existing writable copy has a `comparison` if the local files are not those in its record.
    """

    name: str
    pool: str
    config: dict[str, str]
    content: Content | None = None
    comparison: Comparison | None = None


class Dependency(NamedTuple):
    """An entry of `depends_on`. With `restart`, the service is restarted after the one that it depends on."""

    condition: str = "service_started"
    restart: bool = False


def is_awaited_job(service: str, dependencies: Iterable[Mapping[str, Dependency]]) -> bool:
    """Return whether any service waits for the completion of `service`, given the dependencies of each."""
    return any(after.get(service, Dependency()).condition == "service_completed_successfully" for after in dependencies)


@dataclass(frozen=True, kw_only=True)
class Service:
    """A service and its instance.

    Attributes:
        after: The services that it depends on, by name.
        is_job: Another service waits for its completion.
        volumes: The names of the volumes that it mounts, including external ones.
        uses_host: It mounts a path of the client's host, which ties the whole stack to that member.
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
    """What a stack should consist of.

    Attributes:
        services: Each comes after those that it depends on.
        networks: The configuration of each overlay, by name.
        forward: The forward of the external address as in the API, with the name of its `network`.
        notes: Where the result differs from Docker's.
        inactive: The instance names of the services that are left as they are: those of inactive profiles, and those
            that the command has not named.
        wants_protection: The stack is to be protected, or to stay so.
        bound: The volume that remembers each path that is mounted because of `--bind`, by real path.
        unbound: The names of such volumes whose paths are to be copies again, by real path.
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
