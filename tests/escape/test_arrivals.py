"""A migration source sends a CRIU checkpoint, which could run code as host root if it were restored."""

import msgspec
import pytest

from tests.cluster.test_migration_live import counter, pair
from tests.harness.counter import Counter, can
from tests.harness.daemons import ApiError, Daemon

__all__ = ["counter", "pair"]
pytestmark = [pytest.mark.slow, pytest.mark.lab, can]


def test_unrequested_checkpoint_is_rejected(pair: tuple[Daemon, Daemon], counter: Counter) -> None:
    """The client requests a stateless move but forwards the secrets of a live migration from the source."""
    one, other = pair
    sent = one.request("POST", counter.url, {"name": "c", "migration": True, "live": True})
    offered = msgspec.json.decode(sent[2])
    source = {
        "type": "migration",
        "mode": "pull",
        "operation": f"https://{one.address}{offered['operation']}",
        "secrets": offered["metadata"]["metadata"],
        "certificate": (one.directory / "server.crt").read_text(),
        "live": False,
    }
    with pytest.raises(ApiError, match="live migration, which was not requested"):
        other.post("/1.0/containers", {"name": "c", "architecture": "x86_64", "source": source})
    assert other.get("/1.0/containers") == []
    counter.goes_on_from(counter.count())
