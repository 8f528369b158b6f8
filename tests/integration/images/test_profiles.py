"""The profiles that an image gives to new containers."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon
from tests.harness.projects import INHERITS_ALL, create, delete_containers, lxc, temporary_project
from tests.harness.servers import PROFILE

pytestmark = pytest.mark.slow


@pytest.fixture
def member(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Daemon]:
    """A member that did not import the image, with the profiles `base` and `extra`."""
    member = cluster[2]
    member.post("/1.0/profiles", PROFILE | {"name": "base"})
    member.post("/1.0/profiles", {"name": "extra", "config": {"user.from": "extra"}})
    yield member
    delete_containers(member, "default")
    member.patch(f"/1.0/images/{cluster_fingerprint}", {"profiles": ["default"]})
    for url in member.get("/1.0/profiles"):
        if url != "/1.0/profiles/default":
            member.delete(url)


def profiles_of_new(member: Daemon, project: str, name: str, fingerprint: str, **fields: Any) -> Any:
    create(member, project, name, fingerprint, **fields)
    return member.get(f"/1.0/instances/{name}?project={project}")["profiles"]


@pytest.mark.extension("image_profiles")
def test_container_gets_profiles_of_image_unless_it_names_its_own(member: Daemon, cluster_fingerprint: str) -> None:
    url = f"/1.0/images/{cluster_fingerprint}"
    assert member.get(url)["profiles"] == ["default"]
    member.patch(url, {"profiles": ["extra", "base"]})
    lxc(member, "default", f"init {cluster_fingerprint} inherits")
    container = member.get("/1.0/instances/inherits")
    assert (container["profiles"], container["expanded_config"]["user.from"]) == (["extra", "base"], "extra")
    assert profiles_of_new(member, "default", "own", cluster_fingerprint, profiles=["default"]) == ["default"]
    member.patch(url, {"profiles": []})
    assert profiles_of_new(member, "default", "bare", cluster_fingerprint, devices=PROFILE["devices"]) == []


@pytest.mark.release
def test_list_follows_renamed_and_deleted_profiles(member: Daemon, cluster_fingerprint: str) -> None:
    url = f"/1.0/images/{cluster_fingerprint}"
    member.patch(url, {"profiles": ["base", "default", "extra"]})
    member.post("/1.0/profiles/base", {"name": "renamed"})
    member.delete("/1.0/profiles/extra")
    member.post("/1.0/profiles", {"name": "extra"})
    assert member.get(url)["profiles"] == ["renamed", "default"]


@pytest.mark.release
def test_omitted_list_is_kept_by_patch_and_reset_by_put(member: Daemon, cluster_fingerprint: str) -> None:
    url = f"/1.0/images/{cluster_fingerprint}"
    member.patch(url, {"profiles": ["base"]})
    member.patch(url, {})
    image = member.get(url)
    assert image.pop("profiles") == ["base"]
    member.put(url, image)
    assert member.get(url)["profiles"] == ["default"]


@pytest.mark.release
def test_invalid_list_changes_nothing(member: Daemon, cluster_fingerprint: str) -> None:
    url = f"/1.0/images/{cluster_fingerprint}"
    before = member.get(url)
    for profiles, message in ((["base", "none"], "'none' doesn't exist"), (["base", "base"], "more than once")):
        with pytest.raises(ApiError, match=message) as refused:
            member.patch(url, {"profiles": profiles, "properties": {"changed": "yes"}})
        assert refused.value.code == 400
    assert member.get(url) == before


@pytest.mark.release
def test_project_with_own_profiles_has_its_own_list(member: Daemon, cluster_fingerprint: str) -> None:
    url = f"/1.0/images/{cluster_fingerprint}"
    member.patch(url, {"profiles": ["base"]})
    with temporary_project(member, "own"), temporary_project(member, "heir", INHERITS_ALL):
        assert member.get(f"{url}?project=own")["profiles"] == ["default"]
        with pytest.raises(ApiError, match="'extra' doesn't exist"):
            member.patch(f"{url}?project=own", {"profiles": ["extra"]})
        member.post("/1.0/profiles?project=own", {"name": "web"})
        member.patch(f"{url}?project=own", {"profiles": ["default", "web"]})
        assert profiles_of_new(member, "own", "c1", cluster_fingerprint) == ["default", "web"]
        assert profiles_of_new(member, "heir", "c1", cluster_fingerprint) == member.get(url)["profiles"] == ["base"]
    with temporary_project(member, "own"):
        assert member.get(f"{url}?project=own")["profiles"] == ["default"]


@pytest.mark.release
def test_list_survives_renaming_the_project(member: Daemon, cluster_fingerprint: str) -> None:
    url = f"/1.0/images/{cluster_fingerprint}"
    with temporary_project(member, "old"):
        member.patch(f"{url}?project=old", {"profiles": []})
        member.post("/1.0/projects/old", {"name": "new"})
        listed = member.get(f"{url}?project=new")["profiles"]
        member.post("/1.0/projects/new", {"name": "old"})
    assert listed == []
