"""Run one dnsmasq per managed network as its DHCP and DNS server. The process outlives the daemon."""

import hashlib
import ipaddress
import os
import pwd
import signal
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.config import is_false, is_true, split_list
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux import process
from lxdnode.drivers.network.addresses import ranges
from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import NETWORK, is_set

_USERS = ("lxd", "nobody")
_LINK, _PID_FILE = "dnsmasq.pid", "private/dnsmasq.pid"
"""dnsmasq chowns its PID file to an unprivileged user that other processes may share. The file is therefore in a
root-only directory, with a symlink at the usual path.
"""
_SESSION = "private/dnsmasq.session"
_REMOTE_NAMES = "dnsmasq.remote"
"""Hosts file with the containers that other members have on a fan network."""
_ALIASES = "dnsmasq.aliases"
"""Directory with the files `hosts` and `servers`, which have the DNS aliases of NICs."""
_MAX_PID_DIGITS = 8
"""Maximum digits to read: enough for any PID, and too few to overflow a system call argument."""
_ACL_VERSION, _OWNER, _USER, _GROUP, _MASK, _OTHERS = 2, 0x1, 0x2, 0x4, 0x10, 0x20


@dataclass(frozen=True)
class StaticLease:
    """A static lease for one NIC of a container. `name` is published only if DNS is managed."""

    name: str
    hwaddr: str
    ipv4: str = ""
    ipv6: str = ""


def is_needed(config: Mapping[str, str]) -> bool:
    """Return whether a network needs a dnsmasq, which it does if it has an IP address."""
    return is_set(config, "ipv4.address") or is_set(config, "ipv6.address")


async def ensure(network: str, directory: Path, config: Mapping[str, str]) -> None:
    """Start or restart a network's dnsmasq, unless it is already running with this configuration.

    Args:
        directory: The network's directory, `networks/NAME` under the state directory.

    Raises:
        DriverError: dnsmasq is missing or failed to start, for example because the address is in use.
    """
    create_hosts_directory(directory / "dnsmasq.hosts")
    create_alias_files(directory)
    await ensure_command(network, directory, command_line(network, directory, config), config.get("raw.dnsmasq", ""))


async def ensure_command(
    network: str, directory: Path, command: list[str], raw_config: str = "", prefix: Sequence[str] = ()
) -> None:
    """Like `ensure`, for a command line from `with_options`. `prefix` is a command that executes it."""
    raw = directory / "dnsmasq.raw"
    wanted_raw = raw_config + "\n"
    make_root_only(raw)
    if any(arg.startswith("--dhcp-leasefile=") for arg in command):
        make_root_only(directory / "dnsmasq.leases")
    if _running_command(directory) == command and raw.exists() and raw.read_text() == wanted_raw:
        if not (directory / _SESSION).exists():  # The daemon died right after starting it.
            _record_session(directory)
        return
    await stop(directory)
    raw.write_text(wanted_raw)
    _hide_pid_file(directory)
    try:
        await run(*prefix, *command, is_service=True, name=f"dnsmasq for network {network}")
    except DriverError as error:
        if "is not installed" in str(error):
            raise DriverError("dnsmasq is required for LXD managed bridges. Install the package dnsmasq-base") from None
        if "bad command line options" in str(error) or f" of {raw}" in str(error):
            raise InvalidSetting(str(error)) from None
        raise
    _record_session(directory)


def make_root_only(file: Path) -> None:
    """Create a network's file if necessary and make it root-only. dnsmasq opens its files before dropping privileges.

    Any user who can read the file could keep it locked by stalling a read on a page fault.
    """
    with suppress(OSError):  # The disk may be full.
        file.touch(mode=0o600)
        file.chmod(0o600)


def create_hosts_directory(directory: Path) -> None:
    """Create the static lease directory, with an ACL that admits only root and the dnsmasq user.

    Anyone who can list the directory could keep it locked and block the daemon. The dnsmasq user must not own it,
    because it could plant symlinks, and dnsmasq's group may include real users.
    """
    directory.mkdir(mode=0o755, exist_ok=True)
    user = next(iter(_users().values()), 0)
    entries = ((_OWNER, 7, 0), (_USER, 5, user), (_GROUP, 0, 0), (_MASK, 5, 0), (_OTHERS, 0, 0))
    acl = struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(directory, "system.posix_acl_access", acl)
    except OSError:  # The file system has no ACL support.
        with suppress(OSError):
            directory.chmod(0o755)


def _hide_pid_file(directory: Path) -> None:
    (directory / _PID_FILE).parent.mkdir(mode=0o700, exist_ok=True)
    if not (directory / _LINK).is_symlink():
        (directory / _LINK).unlink(missing_ok=True)
        (directory / _LINK).symlink_to(_PID_FILE)


async def stop(directory: Path) -> None:
    """Kill a network's dnsmasq and its children, if any are running, and wait for them to exit.

    Children, even of a dead dnsmasq, can serve a container's connection for minutes while holding the sockets that the
    next dnsmasq needs.
    """
    session = _record_session(directory)
    await _kill(_open(directory))
    if session:
        for pid in await trio.to_thread.run_sync(_session_pids, session):
            await _kill(_open(directory, pid))


def _record_session(directory: Path) -> int:
    """Record and return the session ID of a network's running or most recent dnsmasq, or 0 if there is none.

    The session identifies its children, and no other process can join it. Matching by name is unsafe: any process of
    the same user could take the name and block reads of its command line.
    """
    session = 0
    with suppress(OSError, ValueError):
        if _running_command(directory) is None:
            return _read_pid(directory / _SESSION)
        session = os.getsid(_read_pid(directory / _LINK))
        (directory / _SESSION).write_text(str(session))
    return session


def _session_pids(session: int) -> list[int]:
    """Return the PIDs of all processes in a session. Blocks."""
    pids = []
    for pid in process.pids():
        with suppress(OSError):
            if os.getsid(pid) == session:
                pids.append(pid)
    return pids


async def _kill(proc: process.Process | None) -> None:
    if proc is not None:
        proc.signal(signal.SIGKILL)
        await proc.wait()


async def wait_for_exit(directory: Path) -> None:
    """Wait until a network's dnsmasq exits. Returns immediately if it is not running."""
    if (proc := _open(directory)) is not None:
        await proc.wait()


def is_running(directory: Path) -> bool:
    """Return whether a network's dnsmasq is running."""
    return _running_command(directory) is not None


def pid_of(directory: Path) -> int:
    """Return the PID of a network's dnsmasq, or 0 if it is not running."""
    proc = _open(directory)
    return proc.pid if proc else 0


def reload(directory: Path) -> None:
    """Make a network's dnsmasq reread its names and static leases, if it is running."""
    if (proc := _open(directory)) is not None:
        proc.signal(signal.SIGHUP)


def command_line(network: str, directory: Path, config: Mapping[str, str]) -> list[str]:
    """Return the command line that starts a network's dnsmasq.

    As in LXD, `--no-ping` is used. Probing an address would delay each first lease by three seconds and block other
    clients meanwhile.
    """
    options = [
        "--no-ping", f"--interface={network}", "--quiet-dhcp", "--quiet-dhcp6", "--quiet-ra",
        *_ipv4(directory, config), *_ipv6(network, directory, config), *dns_options(network, directory, config),
    ]  # fmt: skip
    return with_options(directory, options)


def with_options(directory: Path, options: Iterable[str]) -> list[str]:
    """Return the command line of an unprivileged dnsmasq that has its files in `directory`."""
    return [
        "dnsmasq", "--strict-order", "--bind-interfaces", f"--pid-file={directory / _PID_FILE}",
        "--except-interface=lo", *options, f"--conf-file={directory / 'dnsmasq.raw'}",
        "-u", next(iter(_users()), "root"),
    ]  # fmt: skip


def _ipv4(directory: Path, config: Mapping[str, str]) -> Iterator[str]:
    if not is_set(config, "ipv4.address"):
        return
    interface = ipaddress.ip_interface(config["ipv4.address"])
    yield f"--listen-address={interface.ip}"
    if is_false(config.get("ipv4.dhcp")):
        return
    yield from dhcp_options(directory)
    if gateway := config.get("ipv4.dhcp.gateway"):
        yield f"--dhcp-option=3,{gateway}"
    yield from resolver_options(config, 4)
    expiry = NETWORK.value(config, "ipv4.dhcp.expiry")
    for first, last in ranges(config.get("ipv4.dhcp.ranges", ""), interface):
        yield from ("--dhcp-range", f"{first},{last},{expiry}")


def resolver_options(config: Mapping[str, str], version: int) -> Iterator[str]:
    """Yield the options that announce `dns.nameservers` and `dns.search` to the clients of one IP version."""
    yield from _nameservers(config, version)
    if search := split_list(config.get("dns.search", "")):
        option = "--dhcp-option-force=option" if version == 4 else "--dhcp-option=option6"
        yield f"{option}:domain-search,{','.join(search)}"


def _nameservers(config: Mapping[str, str], version: int) -> Iterator[str]:
    """Yield the option for `dns.nameservers`. If it has no server of this IP version, none is announced."""
    if servers := [
        ipaddress.ip_address(server.partition("%")[0]) for server in split_list(config.get("dns.nameservers", ""))
    ]:
        values = [str(server) if version == 4 else f"[{server}]" for server in servers if server.version == version]
        yield ",".join([f"--dhcp-option={'option' if version == 4 else 'option6'}:dns-server", *values])


def _ipv6(network: str, directory: Path, config: Mapping[str, str]) -> Iterator[str]:
    if not is_set(config, "ipv6.address"):
        return
    interface = ipaddress.ip_interface(config["ipv6.address"])
    yield f"--listen-address={interface.ip}"
    yield "--enable-ra"
    yield from resolver_options(config, 6)
    if is_false(config.get("ipv6.dhcp")) or is_false(config.get("ipv6.firewall")):
        yield from ("--dhcp-range", f"::,constructor:{network},ra-only")
        return
    if not is_set(config, "ipv4.address") or is_false(config.get("ipv4.dhcp")):
        yield from dhcp_options(directory)
    if not is_true(config.get("ipv6.dhcp.stateful")):
        yield from ("--dhcp-range", f"::,constructor:{network},ra-stateless,ra-names")
        return
    expiry = NETWORK.value(config, "ipv6.dhcp.expiry")
    for first, last in ranges(config.get("ipv6.dhcp.ranges", ""), interface):
        yield from ("--dhcp-range", f"{first},{last},{interface.network.prefixlen},{expiry}")


def dhcp_options(directory: Path) -> tuple[str, ...]:
    """Return the dnsmasq options that DHCPv4 and DHCPv6 share."""
    return (
        "--dhcp-no-override",
        "--dhcp-authoritative",
        f"--dhcp-leasefile={directory / 'dnsmasq.leases'}",
        f"--dhcp-hostsdir={directory / 'dnsmasq.hosts'}",
    )


def dns_options(network: str, directory: Path, config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the options that make dnsmasq answer for the domain of the bridge `network`."""
    if config.get("dns.mode") == "none":
        return ()
    domain = NETWORK.value(config, "dns.domain")
    remote = [f"--addn-hosts={directory / _REMOTE_NAMES}"] if is_fan(config) else []
    aliases = (f"--addn-hosts={directory / _ALIASES / 'hosts'}", f"--servers-file={directory / _ALIASES / 'servers'}")
    return ("-s", domain, "-S", f"/{domain}/", *remote, *aliases, f"--interface-name=_gateway.{domain},{network}")


def create_alias_files(directory: Path) -> None:
    """Create the files of `write_aliases` if they are missing, which dnsmasq would log at every reload."""
    with suppress(OSError):  # The disk may be full.
        create_hosts_directory(directory / _ALIASES)
        for path in (directory / _ALIASES / "hosts", directory / _ALIASES / "servers"):
            if not path.exists():
                path.touch()
                path.chmod(0o644)


def write_aliases(directory: Path, hosts: Iterable[str], servers: Iterable[str]) -> None:
    """Replace the lines of the hosts and servers files for aliases, and make a running dnsmasq reload them. Blocks."""
    for name, lines in (("servers", set(servers)), ("hosts", set(hosts))):
        if lines and not (directory / _ALIASES).exists():
            create_alias_files(directory)
        if replace_lines(directory / _ALIASES / name, lines) != lines:
            reload(directory)


def replace_lines(path: Path, lines: set[str]) -> set[str]:
    """Replace a file atomically if its lines differ, and return the lines that it had. Blocks."""
    before = set(path.read_text().splitlines()) if path.exists() else set()
    if before != lines:
        temporary = path.with_name(".new")  # dnsmasq ignores hidden files.
        temporary.write_text("".join(f"{line}\n" for line in sorted(lines)))
        temporary.chmod(0o644)
        temporary.replace(path)
    return before


def _users() -> dict[str, int]:
    """Return the existing users that dnsmasq may run as, with their UIDs, in order of preference."""
    users = {}
    for name in _USERS:
        with suppress(KeyError):
            users[name] = pwd.getpwnam(name).pw_uid
    return users


def write_hosts(
    directory: Path, config: Mapping[str, str], hosts: Iterable[StaticLease], before: Iterable[StaticLease] | None
) -> None:
    """Replace some or all of a network's static leases with `hosts`. Blocks.

    A running dnsmasq adds the new leases by itself, but keeps the replaced ones until `reload`, which reads all files.

    Args:
        before: The leases to replace, with all those of the same names. None replaces everything.
    """
    subdirectory = directory / "dnsmasq.hosts"
    wanted = host_files(config, hosts)
    if before is None:
        present = {path.name: path.read_text() for path in subdirectory.iterdir()}
    else:
        present = host_files(config, before)
    for name in present.keys() - wanted.keys():
        (subdirectory / name).unlink(missing_ok=True)
    for name, lines in wanted.items():
        if present.get(name) != lines:
            replace_lines(subdirectory / name, set(lines.splitlines()))


def dns_label(name: str) -> str:
    """Return the DNS label for a container's qualified name, `PROJECT_NAME`.

    dnsmasq would cut the name at a dot, so that a project could take another's names. Dots therefore become
    underscores, which neither part contains. A name that is too long ends with a hash, to stay unique.
    """
    label = name.replace(".", "_")
    return label if len(label) <= 63 else f"{label[:46]}_{hashlib.sha256(name.encode()).hexdigest()[:16]}"


def write_remote_names(directory: Path, config: Mapping[str, str], names: Iterable[tuple[str, str]]) -> None:
    """Replace the (address, host name) pairs of other members' containers, and make a running dnsmasq reload them.

    Only fully qualified names are written. dnsmasq would take the address of a short name for a static lease, and give
    a container that has just arrived the address that it had on its previous member.
    """
    domain, path = NETWORK.value(config, "dns.domain"), directory / _REMOTE_NAMES
    wanted = "".join(f"{address} {name}.{domain}\n" for address, name in sorted(names))
    if path.exists() and path.read_text() == wanted:
        return
    temporary = path.with_suffix(".new")
    temporary.write_text(wanted)
    temporary.chmod(0o644)
    temporary.replace(path)
    reload(directory)


def host_files(config: Mapping[str, str], hosts: Iterable[StaticLease]) -> dict[str, str]:
    """Return the static leases by file name: one file per container, one line per NIC.

    No two `hosts` may share an address. A NIC with neither an address nor a DNS name needs no line."""
    named = NETWORK.value(config, "dns.mode") == "managed"
    files: dict[str, str] = {}
    for host in hosts:
        fields = [host.ipv4] if host.ipv4 else []
        fields += [f"[{host.ipv6}]"] if host.ipv6 else []
        fields += [dns_label(host.name)] if named else []
        if fields:
            files[host.name] = files.get(host.name, "") + ",".join([host.hwaddr, *fields]) + "\n"
    return files


def _read_pid(pid_file: Path) -> int:
    """Read the number in a PID file.

    The read is bounded and non-blocking, because the dnsmasq user could enlarge the file or hold a lease on it.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file does not contain a number.
    """
    file = os.open(pid_file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        return int(os.read(file, _MAX_PID_DIGITS))
    finally:
        os.close(file)


def _running_command(directory: Path, pid: int = 0) -> list[str] | None:
    """Return the command line of a network's dnsmasq, or None if it is not running.

    PID reuse is detected by checking the process's user and its `--pid-file` option.

    Args:
        pid: Process to check instead of the one in the PID file.
    """
    try:
        cmdline = process.read_strings(pid or _read_pid(directory / _LINK), "cmdline", [0, *_users().values()])
    except (OSError, ValueError):
        return None
    command = [os.fsdecode(arg) for arg in cmdline[:-1]]
    return command if f"--pid-file={directory / _PID_FILE}" in command else None


def _open(directory: Path, pid: int = 0) -> process.Process | None:
    """Return a network's running dnsmasq process, or None. `pid` overrides the PID file."""
    try:
        proc = process.Process.open(pid or _read_pid(directory / _LINK))
    except (OSError, ValueError):
        return None
    # Check after opening the pidfd, so that PID reuse cannot go unnoticed.
    return proc if proc and _running_command(directory, pid) and proc.alive else None
