"""Measure what backups and snapshots cost a virtual machine with a large disk, and its small writes on btrfs."""

import argparse
import json
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from tests.bench.api.measure import Results
from tests.harness import offsite, vms
from tests.harness.daemons import Cluster, Daemon
from tests.harness.disk_model import bytes_read
from tests.harness.servers import POOL, ROOT_ALONE
from tests.harness.vm_disks import MIB, root_image
from tests.harness.vm_writer import Writer

_NAME = "bench"
_SYSTEM = 1 << 30
"""Bytes at the start of the disk that are left to the guest's file system."""
_REGIONS = 10
_SMALL_WRITES = 8192
_EVENTS = "-chardev socket,id=events,path=events,abstract=on,server=on,wait=off -mon events,mode=control"
_LISTENER = """import socket
monitor = socket.socket(socket.AF_UNIX)
monitor.connect("\\0events")
monitor.sendall(b'{"execute": "qmp_capabilities"}')
for line in monitor.makefile():
    print(line, end="", flush=True)"""


def _fill(disk: Path, start: int, size: int) -> None:
    with disk.open("r+b") as file:
        file.seek(start)
        for _ in range(size // MIB):
            file.write(os.urandom(MIB))
        file.flush()
        os.fsync(file)


def _timed(server: Daemon, action: Callable[[], object]) -> dict[str, float]:
    """Run an action. Return its seconds, the guest's pause, and what the daemon and its programs have read."""
    assert server.process
    daemon = psutil.Process(server.process.pid)
    enter = ("nsenter", "--net", f"--target={server.get(f'/1.0/instances/{_NAME}/state')['pid']}")
    with subprocess.Popen([*enter, "python3", "-c", _LISTENER], stdout=subprocess.PIPE) as listener:
        assert listener.stdout
        for _ in ("greeting", "reply"):
            listener.stdout.readline()
        before = daemon.io_counters().read_chars
        started = time.monotonic()
        action()
        seconds = time.monotonic() - started
        listener.terminate()
        events = [event for event in map(json.loads, listener.stdout) if event["event"] in ("STOP", "RESUME")]
    times = [event["timestamp"]["seconds"] + event["timestamp"]["microseconds"] / 1e6 for event in events]
    pause = sum(times[1::2]) - sum(times[::2])
    read = daemon.io_counters().read_chars - before
    return {"seconds": round(seconds, 1), "pause_s": round(pause, 3), "all_reads_MiB": read // MIB}


def _measure_backups(server: Daemon, vault: Path, size: int, results: Results) -> None:
    def back_up() -> dict[str, float]:
        figures = _timed(server, lambda: server.call("POST", offsite.BACKUPS, {"name": _NAME}, timeout=3600))
        read = bytes_read(vault, offsite.backups_of(server, _NAME)[0]["id"], "instance")
        return figures | {"disk_read_percent": round(100 * read / size, 2)}

    root = {"type": "disk", "path": "/", "pool": "default", "size": str(_SYSTEM + size)}
    vms.create(server, _NAME, {"raw.qemu": f"{vms.fast_config()['raw.qemu']} {_EVENTS}"}, {"root": root})
    _fill(root_image(server, _NAME), _SYSTEM, size)
    server.lxc("start", _NAME)
    vms.wait_for_agent(server, _NAME)
    writer = Writer(server, _NAME)
    writer.start()
    url = f"/1.0/instances/{_NAME}/snapshots"
    results.add("dir_snapshot", _timed(server, lambda: server.call("POST", url, {"name": "s"}, timeout=3600)))
    server.delete(f"{url}/s")
    results.add("dir_first_backup", back_up())
    count = size // 100 // _REGIONS // 4096
    for number in range(_REGIONS):
        block = (_SYSTEM + number * size // _REGIONS) // 4096 + random.randrange(4096)
        vms.run(server, _NAME, f"dd if=/dev/urandom of=/dev/sda bs=4096 seek={block} count={count} conv=fsync")
    results.add("dir_backup_after_1_percent", back_up())
    writer.check()
    server.lxc("delete", "--force", _NAME)


def _small_writes(disk: Path, size: int) -> dict[str, float]:
    """Write to a full disk as QEMU does for a database. Return the new extents, and the bytes written per byte."""

    def extents() -> int:
        return int(subprocess.run(["filefrag", disk], capture_output=True, check=True).stdout.split()[-3])

    def written() -> int:
        subprocess.run(["sync", "--file-system", disk], check=True)
        source = subprocess.run(["findmnt", "-nvo", "SOURCE", "-T", disk], capture_output=True, text=True, check=True)
        return 512 * int(Path("/sys/block", Path(source.stdout.strip()).name, "stat").read_text().split()[6])

    _fill(disk, 0, size)
    bytes_before = written()
    extents_before = extents()
    with disk.open("r+b", buffering=0) as file:
        for number in range(1, _SMALL_WRITES + 1):
            os.pwrite(file.fileno(), os.urandom(4096), 4096 * random.randrange(size // 4096))
            if number % 40 == 0:
                os.fdatasync(file)
    ratio = (written() - bytes_before) / (4096 * _SMALL_WRITES)
    return {"new_extents": extents() - extents_before, "written_per_byte": round(ratio, 2)}


def _measure_btrfs(server: Daemon, size: int, results: Results) -> None:
    server.lxc("storage", "create", "fast", "btrfs", f"size={size + (3 << 30)}")
    server.lxc("init", _NAME, "--empty", "--vm", "--storage=fast", f"--device=root,size={size}")
    disk = root_image(server, _NAME, "fast")
    results.add("btrfs_small_writes", _small_writes(disk, size))
    disk.unlink()
    disk.touch(0o600)
    results.add("btrfs_small_writes_to_an_ordinary_file", _small_writes(disk, size))
    server.lxc("delete", _NAME)
    server.lxc("storage", "delete", "fast")


def main() -> None:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser(prog="scripts/bench disks", description=__doc__)
    parser.add_argument("--size", type=int, default=10, help="GiB of data; /tmp needs 3.2 times as much")
    parser.add_argument("--out", type=Path, help="directory for disks.json")
    options = parser.parse_args()
    results = Results(lambda: 0.0)
    with tempfile.TemporaryDirectory(prefix="lxdn-bench-", dir="/tmp", ignore_cleanup_errors=True) as directory:
        Path(directory).chmod(0o711)
        hosts = Cluster(Path(directory), 1, f"lb{os.getpid():x}")
        try:
            server = hosts.start()[1]
            server.post("/1.0/storage-pools", POOL)
            server.put("/1.0/profiles/default", ROOT_ALONE)
            vms.enable_vms(server)
            vault = offsite.add_target(server, "vault", Path(directory, "vault"))
            _measure_backups(server, vault, options.size << 30, results)
            _measure_btrfs(server, options.size << 30, results)
        finally:
            hosts.stop()
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        results.save(options.out / "disks.json", options.out)


if __name__ == "__main__":
    main()
