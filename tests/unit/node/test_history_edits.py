"""Which entries of the history offer a revert."""

from typing import Any

import pytest
from msgspec.structs import replace

from lxdnode.node.errors import Invalid
from lxdnode.node.history.edits import edits_of
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.storage import POOLS, VOLUMES, Pool, Volume
from lxdnode.node.store.tables import Table, Tx
from lxdnode.raft.fsm.state import State

CONTAINER = Instance(name="web", member=1, devices={"root": {"type": "disk", "path": "/", "size": "1GB"}})
VOLUME = Volume(name="data", member=1, config={"size": "1GB"})
LARGER_ROOT = {"devices": {"root": CONTAINER.devices["root"] | {"size": "2GB"}}}
LARGER = {"config": {"size": "2GB"}}
NOTE = {"config": {"user.note": "1"}}


@pytest.mark.parametrize(
    ("table", "old", "change", "is_update", "refusal"),
    [
        (INSTANCES, CONTAINER, NOTE, True, ""),
        (INSTANCES, CONTAINER, NOTE, False, "a step of other work"),
        (INSTANCES, CONTAINER, {"config": {"image.os": "new"}}, True, "describes the instance's files"),
        (INSTANCES, CONTAINER, NOTE | {"architecture": "other"}, True, "changes the architecture"),
        (INSTANCES, CONTAINER, LARGER_ROOT, True, ""),
        (INSTANCES, replace(CONTAINER, type="virtual-machine"), LARGER_ROOT, True, "cannot shrink"),
        (VOLUMES, VOLUME, LARGER, True, ""),
        (VOLUMES, replace(VOLUME, content_type="block"), LARGER, True, "cannot shrink"),
        (POOLS, Pool(name="fast", driver="btrfs"), LARGER, True, "cannot shrink"),
    ],
)
def test_only_complete_reverts_are_offered(
    table: Table[Any], old: Any, change: dict[str, Any], is_update: bool, refusal: str
) -> None:
    tx = Tx(State())
    tx.put(table, "id", replace(old, **change))
    transaction = replace(tx.transaction("unix:0", "", 1), is_update=is_update)
    before = [table.encode(old, None)]
    if refusal:
        with pytest.raises(Invalid, match=refusal):
            edits_of(transaction, before)
    else:
        assert edits_of(transaction, before)
