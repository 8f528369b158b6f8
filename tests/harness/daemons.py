"""Run lxd-node daemon processes, standalone or as a cluster in network namespaces, and clean up after them."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, ClassVar

from lxdnode.drivers.linux import cgroup
from lxdnode.drivers.lxc.config_file import PAYLOAD_PREFIX
from lxdnode.drivers.qemu import machine
from lxdnode.node.machinery.lock_order import OUT_OF_ORDER
from tests.harness.fork_server import ForkedProcess, ForkServers
from tests.harness.namespaces import Host, Switch, run

IMAGE_COPIES = "cluster.images_minimal_replica"
PASSWORD = "lxd-node demo"
LXD_NODE = Path(sys.executable).with_name("lxd-node")
TIMEOUT_FACTOR = float(os.environ.get("TEST_PATIENCE", "1"))
"""Multiplier for all timeouts, for slow emulated CPUs (scripts/lab)."""
_LOCK_ERROR_LENGTH = 8000
lock_order_errors: dict[Path, str] = {}
"""The first lock that each stopped daemon has taken out of order, with the stack, by its state directory."""


class ApiError(Exception):
    """An error response from the daemon. `code` is the HTTP status."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


def error_text(failure: dict[str, Any]) -> str:
    """Return the message of an error response or a failed operation, followed by its remedy."""
    return ". ".join(failure[field] for field in ("error", "err", "remedy") if failure.get(field))


class UnixConnection(HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("lxd-node", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def short_name(path: Path) -> str:
    """Derive a directory name from a test's `tmp_path` that is short enough for the path of a Unix socket."""
    return f"{zlib.crc32(bytes(path)):08x}"


def within(seconds: float, what: str, condition: Callable[[], Any], *, scaled: bool = True) -> Any:
    """Poll `condition` until it returns a true value, and return that value.

    OSError, ApiError and AssertionError count as "not yet", because offline members refuse connections.

    Args:
        seconds: Timeout on an idle machine. See `scaled_timeout`.
        what: Description of the condition for the failure message.
        condition: Function to poll.
        scaled: False keeps the timeout as it is, for a caller that expects it to expire.

    Raises:
        AssertionError: The timeout expired.
    """
    started = time.monotonic()
    last: object = None
    while time.monotonic() - started < (scaled_timeout(seconds) if scaled else seconds):
        try:
            last = condition()
        except (OSError, ApiError, AssertionError) as error:
            last = error
        else:
            if last:
                return last
        time.sleep(min(0.02 * TIMEOUT_FACTOR**2, 1.5))  # Under emulation, frequent polling slows down the awaited work.
    raise AssertionError(f"not within {seconds:g} s: {what}; last: {last!r}")


def scaled_timeout(seconds: float) -> float:
    """Scale a timeout for an idle machine by the load, and at least by `TIMEOUT_FACTOR`.

    Only the function that waits calls this: `within` and the methods of `Daemon` take plain seconds.
    """
    # The awaited work shares its CPU with the tasks that were runnable before it began.
    return seconds * max(TIMEOUT_FACTOR, 1 + os.getloadavg()[0] / (os.cpu_count() or 1))


_MARK = "LXD_NODE_STARTED_IN"
"""Environment variable that tags every process started by a `Daemon` with its state directory."""


class Daemon:
    """A daemon with its state in `directory`, in the network namespace of `host` or else of the tests."""

    fork_servers: ClassVar[ForkServers | None] = None
    """If set, daemons and admin commands are forked where possible, which is much faster than executing them."""

    def __init__(self, directory: Path, host: Host | None = None, name: str = "m1") -> None:
        self.directory = directory
        self.host = host
        self.name = name
        self.extra: dict[str, str] = {}
        self.program = [str(LXD_NODE)]
        self.process: subprocess.Popen[bytes] | ForkedProcess | None = None

    @property
    def socket(self) -> Path:
        return self.directory / "unix.socket"

    @property
    def mounted(self) -> Path:
        """The state directory as seen in the daemon's mount namespace, including its mounted pools."""
        assert self.process is not None
        return Path(f"/proc/{self.process.pid}/root{self.directory}")

    @contextmanager
    def read_only(self, path: Path) -> Iterator[None]:
        """Make a directory below `mounted` read-only for the daemon, so that changes to its files fail."""
        assert self.process is not None
        inside = str(self.directory / path.relative_to(self.mounted))
        enter = ("nsenter", "--target", str(self.process.pid), "--mount")
        run(*enter, "mount", "--bind", "-o", "ro", inside, inside)
        try:
            yield
        finally:
            run(*enter, "umount", "--lazy", inside)

    @property
    def address(self) -> str:
        """The host:port of the HTTPS API."""
        return f"{self.host.address if self.host else '127.0.0.1'}:8443"

    @property
    def environment(self) -> dict[str, str]:
        conf = self.directory.with_name(self.directory.name + ".conf")
        own = {"LXD_DIR": str(self.directory), "LXD_CONF": str(conf), "HOME": str(conf), _MARK: str(self.directory)}
        return {**os.environ, **self.extra, **own}

    def start(self, *options: str) -> "Daemon":
        """Start the process without waiting for it (see `wait_ready`). Output goes to DIRECTORY.log."""
        self.directory.mkdir(mode=0o711, parents=True, exist_ok=True)
        argv, environment = [*self.program, "daemon", "--verbose", *options], self.environment
        with (
            open(os.devnull, "rb") as null,
            open(f"{self.directory}.log", "ab") as output,
            self._namespace_prefix() as prefix,
        ):
            if self.fork_servers and self.fork_servers.can_run(self.program, environment):
                streams = [null.fileno(), output.fileno(), output.fileno()]
                self.process = self.fork_servers.start(self.name, prefix, argv, environment, streams)
            else:
                self.process = subprocess.Popen(
                    [*prefix, *argv], env=environment, stdin=null, stdout=output, stderr=output, start_new_session=True
                )
        return self

    @contextmanager
    def _namespace_prefix(self) -> Iterator[list[str]]:
        """Yield the command prefix that starts the daemon in the right namespaces.

        If containers or helpers of the previous daemon survive, the new one joins their mount namespace, as on a real
        machine. The namespaces are held open because a helper may exit at any time.
        """
        for pid in processes_of(self.directory) if self.host else ():
            with ExitStack() as stack:
                try:
                    mounts = stack.enter_context(open(f"/proc/{pid}/ns/mnt", "rb"))
                    Path(f"/proc/{pid}/root/{self.directory}").stat()  # Fails for a process inside a container.
                except OSError:
                    continue
                if os.path.samestat(os.fstat(mounts.fileno()), Path("/proc/self/ns/mnt").stat()):
                    continue  # A client that the test is running. Its /sys lacks the host's bridges.
                assert self.host is not None
                # Not the network namespace of the helper, which may be an overlay's.
                net = stack.enter_context(open(f"/run/netns/{self.host.namespace}", "rb"))
                own = f"/proc/{os.getpid()}/fd"
                yield ["nsenter", f"--mount={own}/{mounts.fileno()}", f"--net={own}/{net.fileno()}", "--"]
                within(10, "the daemon has entered the mount namespace", partial(self._has_entered, mounts.fileno()))
                return
        yield self.host.daemon_prefix if self.host else []

    def _has_entered(self, mounts: int) -> bool:
        assert self.process is not None
        ended = self.process.poll() is not None
        return ended or os.path.samestat(Path(f"/proc/{self.process.pid}/ns/mnt").stat(), os.fstat(mounts))

    def wait_ready(self, seconds: float = 30) -> "Daemon":
        """Wait until the daemon reports that it is ready. Raise RuntimeError with its output if it exits."""

        def ready() -> bool:
            if self.process is not None and self.process.poll() is not None:
                raise RuntimeError(f"{self.name} ended: {self.output()[-3000:]}")
            self.get("/internal/ready")
            return True

        within(seconds, f"{self.name} is ready", ready)
        return self

    def wait_ready_without_quorum(self, seconds: float = 30) -> "Daemon":
        """Wait until the daemon responds to requests. Without quorum it never becomes ready."""
        within(seconds, f"{self.name} answers", lambda: self.request("GET", "/1.0")[0] == 200)
        return self

    def output(self) -> str:
        """Return the daemon's output so far."""
        path = Path(f"{self.directory}.log")
        return path.read_text(errors="replace") if path.exists() else ""

    def request(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None, timeout: float = 30
    ) -> tuple[int, dict[str, str], bytes]:
        """Send a request over the Unix socket and return (status, headers with lowercase names, body).

        A body is sent as JSON unless it is bytes or an iterator of them.
        """
        connection = UnixConnection(str(self.socket), scaled_timeout(timeout))
        try:
            data = body if isinstance(body, bytes | Iterator) or body is None else json.dumps(body)
            connection.request(method, path, data, headers or {})
            response = connection.getresponse()
            return response.status, {k.lower(): v for k, v in response.getheaders()}, response.read()
        finally:
            connection.close()

    def call(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None, timeout: float = 60
    ) -> Any:
        """Send a request, wait for its operation if there is one, and return the response metadata.

        Raises:
            ApiError: The request or its operation failed.
        """
        status, _headers, data = self.request(method, path, body, headers, timeout)
        envelope = json.loads(data)
        if status >= 400:
            raise ApiError(error_text(envelope), status)
        if envelope["type"] != "async":
            return envelope["metadata"]
        done = self.call("GET", f"{envelope['operation']}/wait", timeout=timeout)
        if done["status_code"] != 200:
            raise ApiError(error_text(done), done["status_code"])
        return done

    def get(self, path: str) -> Any:
        return self.call("GET", path)

    def put(self, path: str, body: object) -> Any:
        return self.call("PUT", path, body)

    def post(self, path: str, body: object) -> Any:
        return self.call("POST", path, body)

    def patch(self, path: str, body: object) -> Any:
        return self.call("PATCH", path, body)

    def delete(self, path: str) -> Any:
        return self.call("DELETE", path)

    def lxc(
        self, *argv: str, stdin: bytes = b"", check: bool = True, timeout: float = 60
    ) -> subprocess.CompletedProcess[bytes]:
        """Run Debian's `lxc` client against this daemon. `timeout` is scaled by `scaled_timeout`."""
        done = subprocess.run(
            [*(self.host.enter if self.host else []), "lxc", *argv],
            env=self.environment,
            input=stdin,
            capture_output=True,
            timeout=scaled_timeout(timeout),
        )
        if check and done.returncode:
            raise AssertionError(
                f"lxc {' '.join(argv)}: {done.returncode} {done.stderr.decode()} {done.stdout.decode()}"
            )
        return done

    def bootstrap(self, **preseed: Any) -> None:
        """Bootstrap a cluster on this server, with extra preseed sections such as `storage_pools=[...]`.

        Images are not replicated, which saves time and lets tests decide which members have an image.
        """
        config = {"core.https_address": self.address, "core.trust_password": PASSWORD, IMAGE_COPIES: "1"}
        wanted = {
            "config": config,
            "cluster": {"enabled": True, "server_name": self.name},
            **preseed,
        }
        self.command("init", "--preseed", stdin=json.dumps(wanted).encode())

    def join_token(self, name: str) -> str:
        """Issue the token with which a server joins this member's cluster as `name`."""
        return self.lxc("cluster", "add", name).stdout.decode().split()[-1]

    def command(self, *argv: str, stdin: bytes = b"", check: bool = True) -> subprocess.CompletedProcess[bytes]:
        """Run the `lxd-node` command on this state directory."""
        enter = self.host.enter if self.host else []
        command, environment, timeout = [str(LXD_NODE), *argv], self.environment, scaled_timeout(90)
        if self.fork_servers and self.fork_servers.can_run(command[:1], environment):
            done = self.fork_servers.run(self.name, enter, command, environment, stdin, timeout)
        else:
            done = subprocess.run(
                [*enter, *command], env=environment, input=stdin, capture_output=True, timeout=timeout
            )
        if check and done.returncode:
            raise AssertionError(f"lxd-node {' '.join(argv)}: {done.stderr.decode()} {done.stdout.decode()}")
        return done

    def doctor(self) -> str:
        """Return the output of `lxd-node doctor`, whose exit status depends on the findings."""
        return self.command("doctor", check=False).stdout.decode()

    def kill(self) -> None:
        """Kill the daemon with SIGKILL and wait for it to exit."""
        self.signal(signal.SIGKILL)
        assert self.process is not None
        self.process.wait(scaled_timeout(10))

    def terminate(self) -> None:
        """Stop the daemon with SIGTERM, as an upgrade does. Its containers keep running."""
        self.signal(signal.SIGTERM)
        assert self.process is not None
        self.process.wait(scaled_timeout(20))

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def stop(self) -> None:
        """Shut down the daemon and its containers, and clean up the host."""
        if self.process is not None and self.process.poll() is None:
            self.signal(signal.SIGCONT)
            self.signal(signal.SIGPWR)
            try:
                self.process.wait(20)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait(10)
        self.clean_up()

    def clean_up(self) -> None:
        """Kill the containers and helpers that outlived the daemon, and unmount its mounts."""
        layout = cgroup.detect()
        for pid in processes_of(self.directory):
            with suppress(FileNotFoundError, ProcessLookupError):
                container = cgroup.ContainerCgroups(layout, pid, PAYLOAD_PREFIX)  # Empty unless this is a monitor.
                os.kill(pid, signal.SIGKILL)
                container.kill()  # On cgroup v1, a frozen container does not die with its monitor.
        for runtime in self.directory.glob("devices/*/qemu"):
            machine.clean(runtime, layout)
        mounts = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
        for mount in sorted((m for m in mounts if m.startswith(f"{self.directory}/")), reverse=True):
            run("umount", "-l", mount, check=False)
        _before, found, rest = self.output().partition(OUT_OF_ORDER)
        if found:
            lock_order_errors[self.directory] = f"{self.name}: {found}{rest[:_LOCK_ERROR_LENGTH]}"


def processes_of(directory: Path) -> list[int]:
    """Return the PIDs of the daemon started in `directory` and of its monitors and helpers.

    LXD_DIR cannot identify them, because unrelated processes such as a developer's shell may also set it.
    """
    mark = f" {directory}/".encode()  # The space prevents /demo from matching /other/demo.
    user_namespace = Path("/proc/self/ns/user").readlink()
    result = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        try:
            is_host_root = entry.stat().st_uid == 0 and (entry / "ns/user").readlink() == user_namespace
            if not is_host_root and f"\nNSpid:\t{entry.name}\n".encode() not in (entry / "status").read_bytes():
                continue  # A container process: reading its cmdline could block on its memory lock.
            arguments = (entry / "cmdline").read_bytes() + b"\0" + (entry / "environ").read_bytes()
        except OSError:
            continue
        if f"{_MARK}={directory}".encode() in arguments.split(b"\0") or mark in b" " + arguments.split(b"\0")[0]:
            result.append(int(entry.name))
    return result


class Cluster:
    """Members 1 to N in network namespaces on one switch, with their state in `directory`/mI."""

    def __init__(self, directory: Path, members: int, prefix: str, network: str = "10.94.0") -> None:
        self.switch = Switch(prefix, network)
        self.members = [
            Daemon(directory / f"m{number}", self.switch.host(number), f"m{number}") for number in range(1, members + 1)
        ]

    def __getitem__(self, number: int) -> Daemon:
        """Return the member with the given 1-based number."""
        return self.members[number - 1]

    def start(self) -> "Cluster":
        """Remove the namespaces left by a killed run, start every daemon and wait until all are ready."""
        self.switch.down()
        self.switch.up(len(self.members))
        for member in self.members:
            member.start()
        for member in self.members:
            member.wait_ready()
        return self

    def form(self, **preseed: Any) -> "Cluster":
        """Bootstrap the cluster on the first member and join the others one at a time.

        With three or more members, wait for the voters, which the leader promotes in the background.
        """
        self.members[0].bootstrap(**preseed)
        for member in self.members[1:]:
            self.join(member)
        if len(self.members) >= 3:
            within(30, "every member knows three voters", self._has_three_voters)
        return self

    def _has_three_voters(self) -> bool:
        return all(len(member.get("/internal/cluster/status")["raft"]["voters"]) >= 3 for member in self.members)

    def join(self, member: Daemon, through: Daemon | None = None) -> None:
        """Join a new member through `through`, by default the first member."""
        wanted = {"cluster": self.join_request(member, through)}
        member.command("init", "--preseed", stdin=json.dumps(wanted).encode())

    def join_with_token(self, member: Daemon, *options: str) -> None:
        """Join a new member as an administrator would, with a token from the first member."""
        member.command("cluster", "join", self.members[0].join_token(member.name), *options)

    def join_request(self, member: Daemon, through: Daemon | None = None) -> dict[str, Any]:
        """Return the PUT /1.0/cluster body that joins `member` through `through`, by default the first member."""
        through = through or self.members[0]
        return {
            "enabled": True,
            "server_name": member.name,
            "server_address": member.address,
            "cluster_address": through.address,
            "cluster_certificate": (through.directory / "cluster.crt").read_text(),
            "cluster_password": PASSWORD,
            "member_config": [{"entity": "storage-pool", "name": "default", "key": "source", "value": ""}],
        }

    def leader(self) -> Daemon:
        """Wait until a running member reports a leader that belongs to this cluster, and return the leader."""

        def ask() -> Daemon | None:
            for member in self.members:
                if member.process is not None and member.process.poll() is None:
                    name = member.get("/internal/cluster/status")["leader"]
                    if result := [member for member in self.members if member.name == name]:
                        return result[0]
            return None

        result: Daemon = within(30, "the cluster has a leader", ask)
        return result

    def stop(self) -> None:
        """Stop all members and remove their namespaces."""
        for member in self.members:
            member.stop()
        self.switch.down()
