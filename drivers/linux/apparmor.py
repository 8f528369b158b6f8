"""Generate, load and unload per-container AppArmor profiles.

A profile allows every class of access that the kernel mediates, and then denies what would reach outside the container.
"""

import contextlib
import hashlib
import re
import shutil
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.timeouts import scaled_timeout

_ENABLED = Path("/sys/module/apparmor/parameters/enabled")
_SECURITY = Path("/sys/kernel/security/apparmor")
_NAMESPACES = _SECURITY / "policy/namespaces"
_ABI = "abi <abi/3.0>,"
"""Pin the policy ABI. AppArmor 4's default ABI denies user namespaces unless the profile has a `userns` rule, which
AppArmor 3 cannot parse.
"""
_PARSE_TIMEOUT = 60.0
_MAX_STATE_PATH = 245
_SAFE_PATH = re.compile(r"[A-Za-z0-9/._+=~-]+")
"""Matches state directory paths that are safe in a profile name because they contain no AppArmor glob characters."""


def _other_than(*names: str) -> str:
    """Return an AppArmor glob that matches every file name except `names`. AppArmor has no negation.

    A name such as `dom*` excludes all names with that prefix.
    """
    exact = [name for name in names if not name.endswith("*")]
    prefixes = [name.removesuffix("*") for name in names]
    beginnings = sorted({name[:length] for name in prefixes for length in range(len(name))})
    patterns = [f"{name}?*" for name in exact]
    for beginning in beginnings:
        following = {name[len(beginning)] for name in prefixes if name.startswith(beginning) and name != beginning}
        patterns.append(f"{beginning}[^{''.join(sorted(following))}/]*")
        patterns += [beginning] if beginning else []
    return f"{{{','.join(patterns)}}}"


_HOST_FILE_SYSTEMS = "configfs debugfs devtmpfs efivarfs pstore securityfs tracefs"
"""File system types that expose host state regardless of who mounts them."""
_HOST_KERNEL_PATHS = (
    "proc/sysrq-trigger",
    "proc/{kcore,kmem,mem}",
    "proc/acpi/**",
    "proc/sys/{abi,debug,dev,vm}/**",
    f"proc/sys/fs/{_other_than('binfmt*', 'mq*')}{{,/**}}",
    f"proc/sys/kernel/{_other_than('dom*', 'host*', 'msg*', 'ns_*', 'sem*', 'shm*')}{{,/**}}",
    "sys/{block,bus,dev,firmware,hypervisor,module,power}/**",
    f"sys/fs/{_other_than('cgroup', 'fuse')}{{,/**}}",
    f"sys/kernel/{_other_than('security')}{{,/**}}",
    f"sys/kernel/security/{_other_than('apparmor')}{{,/**}}",
)
"""Files in /proc and /sys that are not namespaced and so control the host's kernel, wherever they are mounted."""


@dataclass(frozen=True)
class KernelFeatures:
    """AppArmor-related kernel features. `stacking` lets a container load its own policy under its profile."""

    stacking: bool
    cgroup_namespaces: bool


@dataclass(frozen=True)
class Confinement:
    """Instance settings that determine its AppArmor profile. `raw` is `raw.apparmor`, appended to the rules."""

    name: str
    privileged: bool = False
    nesting: bool = False
    raw: str = ""
    is_qemu: bool = False


@dataclass(frozen=True)
class ProfileNames:
    """A container's AppArmor profile name and policy namespace, unique among all daemons on the host."""

    profile: str
    namespace: str


def names(container: str, state: Path) -> ProfileNames:
    """Return the AppArmor names for a container of the daemon with state directory `state`."""
    if len(str(state)) > _MAX_STATE_PATH or not _SAFE_PATH.fullmatch(str(state)):
        state = Path(hashlib.sha256(str(state).encode()).hexdigest())
    return ProfileNames(f"lxd-{container}_<{state}>", f"lxd-{container}_<{str(state).strip('/').replace('/', '-')}>")


def detect() -> KernelFeatures | None:
    """Return the kernel's AppArmor features, or None if profiles cannot be loaded.

    That is the case if AppArmor is disabled or not visible in /sys, `apparmor_parser` is missing, or this process is
    confined.
    """
    current = Path("/proc/self/attr/current")
    with contextlib.suppress(OSError):
        if (
            _ENABLED.read_text().strip() == "Y"
            and (_SECURITY / ".replace").exists()
            and current.read_text().strip("\0\n") == "unconfined"
            and shutil.which("apparmor_parser")
        ):
            stacking = (_SECURITY / "features/domain/stack").read_text().strip() == "yes"
            return KernelFeatures(stacking and _NAMESPACES.exists(), Path("/proc/self/ns/cgroup").exists())
    return None


def without_profile(name: str) -> list[str]:
    """Return a command prefix that runs a program unconfined instead of under AppArmor profile `name`.

    The prefix is empty unless the host has loaded that profile and this process is itself unconfined.
    """
    with contextlib.suppress(OSError):
        if any((_SECURITY / "policy/profiles").glob(f"{name}.[0-9]*")) and detect() is not None:
            return ["aa-exec", "--profile", "unconfined", "--"]
    return []


def render(confinement: Confinement, named: ProfileNames, kernel: KernelFeatures) -> str:
    """Return the text of an instance's AppArmor profile."""
    rules = _qemu_rules(named.profile) if confinement.is_qemu else _container_rules(confinement, named, kernel)
    body = "".join(f"  {line}\n" for line in (*rules, *confinement.raw.splitlines()))
    return f'{_ABI}\nprofile "{named.profile}" flags=(attach_disconnected,mediate_deleted) {{\n{body}}}\n'


def _qemu_rules(profile: str) -> list[str]:
    """Return rules without programs, capabilities, mounts or IP sockets. The sandbox decides which files QEMU has."""
    return [
        "/{,**} rwk,",
        "/usr/** m,",
        "deny /proc/sys/** w,",
        "unix,",
        "network unix,",
        "signal (receive),",
        f'signal (send) peer="{profile}",',
        "ptrace (readby, tracedby),",
    ]


def _container_rules(confinement: Confinement, named: ProfileNames, kernel: KernelFeatures) -> list[str]:
    return [
        *_base(named.profile),
        # Without a cgroup namespace, a mounted hierarchy exposes all containers' cgroups.
        *(() if kernel.cgroup_namespaces else ("deny mount fstype=(cgroup cgroup2),",)),
        *(_stacking_rules(named.namespace) if kernel.stacking else ("deny /{,**/}sys/kernel/security/** wkl,",)),
        *(() if confinement.nesting or not confinement.privileged else _privileged_mount_rules()),
    ]


def _base(profile: str) -> Iterable[str]:
    yield from (
        f"{kind}," for kind in ("capability", "dbus", "file", "mount", "network", "pivot_root", "umount", "unix")
    )
    yield "signal (receive),"
    yield "ptrace (readby, tracedby),"
    yield f'signal (send) peer="{profile}",'
    yield f'ptrace (read, trace) peer="{profile}",'
    for path in _HOST_KERNEL_PATHS:
        yield f"deny /{{,**/}}{path} wkl,"


def _stacking_rules(namespace: str) -> Iterable[str]:
    """Yield rules that let container root load profiles into its own AppArmor namespace and switch to them."""
    for form in (f":{namespace}:*", f":{namespace}://*"):
        yield f'change_profile -> "{form}",'
        yield f'signal (send) peer="{form}",'
        yield f'ptrace (read, trace) peer="{form}",'


def _privileged_mount_rules() -> Iterable[str]:
    """Yield rules that keep a privileged container from mounting host file systems or relocating /proc and /sys.

    Relocating them would bypass the path rules. This only prevents accidents, since real root can find other ways. The
    kernel already restricts unprivileged containers, and nesting needs these mounts.
    """
    yield f"deny mount fstype=({_HOST_FILE_SYSTEMS}),"
    for tree, kind in (("proc", "proc"), ("sys", "sysfs")):
        elsewhere = f"/{{,**/}}{_other_than(tree)}/"
        yield f"deny mount fstype={kind} -> {elsewhere},"
        for option in ("bind", "rbind", "move"):
            yield f"deny mount options=(rw {option}) /{{,**/}}{tree}/ -> {elsewhere},"


class AppArmor:
    """Manages the AppArmor profiles of one daemon's containers. Does nothing if AppArmor is unavailable."""

    def __init__(self, state: Path) -> None:
        self._kernel = detect()
        self._state = state
        self._directory = state / "security/apparmor"

    @property
    def has_stacking(self) -> bool:
        """Whether a container can load its own AppArmor policy under its profile."""
        return self._kernel is not None and self._kernel.stacking

    def label(self, container: str, *, is_stacked: bool = True) -> str:
        """Return the AppArmor label for an instance's processes, or "" if AppArmor is unavailable."""
        if self._kernel is None:
            return ""
        named = names(container, self._state)
        return named.profile + (f"//&:{named.namespace}:" if is_stacked and self._kernel.stacking else "")

    async def check(self, confinement: Confinement) -> None:
        """Check that a container's AppArmor profile compiles.

        Raises:
            DriverError: The parser rejected the profile.
        """
        if self._kernel is not None:
            await parse(render(confinement, names(confinement.name, self._state), self._kernel))

    async def load(self, confinement: Confinement) -> None:
        """Load or replace a container's AppArmor profile. A replacement also applies to running processes.

        Raises:
            DriverError: Loading failed. The previous profile stays in effect.
        """
        if self._kernel is None:
            return
        named, file = names(confinement.name, self._state), self._file(confinement.name)
        text, cache = render(confinement, named, self._kernel), self._directory / "cache"
        if not file.exists() or file.read_text() != text:
            await parse(text)
            for directory in (file.parent, cache):
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            file.write_text(text)
        if self._kernel.stacking:
            (_NAMESPACES / named.namespace).mkdir(exist_ok=True)
        loading = ("apparmor_parser", "--replace", "--write-cache", "--cache-loc", cache, file)
        await command.run(*loading, timeout=scaled_timeout(_PARSE_TIMEOUT))

    def unload(self, container: str) -> None:
        """Remove a stopped container's profile and policy namespace from the kernel, if loaded. Blocks briefly."""
        if self._kernel is None:
            return
        named = names(container, self._state)
        with contextlib.suppress(FileNotFoundError):
            (_SECURITY / ".remove").write_text(named.profile)
        with contextlib.suppress(FileNotFoundError):
            (_NAMESPACES / named.namespace).rmdir()

    def remove(self, container: str) -> None:
        """Delete a container's AppArmor profile file and its cached binaries."""
        self._file(container).unlink(missing_ok=True)
        for cached in (self._directory / "cache").glob(f"*/lxd-{container}"):
            cached.unlink()

    def _file(self, container: str) -> Path:
        return self._directory / "profiles" / f"lxd-{container}"


async def parse(text: str) -> None:
    """Compile an AppArmor profile to check its syntax, without loading it.

    Raises:
        DriverError: The parser rejected the profile.
    """
    try:
        await command.run(
            "apparmor_parser",
            "--skip-kernel-load",
            "--skip-cache",
            stdin=text.encode(),
            timeout=scaled_timeout(_PARSE_TIMEOUT),
        )
    except DriverError as error:
        raise InvalidSetting(f"Invalid AppArmor profile: {error}") from None
