"""A migration source sends a CRIU checkpoint, which could run code as host root if it were restored."""

import msgspec
import pytest

from tests.harness.daemons import ApiError, Daemon
from tests.harness.live_migration import counter, pair
from tests.harness.workloads.criu_counter import Counter, requires_criu

__all__ = ["counter", "pair"]
pytestmark = [pytest.mark.release, pytest.mark.lab, requires_criu]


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
    counter.wait_until_past(counter.count())
