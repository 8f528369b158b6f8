"""Set up the process that forwards the connections of one proxy device, like LXD's `forkproxy`.

It binds the listening sockets and then executes the relay (`relay.c`), which needs a small fraction of Python's memory.
It enters only the container's network namespace, and accesses container files through a `Root`. In the container's
mount namespace it would load untrusted libraries and modules.

Run it as a module, with the PID and start time of the container's init as arguments and a `Forward` as JSON on stdin.
It replies with one JSON line. The relay runs until the container stops or the device is removed.

Rejected: one process for all proxies, because each has its own namespace and user, and a container can block a lookup.
Rejected: threads or splice(2), which count against limits per user that most proxies share as `nobody`.
"""

import ctypes
import os
import resource
import socket
import stat
import sys
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NoReturn

import msgspec

from lxdnode.drivers.devices.proxy.address import Address
from lxdnode.drivers.devices.source_path import HostRoot
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.idmap import IdMap, of_container
from lxdnode.drivers.linux.process import start_time

RELAY = Path(__file__).with_name("_relay")
"""The program that `pip install` builds from `relay.c`."""
_CLONE_NEWNET = 0x40000000
_BACKLOG = socket.SOMAXCONN
_WILDCARDS = ("", "0.0.0.0", "::")
_PRIVILEGED_PORTS = range(1024)
_MAX_CONNECTIONS, _RESERVED_FDS = 16384, 64
"""Maximum concurrent connections, and file descriptors reserved for other uses."""
_KEEPALIVE_INTERVAL = 15
"""TCP keepalive idle time and probe interval in seconds."""
_NOBODY = (65534, 65534)
_DAC_OVERRIDE = 1 << 1
_libc = ctypes.CDLL(None, use_errno=True)


class Forward(msgspec.Struct, frozen=True, tag_field="part"):
    """Configuration of a proxy process.

    Attributes:
        listen: Listen addresses. Each is forwarded to the `connect` address at the same index. The
            addresses of each list differ only in their ports.
        listens_in_container: Whether the proxy listens in the container and connects on the host.
        owner: Host UID and GID of the socket file, or None for root.
        mode: Permissions of the socket file.
        drop: Host UID and GID to switch to after binding.
        proxy_protocol: Whether to send a PROXY protocol header on each connection.
        file: PID file of the process.
        pools: Directory in which the storage pools are mounted.
        avoids_loopback: Whether a wildcard in `connect` stands for the address of an interface.
        is_exclusive: Whether a UDP port below 1024 must not be shared with another program.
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
    avoids_loopback: bool = False
    is_exclusive: bool = False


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


def _serve(forward: Forward, init: int, started: int, writing: int) -> NoReturn:
    """Bind the listen addresses and execute the relay, which writes "ready" or an error to the pipe `writing`."""
    pidfd, idmap = os.pidfd_open(init), of_container(init)
    inside = Root(f"/proc/{init}/root", idmap)
    sides = [(_open_netns("self"), HostRoot(forward.pools)), (_open_netns(str(init)), inside)]
    # The PID was reused, so the descriptors may belong to another process, even on the host.
    if start_time(init) != started:
        raise DriverError("the container has stopped")
    if not os.access(RELAY, os.X_OK):
        raise DriverError(f"{RELAY} is not built. Install lxd-node with pip")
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
    options = [
        f"--status={_inherited(writing)}",
        f"--until={_inherited(pidfd)}",
        f"--listen={forward.listen[0].protocol}",
        f"--sessions={descriptors // 2}",
        _user_option(forward),
        *_target_options(forward, inside, idmap),
    ]
    for directory, name in files:  # The relay forks. This process removes the file, and the child must not outlive it.
        options += [f"--socket-directory={_inherited(directory)}", f"--socket-name={name}"]
        options.append(f"--until={_inherited(os.pidfd_open(os.getpid()))}")
    _execute_relay(options, listening, forward.connect)


def _user_option(forward: Forward) -> str:
    """Return the option with the UID, GID and capabilities that the relay keeps. The default user is `nobody`.

    By default, connections to Unix sockets are made as root, as in LXD, because the server may check peer credentials.
    Only CAP_DAC_OVERRIDE is kept, to reach other users' socket files.
    """
    target = forward.connect[0]
    uid, gid = forward.drop or ((0, 0) if target.protocol == "unix" else _NOBODY)
    return f"--user={uid}:{gid}:{_DAC_OVERRIDE if forward.drop is None and target.is_file else 0}"


def _target_options(forward: Forward, inside: Root, idmap: IdMap) -> list[str]:
    """Return the options that tell the relay how to connect.

    A socket file in the container is looked up below `--root`, and must belong to one of the `--owners`, if there are
    any. For a file on the host, no symlink is followed inside the `--pools`.
    """
    target = forward.connect[0]
    options = [f"--connect={target.protocol}", f"--target={target.host}"]
    if forward.proxy_protocol:
        options.append("--proxy-protocol")
    if forward.avoids_loopback and target.protocol != "unix" and target.host in _WILDCARDS:
        options.append("--own-address")
    if target.is_file and not forward.listens_in_container:
        with inside.open_path("/") as root:
            options.append(f"--root={_inherited(os.dup(root))}")
        options += [f"--owners={entry.Hostid}:{entry.Maprange}" for entry in idmap if entry.Isuid]
    elif target.is_file and forward.pools:
        options.append(f"--pools={forward.pools}")
    return options


def _execute_relay(options: list[str], listening: list[socket.socket], targets: list[Address]) -> NoReturn:
    """Replace this process with the relay. The ports go to its stdin, because there may be thousands."""
    with open(os.memfd_create("listeners"), "w") as table:
        for listener, target in zip(listening, targets, strict=True):
            print(_inherited(listener.fileno()), target.port, file=table)
        table.seek(0)
        os.dup2(table.fileno(), 0)
    os.execve(RELAY, [str(RELAY), *options], {})


def _inherited(descriptor: int) -> int:
    os.set_inheritable(descriptor, True)
    return descriptor


def _open_netns(process: str) -> int:
    return os.open(f"/proc/{process}/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def _enter(namespace: int) -> None:
    if _libc.setns(namespace, _CLONE_NEWNET):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _raise_limit(listening: int) -> int:
    """Raise RLIMIT_NOFILE as far as needed and allowed, and return the number of descriptors left for connections."""
    others = _RESERVED_FDS + listening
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
        is_shared = address.protocol == "udp" and address.port in _PRIVILEGED_PORTS and not forward.is_exclusive
        if address.protocol == "tcp" or is_shared:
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


if __name__ == "__main__":
    main()
