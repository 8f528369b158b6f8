"""Write to the disks of a virtual machine through QEMU, and keep what they must contain."""

import json
import random
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path

from lxdnode.drivers.qemu.hardware import device_id
from tests.harness.daemons import Daemon
from tests.harness.offsite import restic
from tests.harness.vm_disks import MIB

MONITOR = "-chardev socket,id=probe,path=probe,abstract=on,server=on,wait=off -mon probe"
"""The `raw.qemu` that lets `DiskModel` write, without the time that a guest would take to boot."""
_CLIENT = f"""import socket, sys
monitor = socket.socket({int(socket.AF_UNIX)})
monitor.connect("\\0probe")
monitor.sendall("".join(line + "\\n" for line in sys.argv[1:]).encode())
text = b""
while text.count(b"(qemu)") < len(sys.argv):
    text += monitor.recv(1 << 16) or sys.exit("QEMU has exited")"""
_ROOT = Path(__file__).parents[2]


class DiskModel:
    """The expected contents of a machine's disks, by device name."""

    def __init__(self, api: Daemon, name: str, contents: Mapping[str, bytes]) -> None:
        self._api = api
        self._name = name
        self._random = random.Random(0)
        self.contents = dict(contents)

    @property
    def pid(self) -> int:
        """That of QEMU."""
        return int(self._api.get(f"/1.0/instances/{self._name}/state")["pid"])

    def write(self, regions: int, length: int) -> None:
        """Overwrite regions of each disk, except its boot sector. Every third one is discarded instead."""
        commands = []
        for device, old in self.contents.items():
            disk = bytearray(old)
            for number in range(regions):
                offset = self._random.randrange(MIB, len(disk) - length + 1, 4096)
                pattern = 0 if number % 3 == 2 else self._random.randrange(1, 256)
                disk[offset : offset + length] = bytes([pattern]) * length
                how = f"-P {pattern}" if pattern else "-z -u"
                commands.append(f'qemu-io -d {device_id(device)} "write -q {how} {offset} {length}"')
            self.contents[device] = bytes(disk)
        enter = ("nsenter", "--net", f"--target={self.pid}")
        subprocess.run([*enter, "python3", "-I", "-S", "-c", _CLIENT, *commands], check=True, timeout=120)


def restore_by_hand(repository: Path, backup: str, tree: str, directory: Path) -> bytes:
    """Return a saved disk, after restoring it with restic and the loop that the manual gives."""
    restic(repository, "restore", "latest", f"--tag=backup={backup},part=disk-{tree}", f"--target={directory}")
    lines = (_ROOT / "doc/offsite-backups.md").read_text().splitlines()
    (loop,) = (line for line in lines if line.startswith("for segment in"))
    subprocess.run(["sh", "-ec", loop], cwd=directory, check=True)
    return (directory / "root.img").read_bytes()


def bytes_read(repository: Path, backup: str, tree: str) -> int:
    """Return the size of the segments that a backup has read, which are those with the latest modification time."""
    lines = restic(repository, "ls", "latest", "--json", f"--tag=backup={backup},part=disk-{tree}").splitlines()
    files = [file for file in map(json.loads, lines) if file.get("type") == "file"]
    latest = max(file["mtime"] for file in files)
    return sum(file["size"] for file in files if file["mtime"] == latest)
