"""Restores of instances that are being replicated."""

from pathlib import Path

import pytest

from tests.harness import failover
from tests.harness.daemons import Cluster
from tests.harness.offsite import TARGETS, add_target, backup, push_random
from tests.harness.servers import PREFIX
from tests.harness.workloads.boot_log import BootLog

pytestmark = pytest.mark.release
PROTECTED = {"cluster.failover": "true", "cluster.failover.interval": "10"}


def test_slow_restore_in_place_reaches_the_standby(directory: Path, image: bytes) -> None:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "r"), image, failover.PATIENT) as cluster:
        api = cluster[3]
        add_target(api, "vault", directory / "vault")
        guest = BootLog(api, "db", "bb", ["default"], PROTECTED)
        guest.run("echo old | tee /root/state >/default/state")
        push_random(api, "db/ballast", 6)
        backup(api, "run", "db")
        guest.run("echo new | tee /root/state >/default/state")
        failover.wait_protected(api, "db")
        api.lxc("stop", "--force", "db")
        api.patch(f"{TARGETS}/vault", {"config": {"limits.download": "4Mbit"}})
        backup(api, "restore", "db", "--replace")

        api.lxc("move", "db", "--target", failover.wait_protected(api, "db")["standby"])
        api.lxc("start", "db")
        assert guest.run("cat /root/state /default/state") == "old\nold\n"
        api.lxc("delete", "--force", "db")
        api.delete(guest.volumes[0])
        api.patch(f"{TARGETS}/vault", {"config": {"limits.download": ""}})
        backup(api, "restore", "db")
        api.lxc("start", "db")
        failover.wait_protected(api, "db")
