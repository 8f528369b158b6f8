"""Generate a container's LXC configuration file from already resolved values.

The workarounds for liblxc 5 are here too: explicit cgroup names, limits by cgroup version, and the stop hook.
"""

import os
import shlex
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface
from pathlib import Path

from lxdnode.drivers.console_log import APPLICATION_LOG_SIZE
from lxdnode.drivers.device_parts import PHYSICAL_NIC_KIND, Access, Mount, Nic, Part
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.cgroup import Layout, Setting
from lxdnode.drivers.linux.idmap import IdMap, of_process

HOST_MOUNTS = (
    "/dev/fuse",
    "/dev/net/tun",
    "/proc/sys/fs/binfmt_misc",
    "/sys/firmware/efi/efivars",
    "/sys/fs/pstore",
    "/sys/kernel/debug",
    "/sys/kernel/security",
)
"""Host paths that are mounted into every container if they exist, as in LXD."""
_MASKED_MOUNTS = ("/sys/fs/fuse/connections", "/sys/kernel/config")
"""Paths that get an empty tmpfs, because systemd boots `degraded` without a mount there. LXD mounts the host's.

With the first, containers that share UIDs could abort each other's FUSE mounts. The second can hold iSCSI passwords.
"""
_PRIVILEGED_DROPS = "sys_time sys_module sys_rawio"
_POLICY_DROPS = "mac_admin mac_override"
"""Capabilities that are also dropped unless the container has its own AppArmor namespace."""
_DEFAULT_DEVICE_RULES = (
    "c *:* m",
    "b *:* m",
    *(f"c {numbers} rwm" for numbers in ("1:3", "1:5", "1:7", "1:8", "1:9", "5:0", "5:2", "136:*", "10:229")),
    "c 10:200 rwm",
)
"""Default device cgroup rules: allow any mknod, and access to null, zero, full, random, urandom, tty, ptmx, pts,
fuse and tun. Without them, a node shipped in an image would give access to that host device.
"""
_HOST_CONSOLE_RULE = "c 5:1 rwm"
"""Only for privileged containers. A container's own console is a pseudoterminal, whereas a node with these numbers
opens the host's. A container that intercepts mknod can create one, and pass it to any other.
"""

_START_BARRIER = (
    '3<>{guarded} 4<{guarded} 3<&-; echo "$LXC_PID" 1<>{made} && read -r port <&4 && test "$port" = {port} #'
)
"""Start barrier that LXC runs after creating a veth pair, before any container code. It writes init's PID to one FIFO
and fails unless the other returns the name of the host end. Both are first opened read-write, so that nothing blocks if
the daemon is gone. LXC prepends `exec` and appends arguments, so only one shell is needed.
"""

_RETURN_HOOK = (
    f'for note in "$0"/{PHYSICAL_NIC_KIND}.*; do test -e "$note" && '
    'exec env PYTHONPATH="$2" "$1" -P -m lxdnode.drivers.devices.nic.physical "$0" "$LXC_NET_NS"; done; true'
)
"""Stop hook that returns physical NICs to the host while liblxc still holds the network namespace."""

_OOM_HOOK = (
    'group=; while IFS=: read -r id names path; do case ",$names," in *",$4,"*) group=$3${path%/*}/$5;; esac; '
    'done < "/proc/$PPID/cgroup"; '
    'for file in "$group/memory.events" "$group/memory.oom_control" "$group/init.scope/memory.oom_control"; do '
    'test -e "$file" && while read -r key count; do test "$key" = oom_kill && test "$count" != 0 && echo > "$6"; '
    'done < "$file"; done; '
)
"""First part of the stop hook, which creates the `oom_marker` if the OOM killer has acted in the container.

The daemon would come too late: liblxc removes the cgroup next. That is beside the monitor's. cgroup v1 counts a kill
only in the victim's own cgroup, and systemd moves itself to `init.scope`.
"""

_STOP_HOOK = (
    'read -r init rest < "/proc/$PPID/task/$PPID/children"; read -r stat < "/proc/$init/stat"; '
    'test "${stat##* }" != 1 || LXC_TARGET=reboot; '
    'echo "$LXC_TARGET ${LXD_NODE_WAIT_STATUS:-${stat##* }}" > "$0"; test "$LXC_TARGET" != reboot'
)
"""Post-stop hook that records whether the container stopped or asked for a reboot, and the wait status of init.

It fails on a reboot, so that liblxc exits and the daemon starts the container with its current configuration.

After a CRIU restore, liblxc always reports a stop, but it has not reaped init yet. The last field of the zombie's
/proc/PID/stat is then 1 (SIGHUP) for a reboot, see reboot(2). The hook is inline shell, which starts fastest.
"""

_STATUS_HOOK = 'echo "$LXD_NODE_WAIT_STATUS" > "$0"; true'
"""Post-stop hook that saves how init has ended, which `interposer.c` provides."""

_LINE_TERMINATORS = "\n\r\0"
"""Characters that end a configuration line for liblxc. NUL ends the entire file."""

_MAX_CGROUPS = 4096
"""Maximum cgroups per container, out of the host's 65,535. cgroup v1 has no such setting."""
PAYLOAD_PREFIX = "lxd-node.payload."
"""Name prefix of containers' cgroups."""
PIVOT = "lxd-node.pivot"
"""The cgroup to which an exiting monitor moves, so that it can remove its own. It is shared and never removed, because
one per container would cost each stop the creation and removal of two cgroups in every hierarchy.
"""


def has_device_rules(layout: Layout) -> bool:
    """Return whether device cgroup rules can be set on this host.

    A daemon in a user namespace cannot set any. Its containers inherit the rules of the enclosing container.
    """
    has_controller = not layout.hierarchies or layout.version("devices") is not None
    return has_controller and not of_process(os.getpid())


def device_rules(configuration: "Configuration") -> Iterable[str]:
    """Return all device cgroup rules of a container: the defaults and those of its devices."""
    defaults = _DEFAULT_DEVICE_RULES if configuration.idmap else (*_DEFAULT_DEVICE_RULES, _HOST_CONSOLE_RULE)
    return (*defaults, *(part.rule for part in configuration.parts if isinstance(part, Access)))


def is_default_rule(rule: str) -> bool:
    """Return whether a device cgroup rule such as `c 1:5 rwm` is already covered by every container's defaults."""
    kind, numbers, _ = rule.split()
    wildcard = f"{kind} {numbers.partition(':')[0]}:* rwm"
    return f"{kind} {numbers} rwm" in _DEFAULT_DEVICE_RULES or wildcard in _DEFAULT_DEVICE_RULES


@dataclass(frozen=True)
class Application:
    """The command line of an application container's init, and the file that gets its wait status.

    Attributes:
        no_new_privileges: Whether init and all commands get PR_SET_NO_NEW_PRIVS.
    """

    init: str
    wait_status: Path
    no_new_privileges: bool = False


@dataclass(frozen=True)
class Configuration:
    """Everything needed to start a container.

    Attributes:
        group: Base name of the cgroups, unique on this host.
        lxc_log: Log file of liblxc.
        console: Console log file.
        stopped: File in which the post-stop hook records a stop or reboot.
        stage: Directory for the staging mount.
        hostname: Initial host name, or "" for `name`.
        idmap: ID map. Empty for a privileged container.
        idmapped: Whether the root file system is unshifted on disk and uses an ID-mapped mount.
        seccomp_proxy: Socket of the process that answers intercepted system calls.
        rootfs_devices: Whether device nodes on the root file system can be opened, as far as the cgroup rules allow.
        apparmor: AppArmor label, or "" without AppArmor.
        own_policy: Whether the container may load its own AppArmor profiles.
        permit: File that must still exist when init is about to run, or the start fails.
        mount_hook: Program that modifies the root file system before the start.
        environment: Variables of init and the hooks. They are not in the file, which cannot hold every value exactly.
    """

    name: str
    rootfs: Path
    group: str
    lxc_log: Path
    console: Path
    stopped: Path
    stage: Path
    hostname: str = ""
    idmap: IdMap = ()
    idmapped: bool = False
    readonly: bool = False
    nesting: bool = False
    architecture: str = os.uname().machine
    seccomp: Path | None = None
    seccomp_proxy: Path | None = None
    rootfs_devices: bool = False
    apparmor: str = ""
    own_policy: bool = False
    permit: Path | None = None
    mount_hook: Path | None = None
    application: Application | None = None
    raw: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    kernel_limits: Mapping[str, str] = field(default_factory=dict)
    sysctls: Mapping[str, str] = field(default_factory=dict)
    limits: tuple[Setting, ...] = ()
    parts: tuple[Part, ...] = ()

    @property
    def barrier_fifos(self) -> tuple[Path, Path]:
        """Paths of the two FIFOs that pause a container start until the daemon has secured its veth pairs.

        liblxc's hook writes to the first and reads the daemon's reply from the second.
        """
        return self.stopped.with_name("made"), self.stopped.with_name("guarded")


def render(configuration: Configuration, layout: Layout) -> str:
    """Return the text of a container's LXC configuration file.

    Raises:
        DriverError: A value contains a line break.
    """
    lines = [
        *(_application(configuration.application) if configuration.application else []),
        *_base(configuration, layout),
        *([f"lxc.hook.start-host = test -e {configuration.permit}"] if configuration.permit else []),
        *([f"lxc.hook.mount = {configuration.mount_hook}"] if configuration.mount_hook else []),
        *_rootfs(configuration),
        *_security(configuration, layout),
        *(f"lxc.prlimit.{name} = {value}" for name, value in configuration.kernel_limits.items()),
        *(f"lxc.sysctl.{name} = {value}" for name, value in configuration.sysctls.items()),
        *_limits(configuration.limits, layout),
        *_nics((part for part in configuration.parts if isinstance(part, Nic)), configuration.barrier_fifos),
        *_mounts(part for part in configuration.parts if isinstance(part, Mount)),
    ]
    for line in lines:
        if any(end in line for end in _LINE_TERMINATORS):
            raise DriverError(f"LXC configuration values cannot contain line breaks: {line!r}")
    return "\n".join([*lines, *configuration.raw.splitlines()]) + "\n"


def _base(configuration: Configuration, layout: Layout) -> Iterable[str]:
    container, monitor = cgroup_names(configuration.group)
    yield f"lxc.log.file = {configuration.lxc_log}"
    yield "lxc.log.level = warn"
    yield f"lxc.uts.name = {configuration.hostname or configuration.name}"
    yield f"lxc.arch = {configuration.architecture}"
    yield "lxc.autodev = 1"
    yield "lxc.tty.max = 0"
    yield "lxc.pty.max = 1024"
    yield f"lxc.console.logfile = {configuration.console}"
    # Use two rotating 128 KiB log files as the ring buffer. liblxc's own buffer is lost on stop, and the Python binding
    # cannot read it.
    yield f"lxc.console.size = {APPLICATION_LOG_SIZE if configuration.application else 'auto'}"
    yield "lxc.console.rotate = 1"
    # Use exact names, so that leftovers can be removed before a start. With a common prefix, liblxc adds a suffix
    # (NAME-1) after an aborted start.
    yield f"lxc.cgroup.dir.container = {container}"
    yield f"lxc.cgroup.dir.monitor = {monitor}"
    yield f"lxc.cgroup.dir.monitor.pivot = {PIVOT}"
    yield "lxc.hook.version = 1"
    paths = (configuration.stopped.parent, sys.executable, Path(__file__).parents[3])
    hierarchy = (layout.hierarchies["memory"], "memory") if "memory" in layout.hierarchies else (layout.unified, "")
    arguments = (*paths, *hierarchy, container, oom_marker(configuration.stopped))
    yield f"lxc.hook.stop = sh -c {shlex.quote(_OOM_HOOK + _RETURN_HOOK)} {shlex.join(map(str, arguments))}"
    yield f"lxc.hook.post-stop = sh -c {shlex.quote(_STOP_HOOK)} {shlex.quote(str(configuration.stopped))}"


def oom_marker(stopped: Path) -> Path:
    """Return the file that tells of an OOM kill in a stopped container, given its `Configuration.stopped`."""
    return stopped.with_name(f"{stopped.name}.oom")


def _application(application: Application) -> Iterable[str]:
    yield f"lxc.init.cmd = {application.init}"
    yield f"lxc.hook.post-stop = sh -c {shlex.quote(_STATUS_HOOK)} {shlex.quote(str(application.wait_status))}"
    yield "lxc.mount.entry = shm dev/shm tmpfs nosuid,nodev,create=dir 0 0"
    if application.no_new_privileges:
        yield "lxc.no_new_privs = 1"


def cgroup_names(group: str) -> tuple[str, str]:
    """Return the names of a container's payload and monitor cgroups. Neither may exist before a start."""
    return (PAYLOAD_PREFIX + group, f"lxd-node.monitor.{group}")


def _rootfs(configuration: Configuration) -> Iterable[str]:
    yield f"lxc.rootfs.path = dir:{configuration.rootfs}"
    if configuration.readonly:
        yield "lxc.rootfs.options = ro"
    yield from (f"lxc.idmap = {line}" for entry in configuration.idmap for line in entry.lxc())
    for path in HOST_MOUNTS:
        if Path(path).exists():
            kind = "dir" if Path(path).is_dir() else "file"
            yield f"lxc.mount.entry = {path} {path[1:]} none rbind,create={kind},optional 0 0"
    for path in _MASKED_MOUNTS:
        if Path(path).exists():
            yield f"lxc.mount.entry = none {path[1:]} tmpfs ro,optional 0 0"


def _security(configuration: Configuration, layout: Layout) -> Iterable[str]:
    if configuration.apparmor:
        yield f"lxc.apparmor.profile = {configuration.apparmor}"
    groups = "cgroup:rw:force" if configuration.nesting else "cgroup:mixed"
    if configuration.idmap:
        yield f"lxc.mount.auto = proc:rw sys:rw {groups}"
    else:
        yield f"lxc.mount.auto = proc:mixed sys:mixed {groups}"
        yield f"lxc.cap.drop = {_PRIVILEGED_DROPS}"
        if not configuration.own_policy:
            yield f"lxc.cap.drop = {_POLICY_DROPS}"
    if has_device_rules(layout):
        prefix = "lxc.cgroup" if layout.version("devices") == 1 else "lxc.cgroup2"
        yield f"{prefix}.devices.deny = a"
        yield from (f"{prefix}.devices.allow = {rule}" for rule in device_rules(configuration))
    if configuration.nesting:
        yield "lxc.mount.entry = proc dev/.lxc/proc proc create=dir,optional 0 0"
        yield "lxc.mount.entry = sys dev/.lxc/sys sysfs create=dir,optional 0 0"
    if configuration.seccomp:
        yield f"lxc.seccomp.profile = {configuration.seccomp}"
        # Otherwise no filter is applied if the daemon itself has one, as in a container.
        yield "lxc.seccomp.allow_nesting = 1"
    if configuration.seccomp_proxy:
        yield f"lxc.seccomp.notify.proxy = unix:{configuration.seccomp_proxy}"


def _limits(limits: Iterable[Setting], layout: Layout) -> Iterable[str]:
    """Yield the `lxc.cgroup.*` or `lxc.cgroup2.*` configuration lines for a container's resource limits.

    Each line uses its controller's cgroup version, because liblxc silently ignores the other version's keys.
    """
    for setting in limits:
        version = layout.version(setting.controller)
        if version:
            yield f"lxc.cgroup{'' if version == 1 else '2'}.{setting.file} = {setting.value}"
    if not layout.hierarchies:
        yield f"lxc.cgroup2.cgroup.max.descendants = {_MAX_CGROUPS}"


def _nics(nics: Iterable[Nic], gate: Iterable[Path]) -> Iterable[str]:
    created_fifo, guarded = (shlex.quote(str(pipe)) for pipe in gate)
    number = -1
    for number, nic in enumerate(nics):
        values = {
            "type": "veth" if nic.starts_as_pair else nic.type,
            "flags": "up",
            "link": "" if nic.on_switch or nic.token else nic.link,
            "name": nic.name,
            "hwaddr": nic.hwaddr,
            "mtu": nic.mtu,
        }
        if nic.starts_as_pair:
            values["veth.pair"] = nic.host_name
            values["script.up"] = _START_BARRIER.format(
                made=created_fifo, guarded=guarded, port=shlex.quote(nic.host_name)
            )
        elif nic.type == "macvlan":
            values["macvlan.mode"] = "bridge"
        elif nic.type == "ipvlan":
            values |= {"ipvlan.mode": nic.mode, "ipvlan.isolation": "bridge"}
        settings = (*values.items(), *_nic_addresses(nic))
        yield from (f"lxc.net.{number}.{key} = {value}" for key, value in settings if value)
    if number < 0:
        yield "lxc.net.0.type = empty"


def _nic_addresses(nic: Nic) -> Iterable[tuple[str, str]]:
    for address in map(ip_interface, nic.addresses):
        # For a single address, liblxc would derive a broadcast address that belongs to a neighbour.
        broadcast = " 0.0.0.0" if address.version == 4 and address.network.num_addresses == 1 else ""
        yield f"ipv{address.version}.address", f"{address}{broadcast}"
    for gateway in map(ip_address, nic.gateways):
        yield f"ipv{gateway.version}.gateway", "dev" if gateway.is_unspecified else str(gateway)


def _mounts(mounts: Iterable[Mount]) -> Iterable[str]:
    for mount in sorted(mounts, key=_target):
        options = mount.options
        if "optional" not in options:
            options = (*options, f"create={'dir' if mount.source.is_dir() else 'file'}")
        source, target = (_escape(text) for text in (str(mount.source), _target(mount)))
        yield f"lxc.mount.entry = {source} {target} none {','.join(options)} 0 0"


def _target(mount: Mount) -> str:
    """Return a mount point relative to the container's root directory, without `..` components.

    liblxc follows `..` out of the root file system. A volume that is mounted there can cover the sources of later
    mounts with symlinks, and so bring any host directory into the container.
    """
    return os.path.normpath(f"/{mount.path}").lstrip("/") or "."


def _escape(text: str) -> str:
    """Escape a path for use in an fstab entry."""
    return "".join(f"\\{ord(c):03o}" if c in " \t\n\\" else c for c in text)
