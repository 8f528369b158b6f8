"""Commands on a container during a long operation, and Ctrl-C in `lxc` (doc/operations.md).

Each long operation is paused at a gate, so the overlap does not depend on timing or on the amount of data.
"""

import itertools
import json
import signal
import subprocess
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import (
    PASSWORD,
    ApiError,
    Cluster,
    Daemon,
    UnixConnection,
    processes_of,
    scaled_timeout,
    within,
)
from tests.harness.epoll import stale_registrations
from tests.harness.gated_daemon import BTRFS_SNAPSHOT, closed_gate, install_gate
from tests.harness.programs import patched_daemon
from tests.harness.servers import POOL, PREFIX, PROFILE, host_of

pytestmark = pytest.mark.slow
URL = "/1.0/instances/c1"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
POOLS = {"dir": "default", "btrfs": "cow"}
COPYING = ("cp", "rsync", BTRFS_SNAPSHOT)
SENDING = ("tar", "rsync", "send")
CANCELLED = "Operation cancelled by a client"


@pytest.fixture(scope="module")
def servers(directory: Path, image: bytes) -> Iterator[Cluster]:
    """A cluster of m1 and m2 with a pool per driver, and the standalone server m3 as the remote `other`."""
    created = Cluster(directory / "o", 3, PREFIX + "o")
    for member in created.members:
        member.program = patched_daemon(install_gate)
    try:
        first, second, other = created.start().members
        profile = {"name": "default", "devices": {"root": PROFILE["devices"]["root"]}}
        first.bootstrap(storage_pools=[POOL], profiles=[profile])
        created.join(second)
        for member in (first, second):
            first.lxc("storage", "create", "cow", "btrfs", "size=1GiB", "--target", member.name)
        first.lxc("storage", "create", "cow", "btrfs")
        other.patch("/1.0", {"config": {"core.https_address": other.address, "core.trust_password": PASSWORD}})
        other.post("/1.0/storage-pools", POOL)
        other.put("/1.0/profiles/default", profile)
        first.lxc("remote", "add", "other", other.address, "--accept-certificate", f"--password={PASSWORD}")
        fingerprint = first.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
        first.post("/1.0/images/aliases", {"name": "busybox", "target": fingerprint})
        create(first, "cow", running=False)  # The unpacked image stays in the pool.
        first.delete(URL)
        yield created
    finally:
        created.stop()


@pytest.fixture
def member(servers: Cluster) -> Iterator[Daemon]:
    """The member m1. Teardown deletes its containers and images and checks all servers for leaks."""
    before = [host_state(one) for one in servers.members]
    images = {one.name: one.get("/1.0/images") for one in servers.members}
    yield servers[1]
    for one in (servers[1], servers[3]):
        for container in one.get("/1.0/instances?recursion=1"):
            if container["status"] != "Stopped":
                change_state(one, "stop", container["name"])
            one.delete(f"/1.0/instances/{container['name']}")
        for url in set(one.get("/1.0/images")) - set(images[one.name]):
            one.delete(url)
    wait_for_states(servers, before)
    assert not any("Traceback" in one.output() for one in servers.members)


def host_state(member: Daemon) -> set[str]:
    """Return the files, subvolumes, mounts, processes, stale epoll entries and operations of a server."""
    assert member.process is not None
    patterns = ("backups/*", "tmp/*", "images/*", "containers/*", "snapshots/*", "notes/*/*", "storage-pools/*/*/*")
    result = {str(path.relative_to(member.mounted)) for one in patterns for path in member.mounted.glob(one)}
    result = {path for path in result if "/custom-metadata/" not in path}  # These are written in the background.
    mounts = Path(f"/proc/{member.process.pid}/mounts").read_text().splitlines()
    result |= {f"mount {line.split()[1]}" for line in mounts if str(member.directory) in line}
    result |= {f"process {pid}" for pid in (*processes_of(member.directory), *children(member))}
    result |= {f"epoll {entry}" for entry in stale_registrations(member.process.pid)}
    listed = member.get("/1.0/operations")
    return result | {*listed.get("running", ()), *listed.get("cancelling", ())}


def children(member: Daemon) -> list[str]:
    """Return the PIDs of a daemon's children. Sandboxed commands do not inherit the mark of `processes_of`."""
    assert member.process is not None
    result = []
    for file in Path(f"/proc/{member.process.pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):
            result += file.read_text().split()
    return result


def wait_for_states(servers: Cluster, before: Sequence[set[str]]) -> None:
    """Wait until no server has anything that `host_state` did not report `before`."""

    def is_clean() -> bool:
        left = {one.name: host_state(one) - known for one, known in zip(servers.members, before, strict=True)}
        assert not any(left.values()), left
        return True

    within(30, "cleanup is complete", is_clean)


def create(member: Daemon, pool: str, *, running: bool, **fields: Any) -> None:
    """Create the container c1 on m1."""
    root = {"type": "disk", "path": "/", "pool": pool}
    body = {"name": "c1", "source": {"type": "image", "alias": "busybox"}, "devices": {"root": root}}
    member.post("/1.0/instances?target=m1", body | fields)
    if running:
        change_state(member, "start")


def change_state(member: Daemon, action: str, name: str = "c1") -> None:
    member.put(f"/1.0/instances/{name}/state", {"action": action, "force": True})


def begin(member: Daemon, method: str, path: str, body: object) -> str:
    """Start an operation and return its URL."""
    status, _, data = member.request(method, path, body)
    assert status == 202, data
    return str(json.loads(data)["operation"])


def error_of(member: Daemon, operation: str) -> str:
    """Wait for an operation and return its error, which is empty on success."""
    done = member.get(f"{operation}/wait")
    assert (done["status"] == "Cancelled") == (done["err"] == CANCELLED)
    return str(done["err"])


@contextmanager
def held(member: Daemon, steps: Sequence[str], method: str, path: str, body: object) -> Iterator[str]:
    """Start an operation, pause it at one of `steps` during the block, and yield its URL."""
    with closed_gate(member.directory, steps) as reached:
        operation = begin(member, method, path, body)
        within(30, "the operation reaches the gate", reached.exists)
        yield operation


def stop_then(member: Daemon, request: Callable[[], object]) -> None:
    """Stop c1 if it is running, as `lxc delete --force` does, and then send the request."""
    if member.get(URL)["status"] != "Stopped":
        change_state(member, "stop")
    request()


COMMANDS: dict[str, Callable[[Daemon, str], object]] = {
    "stop": lambda member, _: change_state(member, "stop"),
    "restart": lambda member, _: change_state(member, "restart"),
    "freeze": lambda member, _: change_state(member, "freeze"),
    "delete": lambda member, _: stop_then(member, partial(member.delete, URL)),
    "rename": lambda member, _: stop_then(member, partial(member.post, URL, {"name": "renamed"})),
    "reconfigure": lambda member, _: member.patch(URL, {"config": {"limits.processes": "500"}}),
    "cancel": lambda member, operation: member.delete(operation),
}


def check_containers(member: Daemon, command: str = "") -> None:
    """Check that no container's cgroup is frozen unless the test froze it."""
    for container in member.get("/1.0/instances?recursion=2"):
        assert container["state"]["status"] == container["status"]
        assert (container["status"] == "Frozen") == (command == "freeze")
        if container["status"] == "Running":
            done = member.post(f"/1.0/instances/{container['name']}/exec", {"command": ["true"]})
            assert done["metadata"]["return"] == 0


@dataclass(frozen=True)
class LongOperation:
    """A request, the steps at which it pauses and the commands allowed meanwhile. `work` names it in errors."""

    work: str
    running: bool
    steps: Sequence[str]
    request: tuple[str, str, dict[str, Any]]
    allowed: Sequence[str]


EXPORT = ("POST", f"{URL}/backups", {"name": "b1"})
COPY = {"name": "c2", "source": {"type": "copy", "source": "c1"}}
PUBLISH = ("POST", "/1.0/images", {"source": {"type": "container", "name": "c1"}, "compression_algorithm": "none"})
OPERATIONS = {
    "export-copying": LongOperation("backup", True, COPYING, EXPORT, ("stop", "cancel")),
    "export-packing": LongOperation(
        "backup", True, ["tar"], EXPORT, ("stop", "restart", "freeze", "reconfigure", "cancel")
    ),
    "publish": LongOperation("publish", False, ["tar"], PUBLISH, ["cancel"]),
    "snapshot": LongOperation(
        "snapshot", True, COPYING, ("POST", f"{URL}/snapshots", {"name": "s1"}), ("stop", "cancel")
    ),
    "restore": LongOperation("restore", True, COPYING, ("PUT", URL, {"restore": "s0"}), ()),
    "copy": LongOperation("copy", True, COPYING, ("POST", "/1.0/instances", COPY), ("stop", "cancel")),
    "copy-to-member": LongOperation(
        "migrate", True, SENDING, ("POST", "/1.0/instances?target=m2", COPY), ("stop", "delete", "rename", "cancel")
    ),
    "move-to-member": LongOperation(
        "move", False, SENDING, ("POST", f"{URL}?target=m2", {"migration": True}), ["cancel"]
    ),
    "move-to-pool": LongOperation("move", False, COPYING, ("POST", URL, {"migration": True}), ["cancel"]),
}


def sweep(names: Iterable[str]) -> Iterator[object]:
    """Yield every (driver, name, command). CI runs every tenth, and the release check runs the others."""
    for number, case in enumerate(itertools.product(POOLS, names, COMMANDS)):
        yield pytest.param(*case, marks=[pytest.mark.release] if number % 10 else [])


@pytest.mark.parametrize(("driver", "name", "command"), list(sweep(OPERATIONS)))
def test_command_during_long_operation(member: Daemon, driver: str, name: str, command: str) -> None:
    long = OPERATIONS[name]
    method, path, body = long.request
    if name == "move-to-pool":
        body = body | {"pool": POOLS["btrfs" if driver == "dir" else "dir"]}
    create(member, POOLS[driver], running=long.running)
    if name == "restore":
        member.post(f"{URL}/snapshots", {"name": "s0"})

    with held(member, long.steps, method, path, body) as operation:
        is_stopped = member.get(URL)["status"] == "Stopped"
        if name == "copy-to-member" and command in ("delete", "rename"):
            change_state(member, "stop")  # This aborts the transfer, which releases the container.
            within(30, "the transfer finishes", lambda: "running" not in member.get("/1.0/operations"))
        if command in long.allowed:
            COMMANDS[command](member, operation)
        else:
            refusal = f'Instance is busy running a "{long.work}" operation'
            if command == "cancel":
                refusal = "This operation can't be cancelled"
            elif is_stopped and command in ("stop", "restart"):
                refusal = "The instance is already stopped"
            with pytest.raises(ApiError, match=f"^{refusal}$"):
                COMMANDS[command](member, operation)
        assert member.get("/1.0")["auth"] == "trusted"

    error = error_of(member, operation)
    if command == "cancel" and command in long.allowed:
        assert error == CANCELLED
        assert [one["location"] for one in member.get("/1.0/instances?recursion=1")] == ["m1"]
        check_containers(member)
        member.call(method, path, body)  # A record or a volume left behind would keep the name.
    elif name == "copy-to-member" and command in ("stop", "delete", "rename"):
        assert "The instance was force-stopped while its files were being transferred" in error
    else:
        assert error == ""
    check_containers(member, command if command in long.allowed else "")


@contextmanager
def held_exec(member: Daemon, command: str) -> Iterator[str]:
    member.call("POST", f"{URL}/files?path=/root/hold", b"")
    script = "touch /root/started; while [ -e /root/hold ]; do sleep 0.05; done"
    operation = begin(member, "POST", f"{URL}/exec", {"command": ["sh", "-c", script]})
    within(
        30,
        "the command runs",
        lambda: member.request("GET", f"{URL}/files?path=/root/started")[0] == 200,
    )
    yield operation
    survives = command in ("freeze", "reconfigure", "cancel")
    if command == "freeze":
        change_state(member, "unfreeze")
    if survives:
        member.delete(f"{URL}/files?path=/root/hold")
    assert member.get(f"{operation}/wait")["metadata"]["return"] == (0 if survives else 128 + signal.SIGKILL)
    if command == "freeze":
        change_state(member, "freeze")


CONTENT = bytes(range(256)) * (4 << 12)
"""4 MiB: more than the daemon and the socket buffer together."""
FILE = f"{URL}/files?path=/root/file"


@contextmanager
def held_push(member: Daemon, command: str) -> Iterator[str]:
    with closing(UnixConnection(str(member.socket), scaled_timeout(30))) as connection:
        connection.putrequest("POST", FILE)
        connection.putheader("Content-Length", str(len(CONTENT)))
        connection.endheaders(CONTENT[:-1])
        within(30, "the file is open", lambda: member.request("GET", FILE)[0] == 200)
        yield ""
        if command == "cancel":
            return
        connection.send(CONTENT[-1:])
        error = json.load(connection.getresponse()).get("error", "")
    if command == "delete":
        assert error == "Cannot write to instance c1: it has been deleted"
    else:
        assert error == ""
        is_complete = (
            member.request("GET", FILE.replace("c1", "renamed") if command == "rename" else FILE)[2] == CONTENT
        )
        assert is_complete


@contextmanager
def held_pull(member: Daemon, command: str) -> Iterator[str]:
    member.call("POST", FILE, CONTENT)
    with closing(UnixConnection(str(member.socket), scaled_timeout(30))) as connection:
        connection.request("GET", FILE)
        with connection.getresponse() as response:
            yield ""
            is_complete = command == "cancel" or response.read() == CONTENT
    assert is_complete


SESSIONS: dict[str, Callable[[Daemon, str], AbstractContextManager[str]]] = {
    "exec": held_exec,
    "push": held_push,
    "pull": held_pull,
}


@pytest.mark.release
@pytest.mark.parametrize(("driver", "name", "command"), list(sweep(SESSIONS)))
def test_command_during_exec_or_file_transfer(member: Daemon, driver: str, name: str, command: str) -> None:
    create(member, POOLS[driver], running=True)
    with SESSIONS[name](member, command) as operation:
        if command != "cancel":
            COMMANDS[command](member, operation)
        elif operation:  # A transfer has no operation: the client cancels it by disconnecting.
            with pytest.raises(ApiError, match="This operation can't be cancelled"):
                member.delete(operation)
    within(30, "the file is closed", lambda: not any("/root/file" in one for one in open_files(member)))
    check_containers(member, command)


def open_files(member: Daemon) -> list[str]:
    assert member.process is not None
    return [str(link.readlink()) for link in Path(f"/proc/{member.process.pid}/fd").iterdir()]


@pytest.mark.release
def test_snapshots_are_locked_while_running_container_is_exported(member: Daemon) -> None:
    create(member, "default", running=True)
    member.post(f"{URL}/snapshots", {"name": "s0"})
    with held(member, ["tar"], *EXPORT) as operation:
        for request in (
            partial(member.delete, f"{URL}/snapshots/s0"),
            partial(member.post, f"{URL}/snapshots/s0", {"name": "s1"}),
            partial(member.put, URL, {"restore": "s0"}),
        ):
            with pytest.raises(ApiError, match='busy running a "backup" operation'):
                request()
    assert error_of(member, operation) == ""
    member.delete(f"{URL}/snapshots/s0")


@pytest.mark.release
def test_update_does_not_wait_for_the_end_of_a_rebuild(member: Daemon) -> None:
    create(member, "default", running=False)
    body = {"source": {"type": "image", "alias": "busybox"}}
    with (
        held(member, ["tar", *COPYING], "POST", f"{URL}/rebuild", body) as operation,
        pytest.raises(ApiError, match='busy running a "rebuild" operation'),
    ):
        COMMANDS["reconfigure"](member, operation)
    assert error_of(member, operation) == ""


@pytest.mark.release
def test_copy_that_waited_for_a_move_says_where_the_container_went(member: Daemon) -> None:
    create(member, "default", running=False)
    with held(member, SENDING, "POST", f"{URL}?target=m2", {"migration": True}) as move:
        copy = begin(member, "POST", "/1.0/instances?target=m1", COPY)
        with pytest.raises(ApiError, match='busy running a "move" operation'):
            member.post(f"{URL}/backups", {"name": "b"})
    assert error_of(member, move) == ""
    assert "has just moved to another member" in error_of(member, copy)


@pytest.mark.release
def test_ephemeral_container_stopped_during_a_copy_is_deleted_afterwards(member: Daemon) -> None:
    create(member, "default", running=True, ephemeral=True)
    with held(member, [*COPYING], "POST", "/1.0/instances", COPY) as operation:
        change_state(member, "stop")
    assert error_of(member, operation) == ""
    within(30, "only the copy is left", lambda: member.get("/1.0/instances") == ["/1.0/instances/c2"])


@pytest.mark.release
def test_queued_copy_can_be_cancelled(member: Daemon) -> None:
    create(member, "default", running=False)
    with held(member, ["tar"], *EXPORT) as export:
        copy = begin(member, "POST", "/1.0/instances", COPY)
        member.delete(copy)
        assert error_of(member, copy) == CANCELLED
    assert error_of(member, export) == ""


INTERRUPTED: dict[str, tuple[Sequence[str], Sequence[str]]] = {
    "export c1 {tmp}/again.tar": (["tar"], ()),
    "copy c1 c2": (COPYING, ()),
    "copy c1 c2 --target m2": (SENDING, ()),
    "copy c1 other:c2": (SENDING, ()),
    "copy c1 other:c2 --mode push": (SENDING, ()),
    "copy c1 other:c2 --mode relay": (SENDING, ()),
    "move c1 other:c2": (SENDING, ()),
    "move c1 --target m2": (SENDING, ()),
    "publish c1": (["tar"], ()),
    "import {tmp}/c1.tar c2": (["/volume"], ["export c1 {tmp}/c1.tar --compression none"]),
    "storage volume copy default/v1 default/v2 --target m1 --destination-target m1": (
        COPYING,
        ["storage volume create default v1 --target m1"],
    ),
    "storage volume copy default/v1 other:default/v2 --mode relay": (
        SENDING,
        ["storage volume create default v1 --target m1"],
    ),
}
"""Maps each `lxc` command to the steps at which it pauses and the commands that prepare it."""


@pytest.mark.release
@pytest.mark.parametrize("line", INTERRUPTED)
def test_ctrl_c_cancels_and_cleans_up(servers: Cluster, member: Daemon, tmp_path: Path, line: str) -> None:
    steps, preparation = INTERRUPTED[line]
    create(member, "default", running=False)
    for step in preparation:
        member.lxc(*step.format(tmp=tmp_path).split())
    before = [host_state(one) for one in servers.members]
    arguments = line.format(tmp=tmp_path).split()

    with closed_gate(member.directory, steps) as reached, start_lxc(member, *arguments) as client:
        within(30, "the operation reaches the gate", reached.exists)
        assert "Remote operation canceled by user" in interrupt(member, client)
        # With the gate still closed, this shows that the work was ended and did not just finish. The sender of a move
        # only notices the closed connection when tar writes its next block.
        if line != "move c1 --target m2":
            wait_for_states(servers, before)
    wait_for_states(servers, before)
    assert (member.get("/1.0/instances"), servers[3].get("/1.0/instances")) == ([URL], [])

    member.lxc(*arguments)
    for one in (member, servers[3]):
        for url in one.get("/1.0/storage-pools/default/volumes/custom"):
            one.delete(url)


def test_move_cancelled_by_another_client_keeps_the_source(servers: Cluster, member: Daemon) -> None:
    """`lxc move` deletes the source unless the operation that it waits for has an error text."""
    create(member, "default", running=False)
    with (
        closed_gate(member.directory, SENDING) as reached,
        start_lxc(member, "move", "c1", "other:", "--mode=push") as client,
    ):
        within(30, "the operation reaches the gate", reached.exists)
        (operation,) = member.get("/1.0/operations")["running"]
        member.delete(operation)
        assert CANCELLED in client.communicate(timeout=scaled_timeout(20))[1]
    assert member.get("/1.0/instances") == [URL]
    within(30, "the target has cleaned up", lambda: servers[3].get("/1.0/instances") == [])


@contextmanager
def start_lxc(member: Daemon, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    # A shell ignores SIGINT in background jobs, and the tests may be one.
    argv = [*host_of(member).enter, "env", "--default-signal=INT", "lxc", "--quiet", *arguments]
    with subprocess.Popen(
        argv, env=member.environment, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as client:
        try:
            yield client
        finally:
            client.kill()


def interrupt(member: Daemon, client: subprocess.Popen[str]) -> str:
    """Press Ctrl-C once `lxc` waits for its operation, and return its error output."""

    seen: list[str] = []

    def is_idle() -> bool:
        """Return whether `lxc` is idle, and so has installed its SIGINT handler. /proc does not show that for Go."""
        seen.append("".join(thread.read_text() for thread in Path(f"/proc/{client.pid}/task").glob("*/status")))
        return seen[-10:] == [seen[-1]] * 10 and "\nState:\tR" not in seen[-1] and "\nState:\tD" not in seen[-1]

    member.get("/1.0/operations")  # Both members answer this after what `lxc` has asked them.
    within(30, "lxc is idle", is_idle)
    client.send_signal(signal.SIGINT)
    return client.communicate(timeout=scaled_timeout(20))[1]


def test_volume_cannot_be_written_while_it_moves_to_another_member(member: Daemon, servers: Cluster) -> None:
    """If it were detached again in time, the writes would be lost with the original."""
    url = "/1.0/storage-pools/default/volumes/custom"
    member.post(f"{url}?target=m1", {"name": "moved", "config": {"security.unmapped": "true"}})
    create(member, "default", running=True)
    disk = {"type": "disk", "pool": "default", "source": "moved", "path": "/data"}
    with (
        held(member, SENDING, "POST", f"{url}/moved?target=m2", {"source": {"location": "m1"}}) as operation,
        pytest.raises(ApiError, match="is being moved"),
    ):
        member.patch(URL, {"devices": {"data": disk}})
    assert error_of(member, operation) == ""
    servers[2].delete(f"{url}/moved?target=m2")


def test_deletion_that_waited_for_the_move_of_a_volume_fails(member: Daemon) -> None:
    """It would report success, although the volume lives on."""
    member.post(f"{VOLUMES}?target=m1", {"name": "moved"})
    with ThreadPoolExecutor() as pool:
        with held(member, COPYING, "POST", f"{VOLUMES}/moved", {"name": "moved", "pool": "cow"}) as operation:
            deletion = pool.submit(member.request, "DELETE", f"{VOLUMES}/moved")
            assert not wait([deletion], timeout=1).done
        assert deletion.result()[0] == 404
    assert error_of(member, operation) == ""
    member.delete("/1.0/storage-pools/cow/volumes/custom/moved")


def test_move_that_waits_for_a_volume_does_not_block_its_instance(member: Daemon) -> None:
    member.post(f"{VOLUMES}?target=m1", {"name": "busy"})
    create(member, "default", running=False)
    member.lxc("storage", "volume", "attach", "default", "busy", "c1", "/data")
    with held(member, COPYING, "POST", f"{VOLUMES}/busy/snapshots", {"name": "slow"}) as snapshot:
        move = begin(member, "POST", f"{URL}?target=m2", {"migration": True})
        member.patch(URL, {"config": {"user.changed": "meanwhile"}})
        member.post(URL + "/snapshots", {"name": "meanwhile"})
    assert (error_of(member, snapshot), error_of(member, move)) == ("", "")
    assert member.get(f"{VOLUMES}/busy/snapshots/slow") and member.get(URL)["location"] == "m2"
    member.delete(URL)
    member.delete(f"{VOLUMES}/busy")


def test_requests_do_not_overtake_crash_recovery(servers: Cluster) -> None:
    member = servers[1]  # The fixture `member` would take the new daemon's processes for leaks.
    create(member, "default", running=False)
    member.post(f"{VOLUMES}?target=m1", {"name": "data"})
    member.post(f"{URL}/files?path=/note", b"saved")
    member.post(f"{URL}/snapshots", {"name": "saved"})
    member.post(f"{URL}/files?path=/note", b"overwritten")
    with held(member, COPYING, "PUT", URL, {"restore": "saved"}):
        member.kill()
    with ThreadPoolExecutor() as pool:
        with closed_gate(member.directory, COPYING) as reached:
            member.start()
            within(60, "the restore is being completed", reached.exists)
            pull = pool.submit(member.request, "GET", f"{URL}/files?path=/note")
            others = [
                pool.submit(member.patch, URL, {"config": {"user.later": "yes"}}),
                pool.submit(member.delete, f"{VOLUMES}/data"),
            ]
            assert not wait([pull, *others], timeout=2).done
        assert pull.result()[2] == b"saved"
        for request in others:
            request.result()
    assert member.get(URL)["config"]["user.later"] == "yes"
    member.wait_ready().delete(URL)
