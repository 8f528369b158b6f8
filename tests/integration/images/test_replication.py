"""Images are kept on `cluster.images_minimal_replica` members."""

from pathlib import Path

import pytest

from tests.harness.daemons import IMAGE_COPIES, ApiError, Cluster, Daemon, within
from tests.harness.images import IMAGES, unique_image

pytestmark = [pytest.mark.slow, pytest.mark.extension("clustering_image_replication")]


def holders(cluster: Cluster, fingerprint: str) -> list[Daemon]:
    return [member for member in cluster.members if (member.directory / "images" / fingerprint).exists()]


def wait_for_copies(cluster: Cluster, fingerprint: str, count: int) -> None:
    within(30, f"{count} members have the image", lambda: len(holders(cluster, fingerprint)) == count)


def import_image(member: Daemon, seed: int, copies: str) -> str:
    member.patch("/1.0", {"config": {IMAGE_COPIES: copies}})
    return str(member.call("POST", IMAGES, unique_image(seed))["metadata"]["fingerprint"])


def test_number_of_copies_follows_the_key(cluster: Cluster) -> None:
    for invalid in ("0", "-2", "many"):
        with pytest.raises(ApiError, match=IMAGE_COPIES):
            cluster[1].patch("/1.0", {"config": {IMAGE_COPIES: invalid}})
    everywhere = import_image(cluster[2], 1, "")
    wait_for_copies(cluster, everywhere, 3)
    single = import_image(cluster[2], 2, "1")
    assert holders(cluster, single) == [cluster[2]]
    cluster[1].patch("/1.0", {"config": {IMAGE_COPIES: "-1"}})
    wait_for_copies(cluster, single, 3)
    for fingerprint in (everywhere, single):
        cluster[3].delete(f"{IMAGES}/{fingerprint}")
        wait_for_copies(cluster, fingerprint, 0)


@pytest.mark.release
def test_copies_are_spread_over_failure_domains(cluster: Cluster) -> None:
    cluster[1].patch("/1.0/cluster/members/m3", {"failure_domain": "annex"})
    for seed in range(10, 14):  # Among equal members, the choice depends on the fingerprint.
        fingerprint = import_image(cluster[1], seed, "2")
        wait_for_copies(cluster, fingerprint, 2)
        assert holders(cluster, fingerprint) == [cluster[1], cluster[3]]
        cluster[1].delete(f"{IMAGES}/{fingerprint}")


@pytest.mark.release
def test_failed_copy_is_reported_and_retried(cluster: Cluster) -> None:
    def warnings() -> list[str]:
        listed = cluster[1].get("/1.0/warnings?recursion=1")
        return [one["last_message"] for one in listed if "task failed" in one["type"] and one["status"] == "new"]

    fingerprint = import_image(cluster[1], 3, "1")
    file: Path = cluster[1].directory / "images" / fingerprint
    content = file.read_bytes()
    file.write_bytes(b"damaged")
    cluster[1].patch("/1.0", {"config": {IMAGE_COPIES: "3"}})
    assert f"Failed to replicate image {fingerprint}" in within(30, "a warning appears", warnings)[0]
    file.write_bytes(content)
    wait_for_copies(cluster, fingerprint, 3)
    within(30, "the warning is resolved", lambda: not warnings())
    cluster[1].delete(f"{IMAGES}/{fingerprint}")


@pytest.mark.release
def test_copy_of_an_offline_member_is_replaced(cluster: Cluster) -> None:
    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "5"}})
    fingerprint = import_image(cluster[3], 4, "2")
    wait_for_copies(cluster, fingerprint, 2)
    cluster[3].kill()
    try:
        wait_for_copies(cluster, fingerprint, 3)
    finally:
        cluster[3].start().wait_ready()
