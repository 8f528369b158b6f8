"""Database records of the cluster and its members.

The member record is the single source of truth: trust between members and the Raft configuration are derived from it.
"""

from typing import Literal

from lxdnode.node.store.tables import Record, Table, View

Phase = Literal["joining", "learner", "member", "leaving", "removed"]
STANDALONE = "none"
"""Member name of a server that is not clustered."""
DEFAULT_GROUP = DEFAULT_DOMAIN = "default"
WITNESS = "witness"


class Member(Record, frozen=True):
    """Database record of a cluster member, stored at `(members, "", NUMBER)`.

    The Raft layer reads `phase`, `voter` and `fingerprint`.

    Attributes:
        address: host:port, or "" if the member does not listen on the network.
        address_changes: How often the address has changed. A change ends the other members' overrides of the address.
        certificate: The member's own PEM certificate, which it presents as a client.
        next_fingerprint: Fingerprint of the certificate that the member is switching to, or "".
        incarnation: Incremented at each daemon start.
        level: The highest schema version that its daemon supported when it last started.
        remover: ID of the member that is removing this one, or 0 if there is none.
        architecture: The host's native CPU architecture, or "" if it is unknown.
        hypervisor: How the host could run virtual machines when the daemon started: `kvm`, `emulation` or "".
    """

    number: int
    phase: Phase = "member"
    voter: bool = False
    name: str = STANDALONE
    address: str = ""
    address_changes: int = 0
    fingerprint: str = ""
    certificate: str = ""
    next_fingerprint: str = ""
    incarnation: int = 0
    level: int = 1
    version: str = ""
    remover: int = 0
    architecture: str = ""
    hypervisor: str = ""

    @property
    def incarnation_id(self) -> str:
        """Cluster-wide unique token for the member's current daemon run, in the form `ID.INCARNATION`."""
        return f"{self.number}.{self.incarnation}"


class MemberSettings(Record, frozen=True):
    """Database record of what administrators have set for a member, stored at `(member-settings, "", NUMBER)`.

    It is separate from `Member`, because Raft treats every write to that table as a membership change. A member with
    the default settings has no record: use `settings_of`.

    Attributes:
        groups: Names of the member's cluster groups.
        roles: The assigned roles. The database roles follow from `Member.voter` instead.
        evacuated: The member takes no instances, and starts none, until it is restored.
    """

    description: str = ""
    config: dict[str, str] = {}
    groups: tuple[str, ...] = (DEFAULT_GROUP,)
    failure_domain: str = DEFAULT_DOMAIN
    roles: tuple[str, ...] = ()
    evacuated: bool = False

    @property
    def is_witness(self) -> bool:
        """Whether the member only votes, and has no instances, volumes, images, pools or networks."""
        return WITNESS in self.roles


class VmFeatures(Record, frozen=True):
    """Database record of what a member can offer to virtual machines, stored at `(vm-features, "", NUMBER)`.

    Attributes:
        names: The feature names, as described in drivers/qemu/features.py. A member that has never been able to run
            virtual machines has no record.
    """

    names: tuple[str, ...] = ()


class ClusterGroup(Record, frozen=True):
    """Database record of a cluster group, stored at `(cluster-groups, "", NAME)`.

    Its members are recorded in `MemberSettings.groups`. The default group has no record until it is edited.
    """

    description: str = ""


class Cluster(Record, frozen=True):
    """Database record that holds whether clustering is enabled, and the cluster's PEM certificate and key.

    It is stored at `(cluster, "", "cluster")`. `private_key` is "" until the key pair is first replaced. Until then, a
    joining server gets the key from the accepting member.
    """

    enabled: bool = False
    certificate: str = ""
    private_key: str = ""


MEMBERS = Table("members", Member)
CLUSTERS = Table("cluster", Cluster)
MEMBER_SETTINGS = Table("member-settings", MemberSettings)
VM_FEATURES = Table("vm-features", VmFeatures)
CLUSTER_GROUPS = Table("cluster-groups", ClusterGroup)
KIND = "member"
CLUSTER = "cluster"
SERVING = ("member", "learner", "leaving")
"""Phases in which a member is listed and may receive requests."""
_DEFAULT_SETTINGS = MemberSettings()


def settings_of(view: View, number: int) -> MemberSettings:
    """Return the settings of the member with the given ID."""
    return view.get(MEMBER_SETTINGS, str(number)) or _DEFAULT_SETTINGS


def is_witness(view: View, number: int) -> bool:
    """Return whether the member with the given ID is a witness."""
    return settings_of(view, number).is_witness
