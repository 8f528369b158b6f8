"""Save the networks, ACLs and fixed addresses of stacks in their backups, and bring them back.

A restore creates only what is missing, because what exists may have been changed on purpose. The restore of a
whole stack makes two exceptions. An overlay gets its subnet back, because files in the backup, such as /etc/hosts, have
addresses from it. A port that has passed to another instance of the stack returns to the service that had it.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

import msgspec
import trio

from lxdnode.drivers.config import split_list
from lxdnode.drivers.network import acl
from lxdnode.drivers.network.external.announcement import is_in_use
from lxdnode.drivers.network.forwards import Target
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NodeError, NotFound, error_message
from lxdnode.node.instances import db as instance_db
from lxdnode.node.networks import acls, forwards
from lxdnode.node.networks import db as network_db
from lxdnode.node.networks.manager import Networks
from lxdnode.node.offsite_backups import stack_load_balancers
from lxdnode.node.offsite_backups.manifest import Manifest, SavedForward, SavedLoadBalancer, SavedNetwork
from lxdnode.node.projects import external_addresses
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records import stacks
from lxdnode.node.records.external_addresses import HOLDINGS, LOAD_BALANCERS, bound_forwards, find_service, holding_of
from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.networks import (
    FORWARDS,
    MISSING,
    NETWORKS,
    NOUN,
    OTHER_PORTS,
    OVERLAY,
    Acl,
    Forward,
    Network,
    find_acl,
    find_network,
    find_network_id,
    network_project,
    ports_of,
)
from lxdnode.node.records.offsite_backups import is_paused
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View

T = TypeVar("T")
_SavedAddress = SavedForward | SavedLoadBalancer
_SUBNET_KEYS = ("ipv4.address", "ipv6.address")
_RANGE_KEYS = ("ipv4.dhcp.ranges", "ipv6.dhcp.ranges")


class NetworkPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a restore does to the networks of a project.

    Attributes:
        acls: The ACLs to create. Likewise `created`, for overlays.
        renumbered: The overlays that exist, and get their saved subnets back.
        forwards: The forwards to create, or the targets to add to those that exist. Likewise `load_balancers`.
        existing: The saved fixed addresses that still exist.
        unavailable: Why a saved fixed address is left out, by address.
        yielding: The IDs of the instances that give saved ports back to the restored instances.
        misdirected: A sentence for each port that will not lead to a restored instance, by address.
    """

    project: str = ""
    acls: list[Acl] = []
    created: list[SavedNetwork] = []
    renumbered: list[SavedNetwork] = []
    forwards: list[SavedForward] = []
    load_balancers: list[SavedLoadBalancer] = []
    existing: list[str] = []
    unavailable: dict[str, str] = {}
    yielding: list[str] = []
    misdirected: dict[str, list[str]] = {}

    @property
    def addresses(self) -> list[_SavedAddress]:
        """The forwards and the load balancers."""
        return [*self.forwards, *self.load_balancers]


# Saving


def add_to(manifest: Manifest, view: View, instances: Sequence[Expanded]) -> None:
    """Add to a backup's manifest the networks, ACLs and fixed addresses that its stacks need."""
    project = instances[0].project
    in_stacks = [instance for instance in instances if stacks.name_of(instance.record)]
    if network_project(view, project) != project:  # It uses the networks of another project.
        return
    names = {stacks.name_of(instance.record) for instance in in_stacks}
    attached = sorted({port.network for instance in in_stacks for port in ports_of(view, instance.id).values()})
    overlays = {id: network for id in attached if (network := view.get(NETWORKS, id))}
    own = {id: network for id, network in overlays.items() if network.config.get(STACK) in names}
    manifest.networks = [SavedNetwork(network.name, network.description, network.config) for network in own.values()]
    nics = [device for instance in in_stacks for device in instance.devices.values()]
    needed = _acl_names([*nics, *(network.config for network in own.values())])
    manifest.acls = list(filter(None, (find_acl(view, name, project) for name in sorted(needed))))
    found = [(id, record) for id in own for _key, record in view.all(FORWARDS, id)]
    found += [bound for instance in in_stacks for bound in bound_forwards(view, instance.id)]
    saved_names = {instance.id: instance.name for instance in instances}
    for id, record in {record.listen_address: (id, record) for id, record in found}.values():
        targets = {key: target for key, target in record.targets.items() if key not in record.bindings and id in own}
        for key, binding in record.bindings.items():
            if binding.instance in saved_names:
                targets[key] = Target(instance=saved_names[binding.instance])
        if targets and id in overlays:
            manifest.forwards = [*manifest.forwards, SavedForward(overlays[id].name, _with_only(record, targets))]
    manifest.load_balancers = list(stack_load_balancers.to_save(view, overlays, own, saved_names))


def _acl_names(configs: Sequence[Mapping[str, str]]) -> set[str]:
    return {name for config in configs for name in split_list(config.get(acl.KEY, ""))}


def _with_only(record: Forward, targets: Mapping[str, Target]) -> Forward:
    """Return a forward, as a client would send it, that has only some of its entries, with these targets."""
    ports = [port for port in record.ports if port.key in targets]
    return msgspec.structs.replace(record, ports=ports, bindings={}).with_targets(targets)


# Planning


def plan(
    view: View,
    project: str,
    manifest: Manifest,
    networks: Sequence[SavedNetwork],
    devices: Sequence[Mapping[str, str]],
    created: Mapping[str, str],
    *,
    may_renumber: bool,
) -> NetworkPlan:
    """Return what restored instances lack of their networks. `check_addresses` completes the plan.

    Args:
        networks: The manifest's networks, under the names that they are to have.
        devices: The devices of the restored instances.
        created: The names of the instances that are created and get their fixed addresses back, by their saved names.
        may_renumber: All instances of the networks are being restored.

    Raises:
        AlreadyExists: A network's name now belongs to another stack.
    """
    used = {device.get("network") for device in devices}
    missing = []
    renumbered = []
    for saved in (network for network in networks if network.name in used):
        present = find_network(view, saved.name, project)
        if present is None:
            missing.append(saved)
        elif present.config.get(STACK, "") not in ("", saved.config[STACK]):
            raise AlreadyExists(
                f'Cannot restore the network "{saved.name}": that name now belongs to a network of the stack '
                f'"{present.config[STACK]}". Rename that network, or use --name to restore a copy'
            )
        elif may_renumber and STACK in present.config and _subnets(present.config) != _subnets(saved.config):
            renumbered.append(saved)
    needed = _acl_names([*devices, *(network.config for network in missing)])
    absent = [record for record in manifest.acls if record.name in needed and not find_acl(view, record.name, project)]
    new_networks = {network.name for network in missing}
    restored = []
    for network, record in ((saved.network, saved.record) for saved in manifest.forwards if created):
        targets = {
            key: Target(instance=created[target.instance]) if target.instance else target
            for key, target in record.targets.items()
            if target.instance in created or (not target.instance and network in new_networks)
        }
        if targets:
            restored.append(SavedForward(network, _with_only(record, targets)))
    return NetworkPlan(
        project=project,
        acls=[msgspec.structs.replace(record, project=project) for record in absent],
        created=missing,
        renumbered=renumbered,
        forwards=restored,
    )


def with_ports_of_stack(
    view: View,
    planned: NetworkPlan,
    manifest: Manifest,
    names: Mapping[str, str],
    yielding: Collection[str],
    stopped: Collection[str],
) -> NetworkPlan:
    """Extend the plan for restoring a whole stack, so that each service gets its forwarded ports back.

    Since the backup, a port may have passed to another instance of the stack. A port or a forward that has been removed
    since the backup returns only with a service that is created again.

    Args:
        names: The names of all restored instances, by their saved names.
        yielding: The IDs of the stack's instances, or none if the client may not change forwards.
        stopped: The IDs of the instances that the restore leaves stopped, because they are not in the backup.
    """
    restored = {saved.record.listen_address: saved for saved in planned.forwards}
    astray = {}
    for id in stopped:
        for _network, record in bound_forwards(view, id):
            for key in (key for key, binding in record.bindings.items() if binding.instance == id):
                astray[record.listen_address, key] = f"{record.targets[key].instance}, which is left stopped"
    for saved in manifest.forwards:
        address = saved.record.listen_address
        network = find_network_id(view, saved.network, planned.project) or ""
        present = view.get(FORWARDS, saved.record.key, network) or Forward()
        is_taken = address not in restored and find_service(view, address) is not None
        is_elsewhere = is_taken and holding_of(view, address).network != network
        returning = {}
        for key, target in saved.record.targets.items():
            name = names.get(target.instance)
            now = present.targets.get(key)
            if name and is_elsewhere:
                astray[address, key] = f"another network, and not to {name} as in the backup"
            if name is None or now is None or now.instance == name:
                continue
            if _is_replaceable(present, key, yielding):
                returning[key] = Target(instance=name)
                astray.pop((address, key), None)
            else:
                astray[address, key] = f"{now.instance or now.address}, and not to {name} as in the backup"
        if returning:
            others = restored[address].record.targets if address in restored else {}
            restored[address] = SavedForward(saved.network, _with_only(saved.record, others | returning))
    misdirected: dict[str, list[str]] = {}
    for (address, key), text in sorted(astray.items()):
        subject = "The address" if key == OTHER_PORTS else f"Port {key}"
        misdirected.setdefault(address, []).append(f"{subject} still leads to {text}")
    return msgspec.structs.replace(
        planned, forwards=[*restored.values()], yielding=[*yielding], misdirected=misdirected
    )


def with_load_balancers(
    view: View, planned: NetworkPlan, manifest: Manifest, created: Mapping[str, str], replaced: Mapping[str, str]
) -> NetworkPlan:
    """Extend a plan by the load balancers that led to the restored instances. Call this after `with_ports_of_stack`.

    Args:
        created: The names of the instances that are created and get their fixed addresses back, by their saved names.
        replaced: Likewise, the instances that the restore of a whole stack overwrites.
    """
    # An overlay cannot get its subnet back while a load balancer has backends in the present one, so the user has had
    # to delete that load balancer.
    new_networks = {network.name for network in (*planned.created, *planned.renumbered) if created or replaced}
    restored = []
    misdirected = dict(planned.misdirected)
    for saved in manifest.load_balancers:
        address = saved.record.listen_address
        is_new = saved.network in new_networks
        part = stack_load_balancers.plan(view, planned.project, saved, created, replaced, is_network_new=is_new)
        if part.record.backends:
            restored.append(part)
            warnings = stack_load_balancers.misdirected(view, planned.project, part, planned.yielding)
        else:
            is_taken = find_service(view, address) is not None and not _exists(view, planned, saved)
            names = sorted({replaced[name] for name in saved.instances.values() if name in replaced and is_taken})
            warnings = [f"The address is no longer the load balancer that led to {name}" for name in names]
        if warnings:
            misdirected[address] = [*misdirected.get(address, []), *warnings]
    following = stack_load_balancers.unsaved(view, restored, planned.yielding)
    return msgspec.structs.replace(planned, load_balancers=[*restored, *following], misdirected=misdirected)


def _exists(view: View, planned: NetworkPlan, saved: _SavedAddress) -> bool:
    """Return whether a saved forward or load balancer is still on its network."""
    network = find_network_id(view, saved.network, planned.project) or ""
    if isinstance(saved, SavedForward):
        return view.get(FORWARDS, saved.record.key, network) is not None
    return view.get(LOAD_BALANCERS, saved.record.listen_address, network) is not None


def _is_replaceable(present: Forward, key: str, yielding: Collection[str]) -> bool:
    """Return whether a restore may set a target of a forward: it has no instance, or one of the IDs in `yielding`."""
    target = present.targets.get(key)
    if target is None or target.instance.endswith(MISSING):
        return True
    return key in present.bindings and present.bindings[key].instance in yielding


def _subnets(config: Mapping[str, str]) -> list[str]:
    return [config.get(key, "") for key in _SUBNET_KEYS]


def _check_available(tx: Tx, planned: NetworkPlan, saved: _SavedAddress) -> bool:
    """Raise NodeError unless a restore can have a fixed address. Return whether the address is new to the cluster."""
    address = saved.record.listen_address
    network = find_network_id(tx, saved.network, planned.project)
    if network is None and all(other.name != saved.network for other in planned.created):
        raise NotFound(f'The network "{saved.network}" does not exist')
    is_new = tx.get(HOLDINGS, address) is None
    external_addresses.check_new(tx, planned.project, address)
    forwards.reserve(tx, network or "", address, 0)
    return is_new


# Transaction functions


def _begin(tx: Tx, saved: SavedNetwork, project: str, member: int) -> str:
    """Begin to create an overlay, and return its ID. Two overlays from one transaction would get the same number."""
    network_db.check_new(saved.name, OVERLAY, saved.config)
    network = Network(
        name=saved.name, description=saved.description, config=saved.config, type=OVERLAY, project=project
    )
    return network_db.begin(tx, network, member)


def rehearse(tx: Tx, planned: NetworkPlan, member: int) -> None:
    """For a dry run, add a plan's networks to the project as if all members had created them."""
    for record in planned.acls:
        acls.create(tx, record)
    created = [_begin(tx, saved, planned.project, member) for saved in planned.created]
    for id in [*created, *_renumber(tx, planned, member)]:
        per_member_db.finalize(NOUN, tx, id, ())


def _renumber(tx: Tx, planned: NetworkPlan, member: int) -> list[str]:
    """Give overlays their saved subnets, and return the IDs of those that have changed."""
    ids = []
    for saved in planned.renumbered:
        id, present = tx.get_by_name(NETWORKS, saved.name, planned.project)
        if _subnets(present.config) != _subnets(saved.config):
            config = present.config | {key: saved.config.get(key, "") for key in (*_SUBNET_KEYS, *_RANGE_KEYS)}
            network_db.replace(tx, id, present.description, config, member)
            ids.append(id)
    return ids


def add_forward(tx: Tx, planned: NetworkPlan, saved: SavedForward) -> None:
    """Restore a network forward from a backup: create it, or add the saved targets to the forward that exists.

    An existing target is replaced only where `_is_replaceable` allows that.
    """
    project = planned.project
    network = tx.get_by_name(NETWORKS, saved.network, project)[0]
    find_instance = partial(instance_db.find, tx, project)
    present = tx.get(FORWARDS, saved.record.key, network)
    if present is None:
        forwards.create(tx, network, saved.record, find_instance)
        return
    targets = saved.record.targets
    added = {key: target for key, target in targets.items() if _is_replaceable(present, key, planned.yielding)}
    if added:
        ports = {port.key: port for port in present.ports}
        ports |= {port.key: port for port in saved.record.ports if port.key in added}
        merged = msgspec.structs.replace(present, ports=list(ports.values())).with_targets(present.targets | added)
        forwards.put(tx, network, merged, find_instance)


def add_address(tx: Tx, planned: NetworkPlan, saved: _SavedAddress) -> None:
    """Restore one of a plan's forwards or load balancers."""
    if isinstance(saved, SavedForward):
        add_forward(tx, planned, saved)
    else:
        stack_load_balancers.add(tx, planned.project, saved, planned.yielding)


class NetworkRestores:
    """Carries out the steps of a `NetworkPlan`. Each can be repeated after a crash, except for `create`."""

    def __init__(self, node: Node, networks: Networks) -> None:
        self._node = node
        self._networks = networks

    async def check_addresses(self, planned: NetworkPlan, *, is_permitted: bool) -> NetworkPlan:
        """Return a plan without the fixed addresses that are unavailable, so that the data is restored anyway."""
        view = self._node.store.view()
        usable = []
        existing = []
        unavailable = {}
        for saved in planned.addresses:
            address = saved.record.listen_address
            if _exists(view, planned, saved):
                existing.append(address)
                usable += [saved] if is_permitted else []  # Its own targets find the restored instances anyway.
                continue
            try:
                if not is_permitted:
                    raise Forbidden("You may not change the networks of the project")
                is_new = await self._node.store.evaluate(partial(_check_available, planned=planned, saved=saved))
                # A recovery announces no address until it is confirmed, and the old cluster may answer until then.
                is_probed = is_new and not is_paused(view)
                if is_probed and await trio.to_thread.run_sync(is_in_use, address):
                    raise Invalid("A machine on the network is using it")
            except (AlreadyExists, Forbidden, Invalid, NotFound) as error:
                unavailable[address] = error_message(error)
            else:
                usable.append(saved)
        return msgspec.structs.replace(
            planned,
            forwards=[saved for saved in usable if isinstance(saved, SavedForward)],
            load_balancers=[saved for saved in usable if isinstance(saved, SavedLoadBalancer)],
            existing=existing,
            unavailable=unavailable,
        )

    async def create(self, planned: NetworkPlan, requestor: str) -> None:
        """Create the missing ACLs and overlays."""
        for record in planned.acls:
            await self._commit(partial(acls.create, record=record), requestor)
        for saved in planned.created:
            begin = partial(_begin, saved=saved, project=planned.project, member=self._node.member)
            await self._networks.await_created(await self._commit(begin, requestor))

    async def remove(self, planned: NetworkPlan, requestor: str) -> None:
        """Undo `create`, but keep the ACLs and overlays that something else has begun to use."""
        for saved in planned.created:
            with suppress(Invalid, NotFound):
                id = await self._commit(partial(network_db.remove, name=saved.name, project=planned.project), requestor)
                with suppress(NodeError):  # The members keep trying.
                    await self._networks.await_removed(id)
        for record in planned.acls:
            with suppress(Invalid, NotFound):
                await self._commit(partial(acls.delete, project=planned.project, name=record.name), requestor)

    async def renumber(self, planned: NetworkPlan, requestor: str) -> None:
        """Give the overlays that exist their saved subnets."""
        if planned.renumbered:
            for id in await self._commit(partial(_renumber, planned=planned, member=self._node.member), requestor):
                await self._networks.await_applied(id)

    async def add_addresses(self, planned: NetworkPlan, requestor: str) -> list[str]:
        """Give the restored instances their fixed addresses back.

        Returns an error message for each address that could not be restored, for example because it is now in use.
        """
        problems = []
        for saved in planned.addresses:
            try:
                await self._commit(partial(add_address, planned=planned, saved=saved), requestor)
            except (AlreadyExists, Forbidden, Invalid, NotFound) as error:
                problems.append(f"The address {saved.record.listen_address} was not restored: {error_message(error)}")
        return problems

    async def _commit(self, change: Callable[[Tx], T], requestor: str) -> T:
        return await self._node.store.transact(change, requestor=requestor, request="restore networks", pure=True)
