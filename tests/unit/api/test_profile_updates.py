"""A profile update that needs several transactions, because many instances get a new cloud-init instance ID."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lxdnode.node.instances.config import cloud_init
from lxdnode.node.records.instances import INSTANCES, KIND, STATUS, Instance, Status
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.store.tables import Tx
from lxdnode.raft.errors import NotProposed
from lxdnode.raft.fsm.transaction import Outcome, Transaction
from tests.harness.inprocess_api import ApiMember, single_member

IDS = [f"c{number}" for number in range(2 * cloud_init.BATCH + 1)]
CONFIG = {"cloud-init.user-data": "#cloud-config"}


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ApiMember]:
    """A member with the instances `IDS`, which use the profile `p`."""

    def fill(tx: Tx) -> None:
        profile, _record = tx.get_by_name(PROFILES, "p")
        for id in IDS:
            tx.put(INSTANCES, id, Instance(name=id, member=1, profiles=[profile]))
            tx.put(STATUS, id, Status())
            tx.register_name(KIND, id, id)
            tx.add_reference(PROFILES.reference(profile), INSTANCES.reference(id))

    async with single_member(tmp_path) as member:
        await member.request("POST", "/1.0/profiles", {"name": "p"})
        await member.node.store.transact(fill, requestor="test", request="fill")
        yield member


async def test_error_says_that_profile_was_saved_if_quorum_is_lost_between_batches(
    site: ApiMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    commits = [site.node.log.commit] * 2

    async def commit_twice(transaction: Transaction) -> Outcome:
        if not commits:
            raise NotProposed(())
        return await commits.pop()(transaction)

    monkeypatch.setattr(site.node.log, "commit", commit_twice)
    response = await site.request("PUT", "/1.0/profiles/p", {"config": CONFIG})

    assert (await site.request("GET", "/1.0/profiles/p")).metadata["config"] == CONFIG
    assert sum(not status.volatile for _id, status in site.node.store.view().all(STATUS)) == 1
    assert response.status == 503
    assert response.json["error"].startswith("The profile was saved") and "to 1 of its" in response.json["error"]
