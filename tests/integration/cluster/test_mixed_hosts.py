"""Placement and image requirements in a cluster whose members have different architectures and cgroup versions."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster
from tests.harness.programs import clustering, patched_daemon
from tests.harness.projects import temporary_project
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def mixed(directory: Path) -> Iterator[Cluster]:
    """Two members, of which m2 believes that it has another architecture and only cgroup v2."""
    created = Cluster(directory / "x", 2, PREFIX + "x")
    created[2].program = patched_daemon(clustering.imitate_other_host)
    try:
        yield created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])
    finally:
        created.stop()


@pytest.mark.extension("images_default_architecture")
@pytest.mark.extension("clustering_architecture")
def test_placement_follows_the_architecture(mixed: Cluster, image: bytes) -> None:
    api, empty = mixed[2], {"source": {"type": "none"}}

    def place(name: str, body: dict[str, object], project: str = "default") -> str:
        api.post(f"/1.0/instances?project={project}", {"name": name, **body})
        return str(api.get(f"/1.0/instances/{name}?project={project}")["location"])

    assert mixed[1].get("/1.0/cluster/members/m2")["architecture"] == "s390x"
    fingerprint = api.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    native = api.get(f"/1.0/images/{fingerprint}")["architecture"]
    api.patch("/1.0", {"config": {"images.default_architecture": "s390x"}})
    assert [place(name, {"source": {"type": "image", "fingerprint": fingerprint}}) for name in "ab"] == ["m1", "m1"]
    assert [place(name, dict(empty)) for name in "cdef"] == ["m2"] * 4
    with temporary_project(api, "own", {"features.profiles": "false", "images.default_architecture": native}):
        assert place("g", dict(empty), "own") == "m1"
    with pytest.raises(ApiError, match="m2 is s390x and cannot run the architecture ppc64le"):
        place("h", {**empty, "architecture": "ppc64el"})
    with pytest.raises(ApiError, match="isn't supported"):
        api.patch("/1.0", {"config": {"images.default_architecture": "z80"}})


@pytest.mark.extension("image_restrictions")
def test_image_that_needs_cgroup_v1_does_not_start_on_v2(mixed: Cluster) -> None:
    body = {"name": "old", "source": {"type": "none"}, "config": {"image.requirements.cgroup": "v1"}, "start": True}
    with pytest.raises(ApiError, match="requires a CGroupV1 host"):
        mixed[1].post("/1.0/instances?target=m2", body)
