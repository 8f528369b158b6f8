"""The story of a power cut, as the status and a webhook tell it from the failure until the member's return."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.receivers import receivers
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.slow

WEB = f"web{os.getpid()}"
CACHE = f"cache{os.getpid()}"
OFFLINE = "Offline cluster member"


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "i"), image, failover.PATIENT) as running:
        yield running


def wait_for_phase(api: Daemon, phase: str) -> Any:
    """Return the status as soon as its only incident is in a phase."""

    def in_phase() -> Any:
        status = api.get("/1.0/health-checks")
        assert [incident["phase"] for incident in status["incidents"]] == [phase], status
        return status

    return within(90, f"the incident is in the phase {phase}", in_phase)


def test_power_cut_is_one_incident_with_one_notification(cluster: Cluster, tmp_path: Path) -> None:
    victim = cluster[1]
    api = cluster[3]
    keys = ("cluster.failover=true", "cluster.failover.standby=m2", "cluster.failover.interval=3600")
    api.lxc("launch", "bb", WEB, "--target", "m1", *(f"--config={key}" for key in keys))
    api.lxc("launch", "bb", CACHE, "--target", "m1")
    failover.wait_protected(api, WEB)
    api.call("POST", f"/1.0/instances/{WEB}/files?path=/root/late", b"not replicated")
    with receivers(tmp_path / "receivers", cluster.switch.up(4)[3]) as remote:
        config = {"webhook.url": remote.url("ops"), "interval": "0", "resolved.delay": "10", "severity": "high"}
        api.post("/1.0/notification-channels", {"name": "ops", "type": "webhook", "config": config})
        failover.shorten_lease(api, victim)
        cluster.switch.cut(1)
        failover.power_off(victim)

        status = wait_for_phase(api, "failed")
        within(30, "a commit", lambda: failover.set_threshold(api, failover.PATIENT))
        story = status["incidents"][0]["story"]
        assert story.startswith("m1 failed at ") and story.endswith(f"of writes. {CACHE} is down")
        assert f"{WEB} runs again on m2, and may lack up to " in story
        [item] = remote.wait("ops", OFFLINE)
        assert item["message"] == story
        printed = api.command("status", check=False)
        assert printed.returncode == 4 and printed.stdout.startswith(b"DOWN\n  m1 failed at ")

        def acknowledge() -> bool:
            findings = api.get("/1.0/health-checks")["findings"]
            assert {finding["code"] for finding in findings if finding["incident"] == 0} >= {"diverged_data"}
            for uuid in (uuid for finding in findings for uuid in finding["warnings"]):
                api.put(f"/1.0/warnings/{uuid}", {"status": "acknowledged"})
            printed = api.command("status", check=False)
            return printed.returncode == 0 and printed.stdout.startswith(b"ACKNOWLEDGED\n")

        within(30, "the acknowledged incident does not count", acknowledge)

        cluster.switch.heal(1)
        victim.start().wait_ready()
        story = wait_for_phase(api, "returned")["incidents"][0]["story"]
        assert ", and is back. " in story and story.endswith("m1 has kept its own copy as diverged data")
        remote.wait("ops", OFFLINE, 2)
        messages = [message["body"]["items"] for message in remote.messages("ops")]
    assert [[(item["type"], item["status"]) for item in items] for items in messages] == [
        [(OFFLINE, "firing")],
        [(OFFLINE, "resolved")],
    ]
    assert messages[1][0]["message"] == "m1 is back"
