"""Request and response types of /1.0/instances."""

from datetime import datetime
from typing import Annotated, Any

import msgspec

from lxdnode.api.types.bounds import Name, ProfileNames
from lxdnode.node.failover.status import FailoverStatus
from lxdnode.node.instances.driver.handle import HealthState
from lxdnode.node.instances.endpoints import Endpoint
from lxdnode.node.instances.failures import FailureState

Devices = dict[str, dict[str, str]]


class Source(msgspec.Struct, rename={"base_image": "base-image"}):
    """Source of a new instance. `type` is image, none, copy or migration, and determines which fields apply."""

    type: str = ""
    mode: str = ""
    alias: str = ""
    fingerprint: str = ""
    properties: dict[str, str] = {}
    server: str = ""
    protocol: str = ""
    secret: str = ""
    source: str = ""
    project: str = ""
    container_only: bool = False
    instance_only: bool = False
    base_image: str = ""
    live: bool = False
    refresh: bool = False
    refresh_exclude_older: bool = False
    allow_inconsistent: bool = False
    operation: str = ""
    certificate: str = ""
    secrets: dict[str, str] = {}


class RebuildPost(msgspec.Struct):
    """Request to rebuild an instance from an image, or without files if the source's type is `none`."""

    source: Source = msgspec.field(default_factory=Source)


class UpdatePost(msgspec.Struct):
    """Request to update an application container, to the image `reference` or by default to its own tag.

    `fingerprint` names an image that the project has pulled already, instead of a reference. `config` and `devices` are
    merged as by PATCH, and an empty device is removed. These settings take effect and are rolled back together with
    the new image. If the image has not changed, the settings are ignored. `rollback_volumes` and `discard_data` turn on
    the `updates.*` keys of the same names for this update.
    """

    reference: str = ""
    fingerprint: str = ""
    config: dict[str, str] = {}
    devices: Devices = {}
    rollback_volumes: bool = False
    discard_data: bool = False


class InstancesPost(msgspec.Struct):
    """Request to create an instance.

    Omitting `profiles` selects the default profile. `type` is the instance type, and `start` starts the instance once
    it is created.
    """

    name: Name = ""
    architecture: str = ""
    config: dict[str, str] = {}
    devices: Devices = {}
    ephemeral: bool = False
    profiles: ProfileNames | None = None
    stateful: bool = False
    description: str = ""
    instance_type: str = ""
    type: str = ""
    start: bool = False
    source: Source = msgspec.field(default_factory=Source)


class InstancePut(msgspec.Struct):
    """Request to update an instance. PATCH merges config by key and devices by name, and keeps omitted fields."""

    architecture: str = ""
    config: dict[str, str] | None = None
    devices: Devices | None = None
    ephemeral: bool | None = None
    profiles: ProfileNames | None = None
    description: str | None = None
    restore: str = ""
    stateful: bool = False


class Target(msgspec.Struct):
    """Target of a push migration: the receiving operation's URL, its server's PEM certificate and websocket secrets."""

    certificate: str = ""
    operation: str = ""
    secrets: dict[str, str] = {}


class InstancePost(msgspec.Struct):
    """Request to rename, move or migrate an instance.

    `live` (the default) includes the state of running processes. `pool` and `project` move it within this server.
    A move can override `config`, `devices` and `profiles`. Go clients send these three names capitalized.
    `with_group` moves its stack, and the instances that share its local volumes, to the member `target` too, by a
    restart.
    """

    name: Name = ""
    migration: bool = False
    live: bool = True
    pool: str = ""
    project: str = ""
    container_only: bool = False
    instance_only: bool = False
    allow_inconsistent: bool = False
    with_group: bool = False
    target: Target | None = None
    config: dict[str, str] = {}
    devices: dict[str, dict[str, str]] = {}
    profiles: ProfileNames | None = None
    Config: dict[str, str] = {}
    Devices: dict[str, dict[str, str]] = {}
    Profiles: ProfileNames | None = None


class StatePut(msgspec.Struct):
    """Request to change an instance's power state. `timeout` is in seconds, and -1 means no limit."""

    action: str = ""
    timeout: int = -1
    force: bool = False
    stateful: bool = False


class InstancesPut(msgspec.Struct):
    """Request to change the power state of all instances in a project."""

    state: StatePut = msgspec.field(default_factory=StatePut)


class ExecPost(msgspec.Struct, rename={"wait_for_websocket": "wait-for-websocket", "record_output": "record-output"}):
    """Request to run a command in an instance.

    `cwd` defaults to the home directory for root, and `/` for other users.
    """

    command: list[str] = []
    environment: Annotated[dict[str, str], msgspec.Meta(max_length=8192)] = {}  # putenv(3) takes quadratic time.
    wait_for_websocket: bool = False
    interactive: bool = False
    record_output: bool = False
    width: int = 0
    height: int = 0
    user: int = 0
    group: int = 0
    cwd: str = ""


class ConsolePost(msgspec.Struct):
    """Request to attach to an instance's console, with the size of the client's terminal.

    `type` is `console`, or for the screen of a virtual machine `vga` (SPICE) or `vnc`.
    `force` disconnects the clients that are attached with the same type.
    """

    type: str = ""
    width: int = 0
    height: int = 0
    force: bool = False


class ChangedProfile(msgspec.Struct):
    """Internal notification with the ID of a profile that has changed."""

    profile: str


class Instance(msgspec.Struct):
    """An instance. `location` is the name of the cluster member that it is on.

    `failure` is present after it has crashed or not started, and while it is restarting. As in Incus, `status` is then
    `Stopped` or `Running`. `stack` is present if the instance belongs to a stack, and `endpoints` if clients outside
    of the cluster can reach it.
    """

    architecture: str
    config: dict[str, str]
    devices: Devices
    ephemeral: bool
    profiles: list[str]
    stateful: bool
    description: str
    created_at: datetime
    expanded_config: dict[str, str]
    expanded_devices: Devices
    name: str
    status: str
    status_code: int
    last_used_at: datetime
    location: str
    project: str
    type: str = "container"
    failure: FailureState | msgspec.UnsetType = msgspec.UNSET
    stack: str | msgspec.UnsetType = msgspec.UNSET
    endpoints: list[Endpoint] | msgspec.UnsetType = msgspec.UNSET


class SnapshotsPost(msgspec.Struct):
    """Request to create an instance snapshot. An empty `name` is generated; `expires_at` defaults to
    `snapshots.expiry`.
    """

    name: Name = ""
    stateful: bool = False
    expires_at: datetime | None = None


class SnapshotPut(msgspec.Struct):
    """Request to update an instance snapshot. Only the expiry date can change; the year 1 means never."""

    expires_at: datetime | None = None


class SnapshotPost(msgspec.Struct):
    """Request to rename or migrate an instance snapshot."""

    name: Name = ""
    migration: bool = False
    live: bool = False
    target: Target | None = None


class Snapshot(msgspec.Struct):
    """An instance snapshot. `size` is its disk usage in bytes, or -1 if that is unknown.

    Under /1.0/containers, `name` has the form `INSTANCE/SNAPSHOT`.
    """

    architecture: str
    config: dict[str, str]
    created_at: datetime
    devices: Devices
    ephemeral: bool
    expires_at: datetime
    expanded_config: dict[str, str]
    expanded_devices: Devices
    last_used_at: datetime
    name: str
    profiles: list[str]
    stateful: bool
    size: int


class State(msgspec.Struct):
    """An instance's runtime state and resource usage. `network` is null if it is not running.

    `started_at` is in the year 1 while it is stopped. A disk's `total` is its quota in bytes, or 0. A disk has
    `measured_at` if its `usage` is an estimate from that time.
    `exit_status` tells how an application ended last, with 128 + N for signal N.
    `health` is present while it runs with a health check, and `update_error` if its last image update has failed.
    `failover` is present only with `cluster.failover=true`, and `failure` as in the instance.
    """

    status: str
    status_code: int
    disk: dict[str, Any]
    memory: dict[str, int]
    network: dict[str, Any] | None
    pid: int
    processes: int
    cpu: dict[str, int]
    started_at: datetime
    failover: FailoverStatus | msgspec.UnsetType = msgspec.UNSET
    health: HealthState | msgspec.UnsetType = msgspec.UNSET
    failure: FailureState | msgspec.UnsetType = msgspec.UNSET
    update_error: str | msgspec.UnsetType = msgspec.UNSET
    exit_status: int | msgspec.UnsetType = msgspec.UNSET


class EarlierOutput(msgspec.Struct):
    """The member on which an instance wrote its output until it last moved or failed over, and the time of that."""

    location: str
    until: datetime


class Output(msgspec.Struct):
    """A part of an instance's console log, and the `cursor` with which to request the next.

    The log does not move with the instance. `earlier` is null unless the instance has run on another member.
    """

    output: str
    cursor: str
    earlier: EarlierOutput | None


class FailoverPost(msgspec.Struct):
    """Request to fail over an instance. With `accept_loss`, it goes ahead even if the replica cannot be updated.

    `copy` is the name of one of the `copies` in its failover status, to start instead. That needs `accept_loss`.
    """

    accept_loss: bool = False
    copy: str = ""
