"""The input of `lxd-node cluster set-addresses`, the keys that it changes, and how long an override holds."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from lxdnode.node.errors import Invalid
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.members.address_overrides import AddressOverrides, merge_addresses, moved_settings
from lxdnode.node.records.members import Member

CURRENT = {"a": "192.0.2.1:7443", "b": "192.0.2.2:7443"}
CORE = "core.https_address"
CLUSTER = "cluster.https_address"
METRICS = "core.metrics_address"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("203.0.113.1", "203.0.113.1:7443"),
        ("203.0.113.1:1", "203.0.113.1:1"),
        ("2001:DB8:0::1", "[2001:db8::1]:7443"),
        ("[2001:db8::1]:8443", "[2001:db8::1]:8443"),
        ("host1.example.com", "host1.example.com:7443"),
        ("192.0.2.2:8443", "192.0.2.2:8443"),
    ],
)
def test_address_is_normalized_and_keeps_its_port(given: str, expected: str) -> None:
    assert merge_addresses(CURRENT, {"a": given}) == CURRENT | {"a": expected}


@pytest.mark.parametrize(
    "given",
    [
        "",
        ":8443",
        "0.0.0.0",
        "::",
        "224.0.0.1",
        "203.0.113",
        "203.0.113.256",
        "203.0.113.1/24",
        "https://a",
        "a b",
        "a:0",
        "a:65536",
        "a:x",
        "[::1",
    ],
)
def test_malformed_address_is_refused(given: str) -> None:
    with pytest.raises(Invalid, match="Invalid address"):
        merge_addresses(CURRENT, {"a": given})


def test_members_can_swap_addresses_but_not_share_one() -> None:
    swapped = {"a": CURRENT["b"], "b": CURRENT["a"]}
    assert merge_addresses(CURRENT, swapped) == swapped
    with pytest.raises(Invalid, match="a and b would both have"):
        merge_addresses(CURRENT, {"a": "192.0.2.2"})


def test_unknown_member_is_refused() -> None:
    with pytest.raises(Invalid, match=r'no member "c"\. The members are: a, b'):
        merge_addresses(CURRENT, {"c": "192.0.2.3"})


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({CORE: "old:1"}, {CORE: "new:9"}),
        ({CORE: "old:1", METRICS: "old:2"}, {CORE: "new:9", METRICS: "new:2"}),
        ({CORE: "old:1", METRICS: ":2"}, {CORE: "new:9"}),
        ({CORE: "[::]:1", CLUSTER: "old:1"}, {CLUSTER: "new:9"}),
        ({CORE: "other:1", CLUSTER: "old:1"}, {CLUSTER: "new:9"}),
        ({CORE: "old:1", CLUSTER: "old:2"}, {CORE: "new:1", CLUSTER: "new:9"}),
    ],
)
def test_listeners_on_the_old_host_move_along(config: dict[str, str], expected: dict[str, str]) -> None:
    assert moved_settings(config, "new:9") == expected


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({}, "new:1"),
        ({"name": "renamed", "incarnation": 7}, "new:1"),
        ({"address": "later:1", "address_changes": 3}, "later:1"),
        ({"address_changes": 4}, "old:1"),  # The member has moved and come back, while this host was off.
        ({"address": "older:1", "address_changes": 1}, "new:1"),
        ({"fingerprint": "another server"}, "old:1"),
        ({"address": ""}, ""),  # The server is standalone again.
    ],
)
async def test_override_holds_until_the_database_has_a_newer_address(
    tmp_path: Path, record: dict[str, object], expected: str
) -> None:
    member = Member(number=2, address="old:1", address_changes=2, fingerprint="key")
    await AddressOverrides(LocalState(tmp_path)).replace([member], {2: "new:1"})
    assert AddressOverrides(LocalState(tmp_path)).address_of(replace(member, **record)) == expected


async def test_member_gets_time_to_record_its_address(tmp_path: Path) -> None:
    member = Member(number=2, address="old:1", fingerprint="key")
    overrides = AddressOverrides(LocalState(tmp_path))
    await overrides.replace([member], {2: "new:1"})
    for now, responding, expected in [
        (0, [], False),
        (60, [2], False),
        (69, [2], False),
        (70, [2], True),
        (71, [], False),
    ]:
        overrides.observe(responding, now)
        assert overrides.is_contradicted(member, now) == expected, now
