"""Decide whether a one-off container may run (doc/stacks.md).

A one-off is an ephemeral instance with `stack.name`, as `compose run` creates it. It is placed on the stack's member
and may attach the stack's volumes, but it is no part of the stack or of any group. In return, it is killed before those
volumes leave the member. The fence ignores it: its writes after a failover end up in the diverged data, and a shared
pool has fenced its host off by then.
"""

from lxdnode.drivers.config import is_false
from lxdnode.node.records import stacks
from lxdnode.node.records.failover import pending_handover
from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import Expanded, Instance
from lxdnode.node.storage import disks
from lxdnode.node.store.tables import View


def is_beside(instance: Instance, one_off: Instance) -> bool:
    """Return whether `one_off`, a container from `compose run`, was started for the stack that `instance` is in."""
    return stacks.key_of(instance) == (one_off.project, one_off.config[STACK])


def obstacle(view: View, instance: Expanded) -> str:
    """Return why a one-off container (from `compose run`) may not run now.

    The result is "" if it may run, or if the instance is not a one-off container.
    """
    if not stacks.is_one_off(instance.record):
        return ""
    stack = instance.record.config[STACK]
    if stacks.member_of(view, instance.project, stack) not in (None, instance.record.member):
        return f'the stack "{stack}" is on another member'
    related = stacks.instances(view, instance.project, stack)
    for disk in disks.of_instance(view, instance):
        if disk.volume:
            related |= {user.id: user.record for user in disks.users(view, disk.volume)}
        elif not is_false(instance.devices[disk.device].get("required")):
            return f'the volume "{disk.name}" is not on its member'
    for id, record in related.items():
        if record.phase == "moving" or pending_handover(view, id):
            return f"{record.name if record.project == instance.project else 'a user of its volumes'} is being moved"
    return ""
