"""Helper process that forwards the connections of one proxy device, like LXD's `forkproxy`.

It enters only the container's network namespace and accesses container files through a `Root`. In the container's mount
namespace it would eventually load untrusted libraries and modules.

Run it as a module, with the PID and start time of the container's init as arguments and a `Forward` as JSON on stdin.
It replies with one JSON line and runs until the container stops or the device is removed.
"""

import ctypes
import os
import resource
import signal
import socket
import stat
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path, PurePosixPath

import msgspec
import trio

from lxdnode.drivers.devices.proxy.relay import Address, Relay
from lxdnode.drivers.devices.source_path import HostRoot
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import capabilities
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.idmap import of_container
from lxdnode.drivers.linux.process import start_time

_CLONE_NEWNET = 0x40000000
_BACKLOG = 128
_WILDCARDS = ("", "0.0.0.0", "::")
_PRIVILEGED_PORTS = range(1024)
_MAX_CONNECTIONS, _RESERVED_FDS = 16384, 64
"""Maximum concurrent connections, and file descriptors reserved for other uses."""
_KEEPALIVE_INTERVAL = 15
"""TCP keepalive idle time and probe interval in seconds."""
_NOBODY = (65534, 65534)
_PR_SET_NO_NEW_PRIVS = 38
_DAC_OVERRIDE = 1 << 1
_libc = ctypes.CDLL(None, use_errno=True)
_STORED_NAMES = {"listens_in_container": "is_inside", "proxy_protocol": "says_who"}
"""Field names in the saved devices of running containers, which must stay readable across an upgrade."""


class Forward(msgspec.Struct, frozen=True, tag_field="part", rename=_STORED_NAMES):
    """Configuration of a proxy process.

    Attributes:
        listen: Listen addresses. Each is forwarded to the `connect` address at the same index.
        listens_in_container: Whether the proxy listens in the container and connects on the host.
        owner: Host UID and GID of the socket file, or None for root.
        mode: Permissions of the socket file.
        drop: Host UID and GID to switch to after binding.
        proxy_protocol: Whether to send a PROXY protocol header on each connection.
        file: PID file of the process.
        pools: Directory in which the storage pools are mounted.
    """

    listen: list[Address]
    connect: list[Address]
    listens_in_container: bool
    owner: tuple[int, int] | None
    mode: int | None
    drop: tuple[int, int] | None
    proxy_protocol: bool
    file: Path
    pools: Path | None = None


def main() -> None:
    """Fork the proxy process and report the result on stdout.

    The proxy writes its own PID file before it listens, so that a restarted daemon finds every running proxy.
    """
    forward = msgspec.json.decode(sys.stdin.buffer.read(), type=Forward, dec_hook=lambda kind, value: kind(value))
    reading, writing = os.pipe()
    if os.fork():
        os.close(writing)
        status = os.read(reading, 4096).decode()
        if status != "ready":
            forward.file.unlink(missing_ok=True)
        print(
            msgspec.json.encode(
                {} if status == "ready" else {"error": status or "the proxy process exited unexpectedly"}
            ).decode()
        )
        return
    os.close(reading)
    os.setsid()
    os.chdir("/")
    try:
        forward.file.write_text(f"{os.getpid()} {start_time(os.getpid())}")
        _serve(forward, int(sys.argv[1]), int(sys.argv[2]), writing)
    except Exception as error:
        with suppress(OSError):
            os.write(writing, (getattr(error, "strerror", None) or str(error)).encode()[:4096])
        raise


def _serve(forward: Forward, init: int, started: int, writing: int) -> None:
    """Run the proxy: bind the listen addresses, drop privileges and forward connections.

    Ends when the container's init exits, or the helper process that removes the Unix socket files does.
    """
    pidfds = [os.pidfd_open(init)]
    inside = Root(f"/proc/{init}/root", of_container(init))
    sides = [(_open_netns("self"), HostRoot(forward.pools)), (_open_netns(str(init)), inside)]
    # The PID was reused, so the descriptors may belong to another process, even on the host.
    if start_time(init) != started:
        raise DriverError("the container has stopped")
    if forward.listens_in_container:
        sides.reverse()
    _enter(sides[0][0])
    descriptors = _raise_limit(len(forward.listen))
    files: list[tuple[int, str]] = []
    listening = []
    for address in forward.listen:
        try:
            listening.append(_listen(address, forward, sides[0][1], files))
        except OSError as error:
            raise DriverError(f"cannot listen on {address.text}: {error.strerror or error}") from error
    _enter(sides[1][0])
    if files:
        pidfds.append(_fork_socket_cleanup(files, writing))
    _drop_privileges(forward)
    relay = Relay(sides[1][1], descriptors // 2, forward.proxy_protocol)
    _detach(writing)
    trio.run(_run, relay, forward, listening, pidfds)


def _open_netns(process: str) -> int:
    return os.open(f"/proc/{process}/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def _enter(namespace: int) -> None:
    _check(_libc.setns(namespace, _CLONE_NEWNET))


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _raise_limit(listening: int) -> int:
    """Raise RLIMIT_NOFILE as far as needed and allowed, and return the number of descriptors left for connections."""
    others = _RESERVED_FDS + 2 * listening  # Each listener may hold one accepted connection that waits for a slot.
    wanted, hard = others + 2 * _MAX_CONNECTIONS, resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, max(wanted, hard)))
    except ValueError:  # The hard limit cannot be raised here.
        wanted = min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return max(wanted - others, 2)


def _listen(address: Address, forward: Forward, tree: Root, files: list[tuple[int, str]]) -> socket.socket:
    # As in LXD, each wildcard address covers both IP versions.
    dual_stack = address.protocol != "unix" and address.host in _WILDCARDS and socket.has_dualstack_ipv6()
    if dual_stack:
        address = Address(address.protocol, "::", address.port)
    listener = socket.socket(address.family, address.kind)
    if dual_stack:
        listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    if address.is_file:
        files.append(_bind_file(listener, address.host, forward, tree))
    else:
        # For UDP this shares the port, and the last socket bound gets all traffic. Port 53 may be shared with dnsmasq.
        if address.protocol == "tcp" or (address.protocol == "udp" and address.port in _PRIVILEGED_PORTS):
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(address.sockaddr)
    if address.protocol == "tcp":  # Inherited by connections. Otherwise a dead client holds its slot forever.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_INTERVAL)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_INTERVAL)
    if address.protocol != "udp":
        listener.listen(_BACKLOG)
    listener.setblocking(False)
    return listener


def _bind_file(listener: socket.socket, path: str, forward: Forward, tree: Root) -> tuple[int, str]:
    """Bind a Unix socket and return its directory descriptor and file name.

    The file is created with its final owner and mode, because a container could replace it before a chown or chmod. A
    stale socket is removed first; other file types are left alone.
    """
    socket_path = PurePosixPath("/", path)
    with tree.open_path(str(socket_path.parent)) as path_fd:
        directory = os.dup(path_fd)
    umask = os.umask(0o777 & ~forward.mode) if forward.mode is not None else os.umask(0o022)
    try:
        with tree.acting_as(forward.owner or (0, 0), directory):  # The file's owner may not own the directory.
            with suppress(FileNotFoundError):
                if stat.S_ISSOCK(os.stat(socket_path.name, dir_fd=directory, follow_symlinks=False).st_mode):
                    os.unlink(socket_path.name, dir_fd=directory)
            listener.bind(f"/proc/self/fd/{directory}/{socket_path.name}")
    finally:
        os.umask(umask)
    return directory, socket_path.name


def _fork_socket_cleanup(files: list[tuple[int, str]], writing: int) -> int:
    """Fork, and let the privileged parent remove the socket files after the child exits.

    Returns only in the child, with a pidfd of the parent.
    """
    waiting = os.pidfd_open(os.getpid())
    child = os.fork()
    if not child:
        return waiting
    signal.signal(signal.SIGTERM, lambda *_: os.kill(child, signal.SIGTERM))
    _detach(writing, b"")
    os.waitpid(child, 0)
    for directory, name in files:
        with suppress(OSError):  # The container already removed it.
            os.unlink(name, dir_fd=directory)
    os._exit(0)


def _drop_privileges(forward: Forward) -> None:
    """Drop privileges to the configured user, or to `nobody`.

    By default, connections to Unix sockets are made as root, as in LXD, because the server may check peer credentials.
    Only CAP_DAC_OVERRIDE is kept, to reach other users' socket files.
    """
    targets = [address for address in forward.connect if address.protocol == "unix"]
    uid, gid = forward.drop or ((0, 0) if targets else _NOBODY)
    kept = _DAC_OVERRIDE if forward.drop is None and any(address.is_file for address in targets) else 0
    os.setgroups([])
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)
    capabilities.drop_all_except(kept)
    _check(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))


def _detach(writing: int, status: bytes = b"ready") -> None:
    """Redirect the standard streams to /dev/null, send `status` to the waiting parent and close the pipe."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for standard in (0, 1, 2):
        os.dup2(nothing, standard)
    if status:
        os.write(writing, status)
    os.close(writing)


async def _run(relay: Relay, forward: Forward, listening: list[socket.socket], pidfds: list[int]) -> None:
    async with trio.open_nursery() as nursery:
        for listener, source, target in zip(listening, forward.listen, forward.connect, strict=True):
            nursery.start_soon(relay.serve, listener, source, target)
        for pidfd in pidfds:
            nursery.start_soon(_cancel_after, trio.lowlevel.wait_readable, pidfd, nursery.cancel_scope)
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(signals)
            nursery.cancel_scope.cancel()


async def _cancel_after(wait: Callable[[int], Awaitable[None]], pidfd: int, scope: trio.CancelScope) -> None:
    await wait(pidfd)
    scope.cancel()


if __name__ == "__main__":
    main()
