"""Request and response types of /1.0/cluster."""

import msgspec


class MemberConfig(msgspec.Struct):
    """A member-specific configuration key and its value. `entity` is storage-pool or network."""

    entity: str = ""
    name: str = ""
    key: str = ""
    value: str = ""
    description: str = ""


class ClusterPut(msgspec.Struct):
    """Request to bootstrap a cluster (no `cluster_address`), join one, or disable clustering (`enabled` false)."""

    server_name: str = ""
    enabled: bool = False
    member_config: list[MemberConfig] = []
    cluster_address: str = ""
    cluster_certificate: str = ""
    server_address: str = ""
    cluster_password: str = ""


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
    """Request to rename a cluster member."""

    server_name: str = ""


class ClusterMember(msgspec.Struct):
    """A cluster member. `database` (LXD 3) and `roles` (LXD 5) show whether it is a Raft voter.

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
    version: str
    heartbeat_age: float | None
    clock_skew: float | None
