"""Provide the store with what it needs to know about the records, because the store cannot import them."""

from collections.abc import Callable

import msgspec

from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.schema_version import outdated_message
from lxdnode.node.store.store import Schema
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.transaction import Transaction


def _with_events(tx: Tx, change: Transaction) -> Transaction:
    events = (*lifecycle_events.derive(tx), *change.events)
    location = lifecycle_events.location_of(tx.preview(), change.member) if events else ""
    client = lifecycle_events.requestor_of(change.author)
    return msgspec.structs.replace(change, events=events, location=location, requestor=client)


def schema(address_of: Callable[[Member], str]) -> Schema:
    """Return the `Schema` that the database store needs. `address_of` gives a member's host:port for error messages."""

    def describe_member(view: View, number: int) -> str:
        member = view.get(MEMBERS, str(number))
        return f"{member.name} ({address_of(member)})" if member else ""

    return Schema(_with_events, describe_member, outdated_message)


SCHEMA = schema(lambda member: member.address)
