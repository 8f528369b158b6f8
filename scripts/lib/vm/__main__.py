"""Control the lab's virtual machine. doc/development/lab.md describes the LAB_* environment variables."""

import argparse
import contextlib
import fcntl
import hashlib
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("LAB_CACHE") or Path.home() / ".cache/lxdnode-lab")
IMAGE = CACHE / "image"
QEMU = IMAGE / "qemu/usr/bin/qemu-system-x86_64"
RUN = CACHE / "run" / os.environ.get("LAB_NAME", "lxd-node")
MEMORY_MIB = os.environ.get("LAB_MEM", "6144")
CPUS = os.environ.get("LAB_CPUS", "1")
DISK_SIZES = os.environ.get("LAB_DISKS", "8G 8G 8G").split()
ACCELERATOR = os.environ.get("LAB_ACCEL", "tcg")
BOOT_TIMEOUT = 1200
# QEMU emulates the "fast" string instructions byte by byte.
CPU_MODEL = "max,la57=off,erms=off,fsrm=off"
# Without address randomization, QEMU can reuse its translation of a program.
KERNEL_ARGUMENTS = (
    "root=LABEL=labroot rw console=ttyS0 quiet loglevel=4 net.ifnames=0 mitigations=off "
    "nokaslr norandmaps no5lvl tsc=reliable panic=5 no_timer_check init_on_alloc=0 systemd.show_status=0"
)
GUEST = "root@127.0.0.1"


class LabError(Exception):
    """The virtual machine cannot be built, started or reached."""


def _log(message: str) -> None:
    print(f"lab: {message}", file=sys.stderr, flush=True)


def _wait_until(condition: Callable[[], object], timeout: float, description: str) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise LabError(f"Timed out after {timeout} s waiting for {description}. See the logs in {RUN}")
        time.sleep(0.1)


def _qemu_pid() -> int | None:
    """Return the PID of this guest's QEMU, or None. The command line is checked because PIDs are reused."""
    try:
        pid = int((RUN / "pid").read_text())
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except (OSError, ValueError):
        return None
    return pid if os.fsencode(f"{RUN}/qmp") in command else None


def _accelerator_arguments() -> list[str]:
    if ACCELERATOR != "tcg":
        return ["-accel", ACCELERATOR]
    if CPUS != "1":
        return ["-accel", "tcg,thread=multi,tb-size=512"]
    # The guest's clock advances by 1 ns per instruction, so slow emulation does not make the daemons time out.
    return ["-accel", "tcg,tb-size=512", "-icount", "shift=0"]


def _machine_arguments() -> list[str]:
    """Return the QEMU arguments that the guest can observe. A saved state is valid only for exactly these."""
    arguments = [
        "-M", "q35", "-cpu", CPU_MODEL, "-m", MEMORY_MIB, "-smp", CPUS, *_accelerator_arguments(),
        "-nodefaults", "-no-user-config", "-display", "none",
        "-kernel", f"{IMAGE}/vmlinux", "-initrd", f"{IMAGE}/initrd", "-append", KERNEL_ARGUMENTS,
        "-device", "virtio-blk-pci,drive=root,serial=root",
        "-device", "virtio-net-pci,netdev=lab,mac=52:54:00:00:00:01,romfile=",
        "-device", "virtio-9p-pci,fsdev=src,mount_tag=src", "-device", "virtio-rng-pci",
        # An Intel 82576 with up to seven SR-IOV virtual functions.
        "-device", "pcie-root-port,id=rp1,slot=1", "-netdev", "hubport,id=sriov,hubid=1",
        "-device", "igb,bus=rp1,netdev=sriov,mac=52:54:00:00:00:02,romfile=",
    ]  # fmt: skip
    for number in range(len(DISK_SIZES)):
        arguments += ["-device", f"virtio-blk-pci,drive=data{number},serial=data{number}"]
    return [*arguments, "-device", "bochs-display"]  # For the tests of GPU devices.


def _backend_arguments(port: int) -> list[str]:
    arguments = [
        "-drive", f"file={RUN}/root.qcow2,if=none,id=root,format=qcow2,discard=unmap",
        "-netdev", f"user,id=lab,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:22",
        "-fsdev", f"local,id=src,path={HERE.parents[2]},security_model=none,readonly=on,multidevs=remap",
        "-serial", f"file:{RUN}/console", "-qmp", f"unix:{RUN}/qmp,server=on,wait=off",
    ]  # fmt: skip
    for number in range(len(DISK_SIZES)):
        arguments += ["-drive", f"file={RUN}/data{number}.raw,if=none,id=data{number},format=raw,discard=unmap"]
    return arguments


def _state_directory() -> Path:
    """Return the directory of the saved state for the current image and settings."""
    image = (IMAGE / "root.qcow2").stat()
    key = json.dumps([_machine_arguments(), DISK_SIZES, image.st_size, image.st_mtime_ns])
    return CACHE / "state" / hashlib.sha256(key.encode()).hexdigest()[:12]


def _start_qemu(*extra: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    (RUN / "port").write_text(str(port))
    for name in ("console", "qmp", "ssh"):
        (RUN / name).unlink(missing_ok=True)
    command = [str(QEMU), *_machine_arguments(), *_backend_arguments(port), *extra]
    with open(RUN / "qemu.log", "wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    (RUN / "pid").write_text(str(process.pid))
    _wait_until(lambda: (RUN / "qmp").exists() or process.poll() is not None, 60, "QEMU to start")
    _check_qemu()


def _check_qemu() -> None:
    if _qemu_pid() is None:
        raise LabError(f"QEMU exited: {(RUN / 'qemu.log').read_text()[-600:]}")


def _qmp(command: str, **arguments: str) -> Any:
    """Run a QMP command and return its result."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect(str(RUN / "qmp"))
        stream = connection.makefile("rw")
        stream.readline()
        for message in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}):
            print(json.dumps(message), file=stream, flush=True)
            reply: dict[str, Any] = {}
            while "return" not in reply:  # Events may arrive first.
                reply = json.loads(stream.readline() or '{"error": "connection closed"}')
                if "error" in reply:
                    raise LabError(f"QMP command {command} failed: {reply['error']}")
        return reply["return"]


def _ssh_options() -> list[str]:
    options = (
        "StrictHostKeyChecking=no UserKnownHostsFile=/dev/null LogLevel=ERROR BatchMode=yes ConnectTimeout=10 "
        "ServerAliveInterval=15 ServerAliveCountMax=8 ControlMaster=auto ControlPersist=600"
    ).split()
    options += [f"ControlPath={RUN}/ssh", f"Port={(RUN / 'port').read_text()}"]
    return ["-F", "/dev/null", "-i", str(IMAGE / "key"), *(f"-o{option}" for option in options)]


def _ssh(line: str, timeout: float = 60, stdin: bytes = b"") -> bool:
    """Run a shell command in the guest, discard its output, and return whether it succeeded in time."""
    command = ["ssh", *_ssh_options(), GUEST, line]
    try:
        done = subprocess.run(
            command, input=stdin, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=timeout
        )
    except subprocess.TimeoutExpired:
        return False
    return done.returncode == 0


def _close_ssh() -> None:
    if (RUN / "ssh").exists():
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            command = ["ssh", "-O", "exit", "-o", f"ControlPath={RUN}/ssh", GUEST]
            subprocess.run(command, stderr=subprocess.DEVNULL, timeout=10)
        (RUN / "ssh").unlink(missing_ok=True)


def _is_up() -> bool:
    return _qemu_pid() is not None and _ssh("true", 20)


def _wait_for_guest() -> None:
    _wait_until(lambda: _qemu_pid() is None or _is_up(), BOOT_TIMEOUT, "the guest to respond")
    _check_qemu()


def _create_disks(backing: Path) -> None:
    subprocess.run(
        ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", backing, RUN / "root.qcow2"], check=True
    )
    for number, size in enumerate(DISK_SIZES):
        subprocess.run(["truncate", "-s", size, RUN / f"data{number}.raw"], check=True)


def _delete_disks() -> None:
    for path in (RUN / "root.qcow2", *RUN.glob("data*.raw")):
        path.unlink(missing_ok=True)


def _save_booted_state(state: Path) -> None:
    """Boot the image once and save its memory and root disk, so that later starts take seconds."""
    _log("Booting the image and saving its state for later starts")
    shutil.rmtree(state, ignore_errors=True)
    state.mkdir(parents=True)
    _create_disks(IMAGE / "root.qcow2")
    _start_qemu()
    _wait_for_guest()
    _ssh("systemctl is-system-running --wait", BOOT_TIMEOUT)
    _ssh("sync; fstrim -a; echo 3 > /proc/sys/vm/drop_caches")
    _close_ssh()
    _qmp("stop")
    _qmp("migrate", uri=f"file:{state}/memory")
    _wait_until(lambda: _qmp("query-migrate").get("status") == "completed", 120, "the state to be saved")
    _qmp("quit")
    _wait_until(lambda: _qemu_pid() is None, 60, "QEMU to exit")
    shutil.move(RUN / "root.qcow2", state / "root.qcow2")
    (state / "ready").touch()
    _delete_disks()


def build(force: bool) -> None:
    """Build the guest image and download its QEMU, unless they exist."""
    if (IMAGE / "root.qcow2").exists() and QEMU.exists() and not force:
        return
    if _qemu_pid():
        raise LabError("Cannot build the image while the guest is running. Run `scripts/lab vm down` first")
    if subprocess.run([HERE / "build-image", IMAGE]).returncode:
        raise LabError("Failed to build the guest image")
    shutil.rmtree(CACHE / "state", ignore_errors=True)
    _delete_disks()


def up() -> None:
    """Start the guest: from its disks after a power cut, otherwise from the saved state."""
    if _is_up():
        return
    power_cut()
    if not (IMAGE / "root.qcow2").exists():
        raise LabError("The guest image does not exist. Run `scripts/lab vm build` first")
    started = time.monotonic()
    if (RUN / "root.qcow2").exists():
        _start_qemu()
    else:
        state = _state_directory()
        with open(CACHE / f"{state.name}.lock", "w") as lock:  # Guests with other names share the state.
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (state / "ready").exists():
                _save_booted_state(state)
        _create_disks(state / "root.qcow2")
        _start_qemu("-incoming", f"file:{state}/memory")
        _wait_until(lambda: _qmp("query-status")["status"] != "inmigrate", 120, "the saved state to load")
        _qmp("cont")
    _wait_for_guest()
    # A restored guest has the clock and the random state of the moment when it was saved.
    mount = "mountpoint -q /src || mount -t 9p -o ro,trans=virtio,version=9p2000.L,msize=524288 src /src"
    if not _ssh(f"date -s @{time.time():.3f}; cat > /dev/urandom; {mount}", stdin=os.urandom(64)):
        raise LabError("Failed to mount the working tree at /src in the guest")
    _log(f"The guest is up after {time.monotonic() - started:.1f} s")


def power_cut() -> None:
    """Kill QEMU. The disks are kept for the next `up`."""
    if pid := _qemu_pid():
        os.kill(pid, signal.SIGKILL)
        _wait_until(lambda: _qemu_pid() is None, 60, "QEMU to exit")
    _close_ssh()


def down() -> None:
    """Kill the guest and delete its disks."""
    power_cut()
    _delete_disks()


def reset() -> None:
    """Replace the guest with a clean one."""
    down()
    up()


def _run(command: list[str], cwd: str, timeout: int) -> int:
    line = f"cd {shlex.quote(cwd)} && exec timeout -k 5 {timeout} {shlex.join(command)}"
    try:
        status = subprocess.run(["ssh", *_ssh_options(), GUEST, line], timeout=timeout + 120).returncode
    except subprocess.TimeoutExpired:
        return 124
    return 124 if status == 137 else status


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/lab vm", description=__doc__)
    commands = parser.add_subparsers(dest="name", required=True)
    commands.add_parser("build", help=build.__doc__).add_argument("--force", action="store_true", help="rebuild it")
    for action in (up, down, reset, power_cut):
        commands.add_parser(action.__name__.replace("_", "-"), help=action.__doc__).set_defaults(action=action)
    commands.add_parser("status", help="Exit with status 0 if the guest responds.")
    push = commands.add_parser("push", help="Copy files into the guest.")
    push.add_argument("sources", nargs="+")
    push.add_argument("target")
    run = commands.add_parser("run", help="Run a command as root in the guest. Exit status 124 means a timeout.")
    run.add_argument("--timeout", type=int, default=600, help="seconds")
    run.add_argument("--cwd", default="/src")
    run.add_argument("command", nargs=argparse.REMAINDER)
    return parser.parse_args()


def main() -> int:
    options = _parse_arguments()
    if options.name == "status":
        responding = _is_up()
        print(f"The guest in {RUN} is {'up' if responding else 'not responding' if _qemu_pid() else 'down'}")
        return 0 if responding else 1
    if options.name in ("run", "push"):
        if _qemu_pid() is None:
            raise LabError("The guest is not running. Run `scripts/lab vm up` first")
        if options.name == "push":
            return subprocess.run(
                ["scp", "-qrp", *_ssh_options(), *options.sources, f"{GUEST}:{options.target}"]
            ).returncode
        return _run(options.command[options.command[:1] == ["--"] :], options.cwd, options.timeout)
    RUN.mkdir(parents=True, exist_ok=True)
    with open(RUN / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if options.name == "build":
            build(options.force)
        else:
            options.action()
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except LabError as error:
        sys.exit(f"lab: {error}")
