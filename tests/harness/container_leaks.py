"""Find the host resources that a container has left behind."""

import subprocess
from pathlib import Path

from lxdnode.drivers.linux.cgroup import detect
from tests.harness.daemons import Daemon
from tests.harness.servers import host_of


def create(server: Daemon, name: str, fingerprint: str, **fields: object) -> None:
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": name, "source": source} | fields)


def host_resources(server: Daemon, name: str) -> set[str]:
    """Return a container's resources on the host: processes, cgroups, mounts, device nodes and interfaces."""
    result = set()
    for process in Path("/proc").glob("[0-9]*"):
        path = process / "cmdline"
        try:
            words = path.read_bytes()
        except OSError:
            continue
        if words.startswith(b"[lxc monitor]") and f"{server.directory}/containers {name}".encode() in words:
            result.add(f"process {path.parent.name}")
    result |= {f"group {path}" for mount in detect().mounts() for path in mount.glob(f"lxd-node.*.{name}.*")}
    pid = server.get("/1.0")["environment"]["server_pid"]
    mounts = Path(f"/proc/{pid}/mounts").read_text().splitlines()
    result |= {f"mount {line}" for line in mounts if f"/devices/{name}/" in line}
    result |= {f"node {path}" for path in (server.directory / "devices" / name).glob("*.*")}
    links = subprocess.run([*host_of(server).enter, "ip", "-o", "link"], capture_output=True, text=True, check=True)
    if "vethkilled" in links.stdout:
        result.add("interface")
    return result


def is_clean(server: Daemon, name: str) -> bool:
    """Assert that a container has no resources on the host. Returns True, for use with `within`."""
    result = host_resources(server, name)
    assert not result, result
    return True
