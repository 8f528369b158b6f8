"""The DHCP and DNS server of a network: one dnsmasq, which outlives this daemon (spec/networks.md 4).

Owns its command line and files, and finding it again; refuses to know containers (it is given their hosts)."""

import ipaddress
import os
import pwd
import signal
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network.addresses import ranges
from lxdnode.drivers.network.keys import NETWORK, is_set
from lxdnode.drivers.runtime import process

_USERS = ("lxd", "nobody")
_LINK, _PID_FILE = "dnsmasq.pid", "private/dnsmasq.pid"
"""dnsmasq gives its pid file to its account, under which others may run too: so it lies where only root comes, and a
link has the usual name. For a dnsmasq that an earlier version has started, the file itself has that name."""
_SESSION = "private/dnsmasq.session"
_DIGITS = 8
"""More than any pid has, and too few for a number that the kernel cannot be asked about."""
_ACL_VERSION, _OWNER, _USER, _GROUP, _MASK, _OTHERS = 2, 0x1, 0x2, 0x4, 0x10, 0x20


@dataclass(frozen=True)
class Host:
    """What a container is known by on a network. `name` is left out unless DNS answers for containers."""

    name: str
    hwaddr: str
    ipv4: str = ""
    ipv6: str = ""


def is_wanted(config: Mapping[str, str]) -> bool:
    """Whether a network has a dnsmasq at all."""
    return is_set(config, "ipv4.address") or is_set(config, "ipv6.address")


async def ensure(network: str, directory: Path, config: Mapping[str, str]) -> None:
    """Has a dnsmasq run with this configuration; one that does already is left alone.

    `directory`: D/networks/NETWORK. DriverError with dnsmasq's words, such as an address that is in use."""
    raw = directory / "dnsmasq.raw"
    _make_hosts_folder(directory / "dnsmasq.hosts")
    wanted_raw = config.get("raw.dnsmasq", "") + "\n"
    command = command_line(network, directory, config)
    close_file(raw)
    if any(word.startswith("--dhcp-leasefile=") for word in command):
        close_file(directory / "dnsmasq.leases")
    if _running(directory) == command and raw.exists() and raw.read_text() == wanted_raw:
        if not (directory / _SESSION).exists():  # An earlier version has started it.
            _note_session(directory)
        return
    await stop(directory)
    raw.write_text(wanted_raw)
    _hide_pid_file(directory)
    try:
        await run(*command, is_service=True, name=f"dnsmasq of {network}")
    except DriverError as error:
        if "is not installed" in str(error):
            raise DriverError("dnsmasq is required for LXD managed bridges.") from None
        raise
    _note_session(directory)


def close_file(file: Path) -> None:
    """Has a file of a network be there, for root alone; dnsmasq opens its own while it is root. Who may read one can
    keep it locked, by reading it into memory that is never there."""
    with suppress(OSError):  # The disk may be full.
        file.touch(mode=0o600)
        file.chmod(0o600)


def _make_hosts_folder(folder: Path) -> None:
    """For root and the account of dnsmasq alone: who may list it can keep it locked, and the daemon would stand still.
    Rejected: that account as its owner, who could put links there; and the group of dnsmasq, in which people are."""
    folder.mkdir(mode=0o755, exist_ok=True)
    user = next(iter(_users().values()), 0)
    rights = ((_OWNER, 7, 0), (_USER, 5, user), (_GROUP, 0, 0), (_MASK, 5, 0), (_OTHERS, 0, 0))
    acl = struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *one) for one in rights)
    try:
        os.setxattr(folder, "system.posix_acl_access", acl)
    except OSError:  # A file system without ACLs.
        with suppress(OSError):
            folder.chmod(0o755)


def _hide_pid_file(directory: Path) -> None:
    (directory / _PID_FILE).parent.mkdir(mode=0o700, exist_ok=True)
    if not (directory / _LINK).is_symlink():
        (directory / _LINK).unlink(missing_ok=True)
        (directory / _LINK).symlink_to(_PID_FILE)


async def stop(directory: Path) -> None:
    """Ends a network's dnsmasq and waits until it is gone; nothing when none runs.

    So with its children, also those of one that has died: each serves a connection for as long as a container likes,
    up to some minutes, and has the sockets that the next dnsmasq needs."""
    session = _note_session(directory)
    await _end(_open(directory))
    for pid in await trio.to_thread.run_sync(_all, session) if session else ():
        await _end(_open(directory, pid))


def _note_session(directory: Path) -> int:
    """The session of a network's dnsmasq, or of the last one; 0 for none. Its children have it, and nobody can enter
    it. Rejected: their name, which any process of that account can take, and then never tell its command line."""
    session = 0
    with suppress(OSError, ValueError):
        if _running(directory) is None:
            return _noted(directory / _SESSION)
        session = os.getsid(_noted(directory / _LINK))
        (directory / _SESSION).write_text(str(session))
    return session


def _all(session: int) -> list[int]:
    """The processes of a session. Blocks."""
    found = []
    for pid in process.pids():
        with suppress(OSError):
            if os.getsid(pid) == session:
                found.append(pid)
    return found


async def _end(found: process.Process | None) -> None:
    if found is not None:
        found.signal(signal.SIGKILL)
        await found.wait()


async def wait_end(directory: Path) -> None:
    """Returns when a network's dnsmasq has ended; at once when none runs."""
    if (found := _open(directory)) is not None:
        await found.wait()


def runs(directory: Path) -> bool:
    """Whether a network's dnsmasq runs."""
    return _running(directory) is not None


def command_line(network: str, directory: Path, config: Mapping[str, str]) -> list[str]:
    """The words that start a network's dnsmasq.

    It does not ask a new address first whether it is in use (nor does LXD's): that takes three seconds of each first
    lease, in which nobody else gets one."""
    user = next(iter(_users()), "root")
    return [
        "dnsmasq", "--strict-order", "--bind-interfaces", f"--pid-file={directory / _PID_FILE}",
        "--except-interface=lo", "--no-ping", f"--interface={network}", "--quiet-dhcp", "--quiet-dhcp6", "--quiet-ra",
        *_ipv4(directory, config), *_ipv6(network, directory, config), *_dns(config),
        f"--conf-file={directory / 'dnsmasq.raw'}", "-u", user,
    ]  # fmt: skip


def _ipv4(directory: Path, config: Mapping[str, str]) -> Iterator[str]:
    if not is_set(config, "ipv4.address"):
        return
    interface = ipaddress.ip_interface(config["ipv4.address"])
    yield f"--listen-address={interface.ip}"
    if is_false(config.get("ipv4.dhcp")):
        return
    yield from _leasing(directory)
    if gateway := config.get("ipv4.dhcp.gateway"):
        yield f"--dhcp-option=3,{gateway}"
    expiry = NETWORK.value(config, "ipv4.dhcp.expiry")
    for first, last in ranges(config.get("ipv4.dhcp.ranges", ""), interface):
        yield from ("--dhcp-range", f"{first},{last},{expiry}")


def _ipv6(network: str, directory: Path, config: Mapping[str, str]) -> Iterator[str]:
    if not is_set(config, "ipv6.address"):
        return
    interface = ipaddress.ip_interface(config["ipv6.address"])
    yield f"--listen-address={interface.ip}"
    yield "--enable-ra"
    if is_false(config.get("ipv6.dhcp")) or is_false(config.get("ipv6.firewall")):
        yield from ("--dhcp-range", f"::,constructor:{network},ra-only")
        return
    if not is_set(config, "ipv4.address") or is_false(config.get("ipv4.dhcp")):
        yield from _leasing(directory)
    if not is_true(config.get("ipv6.dhcp.stateful")):
        yield from ("--dhcp-range", f"::,constructor:{network},ra-stateless,ra-names")
        return
    expiry = NETWORK.value(config, "ipv6.dhcp.expiry")
    for first, last in ranges(config.get("ipv6.dhcp.ranges", ""), interface):
        yield from ("--dhcp-range", f"{first},{last},{interface.network.prefixlen},{expiry}")


def _leasing(directory: Path) -> tuple[str, ...]:
    """What DHCP of either version needs once."""
    return (
        "--dhcp-no-override",
        "--dhcp-authoritative",
        f"--dhcp-leasefile={directory / 'dnsmasq.leases'}",
        f"--dhcp-hostsfile={directory / 'dnsmasq.hosts'}",
    )


def _dns(config: Mapping[str, str]) -> tuple[str, ...]:
    if config.get("dns.mode") == "none":
        return ()
    domain = NETWORK.value(config, "dns.domain")
    return ("-s", domain, "-S", f"/{domain}/")


def _users() -> dict[str, int]:
    """Those of the accounts for a dnsmasq that this host has, the best first, with their ids."""
    found = {}
    for name in _USERS:
        with suppress(KeyError):
            found[name] = pwd.getpwnam(name).pw_uid
    return found


def write_hosts(directory: Path, config: Mapping[str, str], hosts: Iterable[Host]) -> None:
    """Makes the static leases those of `hosts` and has a running dnsmasq read them."""
    folder = directory / "dnsmasq.hosts"
    wanted = host_files(config, hosts)
    present = {path.name: path.read_text() for path in folder.iterdir()}
    if wanted == present:
        return
    for name in present.keys() - wanted.keys():
        (folder / name).unlink()
    for name, line in wanted.items():
        if present.get(name) != line:
            (folder / name).write_text(line)
            (folder / name).chmod(0o644)
    if (found := _open(directory)) is not None:
        found.signal(signal.SIGHUP)


def host_files(config: Mapping[str, str], hosts: Iterable[Host]) -> dict[str, str]:
    """Return the static leases by file name: one file per container, one line per NIC.

    No two `hosts` may share an address. A NIC with neither an address nor a DNS name needs no line."""
    named = NETWORK.value(config, "dns.mode") == "managed"
    files: dict[str, str] = {}
    for host in hosts:
        words = [host.ipv4] if host.ipv4 else []
        words += [f"[{host.ipv6}]"] if host.ipv6 else []
        words += [host.name] if named else []
        if words:
            files[host.name] = files.get(host.name, "") + ",".join([host.hwaddr, *words]) + "\n"
    return files


def _noted(pid_file: Path) -> int:
    """The number in a pid file. OSError, ValueError. Whoever reaches it as dnsmasq's account chooses its size, and
    by a lease how long it takes to open."""
    file = os.open(pid_file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        return int(os.read(file, _DIGITS))
    finally:
        os.close(file)


def _running(directory: Path, pid: int = 0) -> list[str] | None:
    """The command line of a network's dnsmasq, or None. It is told from another process that got its number by its
    user, and by the name of the pid file, which is in that command line. `pid`: another than the noted one."""
    try:
        found = process.words(pid or _noted(directory / _LINK), "cmdline", [0, *_users().values()])
    except (OSError, ValueError):
        return None
    command = [os.fsdecode(word) for word in found[:-1]]
    return command if any(f"--pid-file={directory / name}" in command for name in (_PID_FILE, _LINK)) else None


def _open(directory: Path, pid: int = 0) -> process.Process | None:
    """A network's dnsmasq that lives, or None. `pid`: as for `_running`."""
    try:
        found = process.Process.open(pid or _noted(directory / _LINK))
    except (OSError, ValueError):
        return None
    # Looked at only now, when the number can no longer pass to another process unseen.
    return found if found and _running(directory, pid) and found.alive else None
