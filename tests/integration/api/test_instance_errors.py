"""Status codes and messages of the errors of the container endpoints, as tables.

Errors that need special conditions, such as a missing CRIU or a stop that times out, are tested with their features.
"""

from typing import Any

import pytest

from tests.harness.daemons import Daemon
from tests.harness.error_cases import CONTAINERS as C
from tests.harness.error_cases import OPERATION as OP
from tests.harness.error_cases import ErrorCase, error_cases

NONE = {"type": "none"}
OCTETS = {"Content-Type": "application/octet-stream"}
ROOT = {"type": "disk", "path": "/", "pool": "default"}
ELSEWHERE = {"root": ROOT | {"pool": "other"}}
HOSTNAME = "Invalid instance name: Name ..."


@pytest.fixture(scope="module")
def names(server: Daemon, image: bytes) -> dict[str, str]:
    """Containers `off` (with snapshots and a backup), `run`, `ice` (frozen), `bare` (empty), `safe` (protected).

    Also creates a second pool and profiles with root disks.
    """
    fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    server.post("/1.0/storage-pools", {"name": "other", "driver": "dir"})
    server.post("/1.0/profiles", {"name": "rootless"})
    server.post("/1.0/profiles", {"name": "elsewhere", "devices": ELSEWHERE})
    server.post("/1.0/profiles", {"name": "second", "devices": {"second": ROOT}})
    source = {"type": "image", "fingerprint": fingerprint}
    for name in ("off", "run", "ice"):
        server.post(C, {"name": name, "source": source})
    server.post(C, {"name": "bare", "source": NONE, "devices": {"root": ROOT}})
    server.post(C, {"name": "safe", "source": NONE, "config": {"security.protection.delete": "true"}})
    server.post(f"{C}/off/snapshots", {"name": "s0"})
    server.post(f"{C}/off/snapshots", {"name": "s1"})
    server.post(f"{C}/off/backups", {"name": "b0"})
    for name in ("run", "ice"):
        server.put(f"{C}/{name}/state", {"action": "start"})
    server.put(f"{C}/ice/state", {"action": "freeze"})
    return {"image": fingerprint}


def create(code: int, message: str, **body: object) -> ErrorCase:
    """Build an error case for POST /1.0/containers."""
    return ErrorCase("POST", C, {"name": "x", "source": NONE} | body, code, message)


def image(code: int, message: str, **source: object) -> ErrorCase:
    return create(code, message, source={"type": "image"} | source)


def migration(code: int, message: str, name: str = "x", **more: Any) -> ErrorCase:
    """Build an error case for an incoming migration. `more` has fields of the source or of the body."""
    body = {field: more.pop(field) for field in ("architecture", "config", "profiles") if field in more}
    return create(code, message, **{"name": name, "architecture": "x86_64"} | body, source={"type": "migration"} | more)


@error_cases(
    ErrorCase("POST", C, b"{", 400, "...", {"Content-Type": "application/json"}),
    create(400, "...", name=5),
    create(400, "...", config={"user.a": 1}),
    create(400, 'The character "/" is reserved for snapshots', name="a/b"),
    *(create(400, HOSTNAME, name=name) for name in ("-a", "a-", "1a", "a.b", "a_b", "x" * 64)),
    create(
        OP,
        'Failed creating instance record: Add instance info to the database: This "instances" entry already exists',
        name="off",
    ),
    create(400, "Unknown source type dance", source={"type": "dance"}),
    create(400, "Unknown source type ", source={}),
    create(OP, 'Requested profile "nobody" doesn\'t exist', profiles=["nobody"]),
    create(OP, "Duplicate profile found in request...", profiles=["default", "default"]),
    create(OP, '...Root disk entry must have a "pool" property set', devices={"root": {"type": "disk", "path": "/"}}),
    create(
        OP,
        "...Failed loading storage pool: Storage pool not found",
        devices={"root": ROOT | {"pool": "nobody"}},
    ),
    create(OP, "...Failed getting root disk: No root device could be found", profiles=[]),
    create(OP, "...Failed getting root disk: More than one root device found", profiles=["default", "second"]),
    create(OP, "Requested architecture isn't supported by this host...", architecture="s390x"),
    create(400, "Architecture isn't supported: vax", architecture="vax"),
    create(400, "Bad instance type: a:b:c", instance_type="a:b:c"),
    create(400, "Provided instance type doesn't exist: nosuch", instance_type="nosuch"),
    create(OP, "Failed creating instance record: Unknown configuration key: no.such", config={"no.such": "1"}),
    ErrorCase("POST", f"{C}?target=nobody", {"name": "x", "source": NONE}, 404, "Cluster member not found"),
    image(400, "Must specify one of alias, fingerprint or properties for init from image"),
    image(
        400, "Must specify one of alias, fingerprint or properties for init from image", server="https://127.0.0.1:1"
    ),
    image(
        400, "Property match is only supported for local images", server="https://127.0.0.1:1", properties={"os": "x"}
    ),
    image(400, "No matching image could be found", properties={"os": "no such"}),
    image(404, "Image alias not found", alias="nobody"),
    image(404, "Image not found", fingerprint="0123456789"),
    create(400, "Must specify a source instance...", source={"type": "copy"}),
    create(404, "Instance not found", source={"type": "copy", "source": "nobody"}),
    *(
        create(
            404, "Failed to fetch snapshot ...: InstanceSnapshot not found", source={"type": "copy", "source": source}
        )
        for source in ("off/nobody", "off/")
    ),
    create(
        400,
        'Copying stateful instances requires that source "off" and target "x" name be identical',
        source={"type": "copy", "source": "off"},
        stateful=True,
    ),
    create(
        OP,
        'Failed creating instance record: Add instance info to the database: This "instances" entry already exists',
        name="run",
        source={"type": "copy", "source": "off"},
    ),
    create(
        OP,
        "Failed creating instance record: Unknown configuration key: nosuch",
        config={"nosuch": "1"},
        source={"type": "copy", "source": "off"},
    ),
    migration(501, 'Mode "dance" not implemented', mode="dance"),
    migration(400, "Architecture isn't supported: ", architecture="", mode="push"),
    migration(400, 'Requested profile "nobody" doesn\'t exist', profiles=["nobody"], mode="push"),
    migration(
        409,
        'Failed creating instance record: Add instance info to the database: This "instances" entry already exists',
        name="off",
        mode="push",
    ),
    migration(400, HOSTNAME, name="-a", mode="push"),
    migration(500, "Missing control secret", mode="pull", operation="https://127.0.0.1:1/1.0/operations/x"),
    migration(
        500,
        "Missing fs secret",
        mode="pull",
        operation="https://127.0.0.1:1/1.0/operations/x",
        secrets={"control": "x"},
    ),
    ErrorCase("POST", C, b"no tarball", 400, "...", OCTETS),
)
def test_create_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


def update(message: str, name: str = "bare", **body: object) -> list[ErrorCase]:
    """Build error cases for PUT, which fails asynchronously, and PATCH, which fails synchronously."""
    body = {"devices": {"root": ROOT}, "profiles": ["default"]} | body
    return [ErrorCase("PUT", f"{C}/{name}", body, OP, message), ErrorCase("PATCH", f"{C}/{name}", body, 400, message)]


RELY = "Update will cause the instance to rely on a profile's root disk device but"


@error_cases(
    *(
        ErrorCase(method, f"{C}/nobody", {}, 404, "Instance not found")
        for method in ("GET", "PUT", "PATCH", "POST", "DELETE")
    ),
    *(
        ErrorCase(method, f"{C}/off", {}, 412, "ETag doesn't match: ...", {"If-Match": "abc"})
        for method in ("PUT", "PATCH")
    ),
    *(ErrorCase(method, f"{C}/off", b"{", 400, "...") for method in ("PUT", "PATCH", "POST")),
    *(
        ErrorCase(method, f"{C}/nobody", b"{", 404, "Instance not found", {"If-Match": "abc"})
        for method in ("PUT", "PATCH")
    ),
    ErrorCase("PATCH", f"{C}/off", {"restore": "s0"}, 400, "Can't call PATCH in restore mode..."),
    *(
        ErrorCase(method, f"{C}/bare", {"profiles": ["nobody"]}, 404, "Profile not found")
        for method in ("PUT", "PATCH")
    ),
    *update("Invalid config: Unknown configuration key: no.such", config={"no.such": "1"}),
    ErrorCase("PUT", f"{C}/bare", {"profiles": ["rootless"]}, OP, f"{RELY} none was found."),
    ErrorCase("PUT", f"{C}/bare", {"profiles": ["default", "second"]}, OP, f"{RELY} conflicting devices were found."),
    ErrorCase(
        "PUT",
        f"{C}/bare",
        {"profiles": ["elsewhere"]},
        OP,
        "Cannot update root disk device pool name to ...",
    ),
    *update("Cannot update root disk device pool name to ...", devices=ELSEWHERE),
    ErrorCase("PUT", f"{C}/off", {"restore": "nobody"}, OP, "Snapshot off/nobody does not exist"),
    ErrorCase("PUT", f"{C}/off", {"restore": "off/nobody"}, OP, "Snapshot off/nobody does not exist"),
    ErrorCase(
        "PUT",
        f"{C}/off",
        {"restore": "s0", "stateful": True},
        OP,
        "Stateful snapshot restore requested by snapshot is stateless",
    ),
    ErrorCase("DELETE", f"{C}/run", None, 400, "Instance is running"),
    ErrorCase("DELETE", f"{C}/ice", None, 400, "Instance is running"),
    ErrorCase("DELETE", f"{C}/safe", None, OP, "Container is protected..."),
    ErrorCase("POST", f"{C}/off", {"name": "run"}, 409, 'Name "run" already in use'),
    ErrorCase("POST", f"{C}/run", {"name": "x"}, OP, "Renaming of running container not allowed"),
    *(ErrorCase("POST", f"{C}/off", {"name": name}, 400, HOSTNAME) for name in ("-a", "")),
    ErrorCase("POST", f"{C}/off", {"name": "a/b"}, 400, 'The character "/" is reserved for snapshots'),
    ErrorCase("POST", f"{C}/off?target=nobody", {"name": "off", "migration": True}, 404, "Cluster member not found"),
    *(ErrorCase(method, C, {}, 501, "not implemented") for method in ("PATCH", "DELETE")),
    ErrorCase("PUT", C, {"state": {"action": "dance"}}, 400, "Unknown action: 'dance'"),
)
def test_update_rename_and_delete_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


def state(name: str, code: int, message: str, action: str, **more: object) -> ErrorCase:
    return ErrorCase("PUT", f"{C}/{name}/state", {"action": action} | more, code, message)


@error_cases(
    ErrorCase("GET", f"{C}/nobody/state", None, 404, "Instance not found"),
    state("nobody", 404, "Instance not found", "start"),
    state("off", 400, "Unknown action: 'dance'", "dance"),
    state("off", 400, "Unknown action: ''", ""),
    ErrorCase("PUT", f"{C}/off/state", {"action": "stop", "timeout": "soon"}, 400, "..."),
    state("run", OP, "The instance is already running", "start"),
    state("ice", OP, "The instance is already running", "start"),
    state("off", OP, "Container has no existing state to restore...", "start", stateful=True),
    state("off", OP, "The instance is already stopped", "stop"),
    state("off", OP, "The instance is already stopped", "stop", force=True),
    state("off", OP, "The instance is already stopped", "restart"),
    state("ice", OP, "Instance is not running", "restart"),
    state("ice", OP, "The container is already frozen", "freeze"),
    state("off", OP, "The container isn't running", "freeze"),
    state("off", OP, "The container isn't running", "unfreeze"),
    state("run", OP, "The container is already running", "unfreeze"),
)
def test_state_change_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


S, B = f"{C}/off/snapshots", f"{C}/off/backups"


@error_cases(
    ErrorCase("GET", f"{C}/nobody/snapshots", None, 404, "Instance not found"),
    ErrorCase("POST", f"{C}/nobody/snapshots", {}, 404, "Instance not found"),
    ErrorCase("POST", S, {"name": "a/b"}, 400, 'Invalid snapshot name: Cannot contain "/"'),
    ErrorCase("POST", S, {"name": 5}, 400, "..."),
    ErrorCase("POST", S, {"name": "s0"}, OP, '...This "instances_snapshots" entry already exists'),
    ErrorCase(
        "POST",
        S,
        {"name": "s2", "stateful": True},
        OP,
        "Unable to create a stateful snapshot. The instance isn't running",
    ),
    *(
        ErrorCase(method, f"{S}/nobody", {}, 404, 'Failed to fetch snapshot "nobody" of instance "off"...')
        for method in ("GET", "POST", "DELETE")
    ),
    ErrorCase("POST", f"{S}/s0", {"name": "a/b"}, 400, 'Invalid snapshot name: Cannot contain "/"'),
    ErrorCase("POST", f"{S}/s0", {"name": "s1"}, 409, "Name 'off/s1' already in use"),
    ErrorCase("POST", f"{S}/s0", {"migration": True}, 400, "A new name for the container must be provided"),
    ErrorCase("GET", f"{C}/nobody/backups", None, 404, "Instance not found"),
    ErrorCase("POST", f"{C}/nobody/backups", {}, 404, "Instance not found"),
    ErrorCase("POST", B, {"name": "a/b"}, 400, "Backup names may not contain slashes"),
    ErrorCase("POST", B, {"name": "b0"}, OP, 'Create backup: Backup "off/b0" already exists'),
    ErrorCase("POST", B, {"name": "b1", "expiry": "soon"}, 400, "..."),
    *(
        ErrorCase(method, f"{B}/nobody", {"name": "x"}, 404, "Load backup from database: Instance backup not found")
        for method in ("GET", "POST", "DELETE")
    ),
    ErrorCase("GET", f"{B}/nobody/export", None, 404, "Load backup from database: Instance backup not found"),
    ErrorCase("POST", f"{B}/b0", {"name": "a/b"}, 400, "Backup names may not contain slashes"),
    *(ErrorCase("POST", f"{B}/b0", {"name": name}, 400, f"Invalid backup name: {name!r}") for name in ("", "..")),
    ErrorCase("POST", f"{B}/b0", {"name": "b0"}, OP, 'Create backup: Backup "off/b0" already exists'),
)
def test_snapshot_and_backup_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


@error_cases(
    ErrorCase("POST", f"{C}/nobody/exec", {"command": ["true"]}, 404, "Instance not found"),
    ErrorCase("POST", f"{C}/off/exec", {"command": ["true"]}, 400, "Instance is not running"),
    ErrorCase("POST", f"{C}/ice/exec", {"command": ["true"]}, 400, "Instance is frozen..."),
    ErrorCase("POST", f"{C}/run/exec", {"command": "true"}, 400, "..."),
    *(
        ErrorCase(
            "POST",
            f"{C}/run/exec",
            {"command": ["true"]} | more,
            400,
            "The command, working directory and environment must not contain NUL bytes",
        )
        for more in ({"command": ["a\0b"]}, {"environment": {"A": "\0"}}, {"environment": {"\0": "A"}})
    ),
    ErrorCase("POST", f"{C}/nobody/console", {}, 404, "Instance not found"),
    ErrorCase("POST", f"{C}/off/console", {}, 400, "Instance is not running"),
    ErrorCase("POST", f"{C}/ice/console", {}, 400, "Instance is frozen..."),
    *(ErrorCase(method, f"{C}/nobody/console", None, 404, "Instance not found") for method in ("GET", "DELETE")),
    ErrorCase("GET", f"{C}/off/console", None, 500, "..."),
    ErrorCase("GET", f"{C}/nobody/logs", None, 404, "Instance not found"),
    *(
        ErrorCase(method, f"{C}/run/logs/{file}", None, 400, f"log file name {file} not valid")
        for method in ("GET", "DELETE")
        for file in ("console.log", "lxc.log.old", "forkexec.log", "..")
    ),
    *(
        ErrorCase("DELETE", f"{C}/run/logs/{file}", None, 400, "lxc.log and lxc.conf may not be deleted")
        for file in ("lxc.log", "lxc.conf")
    ),
    *(ErrorCase(method, f"{C}/run/logs/exec_none", None, 404, "...") for method in ("GET", "DELETE")),
)
def test_exec_console_and_log_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


def post(name: str, path: str, code: int, message: str, body: bytes = b"", **headers: str) -> ErrorCase:
    return ErrorCase(
        "POST",
        f"{C}/{name}/files?path={path}",
        body,
        code,
        message,
        {f"X-LXD-{key}": value for key, value in headers.items()},
    )


@error_cases(
    *(
        ErrorCase(method, f"{C}/{name}/files", b"", 400, "Missing path argument...")
        for method in ("GET", "POST", "DELETE")
        for name in ("run", "off")
    ),
    *(
        ErrorCase(method, f"{C}/nobody/files?path=/etc", b"", 404, "Instance not found")
        for method in ("GET", "POST", "DELETE")
    ),
    *(
        ErrorCase(method, f"{C}/{name}/files?path=/no/such", None, 404, "Not Found")
        for method in ("GET", "DELETE")
        for name in ("run", "off")
    ),
    *(ErrorCase("DELETE", f"{C}/{name}/files?path=/etc", None, 500, "...") for name in ("run", "off")),
    *(
        row
        for name in ("run", "off")
        for row in (
            post(name, "/root/x", 400, "Bad file write mode: sideways", write="sideways"),
            post(name, "/root/x", 400, "Bad file type: pipe", type="pipe"),
            post(name, "/no/such/file", 404, "Not Found"),
            post(name, "/no/such/file", 404, "Not Found", write="append"),
            post(name, "/no/such/folder", 404, "Not Found", type="directory"),
            post(name, "/no/such/link", 404, "Not Found", b"target", type="symlink"),
            post(name, "/etc", 500, "Path already exists as a directory..."),
        )
    ),
)
def test_file_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


M = f"{C}/off/metadata"
T = f"{M}/templates"


@error_cases(
    *(ErrorCase(method, f"{C}/nobody/metadata", {}, 404, "Instance not found") for method in ("GET", "PUT")),
    ErrorCase("PUT", M, b"{", 400, "..."),
    ErrorCase("PUT", M, {"properties": {"os": 5}}, 400, "..."),
    *(
        ErrorCase(method, f"{C}/nobody/metadata/templates?path=a", b"", 404, "Instance not found")
        for method in ("GET", "POST", "PUT", "DELETE")
    ),
    *(ErrorCase(method, T, b"", 400, "missing path argument...") for method in ("POST", "PUT", "DELETE")),
    *(
        ErrorCase(method, f"{T}?path={name}", b"x", 500, "Invalid template filename...")
        for method in ("GET", "POST", "PUT", "DELETE")
        for name in ("a/b", "../metadata.yaml")
    ),
    *(ErrorCase(method, f"{T}?path=nobody", None, 404, 'Template "nobody" not found') for method in ("GET", "DELETE")),
    ErrorCase("POST", f"{T}?path=hostname.tpl", b"x", 400, "Template already exists..."),
)
def test_metadata_and_template_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)
