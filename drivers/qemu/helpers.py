"""Start the programs that emulate a device outside QEMU: swtpm and virtiofsd."""

import os
import socket
from pathlib import Path

import trio

from lxdnode.drivers.qemu import hardware, host, sockets
from lxdnode.drivers.qemu.confinement import sandbox
from lxdnode.drivers.qemu.machine import Launcher, Machine

_VIRTIOFSD = ("/usr/libexec/virtiofsd", "/usr/lib/qemu/virtiofsd")
_READER_CAPABILITIES = ("DAC_OVERRIDE", "SETGID", "SETPCAP", "SYS_CHROOT")
"""What virtiofsd needs to confine itself and to read the files of QEMU's user."""


async def start_tpm(launcher: Launcher, state: Path) -> tuple[list[str], int]:
    """Start a TPM 2.0 that keeps its keys in the directory `state`. Raises OSError or DriverError.

    Returns:
        QEMU's arguments, and the descriptor that they name. The caller closes it.
    """
    program = host.require("swtpm", "/usr/bin/swtpm")
    directory = await trio.to_thread.run_sync(_open_state, state)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        argv = [
            *sandbox("--bind-fd", str(directory), "/state"),
            *(str(program), "socket", "--tpm2", "--tpmstate", "dir=/state,mode=0600"),
            *("--ctrl", f"type=unixio,clientfd={theirs.fileno()}"),
        ]
        try:
            await launcher.spawn(argv, [directory, theirs.fileno()])
        finally:
            os.close(directory)
        backend = ["-chardev", f"socket,id=tpm,fd={ours.fileno()}", "-tpmdev", "emulator,id=tpm,chardev=tpm"]
        return [*backend, "-device", "tpm-crb,tpmdev=tpm"], ours.detach()


def _open_state(state: Path) -> int:
    state.mkdir(mode=0o700, exist_ok=True)
    return os.open(state, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)  # An import may have a symlink.


def has_virtiofsd() -> bool:
    """Return whether virtiofsd is installed."""
    return any(map(os.path.exists, _VIRTIOFSD))


async def share_config(launcher: Launcher, source: Path) -> tuple[list[str], int]:
    """Offer a directory as the read-only virtiofs file system `config`. Returns and raises as `start_tpm` does."""
    path = launcher.directory / "config-share"
    capabilities = (word for name in _READER_CAPABILITIES for word in ("--cap-add", f"CAP_{name}"))
    with sockets.listen(path) as listener:
        argv = [
            *sandbox("--ro-bind", str(source), "/config", "--proc", "/proc", *capabilities),
            *(str(host.require("virtiofsd", *_VIRTIOFSD)), f"--fd={listener.fileno()}", "--rlimit-nofile=0"),
            *("-o", "source=/config,sandbox=chroot"),  # Its C and Rust versions share no option for the log level.
            *("-o", "modcaps=-chown:-fowner:-fsetid:-mknod:-setfcap:-setgid:-setuid"),
        ]
        await launcher.spawn(argv, [listener.fileno()])
        descriptor = (await sockets.connect(path)).socket.detach()
    device = "vhost-user-fs-pci,chardev=config,tag=config,addr=12"
    return ["-chardev", f"socket,id=config,fd={descriptor}", "-device", device], descriptor


async def share_directory(launcher: Launcher, machine: Machine, name: str, source: Path) -> None:
    """Offer a directory to the guest as the virtiofs file system `lxd_NAME`. Raises OSError or DriverError."""
    program = host.require("virtiofsd", *_VIRTIOFSD)
    id = hardware.device_id(name)
    # virtiofsd confines itself to the directory. Its C and Rust versions both accept these options.
    options = f"source={source},xattr,modcaps=-mknod"
    with sockets.listen(machine.directory / id) as listener:
        await launcher.spawn([program, f"--fd={listener.fileno()}", "-o", options], [listener.fileno()])
    async with await sockets.connect(machine.directory / id) as stream:
        await machine.monitor.execute("getfd", {"fdname": id}, fd=stream.socket.fileno())
    backend = {"type": "socket", "data": {"addr": {"type": "fd", "data": {"str": id}}, "server": False}}
    await machine.monitor.execute("chardev-add", {"id": id, "backend": backend})
    await hardware.add_pci_device(machine, name, "vhost-user-fs-pci", {"chardev": id, "tag": f"lxd_{name}"})
