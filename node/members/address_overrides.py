"""Address overrides: new member addresses that an administrator has given this host, and that the database lacks.

If all members get new addresses, they cannot reach a quorum to record those addresses. An override therefore tells this
member where to listen or to connect, until the database has a newer address for the member in question.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_address

import msgspec

from lxdnode.node.errors import Invalid
from lxdnode.node.machinery.local_state import LocalState, StateKind
from lxdnode.node.records.members import Member
from lxdnode.node.settings.keys import ADDRESS, ADDRESS_KEYS, CLUSTER_ADDRESS, with_port

_TIME_TO_RECORD = 10.0
"""Seconds within which a member records its new address, once it is in touch with a quorum."""
_HOST_NAME = re.compile(r"([\w-]{1,63}\.)*(?!\d+\.?$)[\w-]{1,63}\.?", re.ASCII)
"""The last label must not be a number, so that a mistyped IP address does not pass for a name."""


class _Override(msgspec.Struct, frozen=True):
    """A member's host:port, which holds until its `Member.address_changes` exceeds `changes`."""

    address: str
    changes: int


class _Saved(msgspec.Struct, frozen=True):
    """The overrides by the fingerprint of the member's key. In another cluster, an ID would mean another server."""

    overrides: dict[str, _Override] = {}


_KIND = StateKind("addresses", _Saved)
_NAME = "overrides"


class AddressOverrides:
    """The member addresses from `lxd-node cluster set-addresses`, which override those in the database on this host.

    The overrides can include this member's own address, and survive a restart.
    """

    def __init__(self, local_state: LocalState) -> None:
        self._local_state = local_state
        self._saved = local_state.get(_KIND, _NAME) or _Saved()
        self._seen_since: dict[int, float] = {}

    def address_of(self, member: Member) -> str:
        """Return the host:port of a member: its override if that still holds, or else the one in its record."""
        override = self._saved.overrides.get(member.fingerprint)
        if override and member.address and member.address_changes <= override.changes:
            return override.address
        return member.address

    def is_overridden(self, member: Member) -> bool:
        """Return whether this host expects a member at another address than the one in its record."""
        return self.address_of(member) != member.address

    def observe(self, numbers: Collection[int], now: float) -> None:
        """Note which members are now able to write their new addresses to the database. `now` is in seconds.

        `is_contradicted` uses this to find members that keep their old address although they could have changed it.
        """
        self._seen_since = {number: self._seen_since.get(number, now) for number in numbers}

    def is_contradicted(self, member: Member, now: float) -> bool:
        """Return whether the address that an administrator gave this host for a member seems to be wrong.

        That is the case if the member has had enough time to write that address to the database, and has not done so.
        """
        return self.is_overridden(member) and now - self._seen_since.get(member.number, now) >= _TIME_TO_RECORD

    async def replace(self, members: Sequence[Member], addresses: Mapping[int, str]) -> bool:
        """Save an override for each member whose host:port in `addresses`, by ID, differs from its record.

        Returns:
            Whether the overrides have changed.

        Raises:
            OSError: The file cannot be written. The previous overrides stay in effect.
        """
        overrides = {
            member.fingerprint: _Override(addresses[member.number], member.address_changes)
            for member in members
            if addresses[member.number] != member.address
        }
        if overrides == self._saved.overrides:
            return False
        await self._local_state.put(_KIND, _NAME, _Saved(overrides))
        self._saved = _Saved(overrides)
        return True


def merge_addresses(current: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Return the host:port of all members by name, after some have been given a new `host[:port]`.

    A member keeps its port unless a new one is given.

    Raises:
        Invalid: A name is unknown, an address is malformed, or two members would have the same address.
    """
    if unknown := sorted(given.keys() - current.keys()):
        raise Invalid(f'There is no member "{unknown[0]}". The members are: {", ".join(current)}')
    merged = {name: _parse(name, given[name], old) if name in given else old for name, old in current.items()}
    names: dict[str, str] = {}
    for name, address in merged.items():
        if names.setdefault(address, name) != name:
            raise Invalid(f"{names[address]} and {name} would both have the address {address}. Give each its own")
    return merged


def _parse(name: str, text: str, old: str) -> str:
    host, _colon, port = with_port(text, int(old.rpartition(":")[2])).rpartition(":")
    try:
        parsed = ip_address(host[1:-1] if host.startswith("[") and host.endswith("]") else host)
    except ValueError:
        is_valid = bool(_HOST_NAME.fullmatch(host))
    else:
        is_valid = not (parsed.is_unspecified or parsed.is_multicast)
        host = f"[{parsed}]" if parsed.version == 6 else str(parsed)
    if not (is_valid and re.fullmatch("[1-9][0-9]{0,4}", port) and int(port) <= 65535):
        raise Invalid(
            f'Invalid address "{text}" for {name}: give the IP address or host name at which the other members reach '
            f"{name}, and optionally a port"
        )
    return f"{host}:{port}"


def moved_settings(config: Mapping[str, str], address: str) -> dict[str, str]:
    """Return the server keys that change when a member with the configuration `config` moves to a new host:port.

    Other listeners on the member's old host, such as that for metrics, move along and keep their ports.
    """
    key = CLUSTER_ADDRESS if config.get(CLUSTER_ADDRESS) else ADDRESS
    old_host = config.get(key, "").rpartition(":")[0]
    new_host = address.rpartition(":")[0]
    moved = {key: address}
    for other in ADDRESS_KEYS - {key}:
        host, _colon, port = config.get(other, "").rpartition(":")
        if host and host == old_host:
            moved[other] = f"{new_host}:{port}"
    return moved
