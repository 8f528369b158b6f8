"""Keep a client from reaching volumes, profiles, images and stacks through an instance that the client controls.

The checks look at the records that a transaction writes instead of at requests, so they also cover copies, imports and
restores. A move to another member is the exception: it changes no disk, and the other member commits it. The request
for a move is therefore checked with `may_attach`.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.cpu_work import origin
from lxdnode.drivers.devices.disk import attaches_volume
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.oci.reference import REFERENCE_KEY
from lxdnode.node.auth import trust
from lxdnode.node.auth.grants import NO_ACCESS, Entitlement
from lxdnode.node.auth.identity import Identity
from lxdnode.node.errors import Forbidden
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Instance, expanded_value
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import VOLUMES_FEATURE, effective_project
from lxdnode.node.store.tables import Tx, View

_ROLLBACK = "updates.rollback_volumes"


def check_transaction(tx: Tx) -> None:
    """Raise Forbidden if a transaction attaches something that the restricted client behind it may not use."""
    if tx.is_mandatory or origin.get().account is None:
        return
    for table, _group, id in tx.written_keys:
        if table == PROFILES.name and (profile := tx.get(PROFILES, id)):
            before = tx.peek.get(PROFILES, id)
            _check_volumes(tx, before, profile)
            if _may_enable_rollback(before.config if before else {}, profile.config):
                _check_rollback(tx, profile.project)
        elif table == INSTANCES.name and (instance := tx.get(INSTANCES, id)):
            old = tx.peek.get(INSTANCES, id)
            _check_volumes(tx, old, instance)
            if (stacks.key_of(old) if old else None) != stacks.key_of(instance):
                _check_stack(tx, id, instance)
                _check_stack(tx, id, old)
                _check_new_stack(tx, instance)
            if _rolled_back(tx.peek, instance) - _rolled_back(
                tx.peek, old if old and old.project == instance.project else None
            ):
                _check_rollback(tx, instance.project)
            if old and set(instance.profiles) - set(old.profiles):
                _check_profiles(tx, instance.project)
            if old and instance.config.get(REFERENCE_KEY) not in (None, old.config.get(REFERENCE_KEY)):
                _check_reference(tx, id, instance)


def may_attach(view: View, allows: Callable[[Entitlement, str], bool], project: str) -> bool:
    """Return whether a client may attach volumes in a project.

    Args:
        allows: Returns whether the client has an entitlement in a project.
    """
    owner = effective_project(view, project, VOLUMES_FEATURE)
    return allows(Entitlement.EDIT_VOLUMES, project) or allows(Entitlement.EDIT_VOLUMES, owner)


def check_shared_alias(tx: Tx, project: str, alias: str, owners: Iterable[str]) -> None:
    """Raise Forbidden unless the client may edit the instances, given by ID, whose DNS alias it wants to share."""
    if origin.get().account is not None and not all(_allows(tx, Entitlement.EDIT, project, id) for id in owners):
        raise Forbidden(
            f'not authorized: sharing the DNS alias "{alias}" needs can_edit on each instance that has it: '
            "ask an administrator"
        )


def check_chosen_uuid(tx: Tx) -> None:
    """Raise Forbidden if the client is restricted, because such a client may not choose an instance's UUID.

    A new instance with the UUID of a deleted instance inherits the deleted instance's fixed addresses.
    """
    if origin.get().account is not None and not tx.is_mandatory:
        raise Forbidden("not authorized: only an administrator can choose a volatile.uuid. Leave that key as it is")


def may_bring_uuid(tx: Tx, project: str, network_projects: Iterable[str]) -> bool:
    """Return whether an instance that the client imports or moves into a project may keep its UUID.

    The instance would take the place of any deleted instance with that UUID, and get its fixed addresses.

    Args:
        network_projects: The projects of the networks that have those addresses.
    """
    if origin.get().account is None or tx.is_mandatory:
        return True
    may_bind = all(_allows(tx, Entitlement.EDIT_NETWORKS, owner) for owner in network_projects)
    return may_bind and _allows(tx, Entitlement.EDIT, project)


def _check_volumes(tx: Tx, old: Instance | Profile | None, new: Instance | Profile) -> None:
    added = _volumes(new) - (_volumes(old) if old and old.project == new.project else set())
    if added and not may_attach(tx.peek, partial(_allows, tx), new.project):
        raise Forbidden(
            f'not authorized: attaching volume "{min(added)[1]}" needs can_edit_storage_volumes on project '
            f'"{new.project}": ask an administrator'
        )


def _check_stack(tx: Tx, id: str, instance: Instance | None) -> None:
    """Refuse to let an instance join or leave its stack, unless the client may edit the stack's other instances.

    An instance of a stack can share the names of the others, is frozen with them, and can prevent their failover.
    """
    if instance is None or not (stack := stacks.name_of(instance)):
        return
    others = (other for other in stacks.instance_ids(tx, instance.project, stack) if other != id)
    if not all(_allows(tx, Entitlement.EDIT, instance.project, other) for other in others):
        raise Forbidden(
            f'not authorized: joining or leaving the stack "{stack}" needs can_edit on each of its instances: ask an '
            "administrator"
        )


def _check_new_stack(tx: Tx, instance: Instance) -> None:
    """Refuse a new stack to the editor of a single instance. Deleted instances may return to a stack of that name."""
    stack = stacks.name_of(instance)
    if not stack or stacks.member_of(tx.peek, instance.project, stack) is not None:
        return
    if not any(_allows(tx, needed, instance.project) for needed in (Entitlement.CREATE, Entitlement.EDIT)):
        raise Forbidden(
            f'not authorized: creating the stack "{stack}" needs can_create_instances or can_edit_instances on '
            f'project "{instance.project}": ask an administrator'
        )


def _may_enable_rollback(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    """Return whether a change of a profile can turn the rollback on, also by no longer overriding another."""
    if _ROLLBACK not in new:
        return _ROLLBACK in old and not is_true(old[_ROLLBACK])
    return is_true(new[_ROLLBACK]) and not is_true(old.get(_ROLLBACK))


def _rolled_back(view: View, instance: Instance | None) -> set[object]:
    """Return the disks whose volumes a failed update restores. The instance's own key stands for future disks."""
    if (
        instance is None
        or not is_application(instance.config)
        or not is_true(expanded_value(view, instance, _ROLLBACK))
    ):
        return set()
    records: list[Instance | Profile] = [instance, *filter(None, (view.get(PROFILES, id) for id in instance.profiles))]
    return {*(disk for record in records for disk in _volumes(record)), *({_ROLLBACK} & instance.config.keys())}


def _check_rollback(tx: Tx, project: str) -> None:
    """Require for the key what the option of an update requires. Nobody is asked when a schedule applies the key."""
    for needed in (project, effective_project(tx.peek, project, VOLUMES_FEATURE)):
        if not _allows(tx, Entitlement.EDIT_VOLUMES, needed):
            raise Forbidden(
                f'not authorized: {_ROLLBACK} needs can_edit_storage_volumes on project "{needed}": '
                "ask an administrator"
            )


def _check_profiles(tx: Tx, project: str) -> None:
    """Refuse further profiles to the editor of a single instance. They may have the volumes and secrets of others."""
    if not any(
        _allows(tx, right, project) for right in (Entitlement.CREATE, Entitlement.EDIT, Entitlement.EDIT_PROFILES)
    ):
        raise Forbidden(
            f'not authorized: adding a profile needs can_edit_instances on project "{project}": ask an administrator'
        )


def _check_reference(tx: Tx, id: str, instance: Instance) -> None:
    """Refuse another image to the editor of a single instance. An update pulls it with the project's credentials."""
    restorable = {snapshot.config.get(REFERENCE_KEY) for _id, snapshot in tx.peek.all(SNAPSHOTS, id)}
    sufficient = (Entitlement.CREATE, Entitlement.EDIT, Entitlement.VIEW_IMAGES)
    is_allowed = any(_allows(tx, right, instance.project) for right in sufficient)
    if not is_allowed and instance.config[REFERENCE_KEY] not in restorable:
        raise Forbidden(
            f'not authorized: choosing an image needs can_view_images on project "{instance.project}": '
            "ask an administrator"
        )


def _volumes(record: Instance | Profile) -> set[tuple[str, str, str, bool]]:
    """Return the pool, source and `readonly` of each disk that is a custom volume, and whether it cannot write.

    A start writes even to a read-only disk if it fills the volume.
    """
    return {
        (
            device["pool"],
            device["source"],
            device.get("readonly", ""),
            is_true(device.get("readonly")) and is_false(device.get("initial.copy")),
        )
        for device in record.devices.values()
        if attaches_volume(device)
    }


def _allows(tx: Tx, entitlement: Entitlement, project: str, instance: str = "") -> bool:
    grants = trust.grants(tx.peek, Identity.parse(origin.get().client)) or NO_ACCESS
    return grants.allows(entitlement, project, instance)
