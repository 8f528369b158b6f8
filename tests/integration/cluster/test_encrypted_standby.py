"""The standby of an instance whose pool is encrypted. `test_storage_safety.py` has real encryption, on ZFS."""

import os
from pathlib import Path

import pytest

from tests.harness import failover
from tests.harness.daemons import Cluster, within
from tests.harness.programs import patched_daemon, pools
from tests.harness.servers import PREFIX

NAME = f"secret{os.getpid()}"


@pytest.mark.slow
def test_encrypted_standby_is_preferred_and_another_is_reported(directory: Path, image: bytes) -> None:
    created = Cluster(directory / "c", 3, PREFIX + "e")
    for number in (1, 3):  # With no other difference between them, m2 would be chosen.
        created[number].program = patched_daemon(pools.report_encryption)
    with failover.failover_cluster(created, image, failover.PATIENT) as cluster:
        api = cluster[2]

        def reported() -> list[str]:
            findings = cluster[1].get("/internal/doctor")["findings"]
            return [finding["message"] for finding in findings if finding["code"] == "replica_not_encrypted"]

        api.lxc("launch", "bb", NAME, "--target", "m1", "--config", "cluster.failover=true")
        assert failover.wait_protected(api, NAME)["standby"] == "m3"
        assert not reported()

        api.lxc("config", "set", NAME, "cluster.failover.standby=m2")
        [message] = within(60, "the unencrypted replica is reported", reported)
        assert "plain text on m2" in message

        api.lxc("config", "unset", NAME, "cluster.failover.standby")
        within(60, "the encrypted member is the standby again", lambda: failover.status(api, NAME)["standby"] == "m3")
        assert not reported()
        api.lxc("delete", "--force", NAME)
