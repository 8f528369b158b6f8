"""The data that a failover leaves of a stack is one entry, and is harmless even when it is opened and started."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import failover, oci_images
from tests.harness.compose import compose, write_stack
from tests.harness.daemons import Cluster, within
from tests.harness.external_addresses import Neighbor, wait_status
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX
from tests.harness.workloads import uploads

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "v"), image, failover.PATIENT) as created:
        yield created


def test_opened_stack_is_readable_and_cut_off_from_the_live_stack(
    cluster: Cluster, cluster_registry: Registry, tmp_path: Path
) -> None:
    neighbor = Neighbor(cluster)
    address = f"{neighbor.host.address.rpartition('.')[0]}.200"
    cluster_registry.push("shell:1", oci_images.shell())
    path = write_stack(tmp_path / "shop", uploads.document(f"{cluster_registry.address}/shell:1"))
    cluster[2].lxc("profile", "set", "default", "cluster.failover=true")
    compose(cluster[2], path, "up", f"--address={address}")
    wait_status(cluster[2], address, "Protected")
    for name in ("shop-db", "shop-web"):
        failover.wait_protected(cluster[2], name, 120)
    location = cluster[2].get("/1.0/instances/shop-db")["location"]
    victim = next(member for member in cluster.members if member.name == location)
    api = next(member for member in cluster.members if member is not victim)

    failover.shorten_lease(api, victim)
    with uploads.Uploader(neighbor.host, address) as before:
        before.wait_for_uploads()
        failover.power_off(victim)
    for name in ("shop-db", "shop-web"):
        failover.wait_running(api, name, not_on=victim)
    failover.set_threshold(api, failover.PATIENT)
    victim.start().wait_ready()
    failover.wait_for_voters(cluster)

    [copy] = failover.wait_set_aside(api)
    assert copy["name"].startswith("shop-diverged-")
    assert (copy["stack"], copy["instances"], len(copy["volumes"])) == ("shop", ["shop-db", "shop-web"], 2)
    findings = api.get("/internal/doctor")
    assert str(findings).count('Stack "shop" lacks the writes') == 1
    assert "Nothing was started" in api.command("failover", "diverged", "open", copy["name"]).stdout.decode()
    db, web = copy["opens_as"]
    compose(api, path, "up", f"--address={address}")
    for name in (db, web):
        opened = api.get(f"/1.0/instances/{name}")
        assert opened["status"] == "Stopped" and "stack.name" not in opened["config"]

    def old_rows() -> set[int]:
        return set(map(int, api.lxc("file", "pull", f"{db}/data/rows", "-").stdout.split()))

    def old_files() -> set[str]:
        return set(api.get(f"/1.0/instances/{web}/files?path=/data"))

    rows = old_rows()
    files = old_files()
    assert rows >= set(before.acknowledged)
    assert files >= set(map(str, rows))

    api.lxc("start", db, web)
    with uploads.Uploader(neighbor.host, address, first=1_000_000) as after:
        after.wait_for_uploads(20)
    live = uploads.stored(api, "shop")
    assert set(after.acknowledged) <= live.rows & live.files
    assert (old_rows(), old_files()) == (rows, files)
    within(30, "no diverged data is listed", lambda: not failover.diverged_data(api))

    def send_row(row: int) -> bool:
        """Have the opened web service store a row, and return whether the live database has got that row."""
        script = f"echo row {row} | timeout 5 nc 127.0.0.1 {uploads.PORT}; true"
        api.lxc("exec", web, "--", "sh", "-c", script)
        return row in uploads.stored(api, "shop").rows

    assert not send_row(2_000_000)
    [network] = (nic["network"] for nic in api.get("/1.0/instances/shop-web")["devices"].values() if "network" in nic)
    api.command("config", "device", "add", web, "lan", "nic", f"network={network}")
    within(60, "the connected copy reaches the live database", lambda: send_row(2_000_001))
