"""A client for a container's /dev/lxd/sock that runs with the UID of a container user.

It runs as a host subprocess, because the busybox image has no Unix socket client.
"""

import json
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPResponse
from typing import Any

import wsproto
from wsproto.events import AcceptConnection, Request, TextMessage


class _Sock(HTTPConnection):
    def connect(self) -> None:
        self.sock = _connect()


def _connect(patience: int = 10) -> socket.socket:
    """Connect to the socket. Raise BlockingIOError if the connection is not accepted within `patience` seconds."""
    own = socket.socket(socket.AF_UNIX)
    own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", patience, 0))
    # The argument is a descriptor of the container's /dev/lxd, or an abstract socket name on the host.
    own.connect(f"/proc/self/fd/{sys.argv[3]}/sock" if sys.argv[3].isdigit() else f"\0{sys.argv[3]}")
    own.settimeout(10)
    return own


def get(pid: int, path: str, uid: int) -> tuple[int, bytes]:
    """GET `path` as the host UID `uid` in the container whose init is `pid`. Return the status and body."""
    with _child(pid, uid, "ask", path) as child:
        output, errors = child.communicate(timeout=20)
    assert child.returncode == 0, errors.decode()
    status, _, body = output.partition(b"\n")
    return int(status), body


def send(pid: int, uid: int, data: bytes) -> bytes:
    """Send raw bytes and return everything received until the connection closes."""
    with _child(pid, uid, "send", data.hex()) as child:
        output, errors = child.communicate(timeout=20)
    assert child.returncode == 0, errors.decode()
    return output


@contextmanager
def listen(pid: int, uid: int, query: str = "", *, websocket: bool = True) -> Iterator[Iterator[dict[str, Any]]]:
    """Yield an iterator of devlxd events. The subscription is active when the block starts."""
    with _child(pid, uid, "listen" if websocket else "stream", f"/1.0/events{query}") as child:
        assert child.stdout is not None
        try:
            assert child.stdout.readline() == b"listening\n"
            yield (json.loads(line) for line in child.stdout)
        finally:
            child.kill()


@contextmanager
def hold(pid: int, uid: int, count: int) -> Iterator[None]:
    """Keep `count` idle connections open during the block, or as many as are accepted."""
    with _child(pid, uid, "hold", str(count)) as child:
        assert child.stdout is not None
        try:
            assert child.stdout.readline() == b"holding\n"
            yield
        finally:
            child.kill()


@contextmanager
def pass_lingering_socket(receiver: int, pid: int, uid: int, seconds: int, *, urgently: bool = False) -> Iterator[None]:
    """Pass the server a TCP socket whose close() blocks for `seconds` because of SO_LINGER.

    The host process `receiver` is stopped until the sender has closed its copy, so that it gets the last reference.
    """
    with _stopped(receiver) as go_on, _child(pid, uid, "give", f"{seconds} {int(urgently)}") as child:
        yield from _given(child, go_on)


@contextmanager
def pass_lingering_socket_as_local_user(receiver: int, enter: list[str], name: str, seconds: int) -> Iterator[None]:
    """Like `pass_lingering_socket`, but as an unprivileged host user, to an abstract socket in the namespace that
    `enter` enters.
    """
    outsider = ["env", "RUN_AS=12345", sys.executable, __file__]
    command = [*enter, *outsider, "give", f"{seconds} 0", name]
    with (
        _stopped(receiver) as go_on,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child,
    ):
        yield from _given(child, go_on)


@contextmanager
def _stopped(process: int) -> Iterator[Callable[[], None]]:
    """Stop a process with SIGSTOP and yield a function that resumes it."""
    os.kill(process, signal.SIGSTOP)
    try:
        yield lambda: os.kill(process, signal.SIGCONT)
    finally:
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGCONT)


def _given(child: subprocess.Popen[bytes], go_on: Callable[[], None]) -> Iterator[None]:
    assert child.stdout is not None
    try:
        assert child.stdout.readline() == b"given\n"
        go_on()
        yield
    finally:
        child.kill()


def _child(pid: int, uid: int, what: str, path: str) -> subprocess.Popen[bytes]:
    """Run a client command as `uid`, with /dev/lxd opened through the container's root."""
    directory = os.open(f"/proc/{pid}/root/dev/lxd", os.O_PATH | os.O_DIRECTORY)
    try:
        return subprocess.Popen(
            [sys.executable, __file__, what, path, str(directory)],
            pass_fds=(directory,),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=os.environ | {"RUN_AS": str(uid)},
            cwd="/",
        )
    finally:
        os.close(directory)


def _ask(path: str) -> None:
    connection = _Sock("lxd", timeout=10)
    connection.request("GET", path)
    response: HTTPResponse = connection.getresponse()
    sys.stdout.buffer.write(f"{response.status}\n".encode() + response.read())


def _send(data: str) -> None:
    own = _connect()
    own.sendall(bytes.fromhex(data))
    own.shutdown(socket.SHUT_WR)
    while response := own.recv(65536):
        sys.stdout.buffer.write(response)


def _listen(path: str) -> None:
    own, client = _connect(), wsproto.WSConnection(wsproto.ConnectionType.CLIENT)
    own.settimeout(None)
    own.sendall(client.send(Request(host="lxd", target=path)))
    while data := own.recv(65536):
        client.receive_data(data)
        for event in client.events():
            if isinstance(event, AcceptConnection):
                print("listening", flush=True)
            elif isinstance(event, TextMessage):
                print(event.data, flush=True)


def _stream(path: str) -> None:
    connection = _Sock("lxd")
    connection.request("GET", path)
    connection.sock.settimeout(None)
    response = connection.getresponse()
    print("listening" if response.status == 200 else response.status, flush=True)
    for line in response:
        print(line.decode(), end="", flush=True)


def _hold(count: str) -> None:
    held = []
    with suppress(BlockingIOError):
        for _ in range(int(count)):
            held.append(_connect(patience=1))
    print("holding", flush=True)
    sys.stdin.read()


def _give(words: str) -> None:
    """Pass a socket that lingers on close because its peer never reads the queued data."""
    seconds, urgently = map(int, words.split())
    with socket.create_server(("127.0.0.1", 0)) as listening:
        given = socket.create_connection(listening.getsockname())
        other, _ = listening.accept()
    given.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            given.send(bytes(65536))
    given.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, seconds))
    own = _connect()
    socket.send_fds(own, [b"G" if urgently else bytes(24)], [given.fileno()], socket.MSG_OOB if urgently else 0)
    given.close()
    print("given", flush=True)
    sys.stdin.read()
    other.close()


if __name__ == "__main__":
    # After the imports: other users may have no access to the clone, as in /root.
    os.setgroups([])
    os.setgid(int(os.environ["RUN_AS"]))
    os.setuid(int(os.environ["RUN_AS"]))
    commands = {"ask": _ask, "send": _send, "listen": _listen, "stream": _stream, "hold": _hold, "give": _give}
    commands[sys.argv[1]](sys.argv[2])
