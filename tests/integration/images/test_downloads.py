"""Image downloads by simplestreams, direct and URL, including failed, cancelled and malicious ones."""

import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.fakes import https_server
from tests.harness.fakes.simplestreams import SimplestreamsRemote
from tests.harness.images import (
    CONTAINERS,
    IMAGES,
    cluster_with_image_server,
    start_operation,
    unique_image,
    with_cleanup,
)
from tests.harness.namespaces import run
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE, host_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """A host for `site` and a two-member cluster. Only its first member trusts the site's certificate."""
    servers = Cluster(directory / "i", 3, PREFIX + "i", "10.97.0")
    servers[2].extra["SSL_CERT_FILE"] = str(directory / "site/web.crt")
    with cluster_with_image_server(servers, storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE]) as created:
        yield created


@pytest.fixture
def member(cluster: Cluster) -> Iterator[Daemon]:
    """The first member of the cluster."""
    with with_cleanup(cluster) as one:
        yield one


@pytest.fixture
def site(cluster: Cluster, directory: Path) -> Iterator[https_server.HttpsSite]:
    """An HTTPS file server."""
    with https_server.serve(host_of(cluster[1]), directory / "site") as created:
        yield created


def here(member: Daemon) -> str:
    """Return the URL that creates a container on a member. After a failed launch, placement prefers another one."""
    return f"{CONTAINERS}?target={member.name}"


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        ("squashfs", "bb"),
        ("root.tar.xz", "bb/3.8/amd64"),
        ("lxd_combined.tar.gz", "bb"),
        ("incus_combined.tar.gz", "bb"),
    ],
)
def test_simplestreams_image_is_downloaded(site: https_server.HttpsSite, member: Daemon, kind: str, name: str) -> None:
    streams = SimplestreamsRemote(site, f"/{kind}", kind)
    done = member.post(IMAGES, {"source": streams.source(alias=name)})
    assert done["metadata"]["fingerprint"] == streams.fingerprint
    info = member.get(f"{IMAGES}/{streams.fingerprint}")
    assert (info["filename"], info["public"], info["architecture"]) == ("lxd.tar.xz", False, "x86_64")
    assert (info["created_at"], info["expires_at"]) == ("2018-07-20T00:00:00Z", "2030-05-01T00:00:00Z")
    assert info["properties"] == {
        "os": "Busybox", "release": "3.8", "architecture": "amd64", "serial": "20180720_13:00",
        "description": "Busybox 3.8 amd64 (20180720_13:00)",
    }  # fmt: skip
    assert info["update_source"]["alias"] == name and info["size"] == int(done["metadata"]["size"])
    member.post(CONTAINERS, {"name": "streamed", "source": {"type": "image", "fingerprint": streams.fingerprint}})
    assert (member.directory / "containers/streamed/rootfs/bin/busybox").exists()


@pytest.mark.release
def test_index_is_cached_and_fingerprint_prefix_matches(site: https_server.HttpsSite, member: Daemon) -> None:
    streams = SimplestreamsRemote(site, "/hour")
    with pytest.raises(ApiError, match="^The requested image couldn't be found$"):
        member.post(IMAGES, {"source": streams.source(alias="nobody")})
    member.post(CONTAINERS, {"name": "hour", "source": streams.source(fingerprint=streams.fingerprint[:12])})
    assert site.requests.count("GET /hour/streams/v1/index.json") == 1
    with pytest.raises(ApiError, match=rf"^Unable to fetch {site.url}/none/streams/v1/index.json: 404$"):
        member.post(IMAGES, {"source": {**streams.source(alias="bb"), "server": f"{site.url}/none"}})


@pytest.mark.release
def test_other_server_cannot_become_update_source(site: https_server.HttpsSite, member: Daemon) -> None:
    """Aliases follow an image's updates, so a server that lists another's image could hijack them."""
    honest, evil = SimplestreamsRemote(site, "/honest"), SimplestreamsRemote(site, "/evil")
    path = f"{IMAGES}/{honest.fingerprint}"
    copied = {"auto_update": True, "aliases": [{"name": "trusted"}]}
    launched = evil.source(alias="bb", certificate=site.pair.certificate)  # Any member may have to do it.
    member.post(CONTAINERS, {"name": "first", "source": launched})
    assert member.get(path)["update_source"]["server"] == evil.url
    member.post(IMAGES, {"source": honest.source(alias="bb"), **copied})
    assert member.get(path)["update_source"]["server"] == honest.url
    member.post(CONTAINERS, {"name": "second", "source": launched})
    with pytest.raises(ApiError, match=f"is kept up to date from {honest.url}"):
        member.post(IMAGES, {"source": evil.source(alias="bb"), "auto_update": True})
    assert member.get(path)["update_source"]["server"] == honest.url


@pytest.mark.release
def test_copy_cannot_enable_updates_from_another_server(site: https_server.HttpsSite, member: Daemon) -> None:
    """Regression: a server that merely supplied the image first could take over its alias by an update."""
    honest, evil = SimplestreamsRemote(site, "/honest"), SimplestreamsRemote(site, "/evil")
    member.post(IMAGES, {"source": evil.source(alias="bb")})
    with pytest.raises(ApiError, match=f"already exists and .* from {evil.url}"):
        member.post(IMAGES, {"source": honest.source(alias="bb"), "auto_update": True, "aliases": [{"name": "base"}]})
    assert not member.get(f"{IMAGES}/{honest.fingerprint}")["auto_update"]


@pytest.mark.release
def test_copy_from_second_server_clears_update_source(site: https_server.HttpsSite, member: Daemon) -> None:
    honest, evil = SimplestreamsRemote(site, "/honest"), SimplestreamsRemote(site, "/evil")
    member.post(IMAGES, {"source": evil.source(alias="bb")})
    member.post(IMAGES, {"source": honest.source(alias="bb"), "aliases": [{"name": "base"}]})
    assert "update_source" not in member.get(f"{IMAGES}/{honest.fingerprint}")


def test_server_cannot_publish_private_image_by_listing_it(site: https_server.HttpsSite, member: Daemon) -> None:
    """The server would need only the fingerprint, not the image."""
    own, evil = SimplestreamsRemote(site, "/own"), SimplestreamsRemote(site, "/evil")
    member.post(IMAGES, {"source": own.source(alias="bb")})
    with pytest.raises(ApiError, match="already exists and is private"):
        member.post(IMAGES, {"source": evil.source(alias="bb"), "public": True})
    assert not member.get(f"{IMAGES}/{own.fingerprint}")["public"]


@pytest.mark.release
def test_server_cannot_publish_private_image_via_cached_source(site: https_server.HttpsSite, member: Daemon) -> None:
    own, evil = SimplestreamsRemote(site, "/own"), SimplestreamsRemote(site, "/evil")
    member.post(CONTAINERS, {"name": "cached", "source": own.source(alias="bb")})
    member.post(IMAGES, {"source": evil.source(alias="bb")})
    with pytest.raises(ApiError, match="already exists and is private"):
        member.post(IMAGES, {"source": evil.source(alias="bb"), "public": True})


@pytest.mark.release
def test_url_headers_cannot_publish_private_image(site: https_server.HttpsSite, member: Daemon) -> None:
    """The headers can name both the fingerprint and the image's original server."""
    fingerprint = hashlib.sha256(unique_image(3)).hexdigest()
    site.files |= {"/own": b"", "/evil": b"", "/file": unique_image(3)}
    site.headers["/own"] = site.headers["/evil"] = {"LXD-Image-Hash": fingerprint, "LXD-Image-URL": f"{site.url}/file"}
    member.post(IMAGES, {"source": {"type": "url", "url": f"{site.url}/own"}})
    with pytest.raises(ApiError, match="already exists and is private"):
        member.post(IMAGES, {"source": {"type": "url", "url": f"{site.url}/evil"}, "public": True})
    assert not member.get(f"{IMAGES}/{fingerprint}")["public"]


@pytest.mark.release
def test_update_does_not_hand_alias_to_another_server(site: https_server.HttpsSite, member: Daemon) -> None:
    """A malicious server supplies the next version of a cached image before its real server does."""
    old, evil, pinned = (
        SimplestreamsRemote(site, "/slower"),
        SimplestreamsRemote(site, "/quicker", seed=2),
        site.pair.certificate,
    )
    member.post(CONTAINERS, {"name": "first", "source": old.source(alias="bb", certificate=pinned)})
    member.post(f"{IMAGES}/aliases", {"name": "base", "target": old.fingerprint})
    member.post(IMAGES, {"source": evil.source(alias="bb", certificate=pinned), "auto_update": True})
    SimplestreamsRemote(site, "/slower", seed=2)
    member.kill()  # This drops the cached indexes.
    member.start().wait_ready()
    with suppress(ApiError):  # The leader may have refreshed it already.
        member.post(f"{IMAGES}/{old.fingerprint}/refresh", {})
    named = member.get(f"{IMAGES}/aliases/base")["target"]
    assert member.get(f"{IMAGES}/{named}")["update_source"]["server"] == old.url


def test_false_server_metadata_does_not_poison_cached_image(site: https_server.HttpsSite, member: Daemon) -> None:
    honest, evil = SimplestreamsRemote(site, "/honest"), SimplestreamsRemote(site, "/evil")
    lists, pinned = "/evil/streams/v1/images.json", site.pair.certificate
    site.files[lists] = site.files[lists].replace(b'"amd64"', b'"s390x"')
    launched = evil.source(fingerprint=evil.fingerprint, certificate=pinned)
    member.post(CONTAINERS, {"name": "first", "source": launched})
    member.post(CONTAINERS, {"name": "second", "source": honest.source(alias="bb", certificate=pinned)})
    assert member.get(f"{IMAGES}/{honest.fingerprint}")["architecture"] == "x86_64"


@pytest.mark.release
@pytest.mark.parametrize("cut", ["not at all", "at the end", "late"])
def test_server_cannot_poison_split_image_by_moving_boundary(
    site: https_server.HttpsSite, member: Daemon, cut: str
) -> None:
    """The fingerprint does not cover the boundary between metadata and rootfs, and the cache is shared."""
    honest, pinned = SimplestreamsRemote(site, "/honest", "root.tar.xz"), site.pair.certificate
    first, second = (site.files[path] for path in honest.paths)
    whole = first + second
    at = whole.index(b"BZ", len(first)) if cut == "late" else len(whole)  # There it looks like a file of bzip2.
    head = b'--cut\r\nContent-Disposition: form-data; name="%s"\r\n\r\n%s\r\n'
    halves = head % (b"metadata", whole[:at]) + head % (b"rootfs", whole[at:]) + b"--cut--\r\n"
    path = f"{IMAGES}/{honest.fingerprint}"
    info = {"fingerprint": honest.fingerprint, "architecture": "x86_64", "size": len(whole)}
    info |= dict.fromkeys(("created_at", "expires_at"), "2030-01-01T00:00:00Z")
    site.files[path] = json.dumps({"type": "sync", "metadata": info}).encode()
    site.files[f"{path}/export"] = whole if cut == "not at all" else halves
    site.headers[f"{path}/export"] = (
        {} if cut == "not at all" else {"Content-Type": "multipart/form-data; boundary=cut"}
    )
    evil = {"type": "image", "protocol": "lxd", "server": site.url, "certificate": pinned, "alias": honest.fingerprint}
    # Whether tar already notices the cut while it reads the metadata depends on where this host's image has "BZ".
    with pytest.raises(ApiError, match="missing a rootfs|split image is incomplete|unexpected end of file"):
        member.post(CONTAINERS, {"name": "first", "source": evil})
    member.post(CONTAINERS, {"name": "second", "source": honest.source(alias="bb", certificate=pinned)})


@pytest.mark.release
def test_download_does_not_wait_for_slow_server_with_same_image(site: https_server.HttpsSite, member: Daemon) -> None:
    slow, healthy = SimplestreamsRemote(site, "/slow"), SimplestreamsRemote(site, "/healthy")
    site.held = {slow.paths[1]}
    waiting = start_operation(member, IMAGES, {"source": slow.source(alias="bb")})
    within(10, "the download has begun", lambda: f"GET {slow.paths[1]}" in site.requests)
    member.post(here(member), {"name": "quick", "source": healthy.source(alias="bb")})
    assert member.get(waiting)["status"] == "Running"
    site.release()
    assert member.get(f"{waiting}/wait")["status"] == "Success"


@pytest.mark.release
def test_slow_server_does_not_block_updates_from_others(site: https_server.HttpsSite, member: Daemon) -> None:
    pinned = site.pair.certificate  # Any member may have to do it.
    olds = [SimplestreamsRemote(site, "/a", seed=1), SimplestreamsRemote(site, "/b", seed=2)]
    for old in olds:
        member.post(IMAGES, {"source": old.source(alias="bb", certificate=pinned), "auto_update": True})
    # Images are checked in fingerprint order.
    slow, healthy = (one.url.removeprefix(site.url) for one in sorted(olds, key=lambda old: old.fingerprint))
    held, new = SimplestreamsRemote(site, slow, seed=3), SimplestreamsRemote(site, healthy, seed=4)
    site.held = {held.paths[1]}
    member.kill()
    member.start().wait_ready()
    within(20, "the healthy server's image is updated", lambda: f"{IMAGES}/{new.fingerprint}" in member.get(IMAGES))
    site.release()
    both = sorted(f"{IMAGES}/{one.fingerprint}" for one in (held, new))
    within(20, "the slow server's image is updated", lambda: sorted(member.get(IMAGES)) == both)


@pytest.mark.release
def test_disabling_auto_update_aborts_running_update(
    cluster: Cluster, site: https_server.HttpsSite, member: Daemon
) -> None:
    old = SimplestreamsRemote(site, "/off")
    path, source = f"{IMAGES}/{old.fingerprint}", old.source(alias="bb", certificate=site.pair.certificate)
    member.post(IMAGES, {"source": source, "auto_update": True})
    site.held = {SimplestreamsRemote(site, "/off", seed=2).paths[1]}
    site.requests.clear()

    def ends() -> int:
        events = ("image updated", "failed to update image")
        return sum(one.output().count(event) for one in cluster.members for event in events)

    before = ends()
    member.kill()
    member.start().wait_ready()
    within(20, "the new image is downloading", lambda: f"GET {old.paths[1]}" in site.requests)
    member.patch(path, {"auto_update": False})
    site.release()
    within(20, "the update has finished", lambda: ends() > before)
    assert member.get(IMAGES) == [path]


def test_download_cannot_fill_disk(site: https_server.HttpsSite, member: Daemon) -> None:
    assert member.process is not None
    present = ["nsenter", "-t", str(member.process.pid), "--mount"]  # The daemon has mounts of its own.
    directory = str(member.directory / "images")
    run("mkdir", "-p", directory)
    run(*present, "mount", "-t", "tmpfs", "-o", "size=3m", "none", directory)
    try:
        with pytest.raises(ApiError, match="the image would use more than half of the free disk space"):
            member.post(IMAGES, {"source": SimplestreamsRemote(site, "/large").source(alias="bb")})
    finally:
        run(*present, "umount", "--lazy", directory)


def test_image_is_imported_from_url(site: https_server.HttpsSite, member: Daemon) -> None:
    content = unique_image(3)
    fingerprint = hashlib.sha256(content).hexdigest()
    site.files |= {"/head": b"", "/file": content, "/bare": b"", "/half": b""}
    site.headers["/head"] = {"LXD-Image-Hash": fingerprint, "LXD-Image-URL": f"{site.url}/moved"}
    site.headers["/half"] = {"LXD-Image-Hash": fingerprint}
    site.redirects["/moved"] = "/file"
    member.post(IMAGES, {"source": {"type": "url", "url": f"{site.url}/head"}, "properties": {"a": "b"}})
    info = member.get(f"{IMAGES}/{fingerprint}")
    assert info["properties"]["a"] == "b" and info["properties"]["os"] == "Busybox" and not info["auto_update"]
    assert info["update_source"]["server"] == f"{site.url}/moved"
    assert (info["update_source"]["protocol"], info["update_source"]["alias"]) == ("direct", fingerprint)
    for path, message in (("/bare", "Missing LXD-Image-Hash header"), ("/half", "Missing LXD-Image-URL header")):
        with pytest.raises(ApiError, match=f"^{message} in the response"):
            member.post(IMAGES, {"source": {"type": "url", "url": site.url + path}})


@pytest.mark.release
def test_container_is_created_by_direct_protocol(site: https_server.HttpsSite, member: Daemon) -> None:
    site.files["/file"] = unique_image(3)
    fingerprint = hashlib.sha256(unique_image(3)).hexdigest()
    wanted = {"type": "image", "protocol": "direct", "server": f"{site.url}/file", "fingerprint": fingerprint}
    member.post(here(member), {"name": "direct", "source": wanted})
    info = member.get(f"{IMAGES}/{fingerprint}")
    assert info["cached"] and not info["auto_update"] and "update_source" not in info


@pytest.mark.release
def test_downloads_use_configured_proxy(site: https_server.HttpsSite, member: Daemon) -> None:
    streams = SimplestreamsRemote(site, "/proxied")
    keys = {"core.proxy_https": "http://10.97.0.2:1", "core.proxy_ignore_hosts": "elsewhere.example"}
    member.patch("/1.0", {"config": keys})
    try:
        for wanted in (streams.source(alias="bb"), {"type": "url", "url": f"{site.url}/x"}):
            with pytest.raises(ApiError, match="Unable to connect to: 10.97.0.2:1: "):
                member.post(IMAGES, {"source": wanted})
        member.patch("/1.0", {"config": {"core.proxy_ignore_hosts": "10.97.0.1"}})
        member.post(IMAGES, {"source": streams.source(alias="bb")})
    finally:
        member.patch("/1.0", {"config": dict.fromkeys(keys, "")})


@pytest.mark.release
def test_failed_download_leaves_no_files(site: https_server.HttpsSite, member: Daemon) -> None:
    streams = SimplestreamsRemote(site, "/broken")
    meta, root = streams.paths
    whole = dict(site.files)
    site.files[root] = whole[root][:-1] + b"!"
    expected = f"^Hash mismatch for {site.url}{root}: [0-9a-f]{{64}} != {hashlib.sha256(whole[root]).hexdigest()}$"
    with pytest.raises(ApiError, match=expected):
        member.post(here(member), {"name": "broken", "source": streams.source(alias="bb")})
    site.files = dict(whole)
    for path in (meta, root):
        site.truncated = {path}
        with pytest.raises(ApiError, match="the connection to the server broke"):
            member.post(here(member), {"name": "broken", "source": streams.source(alias="bb")})
    site.truncated = set()
    del site.files[root]
    with pytest.raises(ApiError, match=f"^Unable to fetch {site.url}{root}: 404$"):
        member.post(IMAGES, {"source": streams.source(alias="bb")})
    assert member.get(IMAGES) == [] and member.get(CONTAINERS) == []
    assert list((member.directory / "images").iterdir()) == []
    site.files = whole
    member.post(IMAGES, {"source": streams.source(alias="bb")})


@pytest.mark.release
def test_concurrent_downloads_are_shared_and_report_progress(site: https_server.HttpsSite, member: Daemon) -> None:
    streams = SimplestreamsRemote(site, "/equal")
    site.held = {streams.paths[1]}
    first = start_operation(member, IMAGES, {"source": streams.source(alias="bb")})
    progress = within(10, "progress", lambda: (member.get(first)["metadata"] or {}).get("download_progress"))
    assert re.fullmatch(r"\d+% \(\d+\.\d\d[kM]B/s\)", progress), progress
    pinned = streams.source(alias="bb", certificate=site.pair.certificate)
    created = [
        start_operation(member, f"{CONTAINERS}?target={at}", {"name": f"on-{at}", "source": pinned})
        for at in ("m2", "m3")
    ]
    within(10, "both members are downloading", lambda: site.requests.count(f"GET {streams.paths[1]}") == 2)
    site.release()
    for operation in (first, *created):
        assert member.get(f"{operation}/wait")["status"] == "Success"
    assert site.requests.count(f"GET {streams.paths[1]}") == 2 and len(member.get(IMAGES)) == 1


@pytest.mark.release
def test_download_can_be_cancelled(site: https_server.HttpsSite, member: Daemon) -> None:
    streams = SimplestreamsRemote(site, "/cancelled")
    site.held = {streams.paths[1]}
    operation = start_operation(member, here(member), {"name": "c", "source": streams.source(alias="bb")})
    within(10, "the download has begun", lambda: f"GET {streams.paths[1]}" in site.requests)
    assert member.get(operation)["may_cancel"]
    member.delete(operation)
    assert member.get(f"{operation}/wait")["status"] == "Cancelled"
    assert member.get(IMAGES) == [] and list((member.directory / "images").iterdir()) == []
    site.release()


@pytest.mark.release
def test_crash_during_download_leaves_no_files(site: https_server.HttpsSite, member: Daemon) -> None:
    streams = SimplestreamsRemote(site, "/killed")
    site.held = {streams.paths[1]}
    start_operation(member, IMAGES, {"source": streams.source(alias="bb")})
    within(10, "the download has begun", lambda: list((member.directory / "images").glob(".incoming-*")))
    member.kill()
    site.release()
    member.start().wait_ready()
    assert member.get(IMAGES) == [] and list((member.directory / "images").iterdir()) == []
    member.post(IMAGES, {"source": streams.source(alias="bb")})


def test_request_by_full_fingerprint_rejects_other_image(site: https_server.HttpsSite, member: Daemon) -> None:
    evil, lists, wanted = SimplestreamsRemote(site, "/swap"), "/swap/streams/v1/images.json", "a" * 64
    site.files[lists] = site.files[lists].replace(b"bb/3.8", wanted.encode())
    with pytest.raises(ApiError, match=f"Got {evil.fingerprint} expected {wanted}"):
        member.post(IMAGES, {"source": evil.source(fingerprint=wanted)})
