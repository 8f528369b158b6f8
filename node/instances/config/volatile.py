"""Generate and claim the server-managed `volatile.*` keys: the UUID, NIC names, MAC addresses and ID maps."""

import secrets
import uuid
from collections.abc import Callable, Iterator, Mapping
from itertools import count

from lxdnode.drivers.config import interface_name, is_true, mac_address, without_empty
from lxdnode.drivers.cpu_work import origin
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.linux.idmap import MIN_RANGE_SIZE, IdMap, Range
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.suggestions import quote_word
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.projects.addresses import are_separated
from lxdnode.node.records.instance_keys import LEFT_FULL_POOL
from lxdnode.node.records.instances import INSTANCES, Expanded
from lxdnode.node.store.tables import CLAIMS, Tx, View

PREFIX = "volatile."
UUID = "volatile.uuid"
UNFINISHED_RESTORE = "volatile.unfinished_restore"
"""The ID of an off-site backup whose restore has replaced only some of an instance's volumes and configuration."""
GENERATION = "volatile.uuid.generation"
EXIT_STATUS = "volatile.last_state.exit_status"
_IS_APPLICATION = "volatile.container.oci"
MACS = "mac"
"""The name under which the database reserves all generated MAC addresses, so that each is used only once."""
_PROTECTED_PREFIXES = ("volatile.last_state.", "volatile.idmap.")
_OWN_HWADDR = ("physical", "ipvlan")
"""NIC types that have the MAC address of their parent."""
_DEVICE_KEYS = ("hwaddr", "name", "host_name")
_NO_RANGE = "LXD doesn't have a uid/gid allocation. In this mode, only privileged containers are supported."
_NO_FREE_IDS = "Not enough uid/gid available for the container."


def split(config: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Split an instance configuration into its regular keys and its `volatile.*` keys."""
    own = {key: value for key, value in config.items() if not key.startswith(PREFIX)}
    return own, {key: value for key, value in config.items() if key.startswith(PREFIX)}


def check_restored(instance: Expanded, action: str) -> None:
    """Raise Invalid if an unfinished restore may have left an instance with a mix of restored and newer data.

    `action` is the refused action as a verb, such as "start".
    """
    if backup := instance.status.volatile.get(UNFINISHED_RESTORE):
        raise Invalid(
            f'Cannot {action} "{instance.name}": the restore of backup {backup} has not finished, so its volumes may '
            f'be from different times. Repeat "lxd-node backup restore" with "--replace --backup '
            f'{quote_word(backup)}", or unset {UNFINISHED_RESTORE} to use them as they are'
        )


def without_disk_idmap(config: Mapping[str, str]) -> dict[str, str]:
    """Remove `volatile.last_state.idmap` and `volatile.idmap.current` from a creation request's configuration.

    The instance's source determines the first key, and each start sets the second.
    """
    dropped = ("volatile.last_state.idmap", "volatile.idmap.current")
    return {key: value for key, value in config.items() if key not in dropped}


def without_foreign_macs(view: View, project: str, volatile: Mapping[str, str]) -> dict[str, str]:
    """Drop the MAC addresses that another project uses and may not share, so that the instance gets new ones.

    A backup could otherwise not be imported, nor an instance copied, while its original exists.
    """
    foreign = set(_foreign_macs(view, project, volatile))
    return {key: value for key, value in volatile.items() if key not in foreign}


def with_own_macs(view: View, project: str, old: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Return a restored snapshot's volatile keys without the MAC addresses that belong to another project.

    If the instance may not share a MAC address in `given` with that project, it keeps its address from `old`.
    """
    kept = {key: old.get(key, "") for key in _foreign_macs(view, project, given)}
    return without_empty({**given, **kept})


def _foreign_macs(view: View, project: str, volatile: Mapping[str, str]) -> Iterator[str]:
    """Yield the key of each MAC address that an instance of a separated project has claimed."""
    for key, address in volatile.items():
        if key.endswith(".hwaddr") and (claim := view.get(CLAIMS, address, MACS)):
            id = claim.owner.partition(":")[2]
            if (holder := view.get(INSTANCES, id)) and are_separated(view, project, holder.project):
                yield key


def is_protected(key: str) -> bool:
    """Return whether clients cannot change a key: `volatile.last_state.*`, `volatile.idmap.*` or a NIC's host name."""
    return key.startswith(_PROTECTED_PREFIXES) or (key.startswith(PREFIX) and key.endswith(".host_name"))


def merge_update(old: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Return the volatile keys after a client update, keeping the protected ones.

    LXD lets a client drop these keys, and then shifts the file system twice. The UUIDs are kept if omitted. A
    restricted client cannot change `volatile.left_full_pool`, because it could otherwise fill the pool of each member
    in turn.
    """
    is_restricted = origin.get().account is not None
    identity = {key: old[key] for key in (UUID, GENERATION) if key in old}
    return (
        identity
        | {k: v for k, v in given.items() if not is_protected(k)}
        | {k: v for k, v in old.items() if is_protected(k) or (k == LEFT_FULL_POOL and is_restricted)}
    )


def with_kind(volatile: Mapping[str, str], config: Mapping[str, str]) -> dict[str, str]:
    """Return a container's volatile keys, updated to tell clients whether it is an application container."""
    if is_application(config):
        return {**volatile, _IS_APPLICATION: "true"}
    return {key: value for key, value in volatile.items() if key not in (_IS_APPLICATION, EXIT_STATUS)}


def new_generation() -> dict[str, str]:
    """Return a new VM generation ID, by which a guest learns that it was copied or restored."""
    return {GENERATION: str(uuid.uuid4())}


def device_keys(volatile: Mapping[str, str], device: str) -> dict[str, str]:
    """Return a device's volatile `hwaddr`, `name` and `host_name`. Other keys, as from a backup, are ignored."""
    return {kind: volatile[key] for kind in _DEVICE_KEYS if (key := f"{PREFIX}{device}.{kind}") in volatile}


def with_host_names(volatile: Mapping[str, str], names: Mapping[str, str]) -> dict[str, str]:
    """Return the volatile keys with all `volatile.DEVICE.host_name` replaced by `names`, which is keyed by device."""
    kept = {key: value for key, value in volatile.items() if not key.endswith(".host_name")}
    return kept | {f"{PREFIX}{device}.host_name": name for device, name in names.items()}


def fill(tx: Tx, id: str, volatile: Mapping[str, str], devices: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Return the volatile keys with a missing UUID, NIC names and MAC addresses generated, and stale ones removed.

    The database's reservations of MAC addresses are updated to match.
    """
    kept = {key: value for key, value in volatile.items() if not _is_stale(key, value, devices)}
    kept.setdefault(UUID, str(uuid.uuid4()))
    taken = {device.get("name") for device in devices.values()}
    taken |= {value for key, value in kept.items() if key.endswith(".name")}
    free_names = {"nic": _free_names("eth", taken), "infiniband": _free_names("ib", taken)}
    for name, device in sorted(devices.items()):
        if device.get("type") not in ("nic", "infiniband"):
            continue
        key = f"{PREFIX}{name}."
        if not device.get("name") and f"{key}name" not in kept:
            kept[f"{key}name"] = next(free_names[device["type"]])
        if device["type"] == "nic" and device.get("nictype") not in _OWN_HWADDR and not device.get("hwaddr"):
            kept.setdefault(f"{key}hwaddr", _generate_mac(tx))
    _claim(tx, id, _addresses(volatile), _addresses(kept))
    return kept


def has_missing_keys(volatile: Mapping[str, str], devices: Mapping[str, Mapping[str, str]]) -> bool:
    """Return whether any NIC still needs a generated name or MAC address."""
    return any(
        not device.get(key) and f"{PREFIX}{name}.{key}" not in volatile
        for name, device in devices.items()
        if device.get("type") in ("nic", "infiniband")
        for key in (
            "name",
            *(["hwaddr"] if device["type"] == "nic" and device.get("nictype") not in _OWN_HWADDR else []),
        )
    )


def release(tx: Tx, id: str, volatile: Mapping[str, str], member: int) -> None:
    """Free the MAC addresses and UID/GID ranges that are reserved for an instance."""
    _claim(tx, id, _addresses(volatile), set())
    _release_slots(tx, id, member)


def restore_claims(
    tx: Tx,
    id: str,
    member: int,
    host: Range | None,
    config: Mapping[str, str],
    old: Mapping[str, str],
    new: Mapping[str, str],
) -> None:
    """Reserve an instance's previous MAC addresses and UID/GID ranges again when an update is rolled back.

    Args:
        config: Expanded configuration before the update.
        old: Volatile keys to restore.
        new: Volatile keys that are currently claimed.
    """
    _claim(tx, id, _addresses(new), _addresses(old))
    _release_slots(tx, id, member)
    if host is not None and _is_isolated(config):
        size = int(config.get("security.idmap.size") or MIN_RANGE_SIZE)
        _claim_explicit_range(tx, id, member, host, Range(int(old.get("volatile.idmap.base", "0")), size))


def _is_isolated(config: Mapping[str, str]) -> bool:
    return is_true(config.get("security.idmap.isolated")) and not is_true(config.get("security.privileged"))


def change_member(
    tx: Tx, id: str, old: int, new: int, host: Range | None, config: Mapping[str, str], volatile: dict[str, str]
) -> None:
    """Reallocate the UID/GID range of a container that moves from member `old` to member `new`.

    The new ID map is stored in `volatile`.
    """
    _release_slots(tx, id, old)
    set_idmap(tx, id, new, host, config, volatile)


def _is_stale(key: str, value: str, devices: Mapping[str, Mapping[str, str]]) -> bool:
    """Return whether a volatile device key is obsolete or invalid.

    A key is obsolete if its NIC was removed or now sets the value explicitly. Invalid MAC addresses and names can come
    from a backup, and must not reach dnsmasq or the kernel.
    """
    device, _, kind = key.removeprefix(PREFIX).rpartition(".")
    if kind not in _DEVICE_KEYS or not device:
        return False
    entry = devices.get(device, {})
    if kind == "hwaddr" and entry.get("type") == "nic" and not _is_valid(mac_address, value):
        return True
    if kind == "name" and not _is_valid(interface_name, value):
        return True
    return entry.get("type") not in ("nic", "infiniband") or bool(entry.get(kind))


def _is_valid(check: Callable[[str], None], value: str) -> bool:
    try:
        check(value)
    except ValueError:
        return False
    return True


def _free_names(prefix: str, taken: set[str | None]) -> Iterator[str]:
    return (name for number in count() if (name := f"{prefix}{number}") not in taken)


def _generate_mac(tx: Tx) -> str:
    while True:
        address = "00:16:3e:" + secrets.token_bytes(3).hex(":")
        if tx.get(CLAIMS, address, MACS) is None:
            tx.generated.add(address)
            return address


def _addresses(volatile: Mapping[str, str]) -> set[str]:
    """Return the valid MAC addresses among volatile keys.

    Invalid values are never claimed, because one from a backup may be too long to release again.
    """
    return {value for key, value in volatile.items() if key.endswith(".hwaddr") and _is_valid(mac_address, value)}


def _claim(tx: Tx, id: str, old: set[str], new: set[str]) -> None:
    """Claim an instance's new MAC addresses and release the old ones.

    An address that is already claimed is allowed but stays with its owner. As in LXD, a client may keep the address in
    a copy.
    """
    for address in sorted(new):
        if tx.get(CLAIMS, address, MACS) is None:
            tx.claim(MACS, address, INSTANCES.reference(id))
    for address in sorted(old - new):
        held = tx.get(CLAIMS, address, MACS)
        if held is not None and held.owner == INSTANCES.reference(id):
            tx.release(MACS, address)


def set_idmap(
    tx: Tx, id: str, member: int, host: Range | None, config: Mapping[str, str], volatile: dict[str, str]
) -> None:
    """Compute the ID map for a container's next start and store it in `volatile`.

    An isolated container claims its own slots of 65,536 IDs on its member.

    Raises:
        NodeError: The host has no free ID range, or `raw.idmap` is invalid.
    """
    base, entries = _choose_idmap(tx, id, member, host, config)
    volatile["volatile.idmap.base"] = str(base)
    volatile["volatile.idmap.next"] = idmap.encode(entries)
    volatile.setdefault("volatile.last_state.idmap", "[]")


def is_idmap_current(host: Range | None, config: Mapping[str, str], volatile: Mapping[str, str]) -> bool:
    """Return whether `volatile.idmap.next` still matches the configuration, which a profile may have changed."""
    next_idmap = idmap.decode(volatile.get("volatile.idmap.next", ""))
    if is_true(config.get("security.privileged")) or host is None:
        return not next_idmap
    base = 0
    if is_true(config.get("security.idmap.isolated")):
        base = int(config.get("security.idmap.base") or volatile.get("volatile.idmap.base") or 0)
        host = Range(base, int(config.get("security.idmap.size") or MIN_RANGE_SIZE))
    return next_idmap == _with_raw(host.full_map(), config)


IDMAP_KEYS = (
    "security.privileged",
    "security.idmap.isolated",
    "security.idmap.base",
    "security.idmap.size",
    "raw.idmap",
)
"""Configuration keys that affect a container's ID map."""


def _choose_idmap(tx: Tx, id: str, member: int, host: Range | None, config: Mapping[str, str]) -> tuple[int, IdMap]:
    if is_true(config.get("security.privileged")):
        _release_slots(tx, id, member)
        return 0, ()
    if host is None:
        raise NodeError(_NO_RANGE)
    if not _is_isolated(config):
        _release_slots(tx, id, member)
        return 0, _with_raw(host.full_map(), config)
    size = int(config.get("security.idmap.size") or MIN_RANGE_SIZE)
    if wanted := config.get("security.idmap.base"):
        base = int(wanted)
        _claim_explicit_range(tx, id, member, host, Range(base, size))
    else:
        base = _claim_slots(tx, id, member, host, size)
    return base, _with_raw(host.isolated_map(base, size), config)


def _with_raw(entries: IdMap, config: Mapping[str, str]) -> IdMap:
    """Return an ID map with the `raw.idmap` entries inserted. Raise NodeError if they are invalid."""
    try:
        return idmap.insert(entries, idmap.parse_raw(config.get("raw.idmap", "")))
    except ValueError as error:
        raise Invalid(str(error)) from None


def _slots(member: int) -> str:
    return f"idmap:{member}"


def _claim_explicit_range(tx: Tx, id: str, member: int, host: Range, chosen: Range) -> None:
    """Reserve the blocks of host UIDs/GIDs that an explicitly chosen ID range covers for a container.

    The blocks are then not allocated to other containers. Blocks that are already claimed stay with their owner. LXD
    does not check explicit ranges for overlap either.
    """
    _release_slots(tx, id, member)
    taken = {int(name) for name in tx.raw_records(CLAIMS.name, _slots(member))}
    first = (chosen.base - host.base) // MIN_RANGE_SIZE
    last = (chosen.base + chosen.size - 1 - host.base) // MIN_RANGE_SIZE
    for slot in range(max(first, 1), min(last + 1, host.size // MIN_RANGE_SIZE)):
        if slot not in taken:
            tx.claim(_slots(member), str(slot), INSTANCES.reference(id))


def _claim_slots(tx: Tx, id: str, member: int, host: Range, size: int) -> int:
    """Reserve `size` consecutive host UIDs/GIDs for an isolated container, and return the first ID.

    IDs are reserved in slots of 65,536. Slot 0 is never allocated, because non-isolated containers' maps begin there.
    """
    _release_slots(tx, id, member)
    taken = {int(name) for name in tx.raw_records(CLAIMS.name, _slots(member))}
    count = -(-size // MIN_RANGE_SIZE)
    for first in range(1, host.size // MIN_RANGE_SIZE - count + 1):
        wanted = range(first, first + count)
        if taken.isdisjoint(wanted):
            for slot in wanted:
                tx.claim(_slots(member), str(slot), INSTANCES.reference(id))
            return host.base + first * MIN_RANGE_SIZE
    raise Invalid(_NO_FREE_IDS)


def _release_slots(tx: Tx, id: str, member: int) -> None:
    owned = [name for name, mark in tx.peek.all(CLAIMS, _slots(member)) if mark.owner == INSTANCES.reference(id)]
    for slot in owned:
        tx.release(_slots(member), slot)
