"""Image upload, export, aliases, publishing, access control and transfer between members."""

import gzip
import hashlib
import io
import json
import socket
import subprocess
import sys
import tarfile
import threading
from pathlib import Path

import pytest

from scripts.lib import busybox
from tests.harness.api_paths import IMAGES
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.tls_clients import untrusted_request

MULTIPART = {"Content-Type": "multipart/form-data; boundary=XX"}


def upload(member: Daemon, body: bytes, **headers: str) -> str:
    """Upload a unified image and return its fingerprint."""
    named = {f"X-LXD-{name}": value for name, value in headers.items()}
    done = member.call("POST", IMAGES, body, {"Content-Type": "application/octet-stream", **named})
    assert done["description"] == "Downloading image"
    return str(done["metadata"]["fingerprint"])


def another(seed: int) -> bytes:
    """Build an image whose fingerprint depends on `seed`."""
    return busybox.unified(busybox.assemble(busybox.find_busybox(), padding=1, seed=seed))


def remove(member: Daemon, fingerprint: str) -> None:
    member.delete(f"{IMAGES}/{fingerprint}")


@pytest.mark.slow
def test_truncated_image_is_refused(server: Daemon, image: bytes, tmp_path: Path) -> None:
    plain = gzip.decompress(image)
    with tarfile.open(fileobj=io.BytesIO(plain)) as archive:
        last_member = archive.getmembers()[-1].offset
    before = server.get(IMAGES)
    for cut in (image[:300_000], image[:-4], plain[:300_000], plain[:last_member], gzip.compress(plain[:300_000])):
        with pytest.raises(ApiError, match="truncated or damaged"):
            upload(server, cut)
    for is_squashfs in (False, True):
        metadata, root = busybox.split(busybox.assemble(busybox.find_busybox()), squashfs=is_squashfs)
        (tmp_path / "metadata").write_bytes(metadata)
        (tmp_path / "root").write_bytes(root[:300_000])
        done = server.lxc("image", "import", f"{tmp_path}/metadata", f"{tmp_path}/root", check=False)
        assert b"truncated or damaged" in done.stderr
    assert server.get(IMAGES) == before


def test_image_is_uploaded_shown_exported_and_deleted(server: Daemon, image: bytes) -> None:
    fingerprint = upload(server, image, filename="bb.tar.gz", public="true", properties="a=b+c&os=X")
    assert fingerprint == hashlib.sha256(image).hexdigest()
    info = server.get(f"{IMAGES}/{fingerprint[:10]}")
    assert (info["filename"], info["size"], info["public"]) == ("bb.tar.gz", len(image), True)
    assert info["properties"]["a"] == "b c" and info["properties"]["os"] == "X"
    assert info["created_at"].startswith("2023-11-14T22:13:20")
    status, headers, body = server.request("GET", f"{IMAGES}/{fingerprint}/export")
    assert status == 200 and body == image
    assert headers["content-disposition"] == f"inline;filename={fingerprint}.tar.gz"
    status, headers, body = server.request("GET", f"{IMAGES}/{fingerprint}/export", None, {"Range": "bytes=10-19"})
    assert (status, body, headers["content-range"]) == (206, image[10:20], f"bytes 10-19/{len(image)}")
    remove(server, fingerprint)
    assert server.get(IMAGES) == [] and not list((server.directory / "images").iterdir())


@pytest.mark.parametrize("squashfs", [False, True])
def test_split_image_is_transferred_as_two_parts(server: Daemon, tmp_path: Path, squashfs: bool) -> None:
    halves = busybox.split(busybox.assemble(busybox.find_busybox()), squashfs=squashfs)
    body = multipart(("metadata", halves[0]), ("rootfs", halves[1]))
    done = server.call("POST", IMAGES, body, MULTIPART)
    fingerprint = done["metadata"]["fingerprint"]
    assert fingerprint == hashlib.sha256(b"".join(halves)).hexdigest()
    assert server.get(f"{IMAGES}/{fingerprint}")["filename"] == "rootfs.file"
    server.lxc("image", "export", fingerprint, str(tmp_path))  # the client checks the hash over both parts
    ending = "squashfs" if squashfs else "tar.gz"
    assert (tmp_path / f"{fingerprint}.{ending}").read_bytes() == halves[1]
    remove(server, fingerprint)


def multipart(*parts: tuple[str, bytes]) -> bytes:
    out = io.BytesIO()
    for name, content in parts:
        head = f'--XX\r\nContent-Disposition: form-data; name="{name}"; filename="{name}.file"\r\n\r\n'
        out.write(head.encode() + content + b"\r\n")
    out.write(b"--XX--\r\n")
    return out.getvalue()


@pytest.mark.parametrize(
    ("body", "headers", "message"),
    [
        (b"no image at all", {}, "Unsupported compression"),
        (b"", {}, "Unsupported compression"),
        (b"IMAGE", {"X-LXD-fingerprint": "0" * 64}, "fingerprints don't match, got "),
        (multipart(("rootfs", b"x")), MULTIPART, "Invalid multipart image"),
        (multipart(("metadata", b"x")), MULTIPART, "Invalid multipart image"),
        (b'{"source": {"type": "magic"}}', {}, "Invalid images JSON"),
        (b'{"source": {"type": "container"}}', {}, "No source provided"),
        (b'{"source": {"type": "snapshot", "name": "c1"}}', {}, "Not a snapshot"),
        (b'{"source": {"type": "container", "name": "c1/s1"}}', {}, "This is a snapshot"),
        (b'{"source": {"type": "container", "name": "missing"}}', {}, "not found"),
        (b'{"source": {"type": "image"}}', {}, "must specify one of alias or fingerprint for init from image"),
        (b'{"source": {"type": "url"}}', {}, "Missing URL"),
        (b'{"source": {"type": "url", "url": "ftp://x/"}}', {}, 'Get "ftp://x/": unsupported protocol scheme "ftp"'),
    ],
)  # fmt: skip
def test_invalid_image_is_rejected_without_leftovers(
    server: Daemon, body: bytes, headers: dict[str, str], message: str
) -> None:
    with pytest.raises(ApiError, match=message):
        server.call("POST", IMAGES, body, headers)
    assert server.get(IMAGES) == [] and not list((server.directory / "images").iterdir())


def test_image_without_metadata_is_rejected(server: Daemon) -> None:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as tar:
        tar.addfile(tarfile.TarInfo("rootfs"))
    with pytest.raises(ApiError, match="Metadata tarball is missing metadata.yaml"):
        upload(server, out.getvalue())


def test_out_of_range_image_dates_are_clamped(server: Daemon) -> None:
    text = b"architecture: x86_64\ncreation_date: 99999999999999\nexpiry_date: -99999999999999\n"
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as tar:
        file = tarfile.TarInfo("metadata.yaml")
        file.size = len(text)
        tar.addfile(file, io.BytesIO(text))
    fingerprint = upload(server, out.getvalue())
    [info] = server.get(f"{IMAGES}?recursion=1")
    assert (info["created_at"], info["expires_at"]) == ("9999-12-31T23:59:59Z", "0001-01-01T00:00:00Z")
    remove(server, fingerprint)


def test_interrupted_upload_leaves_no_files(server: Daemon) -> None:
    content = another(6)
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(server.socket))
        head = f"POST {IMAGES} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(content)}\r\n\r\n"
        client.sendall(head.encode() + content[:-10])
        within(5, "the upload has begun", lambda: any((server.directory / "images").iterdir()))
    within(5, "the partial upload is deleted", lambda: not any((server.directory / "images").iterdir()))
    assert server.get(IMAGES) == []


def test_upload_to_full_disk_fails_without_leftovers(server: Daemon) -> None:
    assert server.process is not None
    present = ["nsenter", "-t", str(server.process.pid), "--mount"]  # the daemon has mounts of its own
    directory = str(server.directory / "images")
    run("mkdir", "-p", directory)
    run(*present, "mount", "-t", "tmpfs", "-o", "size=1m", "none", directory)
    try:
        with pytest.raises(ApiError, match=r"Failed to store the image in .*/images: No space left on device"):
            upload(server, another(4))
        assert run(*present, "ls", "-A", directory) == ""
    finally:
        run(*present, "umount", "--lazy", directory)
    assert server.get(IMAGES) == []


@pytest.mark.slow
def test_concurrent_uploads_of_same_image_succeed_once(cluster: Cluster) -> None:
    content = another(5)
    outcomes: list[str] = []

    def send(member: Daemon) -> None:
        try:
            outcomes.append(upload(member, content))
        except ApiError as error:
            outcomes.append(str(error))

    senders = [threading.Thread(target=send, args=(member,)) for member in cluster.members]
    for sender in senders:
        sender.start()
    for sender in senders:
        sender.join()
    fingerprint = hashlib.sha256(content).hexdigest()
    assert sorted(outcomes) == sorted([fingerprint, *["Image with same fingerprint already exists"] * 2])
    assert cluster[1].get(IMAGES) == [f"{IMAGES}/{fingerprint}"]
    remove(cluster[2], fingerprint)
    within(5, "the image files are deleted", lambda: not any(_has(member, fingerprint) for member in cluster.members))


def test_duplicate_upload_is_rejected(server: Daemon, image: bytes) -> None:
    fingerprint = upload(server, image)
    with pytest.raises(ApiError, match="Image with same fingerprint already exists"):
        upload(server, image)
    assert server.get(IMAGES) == [f"{IMAGES}/{fingerprint}"]
    remove(server, fingerprint)


def test_create_update_and_rename_aliases(server: Daemon, image: bytes) -> None:
    first, second = upload(server, image), upload(server, another(2))
    aliases = f"{IMAGES}/aliases"
    server.post(aliases, {"name": "bb/edge", "target": first[:12], "description": "d"})
    assert server.get(f"{aliases}/bb/edge") == {
        "name": "bb/edge",
        "target": first,
        "description": "d",
        "type": "container",
    }
    for body, code, message in (
        ({"name": "x"}, 400, "name and target are required"),
        ({"name": "bb/edge", "target": first}, 409, 'Alias "bb/edge" already exists'),
        ({"name": "x", "target": "ff" * 32}, 404, "not found"),
    ):
        with pytest.raises(ApiError, match=message) as refused:
            server.post(aliases, body)
        assert refused.value.code == code
    server.patch(f"{aliases}/bb/edge", {"target": second})
    assert server.get(f"{IMAGES}/{first}")["aliases"] == []
    assert server.get(f"{IMAGES}/{second}")["aliases"] == [{"name": "bb/edge", "description": "d"}]
    server.post(f"{aliases}/bb/edge", {"name": "bb/"})
    server.post(f"{aliases}/bb/", {"name": "stable"})
    assert server.get(aliases) == [f"{aliases}/stable"]
    with pytest.raises(ApiError, match="The target field is required"):
        server.put(f"{aliases}/stable", {})
    remove(server, second)
    assert server.get(aliases) == []
    remove(server, first)


def test_image_update_checks_etag(server: Daemon, image: bytes) -> None:
    url = f"{IMAGES}/{upload(server, image)}"
    _status, headers, _body = server.request("GET", url)
    server.patch(url, {"properties": {"note": "x"}, "public": True})
    info = server.get(url)
    assert info["public"] and info["properties"]["note"] == "x" and info["properties"]["os"] == "Busybox"
    body = json.dumps({"properties": {"only": "this"}}).encode()
    assert server.request("PUT", url, body, {"If-Match": headers["etag"]})[0] == 412
    assert server.request("PUT", url, body)[0] == 200
    info = server.get(url)
    assert not info["public"] and info["properties"] == {"only": "this"}
    assert server.get(f"{IMAGES}?recursion=1&filter=public+eq+true") == []
    server.delete(url)


def test_lxc_imports_and_lists_image(server: Daemon, image: bytes, tmp_path: Path) -> None:
    (tmp_path / "image.tar.gz").write_bytes(image)
    server.lxc("image", "import", str(tmp_path / "image.tar.gz"), "--alias", "bb", "note=x")
    assert b"note: x" in server.lxc("image", "show", "bb").stdout
    assert b"bb" in server.lxc("image", "list", "--format", "csv").stdout
    server.lxc("image", "delete", "bb")


@pytest.mark.extension("image_create_aliases")
def test_publish_creates_aliases(cluster: Cluster, image: bytes) -> None:
    upload(cluster[1], image)
    alias = {"name": "published", "description": "d"}
    source = {"type": "image", "fingerprint": hashlib.sha256(image).hexdigest()}
    cluster[1].post("/1.0/containers?target=m2", {"name": "pub", "source": source})
    body = {"source": {"type": "container", "name": "pub"}, "aliases": [alias], "properties": {"os": "Mine"}}
    done = cluster[3].post(IMAGES, body)
    fingerprint = done["metadata"]["fingerprint"]
    assert cluster[1].get(f"{IMAGES}/aliases/published") == {**alias, "target": fingerprint, "type": "container"}
    assert cluster[1].get(f"{IMAGES}/{fingerprint}")["properties"] == {"os": "Mine"}
    with pytest.raises(ApiError, match=f"The image already exists: {fingerprint}"):
        cluster[1].post(IMAGES, body)
    # An image that was published makes containers, on a member that has to fetch it first.
    source = {"type": "image", "alias": "published"}
    cluster[1].post("/1.0/containers?target=m3", {"name": "again", "source": source})
    assert (cluster[3].directory / "containers/again/rootfs/bin/busybox").exists()
    # An alias that is taken fails the operation, and the image stays.
    body["properties"] = {"os": "Other"}
    with pytest.raises(ApiError, match="Alias already exists: published"):
        cluster[1].post(IMAGES, body)
    assert len(cluster[1].get(IMAGES)) == 3
    for name in ("pub", "again"):
        cluster[1].delete(f"/1.0/containers/{name}")
    for url in cluster[1].get(IMAGES):
        cluster[2].delete(url)


def test_image_is_fetched_on_demand_and_deleted_everywhere(cluster: Cluster) -> None:
    content = another(7)
    fingerprint = upload(cluster[1], content)
    assert [_has(member, fingerprint) for member in cluster.members] == [True, False, False]
    assert cluster[3].request("GET", f"{IMAGES}/{fingerprint}/export")[2] == content
    source = {"type": "image", "fingerprint": fingerprint}
    operations = [
        json.loads(cluster[1].request("POST", "/1.0/containers?target=m3", {"name": name, "source": source})[2])
        for name in ("f1", "f2", "f3")
    ]
    for operation in operations:
        assert cluster[1].get(f"{operation['operation']}/wait")["status"] == "Success"
    assert [_has(member, fingerprint) for member in cluster.members] == [True, False, True]
    used = f"{IMAGES}/{fingerprint}"
    within(5, "last_used_at is set", lambda: not cluster[2].get(used)["last_used_at"].startswith("0001"))
    cluster[2].delete(f"{IMAGES}/{fingerprint}")
    within(5, "the image files are deleted", lambda: not any(_has(member, fingerprint) for member in cluster.members))
    assert cluster[1].get(IMAGES) == []
    for name in ("f1", "f2", "f3"):
        cluster[1].delete(f"/1.0/containers/{name}")


def test_corrupt_image_from_peer_is_rejected(cluster: Cluster) -> None:
    fingerprint = upload(cluster[1], another(8))
    path = cluster[1].directory / "images" / fingerprint
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    body = {"name": "bad", "source": {"type": "image", "fingerprint": fingerprint}}
    with pytest.raises(ApiError, match="Image not available on any online node"):
        cluster[1].post("/1.0/containers?target=m2", body)
    assert not _has(cluster[2], fingerprint)
    cluster[1].delete(f"{IMAGES}/{fingerprint}")


def _has(member: Daemon, fingerprint: str) -> bool:
    return (member.directory / "images" / fingerprint).exists()


@pytest.mark.slow
def test_untrusted_client_needs_public_image_or_secret(server: Daemon, image: bytes) -> None:
    private = upload(server, image)
    alike = next(one for one in map(another, range(1000, 2000)) if hashlib.sha256(one).hexdigest()[0] == private[0])
    public = upload(server, alike, public="1")
    for query in ("", "?secret=wrong"):  # An ambiguous-prefix error would reveal the private image.
        assert (
            json.loads(untrusted_request(server, f"{IMAGES}/{private[0]}{query}")[1])["metadata"]["fingerprint"]
            == public
        )
    server.post(f"{IMAGES}/aliases", {"name": "hidden", "target": private})
    server.post(f"{IMAGES}/aliases", {"name": "open", "target": public})
    assert json.loads(untrusted_request(server, IMAGES)[1])["metadata"] == [f"{IMAGES}/{public}"]
    assert untrusted_request(server, f"{IMAGES}/aliases/open")[0] == 200
    for path in (f"{IMAGES}/{private}", f"{IMAGES}/{private}/export", f"{IMAGES}/aliases/hidden"):
        assert untrusted_request(server, path)[0] == 404
    assert untrusted_request(server, f"{IMAGES}/aliases")[0] == 403
    _status, _headers, body = server.request("POST", f"{IMAGES}/{private}/secret")
    token = json.loads(body)["metadata"]
    assert (token["class"], token["description"], token["may_cancel"]) == ("token", "Image download token", True)
    secret = token["metadata"]["secret"]
    assert untrusted_request(server, f"{IMAGES}/{private}?secret={'0' * 64}")[0] == 404
    assert untrusted_request(server, f"{IMAGES}/{private}?secret={secret}")[0] == 200
    assert untrusted_request(server, f"{IMAGES}/{private}/export?secret={secret}") == (200, image)
    assert untrusted_request(server, f"{IMAGES}/{public}/export?secret={secret}")[0] == 200
    within(
        10, "the secret is consumed", lambda: untrusted_request(server, f"{IMAGES}/{private}?secret={secret}")[0] == 404
    )
    for fingerprint in (private, public):
        remove(server, fingerprint)


def test_untrusted_client_may_push_image_with_token(server: Daemon, tmp_path: Path) -> None:
    (tmp_path / "image").write_bytes(another(7))
    (tmp_path / "json").write_text('{"source": {"type": "url", "url": "https://192.0.2.1"}}')
    fingerprint = hashlib.sha256(another(7)).hexdigest()

    def expect() -> str:
        asked = {"public": True, "properties": {"note": "x"}, "aliases": [{"name": "pushed"}]}
        body = {"source": {"mode": "push", "fingerprint": fingerprint}} | asked
        return str(json.loads(server.request("POST", IMAGES, body)[2])["metadata"]["metadata"]["secret"])

    def send(file: str, secret: str, expected: str = fingerprint) -> tuple[int, bytes]:
        headers = {"Transfer-Encoding": "chunked", "X-LXD-secret": secret, "X-LXD-fingerprint": expected}
        arguments = [word for name, value in headers.items() for word in ("-H", f"{name}: {value}")]
        return untrusted_request(server, IMAGES, "--data-binary", f"@{tmp_path}/{file}", *arguments)

    for file, err in (("json", "fingerprints don't match"), ("image", "")):
        secret = expect()
        assert send(file, "0" * 64)[0] == send(file, secret, "0" * 64)[0] == 403
        status, body = send(file, secret)
        operation = json.loads(body)["operation"]
        assert (status, untrusted_request(server, f"{operation}/wait?secret={'0' * 64}")[0]) == (202, 403)
        assert (
            json.loads(untrusted_request(server, f"{operation}/wait?secret={secret}")[1])["metadata"]["err"][:24] == err
        )
        assert send(file, secret)[0] == 403  # The token is single-use.
    info = server.get(f"{IMAGES}/{fingerprint}")
    assert (info["public"], info["properties"]["note"], info["aliases"][0]["name"]) == (True, "x", "pushed")
    server.patch(f"{IMAGES}/{fingerprint}", {"public": False})
    assert (
        untrusted_request(server, f"{IMAGES}/{fingerprint}?secret={expect()}")[0] == 404
    )  # A push token does not allow reading.
    remove(server, fingerprint)


_SLOWLY = """
import socket, ssl, sys
host, port, head, body = sys.argv[1:]
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
with context.wrap_socket(socket.create_connection((host, int(port)))) as stream:
    stream.sendall(head.encode())
    print("waits", flush=True)
    sys.stdin.readline()
    stream.sendall(body.encode())
    print(stream.recv(1000).decode().splitlines()[0])
"""


@pytest.mark.slow
def test_token_consumed_during_request_grants_no_access(server: Daemon) -> None:
    """A client authorized by the token that delays its body must not be treated as trusted."""
    assert server.host is not None
    expected = {"source": {"mode": "push", "fingerprint": "7" * 64}}
    secret = json.loads(server.request("POST", IMAGES, expected)[2])["metadata"]["metadata"]["secret"]
    headers = [f"X-LXD-secret: {secret}", f"X-LXD-fingerprint: {'7' * 64}"]
    body = '{"source": {"type": "url", "url": "https://192.0.2.1"}}'
    form = ["Content-Type: application/x-www-form-urlencoded", f"Content-Length: {len(body)}"]
    head = "\r\n".join([f"POST {IMAGES} HTTP/1.1", "Host: x", *headers, *form, "", ""])
    arguments = [*server.host.enter, sys.executable, "-c", _SLOWLY, *server.address.split(":"), head, body]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as late:
        assert late.stdout is not None and late.stdout.readline() == "waits\n"
        assert untrusted_request(server, IMAGES, "--data-binary", "junk", "-H", headers[0], "-H", headers[1])[0] == 202
        assert late.communicate("go on\n")[0].split()[1] == "403"
