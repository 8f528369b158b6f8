"""Builders of Raft transactions for tests: generic ones, counter increments and member records."""

import random
import uuid

import msgspec

from lxdnode.raft.consensus import membership
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Expect, Put, Transaction

_id_rng = random.Random(0)


def seed_ids(seed: int) -> None:
    """Seed the generator of transaction IDs to make a run reproducible."""
    _id_rng.seed(seed)


def transaction(state: State, member: int, *, at: float = 0.0, **parts: object) -> Transaction:
    """Return a test transaction based on `state`."""
    identity = str(uuid.UUID(int=_id_rng.getrandbits(128), version=4))
    fields = {"id": identity, "born": state.index, "level": 1, "author": "test", "at": at, "member": member}
    change = msgspec.convert({**fields, "request": "test"}, Transaction)
    return msgspec.structs.replace(change, **parts)


def increment_counter(state: State, member: int, name: str) -> Transaction:
    """Return a transaction that increments a counter and writes a marker, to expose lost or duplicate commits."""
    document = state.get("counters", "", name)
    value = str(int(document.value) + 1 if document else 1).encode()
    expects = (Expect("counters", "", name, document.revision if document else 0),)
    change = transaction(state, member, expects=expects)
    writes = (Put("counters", "", name, value), Put("done", "", change.id, name.encode()))
    return msgspec.structs.replace(change, writes=writes)


def member_put(number: int, *, voter: bool, phase: str = "member") -> Put:
    record = {"number": number, "phase": phase, "voter": voter}
    return Put(membership.TABLE, "", str(number), msgspec.msgpack.encode(record))
