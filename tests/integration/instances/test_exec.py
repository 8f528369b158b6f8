"""Running commands in containers, with `lxc exec` and with raw API requests."""

import json
import os
import pty
import signal
import subprocess
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_client_stream

from lxdnode.node.tls.keypair import generate, save
from tests.harness.daemons import ApiError, Daemon, scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of, settled_dnsmasq


@pytest.fixture(scope="module")
def container(server: Daemon, image: bytes) -> Iterator[str]:
    """A running container."""
    done = server.call("POST", "/1.0/images", image)
    source = {"type": "image", "fingerprint": done["metadata"]["fingerprint"]}
    server.post("/1.0/containers", {"name": "c1", "source": source, "config": {"environment.COLOUR": "blue"}})
    server.put("/1.0/containers/c1/state", {"action": "start"})
    yield "c1"
    server.lxc("delete", "--force", "c1")


@pytest.mark.parametrize(
    ("command", "status", "arguments"),
    [
        (("true",), 0, []),
        (("sh", "-c", "exit 42"), 42, []),
        (("/etc/passwd",), 126, [b"Error: Command not executable"]),
        (("no-such",), 127, [b"Error: Command not found"]),
    ],
    ids=["0", "42", "126", "127"],
)
@pytest.mark.parametrize("terminal", ["-t", "-T"])
def test_exec_returns_exit_status_and_reports_start_errors(
    server: Daemon, container: str, terminal: str, command: tuple[str, ...], status: int, arguments: list[bytes]
) -> None:
    done = server.lxc("exec", terminal, container, "--", *command, check=False)
    assert done.returncode == status
    assert [line for line in done.stderr.splitlines() if line.startswith(b"Error")] == arguments


def test_exec_keeps_stdin_stdout_and_stderr_separate(server: Daemon, container: str) -> None:
    big = os.urandom(3 << 20)
    done = server.lxc("exec", "-T", container, "--", "sh", "-c", "cat; echo done >&2", stdin=big)
    assert done.stdout == big and done.stderr == b"done\n"


def test_background_process_does_not_block_client(server: Daemon, container: str) -> None:
    done = server.lxc("exec", "-T", container, "--", "sh", "-c", "sleep 3600 & echo $!")
    server.lxc("exec", "-T", container, "--", "kill", str(int(done.stdout)))


def test_exec_environment_merges_config_request_and_defaults(server: Daemon, container: str) -> None:
    done = server.lxc("exec", "-T", container, "--env", "SHAPE=round", "--", "sh", "-c", "env; pwd")
    lines = done.stdout.decode().splitlines()
    assert {"COLOUR=blue", "SHAPE=round", "HOME=/root", "USER=root", "LANG=C.UTF-8"} <= set(lines)
    assert lines[-1] == "/root"


def test_new_container_hides_logs_of_deleted_namesake(server: Daemon, container: str) -> None:
    image = server.get("/1.0/images")[0].rpartition("/")[2]
    wanted = {"name": "again", "source": {"type": "image", "fingerprint": image}}
    server.post("/1.0/containers", wanted)
    server.lxc("start", "again")
    assert "/1.0/containers/again/logs/lxc.conf" in server.get("/1.0/containers/again/logs")
    server.lxc("delete", "--force", "again")
    assert (server.directory / "logs" / "again" / "lxc.conf").exists()
    server.post("/1.0/containers", wanted)
    assert server.get("/1.0/containers/again/logs") == []
    with pytest.raises(ApiError, match="has no console log yet"):
        server.get("/1.0/containers/again/console")
    server.lxc("delete", "again")


@pytest.mark.extension("container_exec_signal_handling")
def test_client_signals_are_forwarded_to_command(server: Daemon, container: str) -> None:
    script = "trap 'echo told; exit 7' TERM; echo ready; while :; do sleep 0.05; done"
    process = subprocess.Popen(
        [*_enter(server), "lxc", "exec", "-T", container, "--", "sh", "-c", script],
        env=server.environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
    )
    assert process.stdout is not None
    with process:
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGTERM)
        assert process.stdout.read() == b"told\n"
        assert process.wait(scaled_timeout(10)) == 7


def test_ctrl_c_in_terminal_exits_with_130(server: Daemon, container: str) -> None:
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        [*_enter(server), "lxc", "exec", "-t", container, "--", "sh", "-c", "tty; sleep 60"],
        env=server.environment,
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
    )
    os.close(theirs)
    output = b""
    while b"/dev/pts/" not in output or not output.endswith(b"\n"):
        output += os.read(ours, 1000)
    os.write(ours, b"\x03")
    assert process.wait(scaled_timeout(10)) == 130
    os.close(ours)


@pytest.mark.parametrize("terminal", ["-t", "-T"])
def test_command_is_killed_when_client_dies(server: Daemon, container: str, terminal: str) -> None:
    command = [*_enter(server), "lxc", "exec", terminal, container, "--", "sh", "-c", "echo ready; exec sleep 4711"]
    process = subprocess.Popen(
        command, env=server.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
    )
    assert process.stdout is not None
    with process:
        assert process.stdout.readline().strip() == b"ready"
        os.killpg(process.pid, signal.SIGKILL)
    count = ["exec", "-T", container, "--", "sh", "-c", "ps | grep -c '[s]leep 4711'"]
    within(10, "the command is killed", lambda: server.lxc(*count, check=False).stdout == b"0\n")


def _enter(server: Daemon) -> list[str]:
    return server.host.enter if server.host else []


@pytest.mark.extension("container_exec_recording")
def test_recorded_output_can_be_read_and_deleted(server: Daemon, container: str) -> None:
    body = {"command": ["sh", "-c", "echo out; echo err >&2; exit 3"], "record-output": True}
    done = server.post(f"/1.0/containers/{container}/exec", body)
    assert done["metadata"]["return"] == 3
    out, err = (done["metadata"]["output"][number] for number in ("1", "2"))
    assert server.request("GET", out)[2] == b"out\n"
    assert server.request("GET", err)[2] == b"err\n"
    assert out in server.get(f"/1.0/containers/{container}/logs")
    server.delete(out)
    assert server.request("GET", out)[0] == 404
    for name in ("lxc.log", "lxc.conf"):
        assert server.request("GET", f"/1.0/containers/{container}/logs/{name}")[0] == 200
        with pytest.raises(ApiError, match=r"^lxc.log and lxc.conf may not be deleted$"):
            server.delete(f"/1.0/containers/{container}/logs/{name}")
    with pytest.raises(ApiError, match="^log file name console.log not valid$"):
        server.delete(f"/1.0/containers/{container}/logs/console.log")


def test_exec_requires_running_container(server: Daemon, container: str) -> None:
    server.post("/1.0/containers", {"name": "idle", "source": {"type": "none"}})
    with pytest.raises(ApiError, match=r"^Instance is not running$"):
        server.post("/1.0/containers/idle/exec", {"command": ["true"]})
    server.delete("/1.0/containers/idle")
    with pytest.raises(ApiError, match=r"^Instance not found$"):
        server.post("/1.0/containers/nobody/exec", {"command": ["true"]})


def test_concurrent_execs_return_their_own_status(server: Daemon, container: str) -> None:
    urls = []
    for number in range(8):
        body = {"command": ["sh", "-c", f"sleep 0.1; exit {number}"]}
        status, headers, _ = server.request("POST", f"/1.0/containers/{container}/exec", body)
        assert status == 202
        urls.append(headers["location"])
    result = [server.get(f"{url}/wait")["metadata"]["return"] for url in urls]
    assert result == list(range(8))


NONSENSE = [
    *("{", "[]", "null", "[" * 100_000, '{"command":"dance"}'),
    *(f'{{"command":"signal","signal":{number}}}' for number in ("999", "-1", "1e999", "9" * 30, '"x"')),
    *(f'{{"command":"window-resize","args":{{"width":"{size}","height":"1"}}}}' for size in ("70000", "-1", "x")),
    '{"command":"window-resize","args":null}',
]


@pytest.mark.parametrize("interactive", [False, True])
def test_invalid_control_messages_are_ignored(server: Daemon, container: str, interactive: bool) -> None:
    script = "trap 'echo told; exit 7' TERM; echo ready; while :; do sleep 0.05; done"
    command = PendingExec(server, container, script, interactive=interactive, width=70000, height=24)

    async def talk(sockets: dict[str, WebSocketConnection]) -> None:
        output = sockets["0" if interactive else "1"]
        assert (await read_line(output)).split() == [b"ready"]
        for text in (*NONSENSE, '{"command":"signal","signal":15}'):
            await sockets["control"].send_message(text)
        with trio.fail_after(20):
            assert (await read_line(output)).split() == [b"told"]
            with pytest.raises(ConnectionClosed):  # Disconnecting early would kill the command.
                while True:
                    await output.get_message()

    command.connect(command.secrets, talk)
    assert command.wait() == 7


async def read_line(socket: WebSocketConnection) -> bytes:
    """Read up to the end of a line, which a terminal may deliver apart from its text."""
    line = b""
    while not line.endswith(b"\n"):
        message = await socket.get_message()
        assert isinstance(message, bytes)
        line += message
    return line


class PendingExec:
    """An exec operation that waits for its websockets."""

    def __init__(
        self, server: Daemon, container: str, script: str, ask: Callable[..., Any] | None = None, **fields: object
    ) -> None:
        body = {"command": ["sh", "-c", script], "wait-for-websocket": True} | fields
        path = f"/1.0/containers/{container}/exec"
        created = (ask(path, body) if ask else json.loads(server.request("POST", path, body)[2]))["metadata"]
        self.secrets: dict[str, str] = created["metadata"]["fds"]
        self._server = server
        self.url = f"/1.0/operations/{created['id']}"

    def connect(self, names: Iterable[str], talk: Callable[[dict[str, WebSocketConnection]], Awaitable[None]]) -> None:
        """Connect the named websockets, run `talk` and then drop the connections."""

        async def run() -> None:
            async with AsyncExitStack() as streams, trio.open_nursery() as nursery:
                sockets = {}
                for name in names:
                    stream = await streams.enter_async_context(await trio.open_unix_socket(str(self._server.socket)))
                    path = f"{self.url}/websocket?secret={self.secrets[name]}"
                    sockets[name] = await wrap_client_stream(nursery, stream, "lxd", path)
                await talk(sockets)
                nursery.cancel_scope.cancel()

        trio.run(run)

    def wait(self) -> int:
        """Wait for the command and return its exit status."""
        status: int = self._server.get(f"{self.url}/wait?timeout=20")["metadata"]["return"]
        return status


def as_client(server: Daemon, keys: Path, path: str, body: object) -> Any:
    """Send a POST request with the client certificate in `keys` and return the response."""
    info = ("--cert", str(keys / "client.crt"), "--key", str(keys / "client.key"), "-d", json.dumps(body))
    return json.loads(run(*host_of(server).enter, "curl", "-sk", *info, f"https://{server.address}{path}"))


def test_removing_certificate_revokes_its_operation_secrets(server: Daemon, container: str, tmp_path: Path) -> None:
    pair = generate()
    save(tmp_path, "client", pair)
    server.post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
    ask = partial(as_client, server, tmp_path)
    command, late = (PendingExec(server, container, "echo ready; exec sleep 60", ask=ask) for _ in range(2))
    expected = {"source": {"mode": "push", "fingerprint": "0" * 64}}
    token = ask("/1.0/images", expected)["operation"]

    async def talk(sockets: dict[str, WebSocketConnection]) -> None:
        assert await sockets["1"].get_message() == b"ready\n"
        await trio.to_thread.run_sync(server.delete, f"/1.0/certificates/{pair.fingerprint}")
        with trio.fail_after(10), pytest.raises(ConnectionClosed):
            await sockets["1"].get_message()

    command.connect(("0", "1", "2"), talk)
    assert command.wait() == 137
    within(5, "the image operation is cancelled", lambda: server.get(token)["status"] == "Cancelled")
    wanted = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13"}
    with pytest.raises(ApiError, match="not authorized"):
        path = f"{late.url}/websocket?secret={late.secrets['0']}"
        server.call("GET", path, headers=wanted | {"Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ=="})


@pytest.mark.parametrize(
    ("names", "goodbye", "status"),
    [
        (("0", "1", "2", "control"), ("control",), 5),  # A clean close leaves the command running.
        (("0", "1", "2", "control"), ("0", "1", "2", "control"), 5),
        (("0", "1", "2", "control"), (), 137),
        (("0", "1", "2"), ("0", "1", "2"), 5),
        (("0", "1", "2"), (), 137),
        (("0", "1", "2"), ("2",), 5),
    ],
)
def test_command_survives_clean_close_but_not_dropped_connection(
    server: Daemon, container: str, names: tuple[str, ...], goodbye: tuple[str, ...], status: int
) -> None:
    command = PendingExec(server, container, f"echo ready; sleep {1 if goodbye else 15}; exit 5")

    async def talk(sockets: dict[str, WebSocketConnection]) -> None:
        assert await sockets["1"].get_message() == b"ready\n"
        for name in goodbye:
            await sockets[name].aclose()
        if goodbye and names[-1] == "control":
            assert await trio.to_thread.run_sync(command.wait) == status

    command.connect(names, talk)
    assert command.wait() == status


@pytest.mark.parametrize("names", [("0",), ("0", "control")])
@pytest.mark.parametrize("says_goodbye", [True, False])
def test_interactive_command_is_killed_when_terminal_disconnects(
    server: Daemon, container: str, names: tuple[str, ...], says_goodbye: bool
) -> None:
    command = PendingExec(server, container, "echo ready; sleep 60", interactive=True)

    async def talk(sockets: dict[str, WebSocketConnection]) -> None:
        assert await read_line(sockets["0"]) == b"ready\r\n"
        for socket in sockets.values() if says_goodbye else ():
            await socket.aclose()

    command.connect(names, talk)
    assert command.wait() == 137


@pytest.mark.cgroup("pids")
def test_exec_leaks_no_file_descriptors(server: Daemon, container: str) -> None:
    assert server.process is not None
    directory = Path(f"/proc/{_daemon_pid(server)}/fd")
    server.lxc("exec", "-T", container, "--", "true")

    dnsmasq = settled_dnsmasq(server).read_text().strip()

    def held() -> int:
        """Skip Raft log files, which are opened on first write, and the watch on dnsmasq, which comes and goes."""
        others = (one for one in directory.iterdir() if not one.readlink().is_relative_to(server.directory))
        return sum(f"\nPid:\t{dnsmasq}\n" not in Path(f"{directory}info", one.name).read_text() for one in others)

    one_more = server.get(f"/1.0/containers/{container}/state")["processes"] + 1
    before = within(5, "the descriptors can be counted", held)
    for _ in range(5):
        server.lxc("exec", "-T", container, "--", "sh", "-c", "echo x; exit 1", check=False)
        server.lxc("exec", "-t", container, "--", "true")
    server.patch(f"/1.0/containers/{container}", {"config": {"limits.processes": "1"}})
    for terminal in ("-t", "-T"):  # These commands fail to start.
        refused = server.lxc("exec", terminal, container, "--", "true", check=False)
        assert refused.returncode == 1 and b"has reached limits.processes (1)" in refused.stderr
    server.patch(f"/1.0/containers/{container}", {"config": {"limits.processes": str(one_more)}})
    done = server.lxc("exec", "-T", container, "--", "true", check=False)
    assert done.returncode == 0 or b"has reached limits.processes" in done.stderr  # A process may have ended.
    server.patch(f"/1.0/containers/{container}", {"config": {"limits.processes": ""}})
    within(5, "the descriptors are closed", lambda: held() <= before)


def _daemon_pid(server: Daemon) -> int:
    pid: int = server.get("/1.0")["environment"]["server_pid"]
    return pid


@pytest.mark.parametrize("mode", ["-T", "-t"])
@pytest.mark.parametrize("user", ["0", "1000"])
def test_command_can_open_its_streams_by_name(server: Daemon, container: str, mode: str, user: str) -> None:
    script = "read line </dev/stdin && echo out-$line >/dev/stdout && echo err-$line >/dev/stderr"
    done = server.lxc("exec", mode, "--user", user, container, "--", "sh", "-c", script, stdin=b"text\n")
    assert b"out-text" in done.stdout
    assert b"err-text" in (done.stderr if mode == "-T" else done.stdout)
