"""Keep each stack on one member, and protected as a whole or not at all (doc/stacks.md).

These rules run after every transaction function, so they cover every way of joining a stack. A move is checked by
`moves/volumes.py` instead, because its target tries the commit for each instance separately before the real one.
"""

from collections.abc import Iterator

import msgspec

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances import failover_policy
from lxdnode.node.members.db import name_of
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import FAILOVER
from lxdnode.node.records.instances import INSTANCES, Instance, profile_users
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import explicit_project
from lxdnode.node.store.tables import Tx


def check_transaction(tx: Tx) -> None:
    """Check the stacks that a transaction changes, and give an instance that joins a stack that stack's protection.

    Raises:
        Invalid: An instance is not on the member of its stack, or only a part of a stack would be protected.
        NodeError: An instance joins a stack that is being moved.
    """
    if tx.is_mandatory:
        return
    changed = {id: record for id in sorted(set(_changed_instances(tx))) if (record := tx.preview().get(INSTANCES, id))}
    in_stacks = {id: record for id, record in changed.items() if stacks.name_of(record) and record.phase != "deleting"}
    for id, record in in_stacks.items():
        old = tx.peek.get(INSTANCES, id)
        if old is None or stacks.key_of(old) != stacks.key_of(record):
            _check_member(tx, id, record, is_joining=True)
            if FAILOVER not in record.config or id in tx.restored:
                _take_protection(tx, id, record)
        elif old.phase == "pending" and record.phase == "created":  # The stack may have changed during the creation.
            _check_member(tx, id, record, is_joining=False)
            _take_protection(tx, id, record)
    checked = set[tuple[str, str]]()
    for id in in_stacks:
        record = tx.get(INSTANCES, id)  # It may have got the stack's protection above.
        if record and stacks.key_of(record) not in checked and _may_split_protection(tx, id, record):
            checked.add(stacks.key_of(record))
            _check_protection(tx, id, record)


def _changed_instances(tx: Tx) -> Iterator[str]:
    """Yield the IDs of the instances that a transaction writes, or whose profile gains or loses the failover key."""
    for table, _group, id in tx.written_keys:
        if table == INSTANCES.name:
            yield id
        elif table == PROFILES.name:
            old = tx.peek.get(PROFILES, id)
            new = tx.get(PROFILES, id)
            if old and new and old.config.get(FAILOVER) != new.config.get(FAILOVER):
                yield from profile_users(tx, id)


def _others(tx: Tx, id: str, instance: Instance) -> dict[str, Instance]:
    """Return the other instances of an instance's stack by ID, except those that are being deleted."""
    found = stacks.instances(tx, *stacks.key_of(instance))
    return {other: record for other, record in found.items() if other != id and record.phase != "deleting"}


def _check_member(tx: Tx, id: str, instance: Instance, *, is_joining: bool) -> None:
    stack = stacks.name_of(instance)
    for other in _others(tx, id, instance).values():
        if is_joining and other.phase == "moving":
            raise NodeError(f'Cannot add "{instance.name}" to the stack "{stack}": the stack is moving. Retry later')
        # An instance that is still being created where the stack used to be will fail this check itself.
        if other.member != instance.member and (other.phase != "pending" or is_joining):
            member = name_of(tx.peek, other.member)
            raise Invalid(
                f'Cannot add "{instance.name}" to the stack "{stack}": all instances of a stack run on one member, '
                f"and this stack is on {member}. Create the instance on {member}, or move it there first"
            )


def _take_protection(tx: Tx, id: str, instance: Instance) -> None:
    """Give an instance the protection of the instances that were in its stack before."""
    earlier = (record for other, record in _others(tx, id, instance).items() if tx.peek.get(INSTANCES, other))
    if (other := min(earlier, key=lambda record: record.phase == "pending", default=None)) is None:
        return
    is_protected = failover_policy.is_requested(tx, other)
    if is_protected != failover_policy.is_requested(tx, instance):
        config = instance.config | {FAILOVER: str(is_protected).lower()}
        tx.put(INSTANCES, id, msgspec.structs.replace(instance, config=config))
        if id not in tx.restored:
            failover_policy.check(tx, id)


def _may_split_protection(tx: Tx, id: str, instance: Instance) -> bool:
    old = tx.peek.get(INSTANCES, id)
    if old is None or stacks.key_of(old) != stacks.key_of(instance):
        return True
    return failover_policy.is_requested(tx.peek, old) != failover_policy.is_requested(tx.preview(), instance)


def _check_protection(tx: Tx, id: str, instance: Instance) -> None:
    # `protect` leaves out an instance that is being created, which takes the stack's protection when it is complete.
    others = (record for record in _others(tx, id, instance).values() if record.phase != "pending")
    is_protected = failover_policy.is_requested(tx, instance)
    if all(failover_policy.is_requested(tx, other) == is_protected for other in others):
        return
    stack = stacks.name_of(instance)
    value, program = ("true", "lxd-node protect") if is_protected else ("false", "lxd-node unprotect")
    command = shell_command(program, stack, project=explicit_project(instance.project))
    raise Invalid(
        f'Instance "{instance.name}" cannot have {FAILOVER}={value} on its own, because the stack "{stack}" is '
        f'protected as a whole or not at all. To change the whole stack, run "{command}"'
    )
