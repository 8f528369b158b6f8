"""Publish what this member can offer to virtual machines, and choose the CPU of those that may move live."""

from collections.abc import Collection
from functools import partial

from lxdnode.drivers.qemu import features
from lxdnode.node.instances.placement.placement import lacks_hypervisor
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.members.db import find_member, members
from lxdnode.node.records.members import MEMBERS, VM_FEATURES, Member, VmFeatures, is_witness
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View


def task(node: Node) -> Task:
    """Return the background task that records this member's CPU and QEMU features (`VmFeatures`) in the database."""
    return Task("vm-features", partial(_publish, node), after=node.ready, tables=[MEMBERS.name, SETTINGS.name])


async def _publish(node: Node) -> None:
    member = find_member(node.store.view(), node.member)
    if member is None or not _runs_vms(node.store.view(), member):
        return
    id = str(member.number)
    record = VmFeatures(names=tuple(sorted(await features.probe(member.hypervisor))))
    if node.store.view().get(VM_FEATURES, id) != record:
        await node.store.transact(
            lambda tx: tx.put(VM_FEATURES, id, record), requestor=f"member:{id}", request="record the CPU features"
        )


def common_cpu(view: View, own: Collection[str]) -> str:
    """Return the best CPU model that this host and all other members support, including offline members.

    A virtual machine with that CPU can move live to any of them. `own` has this host's features.
    """
    records = (view.get(VM_FEATURES, str(member.number)) for member in members(view) if _runs_vms(view, member))
    return features.best_cpu(own, [record.names for record in records if record])


def _runs_vms(view: View, member: Member) -> bool:
    return not is_witness(view, member.number) and not lacks_hypervisor(view, member.number, member.hypervisor)
