"""The process of one proxy device: what comes in on one side of a container's border goes out on the other.

Owns how it comes to stand there, and what rights it keeps; refuses to move bytes (`relay.py` does) and to know devices
(`proxy.py` does). Of the container it enters the network namespace alone, and reaches its files by a `Root`: a process
of the host that stood among them would load the container's libraries and modules sooner or later.

Run as a module with pid and start time of a container's init as arguments, and a `Forward` as JSON on standard input;
it answers with one JSON line, and lives on until the container or the device goes."""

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

from lxdnode.drivers.devices.relay import Address, Relay
from lxdnode.drivers.devices.sources import Host
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import capabilities
from lxdnode.drivers.host.idmap import of_container
from lxdnode.drivers.runtime.files import Root
from lxdnode.drivers.runtime.process import start_time

_CLONE_NEWNET = 0x40000000
_BACKLOG = 128
_WILDCARDS = ("", "0.0.0.0", "::")
_PORTS_OF_ROOT = range(1024)
_CONNECTIONS, _OTHERS = 16384, 64
"""Most connections at a time, and descriptors for all else."""
_SILENCE = 15
"""Seconds after which a silent client of tcp is asked whether it is still there, and asked again."""
_NOBODY = (65534, 65534)
_PR_SET_NO_NEW_PRIVS = 38
_DAC_OVERRIDE = 1 << 1
_libc = ctypes.CDLL(None, use_errno=True)


class Forward(msgspec.Struct, frozen=True, tag_field="part"):
    """A proxy: `listen` by position to `connect`. `is_inside`: the container listens, and the host is connected to.

    `owner`, `mode`: of the socket file; the host's ids, and None for its root. `drop`: the ids (of the host) that the
    process takes on once it listens. `says_who`: each connection begins with a line of the PROXY protocol. `file`: the
    note of the process. `pools`: the directory in which the storage pools are mounted."""

    listen: list[Address]
    connect: list[Address]
    is_inside: bool
    owner: tuple[int, int] | None
    mode: int | None
    drop: tuple[int, int] | None
    says_who: bool
    file: Path
    pools: Path | None = None


def main() -> None:
    """Starts the process, and tells what went wrong. Its note is written here, so that it has one also when the daemon
    dies meanwhile."""
    forward = msgspec.json.decode(sys.stdin.buffer.read(), type=Forward, dec_hook=lambda kind, value: kind(value))
    reading, writing = os.pipe()
    pid = os.fork()
    if pid:
        os.close(writing)
        forward.file.write_text(f"{pid} {start_time(pid)}")
        words = os.read(reading, 4096).decode()
        if words != "ready":
            forward.file.unlink(missing_ok=True)
        print(msgspec.json.encode({} if words == "ready" else {"error": words or "it died"}).decode())
        return
    os.close(reading)
    os.setsid()
    os.chdir("/")
    try:
        _serve(forward, int(sys.argv[1]), int(sys.argv[2]), writing)
    except Exception as error:
        with suppress(OSError):
            os.write(writing, (getattr(error, "strerror", None) or str(error)).encode()[:4096])
        raise


def _serve(forward: Forward, init: int, started: int, writing: int) -> None:
    """Sets all up, and serves until the container's init or who removes the socket files has ended."""
    ends = [os.pidfd_open(init)]
    inside = Root(f"/proc/{init}/root", of_container(init))
    sides = [(_network("self"), Host(forward.pools)), (_network(str(init)), inside)]
    if start_time(init) != started:  # All that was opened may be another process's by now, even one of the host.
        raise DriverError("the container has ended")
    if forward.is_inside:
        sides.reverse()
    _enter(sides[0][0])
    descriptors = _raise_limit(len(forward.listen))
    files: list[tuple[int, str]] = []
    listening = []
    for address in forward.listen:
        try:
            listening.append(_listen(address, forward, sides[0][1], files))
        except OSError as error:
            raise DriverError(f"cannot listen on {address.shown}: {error.strerror or error}") from error
    _enter(sides[1][0])
    if files:
        ends.append(_remove_at_end(files, writing))
    _give_up_rights(forward)
    relay = Relay(sides[1][1], descriptors // 2, forward.says_who)
    _detach(writing)
    trio.run(_run, relay, forward, listening, ends)


def _network(process: str) -> int:
    return os.open(f"/proc/{process}/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def _enter(namespace: int) -> None:
    _check(_libc.setns(namespace, _CLONE_NEWNET))


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _raise_limit(listening: int) -> int:
    """Lets this process have as many descriptors as it may need, or as the host allows; returns how many of them are
    left for connections."""
    others = _OTHERS + 2 * listening  # One that was accepted waits for its place.
    wanted, hard = others + 2 * _CONNECTIONS, resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, max(wanted, hard)))
    except ValueError:  # Nobody may raise it here.
        wanted = min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return max(wanted - others, 2)


def _listen(address: Address, forward: Forward, tree: Root, files: list[tuple[int, str]]) -> socket.socket:
    # As in LXD, each wildcard address covers both IP versions.
    dual_stack = address.protocol != "unix" and address.host in _WILDCARDS and socket.has_dualstack_ipv6()
    if dual_stack:
        address = Address(address.protocol, "::", address.port)
    own = socket.socket(address.family, address.kind)
    if dual_stack:
        own.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    if address.is_file:
        files.append(_bind_file(own, address.host, forward, tree))
    else:
        # With udp the option shares the port, and who binds it last gets all. 53 may be shared with a dnsmasq.
        if address.protocol == "tcp" or (address.protocol == "udp" and address.port in _PORTS_OF_ROOT):
            own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        own.bind(address.target)
    if address.protocol == "tcp":  # Connections inherit it. A client that has vanished would keep its place for ever.
        own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        own.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _SILENCE)
        own.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _SILENCE)
    if address.protocol != "udp":
        own.listen(_BACKLOG)
    own.setblocking(False)
    return own


def _bind_file(own: socket.socket, path: str, forward: Forward, tree: Root) -> tuple[int, str]:
    """Makes the file with its owner and mode at once: a container could put another one in its place before they were
    set. Returns its directory and name. A socket of a former process is in the way, and goes; anything else stays."""
    place = PurePosixPath("/", path)
    with tree.at(str(place.parent)) as found:
        folder = os.dup(found)
    umask = os.umask(0o777 & ~forward.mode) if forward.mode is not None else os.umask(0o022)
    try:
        with tree.acting(forward.owner or (0, 0), folder):  # Whoever owns the file need not own the directory.
            with suppress(FileNotFoundError):
                if stat.S_ISSOCK(os.stat(place.name, dir_fd=folder, follow_symlinks=False).st_mode):
                    os.unlink(place.name, dir_fd=folder)
            own.bind(f"/proc/self/fd/{folder}/{place.name}")
    finally:
        os.umask(umask)
    return folder, place.name


def _remove_at_end(files: list[tuple[int, str]], writing: int) -> int:
    """Goes on in a child, and removes the socket files when that has ended, which will have no right to. Returns a
    pidfd of who waits for it."""
    waiting = os.pidfd_open(os.getpid())
    child = os.fork()
    if not child:
        return waiting
    signal.signal(signal.SIGTERM, lambda *_: os.kill(child, signal.SIGTERM))
    _detach(writing, b"")
    os.waitpid(child, 0)
    for folder, name in files:
        with suppress(OSError):  # The container was first.
            os.unlink(name, dir_fd=folder)
    os._exit(0)


def _give_up_rights(forward: Forward) -> None:
    """Becomes who was asked for, else nobody. To a unix socket it comes as root, as with LXD, since who serves it may
    look; of root's capabilities is left what reaches the sockets of others."""
    targets = [address for address in forward.connect if address.protocol == "unix"]
    uid, gid = forward.drop or ((0, 0) if targets else _NOBODY)
    kept = _DAC_OVERRIDE if forward.drop is None and any(address.is_file for address in targets) else 0
    os.setgroups([])
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)
    capabilities.keep(kept)
    _check(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))


def _detach(writing: int, words: bytes = b"ready") -> None:
    """Holds nothing of the daemon's any more, and tells it `words`."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for standard in (0, 1, 2):
        os.dup2(nothing, standard)
    if words:
        os.write(writing, words)
    os.close(writing)


async def _run(relay: Relay, forward: Forward, listening: list[socket.socket], ends: list[int]) -> None:
    async with trio.open_nursery() as nursery:
        for own, source, target in zip(listening, forward.listen, forward.connect, strict=True):
            nursery.start_soon(relay.serve, own, source, target)
        for pidfd in ends:
            nursery.start_soon(_cancel_after, trio.lowlevel.wait_readable, pidfd, nursery.cancel_scope)
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(signals)
            nursery.cancel_scope.cancel()


async def _cancel_after(wait: Callable[[int], Awaitable[None]], pidfd: int, scope: trio.CancelScope) -> None:
    await wait(pidfd)
    scope.cancel()


if __name__ == "__main__":
    main()
