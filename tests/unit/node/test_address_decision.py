"""Who holds an external address. Member 1 is the holder, and 2 and 3 could take over."""

from typing import Any

import pytest

from lxdnode.node.networks.external.decision import Paths, Situation, decide
from lxdnode.node.records.external_addresses import Reach

UP = Reach(gateway="answers")
SILENT = Reach(gateway="silent")
NO_PING = Reach(gateway="resolves")
MISSING = Reach(gateway="missing")
WITHOUT_2 = Reach(gateway="answers", unreachable=(2,))
SILENT_WITHOUT_2 = Reach(gateway="silent", unreachable=(2,))
ON_2 = {2: "m2"}

CASES: dict[str, tuple[tuple[Reach, ...], dict[str, Any], int, str]] = {
    "all is well": ((UP, UP, UP), {}, 1, "no reason"),
    "off the LAN": ((SILENT, UP, UP), {}, 2, "does not reach the gateway"),
    "the first successor is off it too": ((SILENT, SILENT, UP), {}, 3, "does not reach the gateway"),
    "the first successor cannot tell": ((SILENT, MISSING, UP), {}, 3, "does not reach the gateway"),
    "better for too short": ((SILENT, UP, UP), {"better_for": {2: 9.9, 3: 9.9}}, 1, "if that lasts"),
    "only one is better for long enough": ((SILENT, UP, UP), {"better_for": {2: 3, 3: 10}}, 3, "gateway"),
    "moved recently": ((SILENT, UP, UP), {"since_reroute": 299}, 1, "last five minutes"),
    "moved five minutes ago": ((SILENT, UP, UP), {"since_reroute": 300}, 2, "gateway"),
    "the better one cannot take it": ((SILENT, UP, SILENT), {"successors": [3]}, 1, "no other member does better"),
    "cut off without failover": ((SILENT, UP, UP), {"is_automatic": False}, 1, "do not fail over"),
    "only ARP gets through": ((NO_PING, UP, UP), {}, 2, "does not reach the gateway"),
    "the gateway drops all pings": ((NO_PING, NO_PING, NO_PING), {}, 1, "no reason"),
    "off a LAN whose gateway drops pings": ((SILENT, NO_PING, NO_PING), {}, 2, "does not reach the gateway"),
    "no gateway": ((MISSING, MISSING, MISSING), {}, 1, "no reason"),
    "only the holder has no gateway": ((MISSING, UP, UP), {}, 1, "no reason"),
    "the gateway is down for everyone": ((SILENT, SILENT, SILENT), {}, 1, "no reason"),
    "cut off from the backend": ((WITHOUT_2, UP, UP), {"backends": ON_2}, 2, "backends on m2"),
    "the same with a dead gateway": ((SILENT_WITHOUT_2, SILENT, SILENT), {"backends": ON_2}, 2, "backends on m2"),
    "one of several backends is left": ((WITHOUT_2, UP, UP), {"backends": ON_2 | {3: "m3"}}, 1, "no reason"),
    "the backend has moved since": ((WITHOUT_2, UP, UP), {"backends": {3: "m3"}}, 1, "no reason"),
    "nobody has both paths": ((WITHOUT_2, SILENT, WITHOUT_2), {"backends": ON_2}, 1, "no other member does better"),
    "requested": ((UP, UP, UP), {"target": 3}, 3, "was asked"),
    "the target cannot take it": ((UP, UP, UP), {"target": 3, "successors": [2]}, 1, "no reason"),
    "the target stalls": ((UP, UP, UP), {"target": 3, "successors": [2], "is_target_stalled": True}, 3, "was asked"),
    "evacuated without failover": ((UP, UP, UP), {"retirement": "is evacuated", "is_automatic": False}, 2, "evacuated"),
    "evacuated and alone": ((UP,), {"retirement": "is evacuated", "successors": []}, 1, "no member can take it"),
    "no carrier, moved recently": ((UP, UP, UP), {"problem": "has no link", "since_reroute": 1}, 2, "has no link"),
    "no carrier without failover": ((UP, UP, UP), {"problem": "has no link", "is_automatic": False}, 1, "do not fail"),
}


@pytest.mark.parametrize(("reaches", "facts", "member", "reason"), CASES.values(), ids=CASES)
def test_who_holds_an_address(reaches: tuple[Reach, ...], facts: dict[str, Any], member: int, reason: str) -> None:
    facts = {"successors": [2, 3], "better_for": {2: 10, 3: 10}} | facts
    paths = Paths(dict(enumerate(reaches, 1)), facts.pop("backends", {}))
    decision = decide(Situation(1, paths=paths, **facts))
    assert decision.member == member
    assert reason in decision.reason
