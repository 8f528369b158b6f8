"""Renaming the volume group or thin pool of an existing LVM pool."""

import pytest

from lxdnode.node.errors import NodeError
from lxdnode.node.records.per_member import MemberState
from lxdnode.node.records.storage import POOLS, Pool
from lxdnode.node.storage import pools_db
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State


def changed(own: dict[str, str], *, config: dict[str, str] | None = None, **new: str) -> Pool:
    """Return a single-member pool after updating the given keys."""
    tx, part = Tx(State()), MemberState(state="created", config=own)
    pool = Pool(name="p", driver="lvm", phase="created", config=config or {}, parts={"1": part})
    tx.put(POOLS, "id", pool)
    pools_db.replace(
        tx, "id", "", pool.config_for(1) | {key.replace("_", ".", 1): value for key, value in new.items()}, 1
    )
    result = tx.get(POOLS, "id")
    assert result is not None
    return result


def test_volume_group_rename_updates_source_if_it_named_group() -> None:
    pool = changed({"source": "vg0", "lvm.vg_name": "vg0"}, lvm_vg_name="vg1")
    assert pool.config_for(1) == {"source": "vg1", "lvm.vg_name": "vg1"}
    assert pool.config == {} and pool.version == 2
    pool = changed({"source": "/x/p.img", "lvm.vg_name": "p", "size": "1GiB"}, lvm_vg_name="q")
    assert pool.config_for(1) == {"source": "/x/p.img", "lvm.vg_name": "q", "size": "1GiB"}


def test_thin_pool_rename_requires_thin_provisioning() -> None:
    own = {"source": "vg0", "lvm.vg_name": "vg0"}
    assert changed(own, lvm_thinpool_name="t").config_for(1) == own | {"lvm.thinpool_name": "t"}
    with pytest.raises(NodeError, match='"p" does not use thin pools'):
        changed(own, config={"lvm.use_thinpool": "false"}, lvm_thinpool_name="t")
