"""Detect the host's cgroup layout and access a container's cgroups, under both cgroup v1 and v2.

A container's cgroup paths are taken from the descriptors that the liblxc monitor has open.
"""

import errno
import os
import signal
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.linux.walk import walk_bottom_up

MOUNTS = Path("/sys/fs/cgroup")
_PINNED_FILES = {
    "": ("cgroup.freeze", "cgroup.events"),
    "freezer": ("freezer.state",),
    "cpuset": ("cpuset.cpus",),
    "pids": ("pids.current", "pids.max"),
    "cpu": ("cpu.shares", "cpu.cfs_period_us", "cpu.cfs_quota_us", "cpu.weight", "cpu.max"),
    "memory": (
        *("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.soft_limit_in_bytes", "memory.swappiness"),
        *("memory.max", "memory.low", "memory.swap.max"),
    ),
}
"""The v1 and v2 cgroup files that are kept open: those used from the event loop and those that set limits."""
ATTACH_LEAF = ".lxc"
"""The cgroup v2 leaf for commands and file transfers. A cgroup that delegates controllers cannot contain processes."""
_PAGE = 4096
"""Read size in bytes, larger than any of these files."""
_INIT_CGROUPS = Path("/proc/1/cgroup")
_EMPTY_TIMEOUT, _EMPTY_POLL_INTERVAL = 5.0, 0.005


@dataclass(frozen=True)
class Setting:
    """A value for one cgroup file, such as `Setting("pids", "pids.max", "100")`."""

    controller: str
    file: str
    value: str


@dataclass(frozen=True)
class Layout:
    """The cgroup hierarchies mounted on the host. Each controller belongs to either v1 or v2.

    Attributes:
        hierarchies: Mount point of each v1 controller.
        unified: Mount point of the v2 hierarchy, or None.
        controllers: Controllers of the v2 hierarchy.
    """

    hierarchies: Mapping[str, Path]
    unified: Path | None
    controllers: frozenset[str]

    def version(self, controller: str) -> int | None:
        """Return the cgroup version (1 or 2) of a controller, or None if the host does not have it."""
        if controller in self.hierarchies:
            return 1
        return 2 if controller in self.controllers else None

    def has(self, controller: str, file: str) -> bool:
        """Return whether a cgroup v1 controller has an optional file such as `memory.memsw.limit_in_bytes`."""
        mount = self.hierarchies.get(controller)
        return mount is not None and (mount / file).exists()

    def mounts(self) -> set[Path]:
        """Return the distinct mount points of all cgroup hierarchies."""
        return set(self.hierarchies.values()) | ({self.unified} if self.unified else set())


def detect(mounts: Path = MOUNTS) -> Layout:
    """Detect the cgroup layout under `mounts`: v1, v2 or hybrid.

    Raises:
        DriverError: No cgroup hierarchy is mounted there.
    """
    if (mounts / "cgroup.controllers").exists():
        return Layout({}, mounts, _read_controllers(mounts / "cgroup.controllers"))
    hierarchies: dict[str, Path] = {}
    unified: Path | None = None
    if mounts.is_dir():
        for mount in sorted(mounts.iterdir()):
            if (mount / "cgroup.controllers").exists():
                unified = mount
            elif mount.is_dir() and not mount.is_symlink():
                hierarchies |= dict.fromkeys(mount.name.split(","), mount)
    if not hierarchies and unified is None:
        raise DriverError(
            f"No cgroups are mounted at {mounts}, so containers cannot run. Mount them, or start lxd-node "
            "where they are visible (`ip netns exec` hides them; use `nsenter --net`)"
        )
    controllers = _read_controllers(unified / "cgroup.controllers") if unified else frozenset()
    # liblxc enables no v2 controllers in a hybrid layout, and hugetlb is the one that some hosts leave there.
    return Layout(hierarchies, unified, controllers - hierarchies.keys() - {"hugetlb"})


def _read_controllers(path: Path) -> frozenset[str]:
    return frozenset(path.read_text().split())


def freeze_setting(layout: Layout, name: str) -> tuple[Path, str]:
    """Return the file and the value that freeze the top-level cgroup `name`."""
    if layout.version("freezer") == 1:
        return layout.hierarchies["freezer"] / name / "freezer.state", "FROZEN"
    return (layout.unified or MOUNTS) / name / "cgroup.freeze", "1"


class ContainerCgroups:
    """Access to the cgroups of one running container.

    The cgroups are the directories that its liblxc monitor process has open and whose names start with `prefix`. There
    are none yet during the first start hooks. /proc/PID/cgroup of init is not used: for an exiting process, which
    container root can keep in that state forever, cgroup v1 reports the host's root cgroups.

    Raises:
        OSError: The monitor has exited.
    """

    def __init__(self, layout: Layout, monitor: int, prefix: str) -> None:
        self._pinned: dict[tuple[str, str], int] = {}
        self._pending: set[tuple[str, str]] = set()
        self._layout = layout
        self._paths = dict(_paths(layout, monitor, prefix))

    def pin_files(self) -> None:
        """Keep frequently used cgroup files open, which pins them in the kernel's dentry cache. Blocks.

        Container root can see the directory and can block any uncached lookup in it forever. Until a file has been
        opened, it is neither read nor written.
        """
        wanted = [(controller, file) for controller, files in _PINNED_FILES.items() for file in files]
        self._pending.update(wanted)
        for cgroup_file in wanted:
            if (path := self.path(*cgroup_file)) is not None:
                # Each cgroup version has only some of these, and all disappear with the container.
                with suppress(OSError):
                    self._pinned[cgroup_file] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self._pending.remove(cgroup_file)

    @property
    def is_pinning(self) -> bool:
        """Whether the container's frequently used cgroup files are still being opened by `pin_files`."""
        return bool(self._pending)

    def __del__(self) -> None:
        for descriptor in self._pinned.values():
            os.close(descriptor)

    @property
    def name(self) -> str:
        """The container's cgroup name, which is the same in every hierarchy, or "" if it has no cgroups."""
        return next((path.name for path in self._paths.values()), "")

    @property
    def freezer(self) -> tuple[Path, str]:
        """The freezer cgroup's directory, and its path relative to the mount point (the same in every hierarchy)."""
        mount = self._layout.hierarchies.get("freezer", self._layout.unified)
        group = self._paths["freezer" if "freezer" in self._layout.hierarchies else ""]
        assert mount is not None
        return group, f"/{group.relative_to(mount)}"

    @cached_property
    def v1_paths(self) -> list[str]:
        """The container's distinct cgroup v1 directories."""
        directories = (self._paths[controller] for controller in self._layout.hierarchies if controller in self._paths)
        return list(dict.fromkeys(map(str, directories)))

    @cached_property
    def v2_path(self) -> str | None:
        """The container's cgroup v2 directory, or None."""
        return str(self._paths[""]) if "" in self._paths else None

    def path(self, controller: str, file: str) -> Path | None:
        """Return the path of a cgroup file, or None if the host lacks the controller.

        Use "" for cgroup v2 core files.
        """
        group = self._paths.get(controller)
        return None if group is None else group / file

    def read(self, controller: str, file: str) -> str | None:
        """Return the stripped contents of a cgroup file, or None if it is unavailable."""
        group = self._paths.get(controller)
        if group is None or (controller, file) in self._pending:
            return None
        try:
            if (known := self._pinned.get((controller, file))) is not None:
                return os.pread(known, _PAGE, 0).decode().strip()
            return _read(f"{group}/{file}").decode().strip()
        except OSError:
            return None

    def write(self, settings: Iterable[Setting]) -> None:
        """Write cgroup settings in order, skipping controllers that the host lacks.

        Raises:
            DriverError: A value could not be written.
        """
        for setting in settings:
            path = self.path(setting.controller, setting.file)
            if path is None:
                continue
            if (setting.controller, setting.file) in self._pending:
                raise DriverError(f"Failed to set {setting.file}: the container's cgroup files are not accessible yet")
            try:
                _write(path, setting.value)
            except OSError as error:
                reason = error.strerror
                if error.errno == errno.EBUSY and setting.controller == "memory":
                    reason = "current usage is higher. Set a higher limit or stop the container first"
                raise DriverError(f"Failed to set {setting.file} to {setting.value}: {reason}") from None

    @property
    def freezes_charged(self) -> bool:
        """Whether the processes of `charge_memory` are frozen with the container, as they are under cgroup v2."""
        return self._layout.version("memory") == 2

    def charge_memory(self, process: Process) -> None:
        """Make the memory that a host process allocates from now on count towards the container's limit.

        At the limit, that process is killed before any of the container's. The container can block this call.

        Raises:
            OSError: The process or the container has exited.
        """
        if (group := self._paths.get("memory")) is None:
            return
        if self.freezes_charged:
            group /= ATTACH_LEAF
            group.mkdir(mode=0o755, exist_ok=True)
        members = os.open(group / "cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)
        try:
            process.check()  # Its PID may have been reused while this was blocked.
            _write(Path(f"/proc/{process.pid}/oom_score_adj"), "1000")
            os.write(members, str(process.pid).encode())
        finally:
            os.close(members)

    def freeze(self, frozen: bool) -> None:
        """Ask the kernel to freeze or thaw all processes in the container's cgroup."""
        if self._layout.version("freezer") == 1:
            self.write([Setting("freezer", "freezer.state", "FROZEN" if frozen else "THAWED")])
        else:
            self.write([Setting("", "cgroup.freeze", "1" if frozen else "0")])

    def kill(self) -> None:
        """Kill all processes in a frozen cgroup, then thaw it bottom-up so that none runs in between. Blocks briefly.

        Raises:
            DriverError: The processes could not be killed.
        """
        with suppress(DriverError):  # The cgroup is already gone, or Linux is older than 5.14.
            self.write([Setting("", "cgroup.kill", "1")])
        try:
            with _ignore_removed():
                self._kill_each()
        except OSError as error:
            raise DriverError(f"Failed to kill the processes in cgroup {self.name}: {error.strerror}") from None

    def _kill_each(self) -> None:
        """Send SIGKILL to each process and thaw each cgroup.

        Before Linux commit da13e0e72a73, `cgroup.kill` misses processes whose main thread has exited.
        """
        if "freezer" in self._paths:
            top, members, state, thawed = self._paths["freezer"], "cgroup.procs", "freezer.state", "THAWED"
        elif "" in self._paths:
            top, members, state, thawed = self._paths[""], "cgroup.threads", "cgroup.freeze", "0"
        else:
            return
        for group in walk_bottom_up(top):
            directory = Path(f"/proc/self/fd/{group.descriptor}")
            with _ignore_removed():
                # 0 is a process outside our PID namespace, and kill(0) would kill us.
                for pid in filter(None, map(int, (directory / members).read_text().split())):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                _write(directory / state, thawed)

    def remove(self, names: Iterable[str]) -> None:
        """Remove the named cgroups from every hierarchy: at its top, and next to this container's if that is lower."""
        _remove_from({path.parent for path in self._paths.values()} | self._layout.mounts(), names)

    @property
    def frozen(self) -> bool:
        """Whether all processes in the container's cgroup are frozen."""
        if self._layout.version("freezer") == 1:
            return self.read("freezer", "freezer.state") == "FROZEN"
        return "frozen 1" in (self.read("", "cgroup.events") or "").splitlines()


@contextmanager
def _ignore_removed() -> Iterator[None]:
    """Suppress the errors caused by accessing a cgroup that has been removed.

    A container's cgroups vanish when its init exits, and container root can remove those it created.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENODEV):
            raise


def _read(path: str) -> bytes:
    """Read a cgroup file with half the system calls that a file object makes."""
    file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return b"".join(iter(partial(os.read, file, _PAGE), b""))
    finally:
        os.close(file)


def _write(path: Path, value: str) -> None:
    """Write to a cgroup file without O_CREAT, which takes a directory lock that container root can hold forever."""
    file = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(file, value.encode())
    finally:
        os.close(file)


def _paths(layout: Layout, monitor: int, prefix: str) -> Iterable[tuple[str, Path]]:
    mounts = dict(layout.hierarchies)
    if layout.unified:
        mounts |= dict.fromkeys(("", *layout.controllers), layout.unified)
    # Paths are compared as strings: pathlib takes more than a millisecond for all pairs under cgroup v1.
    tops = [(controller, f"{mount}/") for controller, mount in mounts.items()]
    for descriptor in Path(f"/proc/{monitor}/fd").iterdir():
        with suppress(FileNotFoundError):  # The descriptor was closed in the meantime.
            group = os.readlink(descriptor)  # noqa: PTH115 - compared as a string, see above
            if group.rpartition("/")[2].startswith(prefix):
                yield from ((controller, Path(group)) for controller, top in tops if group.startswith(top))


def remove(layout: Layout, names: Iterable[str]) -> None:
    """Remove cgroups and their descendants from every hierarchy.

    liblxc refuses to start a container while cgroups from an aborted start exist. Polls for up to 5 seconds until their
    last processes exit, because cgroup v1 has no event for that.

    Raises:
        DriverError: A cgroup could not be removed.
    """
    # liblxc creates them in the cgroups of PID 1, which need not be the roots in a PID namespace.
    bases = {"", *(line.split(":", 2)[2].strip("/") for line in _INIT_CGROUPS.read_text().splitlines())}
    _remove_from({mount / base for mount in layout.mounts() for base in bases}, names)


def _remove_from(parents: Collection[Path], names: Iterable[str]) -> None:
    deadline = time.monotonic() + scaled_timeout(_EMPTY_TIMEOUT)
    for top in (f"{parent}/{name}" for name in names for parent in parents):
        if os.access(top, os.F_OK):
            _remove_below(Path(top), deadline)
            _remove_when_empty(top, None, deadline)


def _remove_below(top: Path, deadline: float) -> None:
    try:
        for entry in walk_bottom_up(top):
            for name in entry.directories:
                _remove_when_empty(name, entry.descriptor, deadline)
    except OSError as error:
        raise DriverError(f"Failed to remove the cgroups under {top}: {error.strerror}") from None


def _remove_when_empty(directory: str, parent: int | None, deadline: float) -> None:
    while True:
        try:
            os.rmdir(directory, dir_fd=parent)
            return
        except FileNotFoundError:
            return
        except OSError as error:
            if time.monotonic() > deadline:
                raise DriverError(f"Failed to remove cgroup {directory}: {error.strerror}") from None
        time.sleep(_EMPTY_POLL_INTERVAL)
