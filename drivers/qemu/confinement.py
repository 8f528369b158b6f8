"""Confine the processes of a virtual machine: a cgroup for all of them, and a sandbox for each."""

import os
import shlex
import signal
import subprocess
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import apparmor, cgroup
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.qemu import host

_USERS = range(0x70000000, 0x78000000)
"""UIDs above those of containers, in a range that systemd's UIDS-GIDS.md lists as unused."""
_CONTROLLERS = ("cpu", "cpuset", "io", "memory", "pids")


def user_of(instance_id: str) -> int:
    """Return the UID and GID of an instance's QEMU. Namespaces also separate two that get the same by chance."""
    return _USERS[zlib.crc32(instance_id.encode()) % len(_USERS)]


@dataclass(frozen=True)
class MachineCgroup:
    """The top-level cgroup `name` in all hierarchies. Methods other than `spawn` block briefly."""

    layout: cgroup.Layout
    name: str

    def create(self) -> None:
        """Create the cgroup, ending what an interrupted start has left in it. Raises OSError or DriverError."""
        self.remove()
        if self.layout.unified:
            for controller in self.layout.controllers.intersection(_CONTROLLERS):
                (self.layout.unified / "cgroup.subtree_control").write_text(f"+{controller}")
        for mount in self.layout.mounts():
            (mount / self.name).mkdir()
        if cpusets := self.layout.hierarchies.get("cpuset"):  # In v1, a new cpuset is empty and admits no process.
            for file in ("cpuset.cpus", "cpuset.mems"):
                (cpusets / self.name / file).write_text((cpusets / file).read_text())

    def path(self, controller: str, file: str) -> Path | None:
        """Return the path of a controller's file, or None if the host lacks the controller."""
        mount = self.layout.hierarchies.get(controller, self.layout.unified)
        return mount / self.name / file if mount and self.layout.version(controller) else None

    def write(self, settings: Iterable[cgroup.Setting]) -> None:
        """Write settings in order, skipping controllers that the host lacks. Raises DriverError."""
        for setting in settings:
            try:
                if path := self.path(setting.controller, setting.file):
                    path.write_text(setting.value)
            except OSError as error:
                raise DriverError(f"Failed to set {setting.file} to {setting.value}: {error.strerror}") from None

    def has_oom_kills(self) -> bool:
        """Return whether the OOM killer has killed a process in this cgroup, for its limit or for the host's."""
        path = self.path("memory", "memory.oom_control" if self.layout.version("memory") == 1 else "memory.events")
        try:
            lines = path.read_text().splitlines() if path else []
        except OSError:
            return False
        return any(line.startswith("oom_kill ") and line != "oom_kill 0" for line in lines)

    def open_process(self, pid: int) -> Process | None:
        """Return the process with a PID if it runs in this cgroup, and so has not merely reused the PID."""
        process = Process.open(pid)
        return process if pid in self._pids() else None

    def remove(self) -> None:
        """Kill all processes in the cgroup and remove it, if it exists. Raises DriverError."""
        killed = set[int]()
        while pids := self._pids() - killed:
            for process in filter(None, map(self.open_process, pids)):
                process.signal(signal.SIGKILL)
            killed |= pids
        cgroup.remove(self.layout, [self.name])

    async def spawn(
        self, argv: Sequence[str | Path], pass_fds: Sequence[int], *, output: int, stdin: int = subprocess.DEVNULL
    ) -> None:
        """Start a program in the cgroup, detached from the daemon. `output` receives its stdout and stderr.

        Raises:
            DriverError: The cgroup could not be entered. A failure of the program itself is not noticed.
        """
        enter = "".join(f"echo 0 > {shlex.quote(str(file))}; " for file in self._member_files())
        # The daemon's protection from the OOM killer is not for guests.
        script = f'{enter}exec choom -n 0 -- setsid --fork "$@"'
        done = await trio.run_process(
            ["sh", "-ec", script, "sh", *argv],
            stdin=stdin,
            stdout=output,
            stderr=output,
            pass_fds=pass_fds,
            env={"PATH": os.defpath},
            cwd="/",
            check=False,
        )
        if done.returncode:
            raise DriverError(f"Failed to start {argv[0]} in cgroup {self.name}. See the instance's qemu.log")

    def _member_files(self) -> list[Path]:
        return sorted(mount / self.name / "cgroup.procs" for mount in self.layout.mounts())

    def _pids(self) -> set[int]:
        with suppress(OSError):  # There is no such cgroup.
            return set(map(int, self._member_files()[0].read_text().split()))
        return set()


def sandbox(*options: str) -> list[str]:
    """Return a command prefix for a process without capabilities or network, which sees only /usr.

    Args:
        options: Further options of bubblewrap.
    """
    return [
        *apparmor.without_profile("bwrap"),
        *("bwrap", "--unshare-pid", "--unshare-ipc", "--unshare-net", "--unshare-uts", "--as-pid-1"),
        *("--cap-drop", "ALL", "--ro-bind", "/usr", "/usr"),
        *(word for link in ("bin", "lib", "lib64") for word in ("--symlink", f"usr/{link}", f"/{link}")),
        *options,
        *("--remount-ro", "/", "--"),
    ]


def confined_qemu(user: int, files: Mapping[str, Path], profile: str, *, has_kvm: bool, info: int) -> list[str]:
    """Return the command that runs QEMU as `user` in a sandbox. It can write only to descriptors that it is given.

    Args:
        files: The host paths that it may read, by their path in the sandbox.
        profile: Its AppArmor profile, or "".
        info: A descriptor to which bubblewrap writes QEMU's PID, as `child-pid` in a JSON object.
    """
    options = ["--info-fd", str(info), "--proc", "/proc", "--dev", "/dev"]
    options += ["--cap-add", "CAP_SETUID", "--cap-add", "CAP_SETGID"]
    options += ["--dev-bind", str(host.KVM), str(host.KVM)] if has_kvm else []
    for inside, path in files.items():
        options += ["--perms", "0755", "--dir", str(Path(inside).parent), "--ro-bind", str(path), inside]
    groups = f"--groups={host.KVM.stat().st_gid}" if has_kvm else "--clear-groups"
    # aa-exec would need /sys.
    under_profile = ("sh", "-ec", 'printf "exec %s" "$0" > /proc/self/attr/exec; exec "$@"', profile)
    return [
        *sandbox(*options),
        *("setpriv", f"--reuid={user}", f"--regid={user}", groups, "--inh-caps=-all", "--"),
        *(under_profile if profile else ()),
        str(host.QEMU),
    ]
