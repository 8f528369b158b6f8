"""Status codes and messages of the errors of the image, alias, profile and operation endpoints.

Errors that involve image servers or untrusted clients are tested with their features.
"""

import io
import tarfile
from typing import Any

import pytest

from tests.harness.daemons import Daemon
from tests.harness.error_cases import CONTAINERS as C
from tests.harness.error_cases import OPERATION as OP
from tests.harness.error_cases import ErrorCase, error_cases

I, A, P, O = "/1.0/images", "/1.0/images/aliases", "/1.0/profiles", "/1.0/operations"  # noqa: E741
NOBODY = "0" * 64
UPGRADE = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "eHh4eHh4eHh4eHh4eHh4eA==",
}


def tarball(metadata: bytes | None) -> bytes:
    """Build an image tarball with the given metadata.yaml, or without one."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        if metadata is not None:
            entry = tarfile.TarInfo("metadata.yaml")
            entry.size = len(metadata)
            tar.addfile(entry, io.BytesIO(metadata))
        tar.addfile(tarfile.TarInfo("rootfs/x"))
    return packed.getvalue()


@pytest.fixture(scope="module")
def names(server: Daemon, image: bytes) -> dict[str, str]:
    """Create the images, aliases, containers and profiles that the error cases refer to."""
    fingerprint = server.call("POST", I, image)["metadata"]["fingerprint"]
    for alias in ("a", "b"):
        server.post(A, {"name": alias, "target": fingerprint})
    server.post(P, {"name": "used"})
    server.post(P, {"name": "free"})
    for name in ("off", "run"):
        body = {"name": name, "source": {"type": "image", "alias": "a"}, "profiles": ["default", "used"]}
        server.post(C, body)
    server.post(f"{C}/off/snapshots", {"name": "s0"})
    published = server.post(I, {"source": {"type": "snapshot", "name": "off/s0"}, "properties": {"os": "p"}})
    server.put(f"{C}/run/state", {"action": "start"})
    return {"image": fingerprint, "published": published["metadata"]["fingerprint"]}


@pytest.fixture
def operations(server: Daemon, names: dict[str, str]) -> dict[str, str]:
    """The IDs of two operations. They are new for each test, because `socket` waits only ten seconds for a client."""
    result = {}
    for name, command, waits in (("task", "sleep", False), ("socket", "true", True)):
        asked = {"command": [command, "1000"], "wait-for-websocket": waits}
        result[name] = server.request("POST", f"{C}/run/exec", asked)[1]["location"].rpartition("/")[2]
    return result


def source(code: int, message: str, **fields: Any) -> ErrorCase:
    """Build an error case for creating an image from a source."""
    return ErrorCase("POST", I, {"source": fields}, code, message)


def upload(message: str, content: bytes, **headers: str) -> ErrorCase:
    """Build an error case for an image upload."""
    return ErrorCase(
        "POST", I, content, OP, message, {name.replace("_", "-"): value for name, value in headers.items()}
    )


GOOD = tarball(b"architecture: x86_64\ncreation_date: 1\n")


@error_cases(
    *(ErrorCase(method, f"{I}/{NOBODY}", {}, 404, "Image not found") for method in ("GET", "PUT", "PATCH")),
    *(
        ErrorCase(method, f"{I}/{NOBODY}/{what}", {}, 404, "Image not found")
        for method, what in (("GET", "export"), ("POST", "secret"), ("POST", "refresh"))
    ),
    ErrorCase("DELETE", f"{I}/{NOBODY}", None, 404, "Image not found"),
    *(
        ErrorCase(method, f"{I}/@image", {}, 412, "ETag doesn't match: ... vs abc", {"If-Match": "abc"})
        for method in ("PUT", "PATCH")
    ),
    *(ErrorCase(method, f"{I}/@image", b"{", 400, "...") for method in ("PUT", "PATCH")),
    ErrorCase("POST", f"{I}/@image", {}, 501, "not implemented"),
    ErrorCase("POST", f"{I}/@image/refresh", {}, OP, "Image source not found"),
    ErrorCase("POST", I, b"{", 400, "...", {"Content-Type": "application/json"}),
    ErrorCase("POST", I, {}, 500, "Invalid images JSON..."),
    source(500, "Invalid images JSON...", type="dance"),
    *(source(OP, "No source provided...", type=kind) for kind in ("container", "snapshot")),
    source(OP, "Not a snapshot...", type="snapshot", name="off"),
    source(OP, "This is a snapshot...", type="container", name="off/s0"),
    source(404, "Instance not found", type="container", name="nobody"),
    source(404, 'Failed to fetch snapshot "nobody" of instance "off"...', type="snapshot", name="off/nobody"),
    source(OP, "Cannot export a running instance as an image...", type="container", name="run"),
    ErrorCase(
        "POST",
        I,
        {"source": {"type": "snapshot", "name": "off/s0"}, "properties": {"os": "p"}},
        OP,
        "The image already exists: @published",
    ),
    ErrorCase(
        "POST",
        I,
        {"source": {"type": "snapshot", "name": "off/s0"}, "aliases": [{"name": "a"}], "properties": {"os": "q"}},
        OP,
        "Alias already exists: a",
    ),
    source(
        OP, "must specify one of alias or fingerprint for init from image", type="image", server="https://127.0.0.1:1"
    ),
    source(OP, "Missing URL...", type="url"),
    upload(f"fingerprints don't match, got ... expected {NOBODY}", GOOD, X_LXD_fingerprint=NOBODY),
    upload("Metadata tarball is missing metadata.yaml", tarball(None)),
    upload("Could not parse metadata.yaml: ...", tarball(b"{")),
    upload("Missing creation date...", tarball(b"architecture: x86_64\n")),
    upload("Unsupported compression...", b"no image"),
    upload("Invalid multipart image", b"--x--\r\n", Content_Type="multipart/form-data; boundary=x"),
    upload(
        "Invalid multipart image",
        b'--x\r\nContent-Disposition: form-data; name="rootfs"; filename="r"\r\n\r\nr\r\n--x--\r\n',
        Content_Type="multipart/form-data; boundary=x",
    ),
)
def test_image_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


def test_duplicate_image_error(server: Daemon, names: dict[str, str], image: bytes) -> None:
    upload("Image with same fingerprint already exists", image).check(server, names)


@error_cases(
    ErrorCase("POST", A, {"name": "", "target": "@image"}, 400, "name and target are required..."),
    ErrorCase("POST", A, {"name": "c"}, 400, "name and target are required..."),
    ErrorCase("POST", A, {"name": "a", "target": "@image"}, 409, 'Alias "a" already exists'),
    ErrorCase("POST", A, {"name": "c", "target": NOBODY}, 404, "Image not found"),
    *(
        ErrorCase(method, f"{A}/no/body", {"name": "c"}, 404, "Image alias not found")
        for method in ("GET", "PUT", "PATCH", "POST", "DELETE")
    ),
    ErrorCase("PUT", f"{A}/a", {"description": "x"}, 400, "The target field is required..."),
    ErrorCase("PUT", f"{A}/a", {"target": NOBODY}, 404, "Image not found"),
    *(
        ErrorCase(method, f"{A}/a", {}, 412, "ETag doesn't match: ... vs abc", {"If-Match": "abc"})
        for method in ("PUT", "PATCH")
    ),
    ErrorCase("PATCH", f"{A}/a", {"target": 5}, 400, "..."),
    ErrorCase("POST", f"{A}/a", {"name": "b"}, 409, 'Alias "b" already exists'),
)
def test_alias_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


@error_cases(
    ErrorCase("POST", P, {}, 400, "No name provided..."),
    ErrorCase("POST", P, {"name": "free"}, 400, 'Error inserting "free" into database: The profile already exists'),
    ErrorCase("POST", P, {"name": "a/b"}, 400, "Profile names may not contain slashes"),
    *(ErrorCase("POST", P, {"name": name}, 400, f'Invalid profile name "{name}"') for name in (".", "..")),
    ErrorCase("POST", P, {"name": "x", "config": {"no.such": "1"}}, 400, "Unknown configuration key: no.such"),
    ErrorCase(
        "POST",
        P,
        {"name": "x", "devices": {"d": {}}},
        400,
        'Device validation failed for "d": Failed loading device "d": Missing device type in config',
    ),
    ErrorCase("POST", P, {"name": "x", "config": []}, 400, "..."),
    *(ErrorCase(method, f"{P}/nobody", None, 404, "...Profile not found") for method in ("GET", "DELETE")),
    # LXD 3.3 returns 500 for these two and 201 for the third. Later versions and clients expect 404.
    *(
        ErrorCase(method, f"{P}/nobody", {}, 404, 'Failed to retrieve profile "nobody": Profile not found')
        for method in ("PUT", "PATCH")
    ),
    ErrorCase("POST", f"{P}/nobody", {"name": "x"}, 404, "...Profile not found"),
    *(
        ErrorCase(method, f"{P}/free", {}, 412, "ETag doesn't match: ... vs abc", {"If-Match": "abc"})
        for method in ("PUT", "PATCH")
    ),
    *(
        ErrorCase(method, f"{P}/free", {"config": {"no.such": "1"}}, 400, "Unknown configuration key: no.such")
        for method in ("PUT", "PATCH")
    ),
    *(
        ErrorCase(
            method,
            f"{P}/free",
            {"devices": {"d": {}}},
            400,
            'Device validation failed for "d": Failed loading device "d": Missing device type in config',
        )
        for method in ("PUT", "PATCH")
    ),
    ErrorCase(
        "PUT", f"{P}/default", {"devices": {}}, 400, "At least one instance relies on this profile's root disk device"
    ),
    ErrorCase("POST", f"{P}/default", {"name": "x"}, 403, 'The "default" profile cannot be renamed'),
    ErrorCase("POST", f"{P}/free", {"name": "used"}, 409, 'Name "used" already in use'),
    ErrorCase("POST", f"{P}/free", {"name": "a/b"}, 400, "Profile names may not contain slashes"),
    ErrorCase("POST", f"{P}/free", {"name": ""}, 400, "No name provided..."),
    ErrorCase("DELETE", f"{P}/default", None, 403, 'The "default" profile cannot be deleted'),
    ErrorCase("DELETE", f"{P}/used", None, 400, "Profile is currently in use..."),
)
def test_profile_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


@error_cases(
    *(
        ErrorCase(method, f"{O}/nobody{more}", None, 404, "Operation not found")
        for method, more in (("GET", ""), ("GET", "/wait"), ("DELETE", ""))
    ),
    ErrorCase("GET", f"{O}/@task/wait?timeout=soon", None, 500, "..."),
    ErrorCase("DELETE", f"{O}/@task", None, 400, "This operation can't be cancelled"),
    ErrorCase("GET", f"{O}/@socket/websocket", None, 500, "missing secret", UPGRADE),
    ErrorCase("GET", f"{O}/@socket/websocket?secret=wrong", None, 500, "permission denied", UPGRADE),
    ErrorCase(
        "GET", f"{O}/@task/websocket?secret=x", None, 500, "Only websocket operations can be connected...", UPGRADE
    ),
    ErrorCase("GET", f"{O}/nobody/websocket", None, 400, "missing secret", UPGRADE),
    ErrorCase("GET", f"{O}/nobody/websocket?secret=x", None, 404, "not found", UPGRADE),
)
def test_operation_errors(server: Daemon, operations: dict[str, str], row: ErrorCase) -> None:
    row.check(server, operations)
