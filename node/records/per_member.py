"""Database records of cluster-wide resources (networks and storage pools) and their per-member state."""

from dataclasses import dataclass
from typing import Generic, Literal, TypeVar

import msgspec

from lxdnode.drivers.config import Table as Keys
from lxdnode.drivers.config import is_true
from lxdnode.node.store.tables import DEFAULT_PROJECT, Record, Table

Phase = Literal["defined", "creating", "created", "deleting"]
"""Lifecycle phase of a network or storage pool.

defined: members were named with `--target` in LXD's two-step creation, but nothing exists on the hosts yet.

creating: every member is creating the resource. A failure on any member changes the phase to deleting.

created: members that were offline create the resource when they return.

deleting: the name is free again. The record is deleted once the last member has removed the resource.
"""
MemberStatus = Literal["pending", "created", "errored"]


class MemberState(Record, frozen=True):
    """One member's state for a network or storage pool.

    Attributes:
        state: `pending` or `errored` if the member has never created the resource.
        reason: Why the last attempt failed, or "" if it succeeded.
        config: The member-specific configuration keys.
        seen: The resource version that the member last tried to apply.
        is_invalid: Whether `reason` blames a configured value, and not the host.
        is_encrypted: Whether the storage system encrypts the member's part of a pool.
    """

    state: MemberStatus = "pending"
    reason: str = ""
    config: dict[str, str] = {}
    seen: int = 0
    is_invalid: bool = False
    is_encrypted: bool = False


class PreviousConfig(Record, frozen=True):
    """The previous description and configuration of a network or pool, for rolling back an update.

    Attributes:
        own: The member-specific configuration keys, by member ID.
    """

    description: str = ""
    config: dict[str, str] = {}
    own: dict[str, dict[str, str]] = {}


class ClusterResource(Record, frozen=True):
    """Base record of a cluster-wide network or storage pool.

    Attributes:
        version: Incremented by each change that members must apply.
        parts: Per-member state, by member ID.
        replaced: The previous settings, kept while members apply an update in case one of them fails.
    """

    name: str
    description: str = ""
    config: dict[str, str] = {}
    phase: Phase = "defined"
    version: int = 1
    parts: dict[str, MemberState] = {}
    replaced: PreviousConfig | None = None

    @property
    def name_scope(self) -> str:
        """The project within which the name is unique."""
        return DEFAULT_PROJECT

    def member_state(self, member: int) -> MemberState:
        """Return a member's state for this resource, which is pending if none is recorded."""
        return self.parts.get(str(member), MemberState())

    def config_for(self, member: int) -> dict[str, str]:
        """Return the resource's configuration on a member, including the member-specific keys."""
        return self.config | self.member_state(member).config


D = TypeVar("D", bound=ClusterResource)


@dataclass(frozen=True)
class ErrorMessages:
    """LXD's error message templates for one resource type."""

    already_defined: str
    not_pending: str
    not_defined_on_members: str
    already_exists: str


@dataclass(frozen=True)
class ResourceType(Generic[D]):
    """Describes a resource type: its table, name index, configuration keys and error messages.

    Attributes:
        existing_data_key: The member-specific key that creates a resource on existing data, if there is one.
    """

    table: Table[D]
    kind: str
    keys: Keys
    messages: ErrorMessages
    existing_data_key: str = ""

    def for_rollback(self, record: D) -> D:
        """Prepare a pool's or network's record for undoing its creation, so that members keep pre-existing data."""
        parts = {
            number: msgspec.structs.replace(part, state="errored")
            for number, part in record.parts.items()
            if is_true(part.config.get(self.existing_data_key))
        }
        return msgspec.structs.replace(record, parts=record.parts | parts)
