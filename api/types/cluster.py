"""Request and response types of /1.0/cluster."""

import msgspec

from lxdnode.api.types.storage import Resources


class MemberConfig(msgspec.Struct):
    """A member-specific configuration key and its value. `entity` is storage-pool or network."""

    entity: str = ""
    name: str = ""
    key: str = ""
    value: str = ""
    description: str = ""


class ClusterPut(msgspec.Struct):
    """Request to bootstrap a cluster (no `cluster_address`), join one, or disable clustering (`enabled` false).

    A join token is accepted as `cluster_token` or `cluster_password`. lxd-node adds `witness`, which joins with that
    role.
    """

    server_name: str = ""
    enabled: bool = False
    member_config: list[MemberConfig] = []
    cluster_address: str = ""
    cluster_certificate: str = ""
    server_address: str = ""
    cluster_password: str = ""
    cluster_token: str = ""
    witness: bool = False


class ClusterCertificatePut(msgspec.Struct):
    """Request to replace the cluster's certificate and key, both in PEM format."""

    cluster_certificate: str = ""
    cluster_certificate_key: str = ""


class Cluster(msgspec.Struct):
    """A server's clustering status, as returned by GET /1.0/cluster."""

    server_name: str
    enabled: bool
    member_config: list[MemberConfig]


class MemberPost(msgspec.Struct):
    """Request to rename a cluster member, or for the join token of a new one."""

    server_name: str = ""


class MemberPut(msgspec.Struct):
    """Request to change the settings of a cluster member."""

    description: str | None = None
    config: dict[str, str] | None = None
    groups: list[str] | None = None
    failure_domain: str | None = None
    roles: list[str] | None = None


class ClusterMember(msgspec.Struct):
    """A cluster member. `database` shows whether it is a Raft voter or a stand-by, and `roles` which of them.

    lxd-node adds `role` (leader, voter or spare), `version` (its lxd-node release), `heartbeat_age` (seconds since the
    leader heard from it, or null if never) and `clock_skew` (seconds its clock is ahead of the leader's, or null if
    unknown).
    """

    server_name: str
    url: str
    database: bool
    status: str
    message: str
    role: str
    roles: list[str]
    architecture: str
    description: str
    config: dict[str, str]
    groups: list[str]
    failure_domain: str
    version: str
    heartbeat_age: float | None
    clock_skew: float | None


class MemberStatePost(msgspec.Struct):
    """Request body to evacuate or restore a member. `mode` overrides `cluster.evacuate` of all instances.

    A restore with the mode `skip` moves and starts nothing.
    """

    action: str = ""
    mode: str = ""


class SystemInfo(msgspec.Struct):
    """The load of a member's host. `uptime` is in seconds, and memory in bytes."""

    uptime: int
    load_averages: list[float]
    total_ram: int
    free_ram: int
    available_ram: int
    logical_cpus: int
    shared_ram: int
    buffered_ram: int
    total_swap: int
    free_swap: int
    processes: int


class MemberState(msgspec.Struct):
    """The load of a cluster member, and the usage of its storage pools by name."""

    sysinfo: SystemInfo
    storage_pools: dict[str, Resources]


class ClusterGroupPut(msgspec.Struct):
    """Request to change a cluster group. `config` must be empty."""

    description: str | None = None
    members: list[str] | None = None
    config: dict[str, str] | None = None


class ClusterGroupsPost(ClusterGroupPut):
    """Request to create a cluster group."""

    name: str = ""


class ClusterGroupPost(msgspec.Struct):
    """Request to rename a cluster group."""

    name: str = ""


class ClusterGroup(msgspec.Struct):
    """A cluster group, with the names of its members. `config` is always empty; Incus's client needs the field."""

    name: str
    description: str
    members: list[str]
    config: dict[str, str] = {}


class MemberRemoval(msgspec.Struct):
    """The effect of removing a member.

    Attributes:
        obstacles: The reasons for which a removal without force would be refused.
        lost: The objects that a forced removal would drop from the database, each with the data that is given up.
        trash: The number of the member's entries in the trash. Only those in shared pools can outlast a removal.
    """

    obstacles: list[str]
    lost: list[str]
    trash: int
