"""What may be written about pools (spec/storage.md 1 to 3, spec/rest.md 9). Volumes: `volume_rules.py`."""

from collections.abc import Mapping

import msgspec

from lxdnode.drivers.config import InvalidKey, filled, is_false, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import keys, registry
from lxdnode.drivers.storage.base import FILES
from lxdnode.node.definitions import rules as definition_rules
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError
from lxdnode.node.members.rules import is_clustered
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.records import KIND, NOUN, POOLS, VOLUMES, Pool
from lxdnode.node.store.documents import Draft, View


def check(pool: Pool) -> None:
    """Refuses a pool that could never be made, in LXD's words and codes (Invalid, else its 500)."""
    if not pool.name:
        raise Invalid("No name provided")
    if "/" in pool.name or pool.name in (".", ".."):
        raise Invalid("Storage pool names may not contain slashes")
    if not pool.driver:
        raise Invalid("No driver provided")
    try:
        registry.find(pool.driver)
        keys.check_pool(pool.driver, pool.config)
    except (InvalidKey, DriverError) as error:
        raise NodeError(str(error)) from None


def define(draft: Draft, pool: Pool, member: int) -> None:
    """Names a member for a pool that a later request creates; the configuration is the member's own."""
    check(pool)
    id = draft.find(KIND, pool.name)
    known = draft.get(POOLS, id) if id else None
    if known is not None and known.driver != pool.driver:
        raise NodeError("pool already exists with a different driver")
    definition_rules.define(NOUN, draft, msgspec.structs.replace(pool, config={}), member, pool.config)


def begin(draft: Draft, pool: Pool, me: int) -> str:
    """Has every member make its part of a pool; returns the id."""
    check(pool)
    try:
        return definition_rules.begin(NOUN, draft, pool, me)
    except (Invalid, AlreadyExists) as error:
        # A taken name is LXD's 500 for pools.
        raise NodeError(str(error)) from None


def shown_config(view: View, pool: Pool, me: int, target: int | None) -> dict[str, str]:
    """A pool's configuration as a client sees it: member keys only of a target, or where there is one member."""
    if target is not None:
        return pool.whole(target)
    return dict(pool.config) if is_clustered(view) else pool.whole(me)


def replace(
    draft: Draft, id: str, description: str, config: Mapping[str, str], me: int, target: int | None = None
) -> bool:
    """Gives a pool another configuration, as `shown_config` has it; returns whether members have something to do for
    it. Invalid for wrong keys, NodeError for those that cannot change."""
    pool = draft.get(POOLS, id)
    if pool is None:
        raise NodeError("The storage pool was deleted meanwhile")
    old, new = shown_config(draft, pool, me, target), filled(config)
    member = target if is_clustered(draft) else me
    own = NOUN.keys.member_keys(new)
    shared = {key: value for key, value in new.items() if key not in own}
    if member is None and (given := NOUN.keys.member_keys(config)):
        raise Invalid(f"node-specific config key {min(given)} can't be changed without --target")
    if is_clustered(draft) and member is not None and shared != filled(pool.config):
        raise Invalid("Only node-specific config keys can be changed with a target")
    changed = {key for key in old.keys() | new.keys() if old.get(key, "") != new.get(key, "")}
    _check_change(pool, old, {key: new.get(key, "") for key in changed})
    acts = any(not key.startswith("user.") for key in changed)
    definition_rules.change(NOUN, draft, id, description, shared, acts)
    if member is not None:
        definition_rules.set_own(NOUN, draft, id, member, _with_source(own, old))
    return acts


def _check_change(pool: Pool, old: Mapping[str, str], changed: Mapping[str, str]) -> None:
    try:
        keys.check_pool(pool.driver, filled(changed))
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    if fixed := keys.fixed_pool_keys(pool.driver, changed):
        raise NodeError(f'The [{" ".join(fixed)}] properties cannot be changed for "{pool.driver}" storage pools')
    if "lvm.thinpool_name" in changed and is_false(old.get("lvm.use_thinpool")):
        words = 'does not use thin pools. The "lvm.thinpool_name" property cannot be set'
        raise NodeError(f'The LVM storage pool "{pool.name}" {words}')
    if "size" in changed:
        if not old.get("source", "").endswith(f"/{FILES}/{pool.name}.img"):
            raise Invalid(f'Storage pool "{pool.name}" lies in no file of its own: enlarge what it lies on')
        if parse_size(changed["size"]) < parse_size(old.get("size", "")):
            raise Invalid(f'Storage pool "{pool.name}" cannot shrink: give a size above {old["size"]}')
        if pool.driver == "btrfs" and parse_size(changed["size"]) < 256 << 20:
            raise Invalid(f'Storage pool "{pool.name}" cannot grow so little: the kernel wants 256MiB or more')


def _with_source(own: dict[str, str], old: Mapping[str, str]) -> dict[str, str]:
    """The member keys of a pool whose source is its volume group, by the name that the group has from now on."""
    name = own.get("lvm.vg_name")
    return own | {"source": name} if name and old.get("source") == old.get("lvm.vg_name") else own


def remove(draft: Draft, name: str) -> str:
    """Has every member remove its part of a pool that nobody uses, with the images that are unpacked there; returns the
    id. Invalid with LXD's words."""
    id, _pool = draft.named(POOLS, name)
    volumes = list(draft.all(VOLUMES, id))
    if any(volume.kind == "custom" for _id, volume in volumes) or draft.users(POOLS.reference(id)):
        raise Invalid(f'storage pool "{name}" has volumes attached to it')
    if using := profiles(draft, name):
        raise Invalid("\n".join([f'Storage pool "{name}" has profiles using it:', *using]))
    for volume_id, _volume in volumes:
        volume_rules.forget(draft, id, volume_id)
    definition_rules.condemn(NOUN, draft, id)
    return id


def profiles(view: View, pool: str) -> list[str]:
    """The names of the profiles with a disk in a pool, sorted."""
    return sorted(
        profile.name
        for _id, profile in view.all(PROFILES)
        if any(disk.get("type") == "disk" and disk.get("pool") == pool for disk in profile.devices.values())
    )


def with_defaults(pool: Pool) -> Pool:
    """A pool as it is stored when a client creates it: what it gave as source is kept aside."""
    if not pool.config.get("source"):
        return pool
    config = {**pool.config, "volatile.initial_source": pool.config["source"]}
    return msgspec.structs.replace(pool, config=config)
