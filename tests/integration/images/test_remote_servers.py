"""Copying, launching and updating images from another lxd-node server."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.lib import busybox
from tests.harness.chaos.preload_faults import PreloadFaults, build
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.images import (
    CONTAINERS,
    IMAGES,
    cluster_with_image_server,
    start_operation,
    unique_image,
    with_cleanup,
)
from tests.harness.namespaces import run
from tests.harness.projects import temporary_project
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE, host_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(directory: Path) -> Cluster:
    """Three servers, not yet started."""
    return Cluster(directory / "i", 3, PREFIX + "i", "10.97.0")


@pytest.fixture(scope="module")
def clock(servers: Cluster, directory: Path) -> PreloadFaults:
    """The adjustable wall clock of the cluster's leader."""
    return PreloadFaults(servers[2], build(directory))


@pytest.fixture(scope="module")
def cluster(servers: Cluster, clock: PreloadFaults) -> Iterator[Cluster]:
    """An image server and a two-member cluster."""
    with cluster_with_image_server(servers, storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE]) as created:
        yield created


@pytest.fixture
def other(cluster: Cluster) -> Daemon:
    """The image server."""
    return cluster[1]


@pytest.fixture
def member(cluster: Cluster) -> Iterator[Daemon]:
    """The first member of the cluster."""
    with with_cleanup(cluster) as one:
        yield one


def upload(server: Daemon, body: bytes, alias: str = "", **headers: str) -> str:
    named = {f"X-LXD-{name}": value for name, value in headers.items()}
    done = server.call("POST", IMAGES, body, {"Content-Type": "application/octet-stream", **named})
    fingerprint = str(done["metadata"]["fingerprint"])
    if alias:
        server.post(f"{IMAGES}/aliases", {"name": alias, "target": fingerprint})
    return fingerprint


def certificate(server: Daemon) -> str:
    return (server.directory / "server.crt").read_text()


def source(server: Daemon, **more: str) -> dict[str, str]:
    """Build the `source` field of a request for an image from `server`."""
    return {"type": "image", "server": f"https://{server.address}", "certificate": certificate(server), **more}


@pytest.mark.release
def test_lxc_copies_private_and_public_images(other: Daemon, member: Daemon) -> None:
    private = upload(other, unique_image(1), "private", properties="note=x")
    public = upload(other, unique_image(2), "public", public="true")
    member.lxc("image", "copy", "other:private", "local:", "--mode", "relay")
    member.delete(f"{IMAGES}/{private}")
    member.lxc("image", "copy", "other:private", "local:", "--alias", "mine")
    assert member.get(f"{IMAGES}/aliases/mine")["target"] == private
    info = member.get(f"{IMAGES}/{private}")
    assert info["properties"]["note"] == "x" and not info["public"] and not info["cached"]
    member.lxc("image", "copy", "other:public", "local:", "--copy-aliases", "--public", "--auto-update")
    info = member.get(f"{IMAGES}/{public}")
    assert info["public"] and [alias["name"] for alias in info["aliases"]] == ["public"]
    assert (member.directory / "images" / public).read_bytes() == unique_image(2)


@pytest.mark.release
def test_server_cannot_publish_private_image_through_lxc(other: Daemon, member: Daemon) -> None:
    """For a private remote image, `lxc` requests the fingerprint that the remote server reported."""
    own = upload(member, unique_image(1))
    upload(other, unique_image(1), "bait")
    done = member.lxc("image", "copy", "other:bait", "local:", "--public", check=False)
    assert not member.get(f"{IMAGES}/{own}")["public"]
    assert b"already exists and is private" in done.stderr


@pytest.mark.release
@pytest.mark.parametrize("squashfs", [False, True])
def test_split_image_is_copied(other: Daemon, member: Daemon, squashfs: bool) -> None:
    halves = busybox.split(busybox.assemble(busybox.find_busybox()), squashfs=squashfs)
    parts = "".join(
        f'--XX\r\nContent-Disposition: form-data; name="{name}"; filename="f"\r\n\r\n{half.decode("latin1")}\r\n'
        for name, half in zip(("metadata", "rootfs"), halves, strict=True)
    )
    body = f"{parts}--XX--\r\n".encode("latin1")
    done = other.call("POST", IMAGES, body, {"Content-Type": "multipart/form-data; boundary=XX", "X-LXD-public": "1"})
    fingerprint = done["metadata"]["fingerprint"]
    created = member.post(IMAGES, {"source": source(other, fingerprint=fingerprint), "properties": {"extra": "y"}})
    assert created["description"] == "Downloading image"
    assert created["metadata"] == {"fingerprint": fingerprint, "size": str(sum(map(len, halves)))}
    assert (member.directory / f"images/{fingerprint}.rootfs").read_bytes() == halves[1]
    info = member.get(f"{IMAGES}/{fingerprint}")
    assert info["properties"] == {**other.get(f"{IMAGES}/{fingerprint}")["properties"], "extra": "y"}
    assert "update_source" not in info  # It was requested by its full fingerprint.


@pytest.mark.release
def test_update_source_is_recorded(other: Daemon, member: Daemon) -> None:
    fingerprint = upload(other, unique_image(1), "edge", public="true")
    body = {"source": source(other, alias="edge"), "auto_update": True, "aliases": [{"name": "here"}]}
    member.post(IMAGES, body)
    info = member.get(f"{IMAGES}/{fingerprint}")
    assert info["auto_update"] and not info["public"]
    assert info["update_source"] == {
        "image_type": "",
        "alias": "edge",
        "protocol": "lxd",
        "server": f"https://{other.address}",
        "certificate": certificate(other),
    }
    with pytest.raises(ApiError, match="^Alias already exists: here$"):  # The image exists already and is reused.
        member.post(IMAGES, body)


def test_lxc_launches_remote_image(other: Daemon, cluster: Cluster, member: Daemon) -> None:
    fingerprint = upload(other, unique_image(1), "edge", public="true", properties="os=There")
    member.lxc("launch", "other:edge", "there", "--target", "m3")
    created = member.get(f"{CONTAINERS}/there")
    assert (created["status"], created["location"], created["config"]["image.os"]) == ("Running", "m3", "There")
    assert created["config"]["volatile.base_image"] == fingerprint
    assert (cluster[3].directory / "images" / fingerprint).exists()
    assert not (member.directory / "images" / fingerprint).exists()  # Only the hosting member downloads it.
    info = member.get(f"{IMAGES}/{fingerprint}")
    assert info["cached"] and not info["public"]
    member.lxc("delete", "--force", "there")


@pytest.mark.release
def test_launch_uses_auto_updated_cached_image_despite_newer_one(other: Daemon, member: Daemon) -> None:
    old = upload(other, unique_image(1), "edge", public="true")
    member.post(CONTAINERS, {"name": "one", "source": source(other, alias="edge")})
    assert member.get(f"{IMAGES}/{old}")["auto_update"]  # images.auto_update_cached is on.
    new = upload(other, unique_image(2), public="true")
    other.patch(f"{IMAGES}/aliases/edge", {"target": new})
    member.post(CONTAINERS, {"name": "two", "source": source(other, alias="edge")})
    assert member.get(f"{CONTAINERS}/two")["config"]["volatile.base_image"] == old
    member.post(IMAGES, {"source": source(other, alias="edge")})
    assert sorted(member.get(IMAGES)) == sorted(f"{IMAGES}/{one}" for one in (old, new))


@pytest.mark.release
def test_image_keeps_its_profiles_after_refresh(other: Daemon, member: Daemon) -> None:
    old = upload(other, unique_image(1), "edge", public="true")
    member.post(IMAGES, {"source": source(other, alias="edge"), "auto_update": True})
    member.post("/1.0/profiles", {"name": "edge"})
    member.patch(f"{IMAGES}/{old}", {"profiles": ["default", "edge"]})
    new = upload(other, unique_image(2), public="true")
    other.patch(f"{IMAGES}/aliases/edge", {"target": new})
    member.post(f"{IMAGES}/{old}/refresh", {})
    member.post(CONTAINERS, {"name": "one", "source": source(other, alias="edge")})
    container = member.get(f"{CONTAINERS}/one")
    member.delete(f"{CONTAINERS}/one")
    member.delete("/1.0/profiles/edge")
    assert (container["config"]["volatile.base_image"], container["profiles"]) == (new, ["default", "edge"])


@pytest.mark.release
def test_cached_image_stays_cached_after_refresh(other: Daemon, member: Daemon) -> None:
    """Otherwise it would never expire."""
    old, new = upload(other, unique_image(1), "edge", public="true"), upload(other, unique_image(2), public="true")
    member.post(CONTAINERS, {"name": "one", "source": source(other, alias="edge")})
    member.post(f"{IMAGES}/{old}/refresh", {})
    assert member.get(f"{IMAGES}/{old}")["cached"]
    other.patch(f"{IMAGES}/aliases/edge", {"target": new})
    member.post(f"{IMAGES}/{old}/refresh", {})
    assert member.get(f"{IMAGES}/{new}")["cached"]


@pytest.mark.release
def test_unavailable_image_fails_with_lxd_error_message(other: Daemon, member: Daemon) -> None:
    private = upload(other, unique_image(1), "private")
    away = {"type": "image", "server": "https://10.97.0.1:1", "alias": "x"}
    for wanted, message in (
        (source(other, alias="nobody"), "not found"),
        (source(other, alias="private"), "not found"),
        (source(other, fingerprint=private), "Image not found"),
        (source(other, fingerprint=private, secret="0" * 64), "Image not found"),
        ({**source(other, alias="x"), "certificate": certificate(member)}, "the server presented certificate"),
        ({**source(other, alias="x"), "certificate": ""}, "certificate verify failed"),
        ({**source(other, alias="x"), "certificate": "x"}, "Invalid certificate"),
        ({**source(other, alias="x"), "protocol": "magic"}, "Unsupported protocol: magic"),
        (away, "Unable to connect to: 10.97.0.1:1"),
        (
            {**source(other), "protocol": "simplestreams", "alias": "x", "secret": "s"},
            "Private images aren't supported",
        ),
    ):
        with pytest.raises(ApiError, match=message):
            member.post(IMAGES, {"source": wanted})
        with pytest.raises(ApiError, match=message):
            member.post(CONTAINERS, {"name": "none", "source": wanted})
    asked: dict[str, Any]
    for asked, message in (
        (source(other), "Must specify one of alias, fingerprint or properties for init from image"),
        ({**source(other), "properties": {"os": "x"}}, "Property match is only supported for local images"),
    ):
        with pytest.raises(ApiError, match=message) as refused:
            member.post(CONTAINERS, {"name": "none", "source": asked})
        assert refused.value.code == 400
    assert member.get(IMAGES) == [] and member.get(CONTAINERS) == []


@pytest.mark.extension("image_force_refresh")
def test_image_is_refreshed_from_its_source(other: Daemon, cluster: Cluster, member: Daemon) -> None:
    old = upload(other, unique_image(1), "edge", public="true")
    body = {"source": source(other, alias="edge"), "auto_update": True, "aliases": [{"name": "here"}], "public": True}
    member.post(IMAGES, body)
    new = upload(other, unique_image(2), public="true")
    other.patch(f"{IMAGES}/aliases/edge", {"target": new})
    done = cluster[3].post(f"{IMAGES}/{old}/refresh", {})  # Through a member that does not hold it.
    assert (done["description"], done["metadata"]) == ("Refreshing image", {"refreshed": True})
    assert member.get(IMAGES) == [f"{IMAGES}/{new}"]
    info = member.get(f"{IMAGES}/{new}")
    assert info["auto_update"] and not info["public"] and [one["name"] for one in info["aliases"]] == ["here"]
    assert cluster[3].post(f"{IMAGES}/{new}/refresh", {})["metadata"] == {"refreshed": False}
    within(5, "the old image files are deleted", lambda: not (member.directory / "images" / old).exists())
    assert b"already up to date" in member.lxc("image", "refresh", "here").stdout
    own = upload(member, unique_image(3))
    with pytest.raises(ApiError, match="has no update source$"):
        member.post(f"{IMAGES}/{own}/refresh", {})


@pytest.mark.release
def test_images_are_updated_at_daemon_start(other: Daemon, member: Daemon) -> None:
    old = upload(other, unique_image(1), "edge", public="true")
    member.post(IMAGES, {"source": source(other, alias="edge"), "auto_update": True})
    gone = {"source": source(other, alias="gone"), "auto_update": True}
    other.post(f"{IMAGES}/aliases", {"name": "gone", "target": upload(other, unique_image(3), public="true")})
    left = member.post(IMAGES, gone)["metadata"]["fingerprint"]
    other.delete(f"{IMAGES}/{left}")
    new = upload(other, unique_image(2), public="true")
    other.patch(f"{IMAGES}/aliases/edge", {"target": new})
    member.kill()
    member.start().wait_ready()
    wanted = sorted(f"{IMAGES}/{one}" for one in (new, left))  # An image that its server has deleted is kept.
    within(20, "the image is updated", lambda: sorted(member.get(IMAGES)) == wanted)
    assert old not in member.get(IMAGES)


@pytest.mark.release
def test_cached_image_expires(other: Daemon, cluster: Cluster, member: Daemon, clock: PreloadFaults) -> None:
    cached, copied = (upload(other, unique_image(seed), f"a{seed}", public="true") for seed in (1, 2))
    member.post(f"{CONTAINERS}?target=m3", {"name": "soon", "source": source(other, alias="a1")})
    member.post(IMAGES, {"source": source(other, alias="a2")})
    clock.set_clock(9 * 86400 + 60)
    try:
        member.patch("/1.0", {"config": {"images.remote_cache_expiry": "9"}})
        within(10, "the cached image has expired", lambda: member.get(IMAGES) == [f"{IMAGES}/{copied}"])
    finally:
        clock.set_clock(0)
        member.patch("/1.0", {"config": {"images.remote_cache_expiry": ""}})
    within(5, "the image files are deleted", lambda: not (cluster[3].directory / "images" / cached).exists())


@pytest.mark.release
def test_image_server_crash_during_download_leaves_nothing(other: Daemon, member: Daemon) -> None:
    content = busybox.unified(busybox.assemble(busybox.find_busybox(), padding=16), compress=False)
    fingerprint = upload(other, content, "big", public="true")
    link = [*host_of(other).enter, "tc", "qdisc"]
    run(*link, "replace", "dev", "eth0", "root", "tbf", "rate", "40mbit", "burst", "64kb", "latency", "400ms")
    try:
        url = f"{CONTAINERS}?target={member.name}"  # Earlier failed launches affect placement until they expire.
        operation = start_operation(member, url, {"name": "fallen", "source": source(other, alias="big")})
        within(10, "the download has begun", lambda: list((member.directory / "images").glob(".incoming-*")))
        other.kill()
    finally:
        run(*link, "del", "dev", "eth0", "root")
    done = member.get(f"{operation}/wait")
    assert done["status"] == "Failure" and "the connection to the server broke" in done["err"]
    assert member.get(IMAGES) == [] and member.get(CONTAINERS) == []
    assert list((member.directory / "images").iterdir()) == []
    other.start().wait_ready()
    member.post(CONTAINERS, {"name": "fallen", "source": source(other, alias="big")})
    assert member.get(IMAGES) == [f"{IMAGES}/{fingerprint}"]


@pytest.mark.extension("projects_images_auto_update")
@pytest.mark.extension("projects_images_remote_cache_expiry")
def test_project_overrides_auto_update_and_cache_expiry(other: Daemon, member: Daemon, clock: PreloadFaults) -> None:
    old, images = upload(other, unique_image(1), "edge", public="true"), f"{IMAGES}?project=p"
    with temporary_project(member, "p", {"images.auto_update_cached": "false", "images.auto_update_interval": "0"}):
        for project in ("default", "p"):
            member.post(f"{CONTAINERS}?project={project}", {"name": "one", "source": source(other, alias="edge")})
        assert not member.get(f"{IMAGES}/{old}?project=p")["auto_update"]
        member.patch(f"{IMAGES}/{old}?project=p", {"auto_update": True})
        new = upload(other, unique_image(2), public="true")
        other.patch(f"{IMAGES}/aliases/edge", {"target": new})
        member.patch("/1.0/projects/p", {"config": {"images.auto_update_interval": "1"}})
        within(30, "the image is updated", lambda: member.get(images) == [f"{IMAGES}/{new}?project=p"])
        assert member.get(IMAGES) == [f"{IMAGES}/{old}"]
        clock.set_clock(2 * 86400)
        try:
            member.patch("/1.0/projects/p", {"config": {"images.remote_cache_expiry": "1"}})
            within(30, "the cached image has expired", lambda: not member.get(images))
        finally:
            clock.set_clock(0)
        assert len(member.get(IMAGES)) == 1
