"""Answer the store's questions about the records, which the store cannot import."""

import msgspec

from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.schema_version import outdated_message
from lxdnode.node.store.store import Schema
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.transaction import Transaction


def _with_events(tx: Tx, change: Transaction) -> Transaction:
    events = (*lifecycle_events.derive(tx), *change.events)
    location = lifecycle_events.location_of(tx.preview(), change.member) if events else ""
    client = lifecycle_events.requestor_of(change.author)
    return msgspec.structs.replace(change, events=events, location=location, requestor=client)


def _describe_member(view: View, number: int) -> str:
    member = view.get(MEMBERS, str(number))
    return f"{member.name} ({member.address})" if member else ""


SCHEMA = Schema(_with_events, _describe_member, outdated_message)
