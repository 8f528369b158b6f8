"""Which diverged data users see, and how it is named."""

from datetime import UTC, datetime

import msgspec
import pytest

from lxdnode.drivers.storage.base import Kind
from lxdnode.node.failover import copies, db
from lxdnode.node.records.failover import Divergence, VolumeRef, suffix_of

SUFFIX = "-diverged-20270131-120000"
LEFT = Divergence("id", "db", SUFFIX, (VolumeRef("id", "default", Kind.CONTAINER, "db"),))
NOON = datetime(2027, 1, 31, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("changes", "is_kept", "is_shown"),
    [
        ({}, False, True),
        ({}, True, True),
        ({"transfer": "replicated"}, False, False),
        ({"transfer": "fetched"}, False, False),
        ({"transfer": "replicated"}, True, True),  # It has changed after all, or the new member is gone.
        ({"is_discarded": True}, False, False),
        ({"is_discarded": True}, True, False),
        ({"volumes": (), "backups": {"id": "nightly"}}, False, False),
    ],
)
def test_only_data_that_may_be_missing_is_shown(changes: dict[str, object], is_kept: bool, is_shown: bool) -> None:
    assert copies.is_shown(msgspec.structs.replace(LEFT, **changes), is_kept=is_kept) == is_shown


@pytest.mark.parametrize(
    ("name", "suffix"),
    [(f"db{SUFFIX}", SUFFIX), (f"db{SUFFIX}/snap0", SUFFIX), (f"db/snap{SUFFIX}", ""), ("db-diverged-copy", "")],
)
def test_volume_that_was_set_aside_is_recognized(name: str, suffix: str) -> None:
    assert suffix_of(name) == suffix


@pytest.mark.parametrize(
    ("since", "until", "text"),
    [
        (NOON.replace(hour=11), NOON, "the writes from 2027-01-31 11:00:00 UTC until 2027-01-31 12:00:00 UTC"),
        (None, NOON, "the writes until 2027-01-31 12:00:00 UTC"),
    ],
)
def test_period_names_what_is_known(since: datetime | None, until: datetime, text: str) -> None:
    assert copies.period(since, until) == text


def test_suffix_has_the_time_in_utc() -> None:
    assert db.diverged_suffix(NOON.timestamp()) == SUFFIX
