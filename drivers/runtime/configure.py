"""Writes the LXC configuration of a container from plain values.

Owns every `lxc.*` word and the traps of liblxc 5 (group names, limits by the host's layout, the stop hook);
refuses to know profiles, keys and devices: who starts a container has worked them out."""

import os
import shlex
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.cgroup import Layout, Setting
from lxdnode.drivers.host.idmap import IdMap, of_process

HOST_MOUNTS = (
    "/dev/fuse",
    "/dev/net/tun",
    "/proc/sys/fs/binfmt_misc",
    "/sys/firmware/efi/efivars",
    "/sys/fs/pstore",
    "/sys/kernel/debug",
    "/sys/kernel/security",
)
"""Mounted into every container when the host has them (spec/config-keys.md 3, "Always mounted")."""
_CONNECTIONS = "/sys/fs/fuse/connections"
"""Whoever has mounted a file system by FUSE may end it there, and containers share their ids: each could end those of
the others. So it gets an empty place, as systemd wants something mounted."""
_PRIVILEGED_DROPS = "sys_time sys_module sys_rawio"
_POLICY_DROPS = "mac_admin mac_override"
"""Dropped as well unless AppArmor gives the container a policy of its own."""
_DEVICES = (
    "c *:* m",
    "b *:* m",
    *(f"c {numbers} rwm" for numbers in ("1:3", "1:5", "1:7", "1:8", "1:9", "5:0", "5:1", "5:2", "136:*", "10:229")),
    "c 10:200 rwm",
)
"""Any node may be made; null, zero, full, random, urandom, tty, console, ptmx, pts, fuse and tun may be used. Without
these rules a node that an image brings would be the host's device for whoever the node's mode lets in."""

_GATE = '3<>{guarded} 4<{guarded} 3<&-; echo "$LXC_PID" 1<>{made} && read -r port <&4 && test "$port" = {port} #'
"""What LXC runs when it has made a veth pair, before anything of the container runs: says init's pid in one pipe, and
fails unless the other brings the name of the host's end (devices/gate.py). Each is opened for both ways first, so that
nothing waits for a daemon that has gone. LXC puts `exec` before it and words of its own behind: it takes one shell."""

LENT = "lent"
"""The kind of the files beside `stopped` that note an interface of the host."""
_RETURN_HOOK = (
    f'for note in "$0"/{LENT}.*; do test -e "$note" && '
    'exec env PYTHONPATH="$2" "$1" -P -m lxdnode.drivers.devices.lending "$0" "$LXC_NET_NS"; done; true'
)
"""Takes such interfaces back while liblxc still holds the network of a container that has ended, or has not started."""

_STOP_HOOK = (
    'read -r init rest < "/proc/$PPID/task/$PPID/children"; read -r stat < "/proc/$init/stat"; '
    'test "${stat##* }" != 1 || LXC_TARGET=reboot; echo "$LXC_TARGET" > "$0"; test "$LXC_TARGET" != reboot'
)
"""Post-stop hook that records whether the container stopped or asked for a reboot.

It fails on a reboot, so that liblxc exits and the daemon starts the container with its current configuration.

After a CRIU restore, liblxc always reports a stop, but it has not reaped init yet. The last field of the zombie's
/proc/PID/stat is then 1 (SIGHUP) for a reboot, see reboot(2). The hook is inline shell, which starts fastest.
"""

_ENDS = "\n\r\0"
"""What ends a line of the configuration for liblxc, and the last one all of it."""

_MOST_GROUPS = 4096
"""How many control groups a container may make: the kernel has 65,535 for the host. Version 1 has no such limit."""
PAYLOAD = "lxd-node.payload."
"""How the names of the containers' control groups begin."""


class Own(msgspec.Struct, frozen=True):
    """An interface of the host as it was before a container got it."""

    hwaddr: str
    mtu: int
    is_up: bool


class Nic(msgspec.Struct, frozen=True, tag_field="part"):
    """An interface `name` of the container. veth: a pair, whose end `host_name` outside is joined to the bridge `link`
    unless that is "". macvlan: on top of the host's `link`. phys: the host's `link` itself, by its `token`
    (lending.py) or else its `identity` (returned.py), and as it was `before`. `on_switch`: `link` is a bridge of Open
    vSwitch, of which LXC is not told. `vlan`: the one of the bridge in which it is, 0 for none. `filtered`: it may send
    under its own address alone. `names`: the further ones that the host's `link` had, None where a former release has
    not noted them. `number`: the one that it had there, or 0. `settings`: what else it had (`netlink.settings`)."""

    name: str
    host_name: str
    link: str
    hwaddr: str
    mtu: str = ""
    type: Literal["veth", "macvlan", "phys"] = "veth"
    identity: str = ""
    before: Own | None = None
    on_switch: bool = False
    vlan: int = 0
    filtered: bool = False
    names: tuple[bytes, ...] | None = None
    number: int = 0
    token: str = ""
    settings: bytes = b""

    @property
    def starts_as_pair(self) -> bool:
        """Whether LXC makes a veth pair for it. In the place of an interface of the host it would bring back whatever
        has that one's number at the end: so it never learns of it, and `gate.py` exchanges the two."""
        return self.type == "veth" or bool(self.token)


class Mount(msgspec.Struct, frozen=True, tag_field="part"):
    """A mount of a host path; `path` is the container's; `options` such as `("bind", "ro")`. `owns_target`: the mount
    point goes with it. One that is `optional` makes none, and may fail. `locked`: a start mounts it
    read-only so that root inside cannot undo it, as is done with all that is plugged."""

    source: Path
    path: str
    options: tuple[str, ...] = ("bind",)
    owns_target: bool = False
    locked: bool = False


class Access(msgspec.Struct, frozen=True, tag_field="part"):
    """A rule of the control group for devices, such as `c 1:5 rwm`. `source`: a node of the host that comes and goes,
    for which alone the rule holds. `inode`: of that node, since another device may get its name and its numbers."""

    rule: str
    source: str = ""
    inode: int = 0


Part = Nic | Mount | Access
"""What a device is to a container that starts or runs."""


def has_device_rules(layout: Layout) -> bool:
    """Whether containers of this host get rules for devices. A daemon in a user namespace may set none: it and its
    containers are under those of the container in which it runs."""
    has_controller = not layout.hierarchies or layout.version("devices") is not None
    return has_controller and not of_process(os.getpid())


def device_rules(configuration: "Configuration") -> Iterable[str]:
    """What a container may do with device nodes."""
    return (*_DEVICES, *(part.rule for part in configuration.parts if isinstance(part, Access)))


def is_for_all(rule: str) -> bool:
    """Whether every container may use the node of a rule such as `c 1:5 rwm`, also without a device of its own."""
    kind, numbers, _ = rule.split()
    every = f"{kind} {numbers.partition(':')[0]}:* rwm"
    return f"{kind} {numbers} rwm" in _DEVICES or every in _DEVICES


@dataclass(frozen=True)
class Configuration:
    """All that a start needs. An empty `idmap` is a privileged container.

    `idmapped`: the root file system's owners are unshifted on disk and the kernel maps them. `group`: name of the
    control groups, unique on this host. `lxc_log`, `console`: files that liblxc writes. `stopped`: see `_STOP_HOOK`.
    `stage`: a directory for stage.py. `mount_hook`: a program that changes the root file system before the start.
    `apparmor`: the label of its processes, "" where there is no AppArmor; `own_policy`: it may load profiles."""

    name: str
    rootfs: Path
    group: str
    lxc_log: Path
    console: Path
    stopped: Path
    stage: Path
    idmap: IdMap = ()
    idmapped: bool = False
    readonly: bool = False
    nesting: bool = False
    architecture: str = os.uname().machine
    seccomp: Path | None = None
    apparmor: str = ""
    own_policy: bool = False
    mount_hook: Path | None = None
    raw: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    kernel_limits: Mapping[str, str] = field(default_factory=dict)
    sysctls: Mapping[str, str] = field(default_factory=dict)
    limits: tuple[Setting, ...] = ()
    parts: tuple[Part, ...] = ()

    @property
    def gate(self) -> tuple[Path, Path]:
        """The two pipes of `_GATE`."""
        return self.stopped.with_name("made"), self.stopped.with_name("guarded")


def render(configuration: Configuration, layout: Layout) -> str:
    """The text of the configuration file. DriverError for a line break in a value."""
    lines = [
        *_base(configuration),
        *([f"lxc.hook.mount = {configuration.mount_hook}"] if configuration.mount_hook else []),
        *_rootfs(configuration),
        *_security(configuration, layout),
        *(f"lxc.environment = {name}={value}" for name, value in configuration.environment.items()),
        *(f"lxc.prlimit.{name} = {value}" for name, value in configuration.kernel_limits.items()),
        *(f"lxc.sysctl.{name} = {value}" for name, value in configuration.sysctls.items()),
        *_limits(configuration.limits, layout),
        *_nics((part for part in configuration.parts if isinstance(part, Nic)), configuration.gate),
        *_mounts(part for part in configuration.parts if isinstance(part, Mount)),
    ]
    for line in lines:
        if any(end in line for end in _ENDS):
            raise DriverError(f"LXC takes no line break in a value: {line!r}")
    return "\n".join([*lines, *configuration.raw.splitlines()]) + "\n"


def _base(configuration: Configuration) -> Iterable[str]:
    container, monitor, pivot = group_names(configuration.group)
    yield f"lxc.log.file = {configuration.lxc_log}"
    yield "lxc.log.level = warn"
    yield f"lxc.uts.name = {configuration.name}"
    yield f"lxc.arch = {configuration.architecture}"
    yield "lxc.autodev = 1"
    yield "lxc.tty.max = 0"
    yield "lxc.pty.max = 1024"
    yield f"lxc.console.logfile = {configuration.console}"
    # The log itself is the ring: two files of 128 KiB that turn over. liblxc's own buffer goes with the container, and
    # the binding cannot read it.
    yield "lxc.console.size = auto"
    yield "lxc.console.rotate = 1"
    # Exact names, so that leftovers can be removed before a start; with a common prefix liblxc leaves a group
    # `lxc.pivot` at each stop, and counts up (NAME-1) after an aborted one.
    yield f"lxc.cgroup.dir.container = {container}"
    yield f"lxc.cgroup.dir.monitor = {monitor}"
    yield f"lxc.cgroup.dir.monitor.pivot = {pivot}"
    yield "lxc.hook.version = 1"
    places = (configuration.stopped.parent, sys.executable, Path(__file__).parents[3])
    yield f"lxc.hook.stop = sh -c {shlex.quote(_RETURN_HOOK)} {shlex.join(map(str, places))}"
    yield f"lxc.hook.post-stop = sh -c {shlex.quote(_STOP_HOOK)} {shlex.quote(str(configuration.stopped))}"


def group_names(group: str) -> tuple[str, str, str]:
    """The control groups of a container, of its monitor and for the monitor's end; none may exist at its start."""
    return (PAYLOAD + group, f"lxd-node.monitor.{group}", f"lxd-node.pivot.{group}")


def _rootfs(configuration: Configuration) -> Iterable[str]:
    yield f"lxc.rootfs.path = dir:{configuration.rootfs}"
    if configuration.readonly:
        yield "lxc.rootfs.options = ro"
    yield from (f"lxc.idmap = {line}" for entry in configuration.idmap for line in entry.lxc())
    for path in HOST_MOUNTS:
        if Path(path).exists():
            kind = "dir" if Path(path).is_dir() else "file"
            yield f"lxc.mount.entry = {path} {path[1:]} none rbind,create={kind},optional 0 0"
    if Path(_CONNECTIONS).exists():
        yield f"lxc.mount.entry = none {_CONNECTIONS[1:]} tmpfs ro,optional 0 0"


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
        yield "lxc.seccomp.allow_nesting = 1"  # Else it gets no filter when the daemon has one, as in a container.


def _limits(limits: Iterable[Setting], layout: Layout) -> Iterable[str]:
    """Only what this host's layout knows: keys of the other version are silently ignored by liblxc."""
    for setting in limits:
        version = layout.version(setting.controller)
        if version:
            yield f"lxc.cgroup{'' if version == 1 else '2'}.{setting.file} = {setting.value}"
    if not layout.hierarchies:
        yield f"lxc.cgroup2.cgroup.max.descendants = {_MOST_GROUPS}"


def _nics(nics: Iterable[Nic], gate: Iterable[Path]) -> Iterable[str]:
    made, guarded = (shlex.quote(str(pipe)) for pipe in gate)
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
            values["script.up"] = _GATE.format(made=made, guarded=guarded, port=shlex.quote(nic.host_name))
        elif nic.type == "macvlan":
            values["macvlan.mode"] = "bridge"
        yield from (f"lxc.net.{number}.{key} = {value}" for key, value in values.items() if value)
    if number < 0:
        yield "lxc.net.0.type = empty"


def _mounts(mounts: Iterable[Mount]) -> Iterable[str]:
    for mount in sorted(mounts, key=lambda mount: mount.path):
        options = mount.options
        if "optional" not in options:
            options = (*options, f"create={'dir' if mount.source.is_dir() else 'file'}")
        source, target = (_escape(text) for text in (str(mount.source), mount.path.lstrip("/")))
        yield f"lxc.mount.entry = {source} {target} none {','.join(options)} 0 0"


def _escape(text: str) -> str:
    """A path as fstab has it."""
    return "".join(f"\\{ord(c):03o}" if c in " \t\n\\" else c for c in text)
