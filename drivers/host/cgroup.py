"""The control groups of this host: which controller is mounted where, and the files of a container's groups.

Owns the difference between version 1 and 2; refuses to compute a path (liblxc's monitor has them open) and to
know what a limit means (`limits.py` does)."""

import errno
import os
import signal
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.load import scaled_timeout
from lxdnode.drivers.host.walk import upwards

MOUNTS = Path("/sys/fs/cgroup")
_REMEMBERED = {
    "": ("cgroup.freeze", "cgroup.events"),
    "freezer": ("freezer.state",),
    "cpuset": ("cpuset.cpus",),
    "pids": ("pids.current", "pids.max"),
    "cpu": ("cpu.shares", "cpu.cfs_period_us", "cpu.cfs_quota_us", "cpu.weight", "cpu.max"),
    "memory": (
        *("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.soft_limit_in_bytes", "memory.swappiness"),
        *("memory.max", "memory.high", "memory.swap.max"),
    ),
}
"""The files of both versions that the event loop uses, and those that limit a container."""
_PAGE = 4096
"""Bytes, which none of them fills."""
_EMPTY_LIMIT, _EMPTY_PAUSE = 5.0, 0.005


@dataclass(frozen=True)
class Setting:
    """One file of a controller with its value, e.g. `Setting("pids", "pids.max", "100")`."""

    controller: str
    file: str
    value: str


@dataclass(frozen=True)
class Layout:
    """`hierarchies`: mount point of each version 1 hierarchy by controller; `unified`: that of version 2 or None;
    `controllers`: what version 2 controls. A controller is in one of them only."""

    hierarchies: Mapping[str, Path]
    unified: Path | None
    controllers: frozenset[str]

    def version(self, controller: str) -> int | None:
        """1 or 2, or None when this host does not have the controller."""
        if controller in self.hierarchies:
            return 1
        return 2 if controller in self.controllers else None

    def has(self, controller: str, file: str) -> bool:
        """Whether groups of a version 1 controller have a file (memory.memsw.limit_in_bytes is optional)."""
        mount = self.hierarchies.get(controller)
        return mount is not None and (mount / file).exists()

    def mounts(self) -> set[Path]:
        """Each hierarchy once."""
        return set(self.hierarchies.values()) | ({self.unified} if self.unified else set())


def detect(mounts: Path = MOUNTS) -> Layout:
    """The layout below `mounts`: version 2 alone, version 1, or both (hybrid). DriverError when there is neither."""
    if (mounts / "cgroup.controllers").exists():
        return Layout({}, mounts, _words(mounts / "cgroup.controllers"))
    hierarchies: dict[str, Path] = {}
    unified: Path | None = None
    for mount in sorted(mounts.iterdir()) if mounts.is_dir() else ():
        if (mount / "cgroup.controllers").exists():
            unified = mount
        elif mount.is_dir() and not mount.is_symlink():
            hierarchies |= dict.fromkeys(mount.name.split(","), mount)
    if not hierarchies and unified is None:
        raise DriverError(
            f"No control groups are mounted at {mounts}, and no container runs without: mount them there, or start "
            "lxd-node where they are (`ip netns exec` hides them: use `nsenter --net`)"
        )
    controllers = _words(unified / "cgroup.controllers") if unified else frozenset()
    return Layout(hierarchies, unified, controllers - hierarchies.keys())


def _words(path: Path) -> frozenset[str]:
    return frozenset(path.read_text().split())


def freezing(layout: Layout, name: str) -> tuple[Path, str]:
    """The file by which all processes of a group at the top stand still, and what is written into it."""
    if layout.version("freezer") == 1:
        return layout.hierarchies["freezer"] / name / "freezer.state", "FROZEN"
    return (layout.unified or MOUNTS) / name / "cgroup.freeze", "1"


class Groups:
    """The control groups of a container: those that its monitor has open, and whose names start with `prefix`. It has
    none while it runs the first hooks of a start. OSError when it has gone.

    Rejected: /proc/PID/cgroup of init. For one that is ending, which root inside can have last for ever, version 1
    names the groups of the whole host."""

    def __init__(self, layout: Layout, monitor: int, prefix: str) -> None:
        self._remembered: dict[tuple[str, str], int] = {}
        self._awaited: set[tuple[str, str]] = set()
        self._layout = layout
        self._paths = dict(_paths(layout, monitor, prefix))

    def remember(self) -> None:
        """Keeps some files open as long as this lives, so that the kernel remembers their names. Root inside sees the
        directory, and can hold up for ever whoever looks for a name there that is not remembered. Blocks; meanwhile
        those that are not open yet are neither read nor written."""
        wanted = [(controller, file) for controller, files in _REMEMBERED.items() for file in files]
        self._awaited.update(wanted)
        for one in wanted:
            if (path := self.path(*one)) is not None:
                with suppress(OSError):  # Each version has some of them, and all go with the container.
                    self._remembered[one] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self._awaited.remove(one)

    @property
    def is_awaited(self) -> bool:
        """Whether `remember` is still at work."""
        return bool(self._awaited)

    def __del__(self) -> None:
        for descriptor in self._remembered.values():
            os.close(descriptor)

    @property
    def name(self) -> str:
        """The name of the groups, the same in every hierarchy; "" when there are none."""
        return next((path.name for path in self._paths.values()), "")

    @property
    def freezer(self) -> tuple[Path, str]:
        """The group that freezes it, and its name below the mount, which is the same in every hierarchy."""
        mount = self._layout.hierarchies.get("freezer", self._layout.unified)
        group = self._paths["freezer" if "freezer" in self._layout.hierarchies else ""]
        assert mount is not None
        return group, f"/{group.relative_to(mount)}"

    @cached_property
    def first_version(self) -> list[str]:
        """The groups of version 1, each once."""
        found = (self._paths[controller] for controller in self._layout.hierarchies if controller in self._paths)
        return list(dict.fromkeys(map(str, found)))

    @cached_property
    def second_version(self) -> str | None:
        """The group of version 2."""
        return str(self._paths[""]) if "" in self._paths else None

    def path(self, controller: str, file: str) -> Path | None:
        """The path of a file, or None when the host does not have the controller. "" is version 2's own part."""
        group = self._paths.get(controller)
        return None if group is None else group / file

    def read(self, controller: str, file: str) -> str | None:
        """The text of a file, stripped; None when there is none."""
        group = self._paths.get(controller)
        if group is None or (controller, file) in self._awaited:
            return None
        try:
            if (known := self._remembered.get((controller, file))) is not None:
                return os.pread(known, _PAGE, 0).decode().strip()
            with open(f"{group}/{file}", "rb", buffering=0) as opened:  # A third of what `Path.read_text` takes.
                return opened.readall().decode().strip()
        except OSError:
            return None

    def write(self, settings: Iterable[Setting]) -> None:
        """Writes limits in the order given. DriverError naming file, value and the kernel's words."""
        for setting in settings:
            path = self.path(setting.controller, setting.file)
            if path is None:
                continue
            if (setting.controller, setting.file) in self._awaited:
                raise DriverError(f"Failed to set {setting.file}: the container's control groups have not answered yet")
            try:
                _write(path, setting.value)
            except OSError as error:
                words = error.strerror
                if error.errno == errno.EBUSY and setting.controller == "memory":
                    words = "more is in use. Set a higher limit, or stop the container before"
                raise DriverError(f"Failed to set {setting.file} to {setting.value}: {words}") from None

    def freeze(self, frozen: bool) -> None:
        """Asks the kernel to stop or to continue every process of the group."""
        if self._layout.version("freezer") == 1:
            self.write([Setting("freezer", "freezer.state", "FROZEN" if frozen else "THAWED")])
        else:
            self.write([Setting("", "cgroup.freeze", "1" if frozen else "0")])

    def kill(self) -> None:
        """Kills all processes of a frozen group, and thaws it and those below, itself last: until then all stand still.
        Blocks for some ms. DriverError."""
        with suppress(DriverError):  # The group has gone meanwhile, or Linux is older than 5.14.
            self.write([Setting("", "cgroup.kill", "1")])
        try:
            with _unless_gone():
                self._kill_each()
        except OSError as error:
            raise DriverError(f"The processes of {self.name} cannot be killed: {error.strerror}") from None

    def _kill_each(self) -> None:
        """`cgroup.kill` misses a process whose first thread has ended, unless Linux has its commit da13e0e72a73."""
        if "freezer" in self._paths:
            top, members, state, thawed = self._paths["freezer"], "cgroup.procs", "freezer.state", "THAWED"
        elif "" in self._paths:
            top, members, state, thawed = self._paths[""], "cgroup.threads", "cgroup.freeze", "0"
        else:
            return
        for group in upwards(top):
            folder = Path(f"/proc/self/fd/{group.descriptor}")
            with _unless_gone():
                # 0 stands for one that has no number here, and would kill ourselves.
                for pid in filter(None, map(int, (folder / members).read_text().split())):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                _write(folder / state, thawed)

    def remove(self, names: Iterable[str]) -> None:
        """Removes groups of this host, see the function `remove`."""
        remove(self._layout, names)

    @property
    def frozen(self) -> bool:
        """Whether every process of the group stands still."""
        if self._layout.version("freezer") == 1:
            return self.read("freezer", "freezer.state") == "FROZEN"
        return "frozen 1" in (self.read("", "cgroup.events") or "").splitlines()


@contextmanager
def _unless_gone() -> Iterator[None]:
    """Ends a block whose group has gone. All go when init has ended, and root inside removes his own at any time."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENODEV):
            raise


def _write(path: Path, value: str) -> None:
    """Not by `Path.write_text`, which would make a file: for that the kernel takes the lock of the directory, and root
    inside can hold it for as long as he likes, since he sees the directory."""
    file = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(file, value.encode())
    finally:
        os.close(file)


def _paths(layout: Layout, monitor: int, prefix: str) -> Iterable[tuple[str, Path]]:
    mounts = dict(layout.hierarchies)
    if layout.unified:
        mounts |= dict.fromkeys(("", *layout.controllers), layout.unified)
    for descriptor in Path(f"/proc/{monitor}/fd").iterdir():
        with suppress(FileNotFoundError):  # It was closed meanwhile.
            if (group := descriptor.readlink()).name.startswith(prefix):
                yield from ((controller, group) for controller, mount in mounts.items() if group.is_relative_to(mount))


def remove(layout: Layout, names: Iterable[str]) -> None:
    """Removes groups, and what an aborted start left in them, from every hierarchy. Blocks for up to 5 s while the
    last processes of an aborted start end (version 1 has no event for that). DriverError.

    liblxc refuses a start while one of its groups is there (measured: every start after an aborted one failed)."""
    deadline = time.monotonic() + scaled_timeout(_EMPTY_LIMIT)
    for top in (mount / name for name in names for mount in layout.mounts()):
        if top.is_dir():
            _remove_below(top, deadline)
            _remove_when_empty(str(top), None, deadline)


def _remove_below(top: Path, deadline: float) -> None:
    try:
        for found in upwards(top):
            for name in found.directories:
                _remove_when_empty(name, found.descriptor, deadline)
    except OSError as error:
        raise DriverError(f"The control groups in {top} cannot be removed: {error.strerror}") from None


def _remove_when_empty(directory: str, parent: int | None, deadline: float) -> None:
    while True:
        try:
            os.rmdir(directory, dir_fd=parent)
            return
        except FileNotFoundError:
            return
        except OSError as error:
            if time.monotonic() > deadline:
                raise DriverError(f"Control group {directory} cannot be removed: {error.strerror}") from None
        time.sleep(_EMPTY_PAUSE)
