"""Images from OCI registries and archives, including hostile ones."""

import base64
import gzip
import io
import json
import os
import socket
import struct
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.drivers.linux.process import pids
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.fakes.https_server import HttpsSite, bind, serve
from tests.harness.monitor import Monitor
from tests.harness.namespaces import Host, run
from tests.harness.oci_images import Layer, OciImage, digest_of, entry, layer, static
from tests.harness.registry import PASSWORD, USERNAME, Registry, running_registry
from tests.harness.restricted import Client
from tests.harness.servers import host_of

TENANT_IMAGES = "/1.0/images?project=shop"
SECRETS = (PASSWORD, quote(PASSWORD, safe=""), base64.b64encode(f"{USERNAME}:{PASSWORD}".encode()).decode())


@pytest.fixture(scope="module")
def tenant(server: Daemon, registry: Registry, directory: Path) -> Client:
    """A client of the restricted projects `shop`, which is logged in, and `guest`, which has no images of its own."""
    server.post("/1.0/projects", {"name": "shop", "config": {"restricted": "true", "limits.disk": "20MiB"}})
    server.post("/1.0/projects", {"name": "guest", "config": {"restricted": "true", "features.images": "false"}})
    client = Client.generate(directory / "tenant").trust([server], ["shop", "guest"])
    login = {"username": USERNAME, "password": PASSWORD, "certificate": registry.certificate}
    client.call(server, "PUT", f"/1.0/registries/{registry.address}?project=shop", login)
    return client


@pytest.fixture(autouse=True)
def delete_updated_images(server: Daemon) -> None:
    """Delete the images that the daemon could refresh in the background, while a test looks for leftover files."""
    for image in server.get("/1.0/images?recursion=1"):
        if image["auto_update"]:
            server.delete(f"/1.0/images/{image['fingerprint']}")


@pytest.fixture
def site(registry: Registry, tmp_path: Path) -> Iterator[HttpsSite]:
    """A web server beside the registry that poses as another one."""
    with serve(registry.process.host, tmp_path / "site") as web:
        web.files["/v2/"] = b"{}"
        yield web


def tiny(text: str = "") -> OciImage:
    """Return an image with only /version, which is random by default."""
    return OciImage((layer({"version": text or os.urandom(2000)}),), {"Cmd": ["/version"]})


def mirror(site: HttpsSite, registry: Registry) -> tuple[dict[str, str], str]:
    """Serve a new image from a site, and return its source and the path of its layer."""
    image = tiny()
    digest = registry.push("app", image)
    for name in ("latest", digest):
        site.files[f"/v2/app/manifests/{name}"] = registry.blob_path(digest).read_bytes()
        site.headers[f"/v2/app/manifests/{name}"] = {"Content-Type": "application/vnd.oci.image.manifest.v1+json"}
    blobs = {f"/v2/app/blobs/{digest_of(blob)}": blob for blob in (image.layers[0].blob, image.config_blob)}
    site.files |= blobs
    return registry.source("app") | {"server": site.url, "certificate": site.pair.certificate}, next(iter(blobs))


def pull(server: Daemon, source: dict[str, str], project: str = "default") -> Any:
    done = server.post(f"/1.0/images?project={project}", {"source": source})
    return server.get(f"/1.0/images/{done['metadata']['fingerprint']}?project={project}")


def zstd(data: bytes, *options: str) -> bytes:
    return subprocess.run(["zstd", *options], input=data, capture_output=True, check=True).stdout


def files_of(server: Daemon, image: Any) -> dict[str, tarfile.TarInfo]:
    exported = server.request("GET", f"/1.0/images/{image['fingerprint']}/export")[2]
    with tarfile.open(fileobj=io.BytesIO(zstd(exported, "-d"))) as archive:
        return {info.name.removeprefix("rootfs"): info for info in archive}


def stored(server: Daemon) -> set[Path]:
    return set(server.directory.glob("images/*"))


def assert_refused(server: Daemon, source: dict[str, str], message: str) -> None:
    """Assert that a launch fails, and leaves no file, image or instance."""
    before = (stored(server), server.get("/1.0/images"), server.get("/1.0/instances"))
    with pytest.raises(ApiError, match=message):
        server.call("POST", "/1.0/instances", {"name": "refused", "source": source}, timeout=300)
    assert (stored(server), server.get("/1.0/images"), server.get("/1.0/instances")) == before


@pytest.mark.slow
@pytest.mark.parametrize("docker", [False, True], ids=["oci", "docker"])
def test_layers_and_defaults_become_an_image(server: Daemon, registry: Registry, docker: bool) -> None:
    capability = {"SCHILY.xattr.security.capability": struct.pack("<5I", 0x2000001, 1 << 13, 0, 0, 0).decode()}
    program = entry("ping", tarfile.REGTYPE, uid=7, gid=8, mode=0o4750, pax_headers=capability)
    original = tiny().with_files({".wh.version": ""}, program).with_files({}).with_files({})
    original = original.with_config(Healthcheck={"Test": ["CMD", "/ping"]})
    digest = registry.push("group/layers:1", original, docker=docker)
    image = pull(server, registry.source("group/layers:1"))
    assert image["properties"]["oci.reference"] == f"{registry.address}/group/layers:1"
    assert image["properties"]["oci.digest"] == digest
    assert json.loads(image["properties"]["oci.config"]) == original.config
    files = files_of(server, image)
    assert files.keys() == {"metadata.yaml", "", "/ping"}
    assert (files[""].mode, files["/ping"].mode, files["/ping"].uid, files["/ping"].gid) == (0o755, 0o4750, 7, 8)
    assert capability.items() <= files["/ping"].pax_headers.items()


@pytest.mark.release
def test_digest_of_an_index_selects_this_architecture(server: Daemon, registry: Registry) -> None:
    [plain] = tiny().layers
    native = replace(tiny(), layers=(Layer(zstd(gzip.decompress(plain.blob)), plain.diff_id, "zstd"),))
    index = registry.push_index("multi", replace(tiny(), architecture="s390x"), native)
    registry.push("multi", tiny())
    image = pull(server, registry.source(f"multi:latest@{index}"))
    assert image["properties"]["oci.digest"] == registry.push("multi:native", native)
    assert "/version" in files_of(server, image)


@pytest.mark.release
def test_refresh_follows_the_tag_and_rebuild_replaces_the_defaults(server: Daemon, registry: Registry) -> None:
    first = tiny("one")
    registry.push("moving", first)
    server.command("pull", f"{registry.address}/moving", "--alias", "moving", "--auto-update")
    with registry.process.down():
        server.command("launch", f"{registry.address}/moving", "moving", "--no-start", "-c", "user.own=kept")
    registry.blob_path(digest_of(first.layers[0].blob)).unlink()
    assert b"already up to date" in server.lxc("image", "refresh", "moving").stdout
    digest = registry.push("moving", tiny("two").with_config(Cmd=["/new"]))
    server.lxc("image", "refresh", "moving")
    assert digest in server.lxc("image", "show", "moving").stdout.decode()
    server.post("/1.0/instances/moving/rebuild", {"source": registry.source("moving")})
    config = server.get("/1.0/instances/moving")["config"]
    assert (config["image.oci.config"], config["user.own"]) == ('{"Cmd":["/new"]}', "kept")
    assert server.lxc("file", "pull", "moving/version", "-").stdout == b"two"


@pytest.mark.release
def test_published_application_keeps_its_defaults(server: Daemon, registry: Registry) -> None:
    registry.push("published", tiny())
    server.post("/1.0/instances", {"name": "published", "source": registry.source("published")})
    done = server.post("/1.0/images", {"source": {"type": "container", "name": "published"}, "properties": {"a": "b"}})
    properties = server.get(f"/1.0/images/{done['metadata']['fingerprint']}")["properties"]
    assert properties == {"type": "oci", "oci.config": '{"Cmd":["/version"]}', "a": "b"}


@pytest.mark.release
@pytest.mark.parametrize("kind", ["docker-archive", "oci-archive", "docker-archive.gz"])
def test_lxc_imports_an_archive(server: Daemon, registry: Registry, tmp_path: Path, kind: str) -> None:
    registry.push("saved", tiny(kind))
    archive = tmp_path / kind
    options = ("--insecure-policy", "--src-tls-verify=false", f"--src-creds={USERNAME}:{PASSWORD}")
    ends = (f"docker://{registry.address}/saved", f"{archive.stem}:{archive}")
    run(*host_of(server).enter, "env", "NO_PROXY=*", "skopeo", "copy", *options, *ends)
    if archive.suffix:
        archive.write_bytes(gzip.compress(archive.read_bytes()))
    server.lxc("image", "import", str(archive), "--alias", kind)
    image = server.get(f"/1.0/images/{server.get(f'/1.0/images/aliases/{kind}')['target']}")
    assert image["properties"]["oci.config"] == '{"Cmd":["/version"]}'
    assert files_of(server, image)["/version"].size == len(kind)


@pytest.mark.slow
def test_wrong_digests_and_truncated_layers_are_refused(server: Daemon, registry: Registry) -> None:
    image = tiny()
    [intact] = image.layers
    digest = registry.push("damaged", image)
    assert_refused(server, registry.source(f"damaged@{digest_of(b'other')}"), "manifest unknown.*Check the repository")
    for blob in (tiny().layers[0].blob, intact.blob[:1000]):
        registry.blob_path(digest_of(intact.blob)).write_bytes(blob)
        assert_refused(server, registry.source("damaged"), "Cannot pull .*/damaged:latest: .*truncated or damaged")
    registry.blob_path(digest).write_bytes(registry.blob_path(registry.push("damaged", tiny())).read_bytes())
    assert_refused(server, registry.source(f"damaged@{digest}"), f"instead of {digest}")
    registry.push("damaged", replace(image, layers=(replace(tiny().layers[0], diff_id=intact.diff_id),)))
    assert_refused(server, registry.source("damaged"), "truncated or damaged")
    registry.push(
        "damaged", replace(image, layers=(Layer.from_gzip(gzip.compress(gzip.decompress(intact.blob)[:999])),))
    )
    assert_refused(server, registry.source("damaged"), "unexpected EOF")


@pytest.mark.release
def test_missing_architecture_is_refused(server: Daemon, registry: Registry) -> None:
    for push in (registry.push, registry.push_index):
        push("foreign", replace(tiny(), architecture="s390x"))
        assert_refused(server, registry.source("foreign"), "not available for this server's architecture.*linux/s390x")


@pytest.mark.slow
def test_layers_cannot_reach_the_host(server: Daemon, registry: Registry, tmp_path: Path) -> None:
    (tmp_path / "secret").touch()
    registry.push("escape", tiny().with_files({f"{'../' * 9}{tmp_path}/written": ""}))
    assert_refused(server, registry.source("escape"), "escapes its directory")
    registry.push("escape", tiny().with_files({}, entry("hard", tarfile.LNKTYPE, linkname=f"{tmp_path}/secret")))
    assert_refused(server, registry.source("escape"), "no such file")
    special = (entry("link", tarfile.SYMTYPE, linkname=str(tmp_path)), entry("disk", tarfile.BLKTYPE, devmajor=240))
    registry.push("escape", tiny().with_files({"link/written": ""}, *special))
    files = files_of(server, pull(server, registry.source("escape")))
    assert f"{tmp_path}/written" in files and "/disk" not in files
    assert not (tmp_path / "written").exists()


@pytest.mark.release
def test_decompression_bomb_is_refused(server: Daemon, registry: Registry) -> None:
    blob = zstd(entry("zeros", tarfile.REGTYPE, size=64 << 30).tobuf()) + zstd(bytes(64 << 20)) * 1025
    registry.push("bomb", replace(tiny(), layers=(Layer(blob, digest_of(b"never reached"), "zstd"),)))
    assert_refused(server, registry.source("bomb"), "decompression bomb|half of this server's free disk space")


@pytest.mark.release
@pytest.mark.parametrize("options", [(), ("--sparse", "--format=posix")], ids=["zeros", "sparse"])
def test_unpacked_size_counts_towards_the_disk_limit(
    server: Daemon, registry: Registry, tenant: Client, tmp_path: Path, options: tuple[str, ...]
) -> None:
    run("truncate", "--size=30M", f"{tmp_path}/zeros")
    run("tar", *options, "-C", str(tmp_path), "-czf", f"{tmp_path}/layer", "zeros")
    registry.push("large", replace(tiny(), layers=(Layer.from_gzip((tmp_path / "layer").read_bytes()),)))
    before = stored(server)
    with pytest.raises(ApiError, match=r"limits\.disk"):
        tenant.call(server, "POST", TENANT_IMAGES, {"source": registry.source("large")})
    assert stored(server) == before


@pytest.mark.release
def test_malformed_requests_are_refused(server: Daemon, registry: Registry) -> None:
    source = registry.source("app")
    for method, path, body in (
        ("POST", "instances", {"source": source, "type": "virtual-machine"}),
        ("POST", "instances", {"source": source | {"alias": "Not valid"}}),
        ("POST", "instances", {"source": source | {"server": f"http://me:{PASSWORD}@{registry.address}"}}),
        ("PUT", "registries/a.example", {"password": PASSWORD}),
        ("PUT", "registries/a.example", {"certificate": "text"}),
        ("PUT", "registries/a.example", {}),
        ("PUT", "registries/a_b", {"username": USERNAME, "password": PASSWORD}),
    ):
        status, _headers, response = server.request(method, f"/1.0/{path}", body)
        assert status == 400 and PASSWORD.encode() not in response, response


@pytest.mark.slow
def test_credentials_belong_to_a_project_and_are_never_shown(
    server: Daemon, registry: Registry, tmp_path: Path
) -> None:
    registry.push("private", tiny())
    source = registry.source("private")
    pull(server, source)
    server.post("/1.0/projects", {"name": "other"})
    (tmp_path / "ca.crt").write_text(registry.certificate)
    login = ("registry", "login", registry.address, "--project=other", f"--ca-file={tmp_path}/ca.crt")

    def poke() -> None:
        server.patch("/1.0/projects/other", {"description": os.urandom(4).hex()})

    with Monitor(
        server, "lifecycle", poke, options=("--type=operation", "--type=logging", "--all-projects")
    ) as monitor:
        with pytest.raises(ApiError, match="--ca-file"):
            pull(server, source, "other")
        server.command(*login)
        shown = [pull(server, source | {"server": f"https://{USERNAME}:{SECRETS[1]}@{registry.address}"}, "other")]
        with pytest.raises(ApiError, match="store credentials with lxd-node registry login"):
            pull(server, source, "other")
        server.command(*login, "-u", USERNAME, stdin=f"{PASSWORD}\n".encode())
        shown += [pull(server, source, "other"), server.get(f"/1.0/registries/{registry.address}?project=other")]
        assert USERNAME in server.command("registry", "list", "--project=other").stdout.decode()
        server.command("registry", "logout", registry.address, "--project=other")
        within(30, "the last event", lambda: "registry-deleted" in str(monitor.events()))
    assert server.get("/1.0/registries?project=other") == []
    history = server.command("history", "--format=json").stdout.decode()
    assert USERNAME in history
    shown += [history, monitor.messages(), server.output()]
    assert not [secret for secret in SECRETS if secret in str(shown)]


@pytest.mark.slow
def test_tenant_cannot_reach_internal_addresses(
    server: Daemon, registry: Registry, tenant: Client, site: HttpsSite, tmp_path: Path
) -> None:
    source, path = mirror(site, registry)
    for address in ("127.0.0.1:5000", server.address, "10.95.0.9"):
        with pytest.raises(ApiError, match="for a restricted client"):
            tenant.call(server, "POST", TENANT_IMAGES, {"source": source | {"server": f"https://{address}"}})
    for address, message in ((host_of(server).address, "for a restricted client"), ("127.0.0.1", "connection refused")):
        with serve(replace(host_of(server), address=address), tmp_path / address) as internal:
            source, path = mirror(site, registry)
            source["certificate"] += internal.pair.certificate
            internal.files[path] = site.files.pop(path)
            site.redirects[path] = internal.url + path
            with pytest.raises(ApiError, match=message):
                tenant.call(server, "POST", TENANT_IMAGES, {"source": source})
            assert not internal.requests
            pull(server, source)
    registry.push("allowed", static())
    source = {"type": "image", "protocol": "oci", "alias": f"{registry.address}/allowed"}
    tenant.call(server, "POST", TENANT_IMAGES, {"source": source})
    assert tenant.request(server, "POST", "/1.0/instances?project=guest", {"source": source})[0] == 403


@pytest.mark.release
def test_token_from_another_server(server: Daemon, tenant: Client, site: HttpsSite, tmp_path: Path) -> None:
    path = f"/token?{urlencode({'scope': 'repository:public:pull', 'service': 'test'})}"
    site.files[path] = b'{"token": "granted"}'
    auth = {"silly": {"realm": f"{site.url}/token", "service": "test"}}
    with running_registry(tmp_path / "public", server, 5001, auth=auth) as public:
        public.push("public", tiny())
        source = public.source("public") | {"certificate": public.certificate + site.pair.certificate}
        tenant.call(server, "POST", TENANT_IMAGES, {"source": source})
    assert f"GET {path}" in site.requests


@contextmanager
def configured_proxy(server: Daemon, host: Host) -> Iterator[list[str]]:
    """Make a server use a proxy with a password, and yield the targets of its tunnels."""
    targets: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            assert self.headers["Proxy-Authorization"] == "Basic " + base64.b64encode(b"proxy:word").decode()
            targets.append(self.path)
            address, _, port = self.path.partition(":")
            with network_namespace(f"/run/netns/{host.namespace}"):
                remote = socket.create_connection((address, int(port)))
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            other: dict[Any, socket.socket] = {remote: self.connection, self.connection: remote}
            with remote:
                while True:
                    ready: Any = wait(other)[0]
                    if not (data := ready.recv(65536)):
                        break
                    other[ready].sendall(data)

    with bind(host, 3128, Handler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            server.lxc("config", "set", f"core.proxy_https=http://proxy:word@{host.address}:3128")
            yield targets
        finally:
            proxy.shutdown()
            server.patch("/1.0", {"config": {"core.proxy_https": "", "core.proxy_ignore_hosts": ""}})


@pytest.mark.release
def test_pulls_follow_the_proxy_settings(server: Daemon, registry: Registry, tenant: Client) -> None:
    registry.push("proxied", tiny())
    body = {"source": registry.source("proxied")}
    with configured_proxy(server, registry.process.host) as targets:
        for ignored, expected in ((registry.process.host.address, set()), ("other.example", {registry.address})):
            server.patch("/1.0", {"config": {"core.proxy_ignore_hosts": ignored}})
            server.post("/1.0/images", body)
            assert set(targets) == expected
            targets.clear()
            tenant.call(server, "POST", TENANT_IMAGES, body)
            assert set(targets) == expected


def command_lines(word: str) -> list[str]:
    lines = []
    for pid in pids():
        with suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text().strip() in ("skopeo", "bwrap"):
                lines.append(Path(f"/proc/{pid}/cmdline").read_text(errors="replace"))
    return [line for line in lines if word in line]


@pytest.mark.release
@pytest.mark.parametrize("end", ["cancel", "kill"])
def test_interrupted_pull_leaves_nothing(server: Daemon, registry: Registry, site: HttpsSite, end: str) -> None:
    source, path = mirror(site, registry)
    source["server"] = site.url.replace("://", f"://{USERNAME}:{SECRETS[1]}@")
    digest = digest_of(site.files["/v2/app/manifests/latest"])
    site.held.add(path)
    before = stored(server)
    operation = json.loads(server.request("POST", "/1.0/images", {"source": source})[2])["operation"]
    within(30, "the layer is requested", lambda: f"GET {path}" in site.requests)
    assert (lines := command_lines(digest)) and not [secret for secret in SECRETS if secret in str(lines)]
    assert stored(server) != before
    if end == "cancel":
        server.delete(operation)
    else:
        server.kill()
        server.start().wait_ready()
    within(30, "the files and processes are gone", lambda: stored(server) == before and not command_lines(digest))
    site.release()
    pull(server, source)


@pytest.mark.release
def test_missing_program_is_named(server: Daemon, registry: Registry) -> None:
    registry.push("needed", tiny())
    pull(server, registry.source("needed"))
    assert server.process
    enter = ("nsenter", "--target", str(server.process.pid), "--mount")
    run(*enter, "mount", "--bind", os.devnull, "/usr/bin/umoci")
    try:
        assert_refused(server, registry.source("needed:2"), "apt install umoci")
        assert b"apt install umoci" in server.command("doctor", check=False).stdout
    finally:
        run(*enter, "umount", "/usr/bin/umoci")
