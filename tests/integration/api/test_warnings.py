"""`lxc warning`, through members other than the one that has the warning."""

import json
from typing import Any

import pytest

from tests.harness.daemons import Cluster, within
from tests.harness.monitor import Monitor

pytestmark = pytest.mark.slow


@pytest.mark.extension("warnings")
def test_warning_of_an_orphaned_volume_from_new_to_deleted(cluster: Cluster) -> None:
    owner, other = cluster[2], cluster[1]
    volume = owner.directory / "storage-pools/default/custom/default_lost"

    def listed(*options: str) -> list[Any]:
        warnings = json.loads(other.lxc("warning", "list", "--format", "json", *options).stdout)
        return [one for one in warnings if one["type"] == "Orphaned volume"]

    def state() -> tuple[str, int]:
        [warning] = within(60, "the warning is listed", lambda: listed("--all"))
        assert warning["uuid"] == id
        return warning["status"], warning["count"]

    volume.mkdir(parents=True)
    [warning] = within(60, "a warning", listed)
    id = warning["uuid"]
    assert (warning["location"], warning["status"], warning["severity"]) == ("m2", "new", "low")
    assert f"/1.0/warnings/{id}" in cluster[3].get("/1.0/warnings?filter=location+eq+m2")
    assert f"/1.0/warnings/{id}" not in cluster[3].get("/1.0/warnings?filter=location+eq+m1")
    assert "lxd-node adopt default/custom/default_lost" in other.get(f"/1.0/warnings/{id}")["last_message"]
    assert b"type: Orphaned volume" in cluster[3].lxc("warning", "show", id).stdout
    for status, code in (("resolved", 403), ("gone", 400)):
        assert other.request("PATCH", f"/1.0/warnings/{id}", {"status": status})[0] == code

    other.lxc("warning", "ack", id)
    owner.kill()
    owner.start().wait_ready()
    assert state() == ("acknowledged", 1)
    owner.command("forget", "--yes", "default/custom/default_lost")
    assert state() == ("resolved", 1)
    volume.mkdir()
    assert state() == ("new", 2)

    def actions() -> set[str]:
        return {event["action"] for event in monitor.events() if event["source"] == f"/1.0/warnings/{id}"}

    with Monitor(owner, "lifecycle", lambda: other.put(f"/1.0/warnings/{id}", {"status": "new"})) as monitor:
        other.lxc("warning", "delete", id)
        within(60, "events", lambda: actions() >= {"warning-reset", "warning-deleted"})
    assert listed("--all") == []
    for missing in (id, "nonsense"):
        assert other.request("GET", f"/1.0/warnings/{missing}")[0] == 404
