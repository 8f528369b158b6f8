"""Validation and transaction functions for storage pool records."""

from collections.abc import Mapping

import msgspec

from lxdnode.drivers.config import InvalidKey, is_false, parse_size, without_empty
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.storage import keys, registry
from lxdnode.drivers.storage.base import FILES
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError
from lxdnode.node.members.db import is_clustered
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import qualify
from lxdnode.node.records.storage import KIND, NOUN, POOLS, VOLUMES, Pool
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Tx, View


def check(pool: Pool) -> None:
    """Validate a new pool's name, driver and configuration, with LXD's messages.

    Raises:
        Invalid: The name, the driver or a configuration key is missing or invalid.
    """
    if not pool.name:
        raise Invalid(with_remedy("No name provided", 'Set "name" in the request body'))
    if "/" in pool.name or pool.name in (".", ".."):
        raise Invalid("Storage pool names may not contain slashes")
    if not pool.driver:
        raise Invalid(with_remedy("No driver provided", "Set the storage pool's driver, such as dir or btrfs"))
    try:
        registry.find(pool.driver)
        keys.check_pool(pool.driver, pool.config)
    except (InvalidKey, DriverError) as error:
        raise Invalid(str(error)) from None


def define(tx: Tx, pool: Pool, member: int) -> None:
    """Define a pending pool on one member with its member-specific configuration, as `--target` does."""
    check(pool)
    id = tx.find(KIND, pool.name)
    known = tx.get(POOLS, id) if id else None
    if known is not None and known.driver != pool.driver:
        raise NodeError("Storage pool already exists with a different driver")
    per_member_db.define(NOUN, tx, msgspec.structs.replace(pool, config={}), member, pool.config)


def begin(tx: Tx, pool: Pool, local_member: int) -> str:
    """Begin creating a pool on all members, and return its ID."""
    check(pool)
    try:
        return per_member_db.begin(NOUN, tx, pool, local_member)
    except Invalid as error:  # LXD returns status 409 for a pool that exists, but 400 for a network.
        raise AlreadyExists(str(error)) from None


def visible_config(view: View, pool: Pool, local_member: int, target: int | None) -> dict[str, str]:
    """Return a pool's configuration as shown to clients.

    Member-specific keys are included only if `target` is given or the server is not clustered.
    """
    if target is not None:
        return pool.config_for(target)
    return dict(pool.config) if is_clustered(view) else pool.config_for(local_member)


def replace(
    tx: Tx, id: str, description: str, config: Mapping[str, str], local_member: int, target: int | None = None
) -> bool:
    """Replace a pool's description and configuration, and return whether members must apply the change.

    `config` has the form that `visible_config` returns.

    Raises:
        Invalid: A key is invalid or cannot be changed.
    """
    pool = tx.get(POOLS, id)
    if pool is None:
        raise NodeError("The storage pool was deleted during the update")
    old, new = visible_config(tx, pool, local_member, target), without_empty(config)
    member = target if is_clustered(tx) else local_member
    member_config = NOUN.keys.member_keys(new)
    shared = {key: value for key, value in new.items() if key not in member_config}
    if member is None and (given := NOUN.keys.member_keys(config)):
        raise Invalid(f"node-specific config key {min(given)} can't be changed without --target")
    if is_clustered(tx) and member is not None and shared != without_empty(pool.config):
        raise Invalid(
            "Only node-specific config keys can be changed with a target: omit --target to change the other keys"
        )
    if pool.phase == "defined" and member is not None and str(member) in pool.parts and description == pool.description:
        # Nothing exists yet, so any key may change.
        member_config.pop("volatile.initial_source", None)
        corrected = with_defaults(msgspec.structs.replace(pool, config=member_config))
        check(corrected)
        per_member_db.set_member_config(NOUN, tx, id, member, corrected.config)
        return False
    changed = {key for key in old.keys() | new.keys() if old.get(key, "") != new.get(key, "")}
    _check_change(pool, old, {key: new.get(key, "") for key in changed})
    needs_apply = any(not key.startswith("user.") for key in changed)
    per_member_db.update(NOUN, tx, id, description, shared, needs_apply)
    if member is not None:
        per_member_db.set_member_config(NOUN, tx, id, member, _with_renamed_source(member_config, old))
    return needs_apply


def _check_change(pool: Pool, old: Mapping[str, str], changed: Mapping[str, str]) -> None:
    try:
        keys.check_pool(pool.driver, without_empty(changed))
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    if fixed := keys.immutable_keys(keys.POOL, changed):
        raise Invalid(f'The [{" ".join(fixed)}] properties cannot be changed for "{pool.driver}" storage pools')
    if "lvm.thinpool_name" in changed and is_false(old.get("lvm.use_thinpool")):
        message = 'does not use thin pools. The "lvm.thinpool_name" property cannot be set'
        raise Invalid(f'The LVM storage pool "{pool.name}" {message}')
    if "size" in changed:
        if not old.get("source", "").endswith(f"/{FILES}/{pool.name}.img"):
            raise Invalid(
                f'Cannot resize storage pool "{pool.name}": it is not loop-backed. Grow the underlying device or '
                "file system instead"
            )
        if parse_size(changed["size"]) < parse_size(old.get("size", "")):
            raise Invalid(f'Storage pool "{pool.name}" cannot shrink: give a size above {old["size"]}')
        if pool.driver == "btrfs" and parse_size(changed["size"]) < 256 << 20:
            raise Invalid(
                f'Cannot resize storage pool "{pool.name}": the kernel requires a btrfs size of at least 256MiB'
            )


def _with_renamed_source(own: dict[str, str], old: Mapping[str, str]) -> dict[str, str]:
    """Return an LVM pool's member-specific keys, with `source` updated after a volume group rename.

    `source` changes only if it named the old volume group.
    """
    name = own.get("lvm.vg_name")
    return own | {"source": name} if name and old.get("source") == old.get("lvm.vg_name") else own


def remove(tx: Tx, name: str) -> str:
    """Mark an unused pool for deletion on all members, delete its image volume records, and return its ID.

    Raises:
        Invalid: Volumes, instances or profiles still use the pool.
    """
    id, _pool = tx.get_by_name(POOLS, name)
    volumes = list(tx.all(VOLUMES, id))
    if any(volume.kind == "custom" for _id, volume in volumes) or tx.users(POOLS.reference(id)):
        raise Invalid(with_remedy("The storage pool is currently in use", "It has volumes attached to it"))
    if using := profiles_using(tx, name):
        raise Invalid(
            with_remedy(
                "The storage pool is currently in use",
                f"It has profiles using it: {', '.join(qualify(*profile) for profile in using)}",
            )
        )
    for volume_id, _volume in volumes:
        volumes_db.delete_records(tx, id, volume_id)
    per_member_db.mark_deleting(NOUN, tx, id)
    return id


def profiles_using(view: View, pool: str) -> list[tuple[str, str]]:
    """Return the sorted (project, name) of the profiles that have a disk device on a pool."""
    return sorted(
        (profile.project, profile.name)
        for _id, profile in view.all(PROFILES)
        if any(disk.get("type") == "disk" and disk.get("pool") == pool for disk in profile.devices.values())
    )


def with_defaults(pool: Pool) -> Pool:
    """Return a new pool with its requested `source` saved as `volatile.initial_source`."""
    if not pool.config.get("source"):
        return pool
    config = {**pool.config, "volatile.initial_source": pool.config["source"]}
    return msgspec.structs.replace(pool, config=config)
