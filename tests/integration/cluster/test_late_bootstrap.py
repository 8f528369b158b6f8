"""A cluster bootstrapped from a used standalone server, whose Raft log predates the cluster."""

from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, short_name
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.release


def test_member_keeps_cluster_key_after_restart(directory: Path, tmp_path: Path) -> None:
    two = Cluster(directory / short_name(tmp_path), 2, PREFIX + "l", "10.92.8")
    try:
        two.start()
        for number in range(20):
            two[1].post("/1.0/profiles", {"name": f"p{number}", "config": {"user.text": "x" * 20_000}})
        two.form(storage_pools=[{"name": "default", "driver": "dir"}])
        info = two[1].get("/1.0")["environment"]["certificate"]
        two[2].terminate()
        two[2].start().wait_ready()
        assert (two[2].directory / "cluster.key").exists()
        assert two[2].get("/1.0")["environment"]["certificate"] == info
    finally:
        two.stop()
